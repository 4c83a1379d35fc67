"""Executes a group of a bulk request's operations, which all have the same type.

Rules
-----
1. Each operation succeeds or fails on its own.
2. To limit memory, a response holds at most RESPONSE_BYTES_MAX of documents, and further gets fail
   as ``response-full``. Likewise, once a get has failed for lack of memory, further gets fail
   without being read. Gets of large documents take turns with other requests
   (``kvnode.capacity.scheduler``).
3. A create with ``reuse_expired_key`` may start its key's next generation, but never after a delete
   or a take. Bulk requests are repeated, so it must not bring back the expired document either.
4. A create with ``predecessor`` may follow only that document, however it has ended.
"""

from collections.abc import Awaitable, Callable, Container, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from typing import Any, Final

import msgspec
from msgspec import UNSET

from docservice.consistency import (
    CREATE_REMEDY,
    Quorums,
    add_remedy,
    lacks_second_copy,
    majority_if_safe,
)
from docservice.creation import NewDocument, content_as_bytes
from docservice.events import GetLogFields
from docservice.generations import WantedGeneration
from docservice.http.handlers.call import ApiContext
from docservice.http.server.messages import Headers, RequestRefused
from docservice.http.wire.bodies import (
    BulkResult,
    CreateOperation,
    DeleteOperation,
    GetOperation,
    Operation,
    encode_json,
    metadata_fields,
    to_new_document,
    with_subjects,
)
from docservice.http.wire.headers import (
    TTL_HEADER,
    has_unique_keys,
    parse_delete_tag,
    parse_generation,
    ttl_of_json_create,
)
from docservice.http.wire.targets import require_document_id
from docservice.http.wire.times import to_wall_ms
from docservice.operations.deletes import Deletion
from docservice.operations.documents import DocumentService
from docservice.operations.reads import PendingRead
from docservice.outcomes import (
    CreateSuccess,
    DocumentDeleted,
    DocumentNotFound,
    EraseResult,
    FoundDocument,
)
from docservice.service import Caller
from docservice.sessions.session import Session
from kvnode.access_log import Access
from kvnode.errors import ShortOfMemory, StoreError
from kvnode.model.attributes import subjects_in
from kvnode.model.record import Create
from kvnode.runtime.waits import ClientWait
from kvnode.runtime.work import run_concurrently
from kvnode.security.tokens import Scope
from kvnode.store import WriteOptions
from kvnode.topology.ids import DocumentId, format_document_id
from kvnode.views.access_log import OK

#: The limit on the total size of the documents in one response. It fits BULK_OPERATIONS_MAX
#: documents of the default maximum size, even if every byte is escaped in JSON.
RESPONSE_BYTES_MAX: Final = 16 * 1024 * 1024
#: Results up to this size are covered by the memory reserved for the request. Only the content of
#: documents makes them larger.
SMALL_RESULT_BYTES_MAX: Final = 512
_SCOPE_BY_OPERATION: Final[Mapping[type, Scope]] = {
    CreateOperation: Scope.CREATE,
    GetOperation: Scope.READ,
    DeleteOperation: Scope.DELETE,
}

#: An operation's result: a struct, JSON that is already encoded, or an error.
_OperationResult = BulkResult | bytes | Exception


class BulkRequestState(msgspec.Struct):
    """The state that all operations of one bulk request share."""

    caller: Caller
    session: Session
    quorums: Quorums
    deadline_s: float
    headers: Headers
    get_log_fields: GetLogFields
    #: Reserves memory for a document in the response. If it returns False, that get fails.
    reserve_memory: Callable[[int], bool]
    wait_for_turn: Callable[[], Awaitable[None]]
    wait: ClientWait
    #: None while the access log is off.
    accesses: list[Access] | None
    #: Set if any create has subjects.
    create_wait: ClientWait | None = None
    has_errors: bool = False
    is_short_of_memory: bool = False
    #: Whether any safe create has only one copy.
    has_single_copy: bool = False
    #: The size of the documents in the results so far.
    returned_document_bytes: int = 0
    #: Whether any operation missed the fast paths, which are successful creates and reads from this
    #: node's own database.
    used_slow_path: bool = False


class GroupExecutor:
    """Turns operations into calls of the service, and their outcomes into JSON."""

    def __init__(self, api: ApiContext) -> None:
        self._api, self._service, self._replies = api, api.service, api.replies
        self._tokens = api.service.session_tokens

    async def execute(
        self,
        operations: Sequence[Operation | RequestRefused],
        sessions: Sequence[Session],
        request: BulkRequestState,
    ) -> list[bytes]:
        """Execute consecutive operations of the same type, and return each result as JSON."""
        results: Sequence[_OperationResult]
        accesses = _start_accesses(operations, request)
        try:
            results = await self._execute_group(operations, sessions, request, accesses)
        except Exception as error:  # noqa: BLE001 (see rule 1)
            results = [error] * len(operations)
        encoded = [
            self._encode_result(result, request, access)
            for result, access in zip_longest(results, accesses)
        ]
        shared, write = request.session, self._tokens.write
        return [
            result if own is shared else b'%b,"session":"%b"}' % (result[:-1], write(own).encode())
            for result, own in zip(encoded, sessions, strict=True)
        ]

    async def _execute_group(
        self,
        operations: Sequence[Any],
        sessions: Sequence[Session],
        request: BulkRequestState,
        accesses: Sequence[Access],
    ) -> Sequence[_OperationResult]:
        first = operations[0]
        if isinstance(first, RequestRefused):
            raise first
        self._service.require_scope(request.caller, _SCOPE_BY_OPERATION[type(first)])
        if isinstance(first, CreateOperation):
            return await self._execute_creates(operations, sessions, request, accesses)
        if isinstance(first, GetOperation):
            if not request.is_short_of_memory:
                await request.wait_for_turn()
            encode = self._replies.body_writer.encode_document
            return await _Gets(operations, request, accesses, encode).run(sessions)
        request.used_slow_path = True
        generation, tag = parse_generation(request.headers), parse_delete_tag(request.headers)
        delete = partial(self._execute_delete, request, generation, tag)
        return await run_concurrently(map(delete, operations, sessions, strict=True))

    async def _execute_delete(
        self,
        request: BulkRequestState,
        default_generation: WantedGeneration,
        tag: bytes,
        operation: DeleteOperation,
        session: Session,
    ) -> _OperationResult:
        documents, generation = request.caller.document_service, operation.generation
        try:
            document_id = _target_document_id(operation, documents)
            wanted = Deletion(
                document_id,
                request.quorums,
                request.deadline_s,
                session,
                get_log_fields=request.get_log_fields,
                by_key=bool(operation.key),
                erase=operation.erase is True,
                generation=generation if isinstance(generation, int) else default_generation,
                wait=request.wait,
                created_at_ms=to_wall_ms(operation.created_at) if operation.created_at else None,
                read_slot=self._api.bulk_read_slots,
                tag=tag,
            )
            stored = await documents.delete(wanted)
        except Exception as error:  # noqa: BLE001 (see rule 1)
            return error
        id_text = format_document_id(document_id) if operation.key else UNSET
        receipt = stored.receipt if type(stored) is EraseResult else UNSET
        return BulkResult(status=204, id=id_text, receipt=receipt)

    async def _execute_creates(
        self,
        operations: Sequence[Any],
        sessions: Sequence[Session],
        request: BulkRequestState,
        accesses: Sequence[Access],
    ) -> Sequence[_OperationResult]:
        wanted: list[NewDocument] = []
        invalid: dict[int, Exception] = {}
        options = _options_for_creates(operations[0], request)
        has_ttl_header = TTL_HEADER in request.headers
        for at, operation in enumerate(operations):
            key, expires_at_ms = operation.idempotency_key, operation.expires_at_ms
            try:
                new = to_new_document(operation, key or None, expires_at_ms or 0)
                if has_ttl_header:
                    ttl_s = ttl_of_json_create(request.headers, new.ttl_s)
                    new = msgspec.structs.replace(new, ttl_s=ttl_s)
                if operation.subjects or operation.subject_hashes:
                    new = with_subjects(new, operation, request.caller.subject_service)
                if options.reuses_key and not options.predecessor:
                    await _reject_repeat_of_expired_document(new, request)
                wanted.append(new)
            except (RequestRefused, StoreError) as error:
                invalid[at] = error
        outcomes = await request.caller.document_service.create_all(
            wanted,
            options,
            request.deadline_s,
            [session for at, session in enumerate(sessions) if at not in invalid],
            get_log_fields=request.get_log_fields,
            wait=request.create_wait,
        )
        if accesses:
            _note_creates(accesses, invalid, wanted, outcomes)
        results = self._results_of_creates(outcomes, options, request)
        for at, rejected in invalid.items():
            results.insert(at, rejected)
        return results

    def _results_of_creates(
        self,
        outcomes: Sequence[CreateSuccess | StoreError],
        options: WriteOptions,
        request: BulkRequestState,
    ) -> list[_OperationResult]:
        encode = self._replies.body_writer.encode_bulk_create_result
        results: list[_OperationResult] = []
        for created in outcomes:
            if isinstance(created, StoreError):
                if options.is_safe:
                    add_remedy(created, CREATE_REMEDY)
                results.append(created)
                continue
            if lacks_second_copy(options, created.acks):
                request.has_single_copy = True
            if created.replayed:
                fields = metadata_fields(created.document_id, created.stored_document)
                results.append(BulkResult(status=201, replayed=True, **fields))
            else:
                results.append(encode(created.document_id, created.stored_document))
        return results

    def _encode_result(
        self, result: _OperationResult, request: BulkRequestState, access: Access | None
    ) -> bytes:
        """Encode one operation's result or error as JSON, and note its outcome in ``access``."""
        if isinstance(result, BulkResult | bytes):
            result_json = encode_json(result) if isinstance(result, BulkResult) else result
            if len(result_json) <= SMALL_RESULT_BYTES_MAX or request.reserve_memory(
                len(result_json)
            ):
                if access is not None:
                    access.outcome = OK
                return result_json
            result = ShortOfMemory()
        request.is_short_of_memory |= isinstance(result, ShortOfMemory)
        request.has_errors = request.used_slow_path = True
        problem = self._replies.build_problem(result, request.headers)
        if access is not None:
            access.outcome = problem.code
        return encode_json(BulkResult(status=problem.status, problem=problem))


class _Gets(msgspec.Struct):
    """One group of gets."""

    operations: Sequence[Any]
    request: BulkRequestState
    accesses: Sequence[Access]
    encode: Callable[[DocumentId, Create], bytes]
    #: The results so far, by position.
    results: dict[int, _OperationResult] = {}

    async def run(self, sessions: Sequence[Session]) -> list[_OperationResult]:
        await run_concurrently(self._read_locally_or_yield(sessions))
        return [self.results[at] for at in range(len(sessions))]

    def _read_locally_or_yield(
        self, sessions: Sequence[Session]
    ) -> Iterator[Coroutine[Any, Any, None]]:
        """Serve each get from the local database, or else yield a coroutine that reads it.

        The caller starts each coroutine before it advances this generator, so the gets start in
        request order. The session therefore records the results in the same order whether or not
        local reads, which need the native core, are available.
        """
        request, unconfirmed = self.request, dict[int, PendingRead]()
        documents, options = request.caller.document_service, request.quorums.read
        for at, (operation, session) in enumerate(zip(self.operations, sessions, strict=True)):
            try:
                document_id = _target_document_id(operation, documents)
                _raise_if_response_full(request)
                begun = documents.begin_read(document_id, options, request.deadline_s, session)
                if isinstance(begun, FoundDocument):
                    self._note_found(at, document_id, begun)
                    continue
            except Exception as error:  # noqa: BLE001 (see rule 1)
                self.results[at] = error
                continue
            request.used_slow_path = True
            if begun.local is None:
                yield self._finish(at, begun)
            else:
                unconfirmed[at] = begun
        if unconfirmed:
            yield self._confirm_and_finish(unconfirmed)

    async def _confirm_and_finish(self, unconfirmed: Mapping[int, PendingRead]) -> None:
        reads, documents = [*unconfirmed.values()], self.request.caller.document_service
        try:
            # A lone read has a path that wastes no round trip if the peer differs.
            found = await documents.confirm_all(reads) if len(reads) > 1 else [None]
        except Exception as error:  # noqa: BLE001 (see rule 1)
            self.results |= dict.fromkeys(unconfirmed, error)
        else:
            await run_concurrently(map(self._finish, unconfirmed, reads, found, strict=True))

    async def _finish(self, at: int, read: PendingRead, found: FoundDocument | None = None) -> None:
        try:
            found = found or await read.finish(by_id=not self.operations[at].key)
            self._note_found(at, read.document_id, found)
        except Exception as error:  # noqa: BLE001 (see rule 1)
            self.results[at] = error

    def _note_found(self, at: int, document_id: DocumentId, found: FoundDocument) -> None:
        if self.accesses:
            self.accesses[at].subjects = subjects_in(found.stored_document.attributes)
        result = b'{"status":200,"document":%b}' % self.encode(document_id, found.stored_document)
        self.request.returned_document_bytes += len(result)
        _raise_if_response_full(self.request)
        self.results[at] = result


def _options_for_creates(first: CreateOperation, request: BulkRequestState) -> WriteOptions:
    """Return the options for a group of ``_next_batchable_operations``."""
    options = request.quorums.write
    if first.idempotency_key and not has_unique_keys(request.headers):
        options = majority_if_safe(options, request.caller.document_service.copies)
    if first.predecessor:
        options = options.following(first.predecessor)
    elif not first.reuse_expired_key:
        return options
    is_global = not request.quorums.names_write_quorum
    return msgspec.structs.replace(options, reuses_key=True, reuses_key_in_each_region=is_global)


def _start_accesses(
    operations: Sequence[Operation | RequestRefused], request: BulkRequestState
) -> Sequence[Access]:
    """Note the operations for the access log, and return them. If the log is off, return none."""
    if request.accesses is None:
        return ()
    documents, accesses = request.caller.document_service, []
    for operation in operations:
        access = Access(document_of(operation, documents))
        if isinstance(operation, DeleteOperation):
            access.operation = "erase" if operation.erase else "delete"
        elif not isinstance(operation, RequestRefused):
            access.operation = "create" if isinstance(operation, CreateOperation) else "read"
        accesses.append(access)
    request.accesses += accesses
    return accesses


def document_of(operation: Operation | RequestRefused, documents: DocumentService) -> bytes:
    """Return the id that an operation names, or b"" if it names no valid one."""
    if isinstance(operation, CreateOperation):
        return documents.id_of_key(key) if (key := operation.idempotency_key) else b""
    if not isinstance(operation, RequestRefused):
        # The operation itself fails for an invalid id.
        with suppress(RequestRefused):
            return _target_document_id(operation, documents)
    return b""


def _note_creates(
    accesses: Sequence[Access],
    invalid_positions: Container[int],
    wanted: Sequence[NewDocument],
    outcomes: Sequence[CreateSuccess | StoreError],
) -> None:
    started = (access for at, access in enumerate(accesses) if at not in invalid_positions)
    for access, new, created in zip(started, wanted, outcomes, strict=True):
        if isinstance(created, StoreError):
            access.subjects = new.subject_hashes or None
        else:
            access.document_id = created.document_id
            access.subjects = subjects_in(created.stored_document.attributes)


async def _reject_repeat_of_expired_document(new: NewDocument, request: BulkRequestState) -> None:
    """Raise DocumentDeleted if a create would restart the TTL of its key's expired document."""
    if new.key is None or new.ttl_s is None or new.expires_at_ms:
        return
    documents = request.caller.document_service
    document_id, options = documents.id_of_key(new.key), request.quorums.read
    try:
        await documents.read(document_id, options, request.deadline_s, Session())
    except DocumentNotFound:
        return
    except DocumentDeleted as gone:
        old = gone.stored_document
        if old is not None and old.content == content_as_bytes(new.content):
            raise


def _raise_if_response_full(request: BulkRequestState) -> None:
    if request.returned_document_bytes > RESPONSE_BYTES_MAX:
        raise RequestRefused("response-full")
    if request.is_short_of_memory:
        raise ShortOfMemory


def _target_document_id(
    operation: GetOperation | DeleteOperation, documents: DocumentService
) -> DocumentId:
    """Return the document id that an operation names by id or by key. Raises RequestRefused."""
    if operation.key:
        return documents.id_of_key(operation.key)
    return require_document_id(operation.id or "")
