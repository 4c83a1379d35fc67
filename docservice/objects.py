"""Write-once puts, for key-value protocols such as Redis and ``PUT /objects/KEY``.

Normally, repeating a create with a different TTL or media type is an error. Clients of key-value
protocols expect the repeat to succeed if the content is the same, so a put compares only the
content. The document keeps the TTL and attributes of the first put.
"""

import hashlib

import msgspec

from docservice.consistency import Quorums
from docservice.creation import NewDocument, content_as_bytes
from docservice.documents import CreateSuccess, DocumentDeleted, DocumentNotFound, DocumentService
from docservice.events import GetLogFields
from docservice.session import Session
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused, StoreError
from kvnode.record import Create
from kvnode.store import ReadOptions, ResultCallback
from kvnode.topology.ids import DocumentId
from kvnode.work import start


class UnchangedPutResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a put that changed nothing, because the key already had the same content.

    The existing document is known to be stored on a write quorum of the replicas.
    """

    document_id: DocumentId
    stored_document: Create


def with_majority_writes(quorums: Quorums, copies: int) -> Quorums:
    """Return ``quorums`` with the write quorum raised to at least a majority of the replicas.

    Any two majorities share a replica, so only one of two racing puts can win. For the same reason,
    clients in the same region read their own writes without a session token: a read reports "not
    found" only if a majority of the replicas lack the document.
    """
    quorum = max(quorums.write.quorum, copies // 2 + 1)
    return Quorums(quorums.read, msgspec.structs.replace(quorums.write, quorum=quorum))


def put(
    documents: DocumentService,
    new: NewDocument,
    quorums: Quorums,
    deadline_s: float,
    session: Session,
    get_log_fields: GetLogFields,
    done: ResultCallback[CreateSuccess | UnchangedPutResult | StoreError],
) -> None:
    """Store a document under its key, and pass the result to the callback ``done``.

    The result is IdempotencyKeyReused if the key already holds different content. If
    ``new.fail_if_key_exists`` is set, that error is returned even if the content is the same. Other
    errors are as in ``DocumentService.create``.
    """

    def on_created(result: CreateSuccess | Exception) -> None:
        if new.fail_if_key_exists:
            # A replay has the same nonce, so it can only be this put, resent by the store.
            done(result)
        elif isinstance(result, CreateSuccess) and result.replayed:
            done(UnchangedPutResult(result.document_id, result.stored_document))
        elif isinstance(result, IdempotencyKeyReused):
            comparing = _resolve_put_conflict(documents, new, quorums, deadline_s, session, result)
            start(comparing, lambda compared: done(compared or result))
        else:
            done(result)

    documents.create(new, quorums.write, deadline_s, session, get_log_fields, on_created)


async def _resolve_put_conflict(
    documents: DocumentService,
    new: NewDocument,
    quorums: Quorums,
    deadline_s: float,
    session: Session,
    conflict: IdempotencyKeyReused,
) -> UnchangedPutResult | Exception:
    """Resolve a key conflict by comparing the stored content with the new content.

    Returns ``UnchangedPutResult`` if they are equal, and the error ``conflict`` if they differ. If
    a call to the store fails, its error is returned.
    """
    assert new.key is not None
    document_id, write = documents.id_of_key(new.key), quorums.write
    options = ReadOptions(write.quorum, write.sloppy, write.quorum_in_each_region)
    try:
        create = (await documents.read(document_id, options, deadline_s, session)).stored_document
        if create.checksum != hashlib.sha256(content_as_bytes(new.content)).digest():
            return conflict
        await documents.ensure_stored_on_quorum(document_id, create, write, deadline_s)
    except DocumentNotFound:
        # Another put has won the vote, and is not stored yet.
        return conflict
    except DocumentDeleted as deleted:
        return IdempotencyKeyDeleted(str(deleted))
    except Exception as error:  # noqa: BLE001 (``done`` gets it)
        return error
    return UnchangedPutResult(document_id, create)
