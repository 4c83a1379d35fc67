"""Reads this replica's Merkle trees and records for anti-entropy repair."""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Final

import msgspec

from kvnode.codec import (
    DELETED,
    EXPIRING,
    LASTING,
    V1_RECORD_BYTES_MAX,
    Family,
    lifetime_of,
)
from kvnode.errors import CorruptRecord
from kvnode.ports import PAGE_BYTES, is_last_page
from kvnode.replica.hashtree import Span, digest_of, digests_to_bytes
from kvnode.replica.replica import Replica
from kvnode.rpc.batches import check_bucket, check_id, check_partition
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.integrity import is_valid
from kvnode.storage.keys import LEAVES, Bucket, record_key
from kvnode.topology.ids import DocumentId

Segment = Span | Bucket
#: Entries of one page. An answer of this size is below a tenth of a frame's limit.
PAGE_ENTRIES: Final = 2000
#: How many bytes of records are read for one page; see rule 8.
LISTED_BYTES: Final = (PAGE_ENTRIES + 1) * V1_RECORD_BYTES_MAX
#: Nodes of the hash trees that one request may ask about.
SPANS_MAX: Final = 4096


class TreeReader:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._records = replica.records
        self.partitions = replica.records.forest.partitions

    def root(self, partition: int, first_expiring: int) -> int:
        """The digest of all records of a partition that take part in comparisons now."""
        first_deleted = self._replica.lifecycle.purge_state(partition).purged_up_to
        return self._records.forest.root(partition, first_expiring, first_deleted)

    def handlers(self) -> Mapping[int, Handler]:
        return {
            Op.COMPARE: self._handle_compare,
            Op.TREE: self._handle_tree,
            Op.BUCKETS: self._handle_buckets,
            Op.PAGE: self._handle_page,
        }

    def _handle_compare(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        """Answer a peer with those of its partitions that differ here or are in doubt.

        A partition is in doubt when it is untrusted here or has no lease. What this node holds of
        it may then be incomplete.
        """
        first_expiring, rows = fields
        check_bucket(first_expiring)
        answer = []
        for partition, bucket, newest_deleted_ms, root in rows:
            check_partition(partition, self.partitions)
            self._replica.learn_purge(partition, bucket, newest_deleted_ms)
            state = self._replica.lifecycle.purge_state(partition)
            ours = self.root(partition, first_expiring)
            doubted = not self._replica.is_readable(partition)
            if doubted or state.purged_up_to != bucket or root != ours:
                answer.append(
                    [partition, state.purged_up_to, state.newest_deleted_ms, ours, doubted]
                )
        # The answer waits until everything that it calls equal is on this disk.
        compared = partial(connection.reply, request_id, [answer], 32 * len(answer))
        self._replica.require_space()
        self._replica.when_durable(compared, deferrable=True)

    def _handle_tree(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        (spans,) = fields
        if len(spans) > SPANS_MAX:
            raise ValueError("too many spans")
        packed = self.children([span_from_wire(span) for span in spans])
        connection.reply(request_id, [packed], sum(map(len, packed)))

    def _handle_buckets(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        partition, first_expiring = fields
        check_partition(partition, self.partitions)
        check_bucket(first_expiring)
        found = self.buckets(partition, first_expiring)
        rows = [[bucket.family, bucket.number, digest] for bucket, digest in found.items()]
        connection.reply(request_id, [rows], 24 * len(rows))

    def _handle_page(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        place, after = fields
        if after:
            check_id(after)
        found, stopped_at = self.list_page(self.segment_from_wire(place), after, None)
        rows = [[one, digest_of(one, encoded)] for one, encoded in found.items()]
        is_cut = stopped_at is not None and len(rows) < PAGE_ENTRIES
        connection.reply(request_id, [rows, True] if is_cut else [rows], 32 * len(rows))

    def children(self, spans: Iterable[Span]) -> list[bytes]:
        forest = self._records.forest
        return [
            digests_to_bytes(forest.digest_of_span(child) for child in span.children())
            for span in spans
        ]

    def buckets(self, partition: int, first_expiring: int) -> dict[Bucket, int]:
        """The digests of a partition's buckets that take part in comparisons now."""
        forest = self._records.forest
        firsts = {
            EXPIRING: first_expiring,
            DELETED: self._replica.lifecycle.purge_state(partition).purged_up_to,
        }
        return {
            Bucket(family, partition, number): digest
            for family, first in firsts.items()
            for number, digest in forest.buckets(family, partition, first)
        }

    def segment_from_wire(self, raw: object) -> Segment:
        """The inverse of ``segment_to_wire``. Raises ValueError for a malformed place."""
        kind, first, second = msgspec.convert(raw, tuple[int, int, int])
        if kind == 0:
            return span_from_wire([first, second])
        check_partition(first, self.partitions)
        check_bucket(second)
        return Bucket(Family(kind), first, second)

    def list_page(
        self, place: Segment, after: bytes, upto: bytes | None
    ) -> tuple[dict[DocumentId, bytes], DocumentId | None]:
        """One page of a place's records behind ``after``, up to and with ``upto`` (None: the end).

        Also returns the last id if the page is full, so that more may follow.
        """
        last = None if upto is None else record_key(upto)
        found: dict[DocumentId, bytes] = {}
        size_bytes = 0
        for document_id, encoded in self._iter_records(place, after):
            if last is not None and record_key(document_id) > last:
                break
            found[document_id] = encoded
            size_bytes += len(encoded)
            if len(found) == PAGE_ENTRIES or size_bytes >= LISTED_BYTES:
                return found, document_id
        return found, None

    def _iter_records(self, place: Segment, after: bytes) -> Iterator[tuple[DocumentId, bytes]]:
        behind: bytes | None = after
        while behind is not None:
            found, _, behind = self.read_batch(place, behind, PAGE_ENTRIES)
            yield from found

    def read_batch(
        self, place: Segment, after: bytes, limit: int
    ) -> tuple[list[tuple[DocumentId, bytes]], int, bytes | None]:
        """Read at most ``limit`` records of a place, or about PAGE_BYTES, behind ``after``.

        Returns the sound ones that belong there, how many were read, and behind which id to go on;
        None at the end.
        """
        if isinstance(place, Span):
            rows = self._records.in_span(place, after, limit)
        else:
            rows, size_bytes = [], 0
            for document_id, _ in self._records.in_bucket(place, after, limit):
                rows.append((document_id, self._read(document_id)))
                size_bytes += len(rows[-1][1])
                if size_bytes >= PAGE_BYTES:
                    break
        found = [one for one in rows if self._belongs(place, *one)]
        return found, len(rows), None if is_last_page(rows, limit) else rows[-1][0]

    def _read(self, document_id: bytes) -> bytes:
        """The durable record; empty if it is missing or can't be read."""
        try:
            return self._records.durable(document_id) or b""
        except CorruptRecord:
            return b""

    def _belongs(self, place: Segment, document_id: bytes, encoded: bytes) -> bool:
        if not is_valid(document_id, encoded):
            return False
        lifetime = lifetime_of(encoded)
        if isinstance(place, Span):
            return lifetime.family is LASTING
        return self._records.forest.bucket(document_id, lifetime) == place


def segment_to_wire(place: Segment) -> list[int]:
    if isinstance(place, Span):
        return [0, place.first, place.width]
    return [place.family, place.partition, place.number]


def span_from_wire(raw: object) -> Span:
    """A span from its fields, [first leaf, width]. Raises ValueError for malformed ones."""
    first, width = msgspec.convert(raw, tuple[int, int])
    if width < 1 or width & (width - 1) or first % width or not 0 <= first <= LEAVES - width:
        raise ValueError("no such span")
    return Span(first, width)
