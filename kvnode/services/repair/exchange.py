"""``RepairSession``: one comparison with one co-owner, which merges both replicas.

``TreeReader`` reads what this replica holds, to compare it, and answers others that compare.

Rules
-----
1. One request carries the roots of many hash trees. Only partitions that differ are looked into,
   and in them only branches that differ, down to leaves and buckets. There the ids and digests of
   both sides are compared, and records are pushed and fetched.
2. Both sides are owners, so an owner knows every record that one of them has. Their copies are
   therefore never late.
3. An untrusted side only receives: it pushes nothing, and nothing is fetched from it. A document
   that it alone has, and that may have been purged, goes to its quarantine, and is off the disk
   before the partition is trusted.
4. An exchange ends early when its allowance of bytes is used up, even within a partition, but not
   before it has repaired something: to ask which partitions differ may take all of a small one. The
   next exchange finds the rest, and all that gets lost on the way. A partition counts as compared
   only when nothing was.
5. A place is either a leaf of LASTING records, which is a span of width 1, or a bucket. Both list
   ids in the order of their keys, a page at a time.
6. Digests of hash trees include records that are not durable yet; listings don't. A difference that
   is due to this alone is gone at the next comparison.
7. No listing contains damaged records, so their place differs until they have been replaced. The
   same holds for records of a later release, which stay. What can't be merged into those does not
   count as lost, or their partition would never be rebuilt or handed over.
8. Pages and batches are limited in bytes too. A page that ends early for its size says so. Only
   records of version 2 can make it that large, so no peer of an earlier release gets such a page.

Source: DeCandia et al., "Dynamo", SOSP 2007, section 4.7.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing
from typing import Final

import msgspec

from kvnode.codec import (
    Family,
    verify,
)
from kvnode.errors import StoreError, UnsupportedFormat
from kvnode.ports import PAGE_BYTES
from kvnode.replica.hashtree import digest_of, digests_from_bytes
from kvnode.rpc.batches import check_bucket, check_id, check_partition
from kvnode.rpc.connection import Lost, Outcome
from kvnode.rpc.operations import FetchResult, Fields, Op
from kvnode.services.context import Component, ServiceContext
from kvnode.services.delivery import deliver
from kvnode.services.repair.tree_reader import (
    LISTED_BYTES,
    PAGE_ENTRIES,
    Segment,
    TreeReader,
    segment_to_wire,
)
from kvnode.storage.keys import Bucket, record_key
from kvnode.topology.ids import DocumentId, NodeId

#: Records that are under way to or from the peer at once.
_BATCH_RECORDS: Final = 128
#: The first batch of fetches where records may be large. Their size is not known in advance.
_FIRST_FETCHES: Final = 8
#: Pages that are requested in advance.
_PAGES_AHEAD: Final = 16
#: Nodes of the hash trees that one request asks about.
_SPANS: Final = 1024
#: Estimated bytes of a row of digests, and of a record in a listing.
_ROW_BYTES: Final = 32
_ENTRY_BYTES: Final = 26


class Difference(msgspec.Struct):
    """What must be done to make some places equal on both sides."""

    #: Records that the peer lacks, or has in another form.
    push: dict[DocumentId, bytes] = {}
    #: Records that are missing here, or not to be believed.
    pull: list[DocumentId] = []
    #: Records that only this replica has, while it is untrusted. Their documents may have been
    #: purged.
    aside: list[DocumentId] = []

    def __len__(self) -> int:
        return len(self.push) + len(self.pull) + len(self.aside)

    @property
    def is_full(self) -> bool:
        """Whether it is time to reconcile."""
        return len(self) >= _BATCH_RECORDS or sum(map(len, self.push.values())) >= PAGE_BYTES

    def add(
        self,
        ours: dict[DocumentId, bytes],
        theirs: Mapping[DocumentId, int],
        *,
        push: bool,
        pull: bool,
    ) -> None:
        """Compare a page of a place. What is pushed or pulled has to be believed on that side."""
        missing = [one for one in theirs if one not in ours]
        for document_id, encoded in ours.items():
            if theirs.get(document_id) == digest_of(document_id, encoded):
                continue
            if push:
                self.push[document_id] = encoded
            elif document_id in theirs:
                missing.append(document_id)
            else:
                self.aside.append(document_id)
        if pull:
            self.pull += missing


class PeerLost(Exception):
    """The peer did not answer, or refused. What was repaired before stays repaired."""


class RepairStats(msgspec.Struct):
    pushed: int = 0
    pulled: int = 0
    quarantined: int = 0
    #: Estimated bytes sent and received.
    size_bytes: int = 0
    compared: int = 0


class RepairSession(Component):
    def __init__(self, context: ServiceContext, peer: NodeId, kind: str) -> None:
        super().__init__(context)
        self._reader = TreeReader(context.replica)
        self._peer = peer
        self._kind = kind
        self.outcomes = RepairStats()
        self.complete: list[int] = []
        self.fenced_on_peer: list[int] = []
        #: What both sides were purged up to when the last repair began; None before the first one.
        self._purged_up_to: int | None = None
        #: Partitions that were not compared to the end because the allowance was used up.
        self.unfinished: list[int] = []
        #: How many records the next batch fetches.
        self._fetch_batch_size = (
            _FIRST_FETCHES if self._replica.format.allows_v2 else _BATCH_RECORDS
        )

    async def run(self, partitions: Sequence[int], first_expiring: int) -> None:
        """Compare and repair partitions. The attributes say which were done. Raises PeerLost."""
        try:
            rows = []
            for partition in partitions:
                state = self._replica.lifecycle.purge_state(partition)
                root = self._reader.root(partition, first_expiring)
                rows.append([partition, state.purged_up_to, state.newest_deleted_ms, root])
            (answer,) = await self._request(
                Op.COMPARE, [first_expiring, rows], _ROW_BYTES * len(rows)
            )
            self._charge(_ROW_BYTES * len(answer))
            complete = dict.fromkeys(partitions)
            for row in answer:
                partition, equal = self._compare_root(row, first_expiring)
                whole = equal or await self._repair(partition, first_expiring)
                if not whole or partition in self.fenced_on_peer:
                    del complete[partition]
            self.outcomes.compared += len(complete)
            self.complete = list(complete)
        except (TypeError, ValueError, IndexError) as error:
            raise PeerLost(f"its answer is malformed: {error}") from error

    def _compare_root(self, row: Fields, first_expiring: int) -> tuple[int, bool]:
        """Take in a partition that the peer reported. Returns whether both sides are equal now."""
        partition, bucket, newest_deleted_ms, root, peer_fenced = row
        check_partition(partition, self._reader.partitions)
        if peer_fenced:
            self.fenced_on_peer.append(partition)
        self._replica.learn_purge(partition, bucket, newest_deleted_ms)
        same_purge = bucket == self._replica.lifecycle.purge_state(partition).purged_up_to
        return partition, same_purge and root == self._reader.root(partition, first_expiring)

    async def _repair(self, partition: int, first_expiring: int) -> bool:
        """Repair one partition. Returns whether that was done to the end with nothing lost."""
        push = not self._replica.fenced[partition]
        # A node that no longer owns the partition still gives its records away
        # (``kvnode.services.layout.transfer``).
        pull = partition not in self.fenced_on_peer and self._replica.owns(partition)
        if not (push or pull):
            return False
        if self._purged_up_to is not None and self._is_budget_exhausted():
            self.unfinished.append(partition)
            return False
        self._purged_up_to = self._replica.lifecycle.purge_state(partition).purged_up_to
        places = deque(await self._differing_segments(partition, first_expiring))
        found, whole = Difference(), True
        async with aclosing(self._pages(places)) as pages:
            async for ours, theirs in pages:
                found.add(ours, theirs, push=push, pull=pull)
                if not found.is_full:
                    continue
                whole &= await self._reconcile(partition, found, pull=pull)
                if found.pull or self._is_budget_exhausted():
                    self.unfinished.append(partition)
                    return False
                found = Difference()
        whole &= await self._reconcile(partition, found, pull=pull)
        if found.pull:
            self.unfinished.append(partition)
        return whole

    async def _pages(
        self, places: deque[Segment]
    ) -> AsyncGenerator[tuple[dict[DocumentId, bytes], dict[DocumentId, int]], None]:
        """What both sides have of each place, page by page. Some are requested in advance."""
        ahead: deque[tuple[Segment, bytes, asyncio.Future[Outcome]]] = deque()
        while places or ahead:
            while places and len(ahead) < _PAGES_AHEAD:
                place = places.popleft()
                ahead.append((place, b"", self._send(Op.PAGE, [segment_to_wire(place), b""])))
            place, after, asked = ahead.popleft()
            rows, *is_cut = _require_response(await asked)
            theirs = {DocumentId(check_id(one)): digest for one, digest in rows}
            self._charge(_ENTRY_BYTES * len(theirs))
            upto = list(theirs)[-1] if is_cut or len(theirs) == PAGE_ENTRIES else None
            ours, stopped_at = self._reader.list_page(place, after, upto)
            # This side may have more than a page where the peer has little.
            while stopped_at is not None:
                last = record_key(stopped_at)
                yield ours, {one: theirs.pop(one) for one in [*theirs] if record_key(one) <= last}
                await asyncio.sleep(0)
                ours, stopped_at = self._reader.list_page(place, stopped_at, upto)
            yield ours, theirs
            if upto is not None:
                asked = self._send(Op.PAGE, [segment_to_wire(place), upto])
                ahead.appendleft((place, upto, asked))

    async def _differing_segments(self, partition: int, first_expiring: int) -> list[Segment]:
        reader = self._reader
        mine = reader.buckets(partition, first_expiring)
        (rows,) = await self._request(Op.BUCKETS, [partition, first_expiring], _ROW_BYTES)
        for _, number, _ in rows:
            check_bucket(number)
        theirs = {Bucket(Family(row[0]), partition, row[1]): row[2] for row in rows}
        self._charge(_ROW_BYTES * len(rows))
        places: list[Segment] = [
            bucket
            for bucket in sorted({*mine, *theirs})
            if mine.get(bucket, 0) != theirs.get(bucket, 0)
        ]
        spans = [self._replica.records.forest.span_of(partition)]
        while spans:
            asked, spans = spans[:_SPANS], spans[_SPANS:]
            wire = [[span.first, span.width] for span in asked]
            (packed,) = await self._request(Op.TREE, [wire], _ROW_BYTES * len(wire))
            self._charge(sum(map(len, packed)))
            for span, ours, digests in zip(asked, reader.children(asked), packed, strict=True):
                our_digests, their_digests = digests_from_bytes(ours), digests_from_bytes(digests)
                for child, our, their in zip(
                    span.children(), our_digests, their_digests, strict=True
                ):
                    if our != their:
                        (places if child.width == 1 else spans).append(child)
        return places

    async def _reconcile(self, partition: int, found: Difference, *, pull: bool) -> bool:
        """Merge records that differ, on both sides. Returns whether nothing was lost.

        Large records may use up the allowance. Those that were not fetched stay in ``found``.
        """
        whole = True
        for batch in _batches(found.push):
            if self._replica.fenced[partition]:
                raise PeerLost("this side was untrusted meanwhile")
            whole &= await self._push(batch, pull=pull)
        for document_id in found.aside:
            self.outcomes.quarantined += self._replica.quarantine_if_late(document_id)
        # Reads see the disk, and the partition may be trusted next.
        if found.aside:
            await self._replica.durable()
        stop_bytes = self.outcomes.size_bytes + LISTED_BYTES
        while found.pull:
            if self.outcomes.size_bytes > stop_bytes and self._is_budget_exhausted():
                return False
            ids, found.pull = (
                found.pull[: self._fetch_batch_size],
                found.pull[self._fetch_batch_size :],
            )
            whole &= await self._pull(ids)
        return whole

    async def _push(self, records: dict[DocumentId, bytes], *, pull: bool) -> bool:
        whole = True
        self._charge(sum(map(len, records.values())))
        rows = [(self._peer, document_id, encoded) for document_id, encoded in records.items()]
        outcomes = await deliver(
            self._merges, rows, self._deadline_s(), sender_purged=self._purged_up_to
        )
        for document_id, held in zip(records, outcomes, strict=True):
            if isinstance(held, Lost):
                whole &= held.code == UnsupportedFormat.code
                continue
            self.outcomes.pushed += 1
            if held is not None and pull:
                whole &= self._merge_from_peer(document_id, held)
        await self._replica.durable()
        return whole

    async def _pull(self, ids: Sequence[DocumentId]) -> bool:
        asked = [
            (document_id, self._asker.send(self._peer, Op.FETCH, [document_id, None]))
            for document_id in ids
        ]
        whole, before_bytes = True, self.outcomes.size_bytes
        for document_id, future in asked:
            found = await future
            if isinstance(found, Lost):
                whole = False
            elif found[0] == FetchResult.FOUND:
                whole &= self._merge_from_peer(document_id, found[1])
        fitting = len(ids) * PAGE_BYTES // max(1, self.outcomes.size_bytes - before_bytes)
        self._fetch_batch_size = max(1, min(fitting, 2 * self._fetch_batch_size, _BATCH_RECORDS))
        await self._replica.durable()
        return whole

    def _merge_from_peer(self, document_id: DocumentId, encoded: bytes) -> bool:
        """Merge a record from the peer. Returns whether that could be done."""
        self._charge(len(encoded))
        if self._replica.purged_up_to(document_id) != self._purged_up_to:
            return False
        try:
            verify(document_id, encoded)
            self._replica.admit()
            self._replica.merge_verified(document_id, encoded, vouched=True)
        except UnsupportedFormat:
            return True
        except StoreError:
            # The record is damaged or the disk does not keep up. The next exchange finds it again.
            return False
        self.outcomes.pulled += 1
        return True

    def _is_budget_exhausted(self) -> bool:
        return self._budget.allowed_bytes(self._kind, self._clock.monotonic_s()) <= 0

    def _charge(self, size_bytes: int) -> None:
        self.outcomes.size_bytes += size_bytes
        self._budget.spend(self._kind, size_bytes)

    async def _request(self, op: Op, fields: Fields, size_bytes: int) -> Fields:
        return _require_response(await self._send(op, fields, size_bytes))

    def _send(
        self, op: Op, fields: Fields, size_bytes: int = _ROW_BYTES
    ) -> "asyncio.Future[Outcome]":
        self._charge(size_bytes)
        return self._asker.send(self._peer, op, fields, size_bytes)


def _batches(records: Mapping[DocumentId, bytes]) -> Iterator[dict[DocumentId, bytes]]:
    batch: dict[DocumentId, bytes] = {}
    size_bytes = 0
    for document_id, encoded in records.items():
        batch[document_id] = encoded
        size_bytes += len(encoded)
        if len(batch) == _BATCH_RECORDS or size_bytes >= PAGE_BYTES:
            yield batch
            batch, size_bytes = {}, 0
    if batch:
        yield batch


def _require_response(found: Outcome) -> Fields:
    if isinstance(found, Lost):
        raise PeerLost(f"{found.code}: {found.detail}")
    return found
