"""Finishes a put that has lost its key, in a cluster whose format is below 6.

That format's election (``kvnode.coordinator.format5``) can be decided before its winner is stored.
The loser must wait for the winner. Otherwise it could not compare the contents, and its client
could be told that the key has a value, and then read nothing.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from docservice.documents import DocumentDeleted, DocumentNotFound, DocumentService
from docservice.session import Session
from kvnode.errors import IdempotencyKeyDeleted, Unavailable
from kvnode.model.record import Create
from kvnode.store import ReadOptions, WriteOptions
from kvnode.topology.ids import DocumentId

#: The first pause of a put that waits for a concurrent one. Each further pause is twice as long.
_WINNER_POLL_INITIAL_S: Final = 0.002


class KeyClaimed(Unavailable):
    """Another put has won the key, but its document was not readable before the deadline."""


async def wait_for_winner(
    documents: DocumentService,
    document_id: DocumentId,
    write: WriteOptions,
    now_s: Callable[[], float],
    deadline_s: float,
    session: Session,
) -> Create:
    """Wait until the document that has won a key is readable, and return it.

    Only this region is read, because the client's next read goes there too. Raises KeyClaimed or
    IdempotencyKeyDeleted.
    """
    options, pause_s = ReadOptions(write.quorum, write.sloppy), _WINNER_POLL_INITIAL_S
    while True:
        try:
            found = await documents.read(document_id, options, deadline_s, session)
        except DocumentDeleted as deleted:
            raise IdempotencyKeyDeleted(str(deleted)) from None
        except DocumentNotFound as absent:
            if now_s() + 2 * pause_s >= deadline_s:
                raise KeyClaimed(
                    "another write has claimed the key and has not finished; if this error "
                    "persists, that write was interrupted, and `stele upgrade finalize` frees the "
                    "key",
                    acked=absent.acked,
                    required=absent.required,
                ) from None
        else:
            return found.stored_document
        await asyncio.sleep(pause_s)
        pause_s *= 2
