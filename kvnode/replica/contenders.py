"""``Contenders`` are the takes that have asked for a reservation while a rival held it.

Such a take may have the reservations of a majority elsewhere. If one of those replicas then fails
to vote, the take has erased its document for nobody, unless it gets the vote of a replica where it
was only a contender (``kvnode.replica.reservations``, rule 8).
"""

from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from kvnode.model.record import Record
from kvnode.rpc.connection import Responder

#: A take beyond these limits is no contender, which costs it at most this replica's vote.
CONTENDERS_PER_DOCUMENT_MAX: Final = 64
CONTESTED_DOCUMENTS_MAX: Final = 4096


class Reservation(Struct, frozen=True):
    """A take's right to this replica's vote for one document."""

    token: bytes
    #: A reading of ``Clock.monotonic_with_suspend_s``.
    expires_at_s: float
    #: The record at the time of the reservation, without its content. None for a live document
    #: without a key.
    record: Record | None
    #: The connection of the take's coordinator, or None if that is this node.
    connection: Responder[Any] | None


class Contenders:
    """The reservations that takes would hold if they had no rivals."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        #: By document id, least recently contested first. Some may have expired.
        self.by_document: dict[bytes, list[Reservation]] = {}

    def of(self, document_id: bytes) -> list[Reservation]:
        """Return a document's contenders that have not expired."""
        now_s = self._now_s()
        return [each for each in self.by_document.get(document_id, ()) if now_s < each.expires_at_s]

    def find(self, document_id: bytes, token: bytes) -> Reservation | None:
        return next((each for each in self.of(document_id) if each.token == token), None)

    def add(self, document_id: bytes, reservation: Reservation) -> None:
        by_document = self.by_document
        while by_document and not self.of(oldest := next(iter(by_document))):
            del by_document[oldest]
        others = self.of(document_id)
        by_document.pop(document_id, None)
        if len(by_document) < CONTESTED_DOCUMENTS_MAX:
            by_document[document_id] = [*others, reservation][-CONTENDERS_PER_DOCUMENT_MAX:]

    def remove(self, document_id: bytes, token: bytes) -> None:
        if others := [each for each in self.of(document_id) if each.token != token]:
            self.by_document[document_id] = others
        else:
            self.by_document.pop(document_id, None)
