"""``Restorer``: takes in documents of a backup, as an owner, and brings them to the other owners.

Rules
-----
1. A document of a backup is merged with what is stored, so what was deleted here stays deleted. It
   has arrived when a majority of its owners in each region has it on disk. An owner that missed it
   is owed a comparison.
2. What was purged here must not come back, though nobody remembers it. A backup has every deletion
   that was acknowledged before some time. If all purged deletions of a partition are older, none of
   them can be that of a document which lives in the backup. Deletions that were under way at that
   time may be missing in the backup, so they must be older by the duration of a request, too.
3. If a later deletion was purged, documents that are as old as that are held back. No copy is kept
   in quarantine, because the backup still has it.
4. Only an owner that believes its own copy takes in anything. So it can vouch for that to the other
   owners, as in a comparison.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from kvnode.codec import DELETED, lifetime_of, verify
from kvnode.errors import (
    CorruptRecord,
    Malformed,
    Overloaded,
    Refused,
    StaleCopy,
    StoreError,
    UpgradeNotFinalized,
)
from kvnode.replica.lifecycle import Admission
from kvnode.rpc.connection import Lost
from kvnode.services.backup.lines import record_of
from kvnode.services.context import Component
from kvnode.services.delivery import deliver
from kvnode.topology.ids import DocumentId, NodeId, PartitionId, partition_of
from kvnode.views.backup import LINES_MAX, Batch, Restored

#: How long the other owners have to take a batch.
DELIVERY_TIMEOUT_S: Final = 5.0
#: When an owner has too much to do, the rest is sent to it again after this time.
_RETRY_DELAY_S: Final = 0.05
#: Records that are merged without a pause, in a few milliseconds.
_UNIT_RECORDS: Final = 32


class _StoredRecord(msgspec.Struct):
    """A document that this node has now, and that its other owners must get."""

    document_id: DocumentId
    partition: int
    encoded: bytes
    #: What this node is purged up to while it vouches for it.
    purged_up_to: int
    #: The count in ``Restored`` to which it belongs.
    outcome: str
    #: The owners that it has not reached, and why.
    missing: dict[NodeId, Lost]


class Restorer(Component):
    async def handle(self, batch: Batch) -> Restored:
        """Take in a batch that an operator sends. Raises Malformed, Refused."""
        records = self._records_of(batch)
        partitions = {partition_of(one, self._rings.partitions) for one, _ in records}
        if self._replica.disk_low:
            reason = f"{self._node} is low on disk"
            return Restored(missed=len(records), reason=reason, is_full=True)
        if reason := self._unavailable_reason(partitions):
            return Restored(missed=len(records), reason=reason)
        alive_ms = batch.complete_to_ms - self._settings.http.request_timeout_ms
        taken: list[_StoredRecord] = []
        counts: Counter[str] = Counter()
        for start in range(0, len(records), _UNIT_RECORDS):
            while self._is_overloaded():
                await self._replica.durable()
            for document_id, encoded in records[start : start + _UNIT_RECORDS]:
                try:
                    found = self._merge_locally(document_id, encoded, alive_ms)
                except StoreError:
                    # Owners have changed meanwhile, or this one was untrusted.
                    found = "missed"
                if isinstance(found, _StoredRecord):
                    taken.append(found)
                else:
                    counts[found] += 1
            await asyncio.sleep(0)
        reason = await self._replicate(taken, counts)
        if counts["missed"] and not reason:
            reason = (
                self._unavailable_reason(partitions) or f"{self._node} could not take all of them"
            )
        return replace(Restored(reason=reason), **counts)

    def _records_of(self, batch: Batch) -> list[tuple[DocumentId, bytes]]:
        """Return the ids and encoded records of a batch. Raises Malformed, Refused."""
        if len(batch.lines) > LINES_MAX:
            raise Malformed(f"{len(batch.lines)} lines are too many: {LINES_MAX} are the most")
        try:
            records = [record_of(line) for line in batch.lines]
            for _, encoded in records:
                self._replica.format.admit(encoded)
        except UpgradeNotFinalized as error:
            raise Refused(str(error)) from error
        except ValueError as error:
            raise Malformed(f"this is no part of a backup: {error}") from error
        return records

    def _unavailable_reason(self, partitions: set[PartitionId]) -> str:
        """Why this node can't take in documents of some partitions; empty if it can."""
        serves = all(map(self._replica.serves, partitions))
        return "" if serves else f"{self._node} is no owner of them, or not sure of its disk yet"

    def _is_overloaded(self) -> bool:
        try:
            self._replica.admit()
        except Overloaded:
            return True
        return False

    def _merge_locally(
        self, document_id: DocumentId, encoded: bytes, alive_ms: int
    ) -> _StoredRecord | str:
        """Merge a record into what is stored. Returns its count if there is nothing to spread."""
        replica, lifecycle = self._replica, self._replica.lifecycle
        partition = partition_of(document_id, self._rings.partitions)
        before = None
        # A record that can't be read is replaced.
        with suppress(CorruptRecord):
            stored = replica.records.latest(document_id)
            if stored is not None:
                verify(document_id, stored)
            before = stored
        lifetime = lifetime_of(encoded)
        if before is None and not lifecycle.outlives_purges(partition, alive_ms):
            admission = lifecycle.admit(partition, lifetime, vouched=False)
            if admission is Admission.LATE:
                return "held_back"
        replica.merge_verified(document_id, encoded, vouched=before is None)
        held = replica.records.latest(document_id)
        if held is None:
            return "ended"
        if lifetime.family is DELETED:
            outcome = "deletions"
        elif lifetime_of(held).family is DELETED:
            outcome = "still_deleted"
        else:
            outcome = "restored" if before is None else "known"
        purged_up_to = lifecycle.purge_state(partition).purged_up_to
        return _StoredRecord(document_id, partition, held, purged_up_to, outcome, {})

    async def _replicate(self, taken: Sequence[_StoredRecord], counts: Counter[str]) -> str:
        """Bring records to all other owners, and count each. Returns why some were missed."""
        by_purge: dict[int, list[tuple[NodeId, _StoredRecord]]] = {}
        for one in taken:
            rows = by_purge.setdefault(one.purged_up_to, [])
            rows += [(owner, one) for owner in self._other_replicas(one.document_id)]
        await asyncio.gather(
            *(self._deliver(rows, purged_up_to) for purged_up_to, rows in by_purge.items())
        )
        reason = ""
        for one in taken:
            for owner in one.missing:
                self._replica.hints.schedule_repair(owner, one.partition)
            region = self._region_without_majority(one)
            counts["missed" if region else one.outcome] += 1
            if region and not reason:
                missing, region_of = one.missing.items(), self._rings.region_of
                owner, lost = next(each for each in missing if region_of[each[0]] == region)
                reason = f"too few owners in region {region} have them ({owner}: {lost.detail})"
        await self._replica.durable()
        return reason

    async def _deliver(
        self, rows: Sequence[tuple[NodeId, _StoredRecord]], purged_up_to: int
    ) -> None:
        deadline_s = self._clock.monotonic_s() + DELIVERY_TIMEOUT_S
        while rows:
            sent = [(owner, one.document_id, one.encoded) for owner, one in rows]
            outcomes = await deliver(self._merges, sent, deadline_s, sender_purged=purged_up_to)
            is_last = self._clock.monotonic_s() + _RETRY_DELAY_S >= deadline_s
            again = []
            for (owner, one), held in zip(rows, outcomes, strict=True):
                if isinstance(held, bytes):
                    self._merge_response(one, held)
                elif held is None or held.code == StaleCopy.code:
                    # An owner that has purged more meanwhile has it in quarantine, and asks.
                    continue
                elif held.code == Overloaded.code and not is_last:
                    again.append((owner, one))
                else:
                    one.missing[owner] = held
            rows = again
            if rows:
                await asyncio.sleep(_RETRY_DELAY_S)

    def _merge_response(self, one: _StoredRecord, held: bytes) -> None:
        """Take over what another owner knows in addition, such as a deletion."""
        # If this fails, the next comparison brings it.
        with suppress(StoreError):
            verify(one.document_id, held)
            self._replica.merge_verified(one.document_id, held)
            is_deleted = lifetime_of(held).family is DELETED
            if is_deleted and one.outcome in {"restored", "known"}:
                one.outcome = "still_deleted"

    def _region_without_majority(self, one: _StoredRecord) -> str:
        """A region in which no majority of the owners has a record; empty if there is none."""
        for region, ring in self._rings.by_region.items():
            voters = ring.voters(PartitionId(one.partition))
            have = sum(owner not in one.missing for owner in voters)
            if 2 * have <= len(voters) and not self._replica.region_states.is_gone(region):
                return region
        return ""
