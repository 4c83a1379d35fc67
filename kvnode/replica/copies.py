"""Lists a node's document copies in hints, the outbox and the quarantine, so they can be erased.

Hints, outbox entries and quarantined copies wait for other nodes or for an operator, possibly
forever. A request to erase a document goes only to its replicas, so it may miss the nodes that
store such copies.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, Literal, NamedTuple

from kvnode.errors import CorruptRecord, ReadFailed, UnsupportedFormat
from kvnode.model.codec import decode, encode
from kvnode.model.record import Record, Tombstone, merge
from kvnode.replica.hints import decode_hint
from kvnode.replica.outbox import OutboxEntry
from kvnode.replica.quarantine import QuarantinedCopy
from kvnode.replica.replica import Replica
from kvnode.topology.ids import DocumentId, NodeId

_COPIES_PER_PAGE: Final = 64
#: Each id of an index may lead to a large record, so a page of them is short.
_IDS_PER_PAGE: Final = 8

CopyLocation = Literal["hint", "outbox", "quarantine"]


class PendingDocumentCopy(NamedTuple):
    """A document's copy in a hint, an outbox entry or the quarantine."""

    location: CopyLocation
    document_id: DocumentId
    #: The encoded record, which has not been verified.
    encoded_record: bytes
    #: Drops the content. Its argument is an erasing tombstone, which is delivered in place of the
    #: copy, or None if the document has expired.
    drop_content: Callable[[Tombstone | None], None]


def pages_of_pending_document_copies(replica: Replica) -> Iterator[list[PendingDocumentCopy]]:
    """Yield pages of all document copies in the hints, the outbox and the quarantine.

    The replica may change between two pages.
    """
    for target, _ in replica.hints.target_nodes_with_stats():
        after = b""
        while hints := replica.hints.page_for_target(target, after, _COPIES_PER_PAGE):
            after = hints[-1][0]
            yield [_copy_in_hint(replica, target, *hint) for hint in hints]
    for entries in replica.outbox.pages_of_entries_with_records():
        yield [_copy_in_outbox(replica, entry) for entry in entries]
    after = b""
    while held := replica.quarantine.copies(after, _COPIES_PER_PAGE):
        after = held[-1].document_id
        yield [_copy_in_quarantine(replica, copy) for copy in held]


def pages_of_subject_copies(replica: Replica, prefix: bytes) -> Iterator[list[PendingDocumentCopy]]:
    """Like ``pages_of_pending_document_copies``, for the copies that may name one subject."""
    hinted = replica.hints.subjects.candidates(prefix)
    while ids := dict.fromkeys(islice(hinted, _IDS_PER_PAGE)):
        yield [
            _copy_in_hint(replica, target, document_id, value)
            for document_id in ids
            for target, value in replica.hints.hints_of_document(document_id)
        ]
    for entries in replica.outbox.pages_of_subject(prefix):
        yield [_copy_in_outbox(replica, entry) for entry in entries]
    quarantined = replica.quarantine.subjects.candidates(prefix)
    while ids := dict.fromkeys(islice(quarantined, _IDS_PER_PAGE)):
        held = map(replica.quarantine.copy_of, ids)
        yield [_copy_in_quarantine(replica, copy) for copy in held if copy is not None]


def _copy_in_hint(
    replica: Replica, target: NodeId, document_id: DocumentId, value: bytes
) -> PendingDocumentCopy:
    def drop(tombstone: Tombstone | None) -> None:
        if tombstone is None:
            replica.hints.remove_obsolete_hint(target, document_id, value)
        else:
            erased = encode(document_id, Record(tombstone=tombstone))
            hints = replica.hints
            if not hints.store_hint(target, document_id, erased, lambda _: None, capped=False):
                raise ReadFailed(f"a hint for {target} cannot be read, so it was not erased")

    return PendingDocumentCopy("hint", document_id, decode_hint(value)[1], drop)


def _copy_in_outbox(replica: Replica, entry: OutboxEntry) -> PendingDocumentCopy:
    def drop(tombstone: Tombstone | None) -> None:
        erased = None if tombstone is None else _erased_record(entry, tombstone)
        replica.outbox.replace_record(entry, erased)

    assert entry.record is not None
    return PendingDocumentCopy("outbox", entry.document_id, entry.record, drop)


def _erased_record(entry: OutboxEntry, tombstone: Tombstone) -> bytes:
    """Encode an erasing tombstone, merged with any delete that the outbox entry has to ship."""
    assert entry.record is not None
    try:
        queued = decode(entry.document_id, entry.record).tombstone or tombstone
    except CorruptRecord, UnsupportedFormat:
        # An unreadable record could not have been shipped either.
        queued = tombstone
    return encode(entry.document_id, merge(Record(tombstone=tombstone), Record(tombstone=queued)))


def _copy_in_quarantine(replica: Replica, copy: QuarantinedCopy) -> PendingDocumentCopy:
    def drop(_: Tombstone | None) -> None:
        replica.quarantine.remove(copy)

    return PendingDocumentCopy("quarantine", copy.document_id, copy.encoded_record, drop)
