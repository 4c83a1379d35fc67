"""A follower's comparison with the cluster, which uses what its earlier updates have learned.

Rules
-----
1. A partition's remembered root is computed from the backup's records. A node's earlier root would
   not do, because it includes uncommitted writes, which the node could not list yet.
2. An expired document never enters the index, but the nodes list it until its bucket ends. Its
   digest is remembered, or else each update would fetch it again, and the node would log that.
3. A bucket of tombstones is first listed only for recent deletes. That listing is used only if,
   together with the backup's records, it has the node's digest. So a wrong clock only costs time.
4. The index lists expired documents until their bucket ends. If the cluster lacks them, they are
   not lost.
5. Any content that only the backup has counts as lost, because no erasure would find it, and a
   restore would bring it back. That includes a key's generation that is newer than the cluster's,
   and a deleted document that can still be recovered.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from cluster.backup.comparing import BackupComparison
from cluster.backup.index import RecordDigests, tree_range_digest
from cluster.backup.target import Target
from kvnode.views.backup import (
    DELETED,
    EXPIRING,
    BackupLine,
    BackupPageRequest,
    BackupRow,
    MerkleTreeDigests,
    MerkleTreeRange,
)


class KnownPartition(NamedTuple):
    """What a follower remembers about a partition of the backup."""

    #: The root digest of a replica that has nothing to back up (rule 1).
    root: int
    #: By bucket, the expired documents that the index lacks (rule 2).
    expired: dict[int, RecordDigests]


@dataclass
class UpdateComparison(BackupComparison):
    """A ``BackupComparison`` for one update of a follower."""

    target: Target
    known: Mapping[int, KnownPartition] = field(default_factory=dict)
    #: The backup probably has all tombstones from before this time; 0 if that is unknown.
    deleted_since_ms: int = 0
    is_followed: bool = field(default=True, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        # ``known`` must stay as it is, because this update may never be committed.
        self._known_expired = {
            partition: {number: {**records} for number, records in known.expired.items()}
            if (known := self.known.get(partition))
            else {}
            for partition in self.partitions
        }
        #: For each id whose record in the backup is newer than the cluster's, whether it is lost.
        self._newer_in_backup: dict[bytes, bool] = {}
        self._has_lost_tombstones = False

    async def run(self) -> None:
        await super().run()
        self.lost_ids.update(key for key, is_lost in self._newer_in_backup.items() if is_lost)

    @property
    def is_cluster_behind(self) -> bool:
        """Whether the cluster lacks a document or a delete that the backup has."""
        return bool(self.lost_ids or self._newer_in_backup) or self._has_lost_tombstones

    def known_partitions(self) -> dict[int, KnownPartition]:
        """Return what to remember once the update is durable."""
        known = {}
        for partition, expired in self._known_expired.items():
            root, firsts = 0, self._oldest_retained_time_bucket
            for family, digests in enumerate(self._digests_by_partition[partition]):
                first = firsts[partition, family]
                for number, digest in digests.items():
                    root ^= digest if number >= first else 0
            first = firsts[partition, EXPIRING]
            for number, records in expired.items():
                root ^= tree_range_digest(records) if number >= first else 0
            # The bucket that has just ended is searched until the nodes have swept it.
            kept = {key: {**records} for key, records in expired.items() if key >= first - 1}
            known[partition] = KnownPartition(root, kept)
        for document_id in self._expired_generations:
            bucket = self._current_range_by_id[document_id]
            digest = self._load_backup_records(bucket).get(document_id, 0)
            if digest and bucket.family == EXPIRING:
                expired = known[bucket.partition].expired
                expired.setdefault(bucket.first_leaf_or_bucket, {})[document_id] = digest
        return known

    def _known_expired_in(self, tree_range: MerkleTreeRange) -> RecordDigests:
        if tree_range.family != EXPIRING:
            return {}
        return self._known_expired[tree_range.partition].get(tree_range.first_leaf_or_bucket, {})

    def _digests_of_tree(self, tree: MerkleTreeDigests) -> list[dict[int, int]]:
        digests = super()._digests_of_tree(tree)
        first = self._oldest_retained_time_bucket[tree.partition, EXPIRING]
        for number, records in self._known_expired[tree.partition].items():
            rest = digests[EXPIRING].pop(number, 0) ^ tree_range_digest(records)
            if rest and number >= first:
                digests[EXPIRING][number] = rest
        return digests

    async def _list_records(
        self, node: str, ranges: Sequence[MerkleTreeRange], digests: Mapping[MerkleTreeRange, int]
    ) -> dict[MerkleTreeRange, RecordDigests]:
        await self._list_recent_tombstones(node, ranges)
        listed = await super()._list_records(node, ranges, digests)
        for tree_range, records in listed.items():
            if expired := self._known_expired_in(tree_range):
                for document_id, _ in expired.items() - records.items():
                    del expired[document_id]
                listed[tree_range] = {key: records[key] for key in records if key not in expired}
        return listed

    async def _list_recent_tombstones(self, node: str, ranges: Sequence[MerkleTreeRange]) -> None:
        """Apply rule 3. Raises NodeFailed."""
        buckets = [tree_range for tree_range in ranges if tree_range.family == DELETED]
        if not (buckets and self.deleted_since_ms):
            return
        guesses = {bucket: {**self._load_backup_records(bucket)} for bucket in buckets}
        request = BackupPageRequest(buckets, deleted_since_ms=self.deleted_since_ms)
        async for rows in self._fetch_pages(node, request):
            for row in rows:
                guesses[self._tree_range_of_record(row)][row.id] = row.digest
        for bucket, records in guesses.items():
            self._listings[bucket, tree_range_digest(records)] = records

    def _is_in_backup(self, row: BackupRow) -> bool:
        expired = self._known_expired_in(self._tree_range_of_record(row))
        return expired.get(row.id) == row.digest or super()._is_in_backup(row)

    def _add_record(self, row: BackupRow) -> None:
        tree_range = self._tree_range_of_record(row)
        self._known_expired_in(tree_range).pop(row.id, None)
        was_listed = self._load_backup_records(tree_range).get(row.id) not in (None, row.digest)
        super()._add_record(row)
        if was_listed and row.id in self._expired_generations:
            # The key's earlier generation must leave the index, or it would differ in each update.
            self._changed_ranges.add(tree_range)

    def _has_lost_successor(self, document_id: bytes, line: BackupLine) -> bool:
        # Once the backup has a commit number, that reveals a rollback (``cluster.backup.lineage``).
        return not self.target.manifest.following and super()._has_lost_successor(document_id, line)

    def _has_newer_record(self, document_id: bytes, line: BackupLine, *, is_known: bool) -> bool:
        self._newer_in_backup.pop(document_id, None)
        is_newer = super()._has_newer_record(document_id, line, is_known=is_known)
        # If this update has read the newer record, the cluster has it, and one replica is stale.
        if is_newer and document_id not in self._current_range_by_id:
            backed_up = self._summarised_record(document_id)
            self._newer_in_backup[document_id] = backed_up is not None and (
                backed_up.tombstone is None
                or (backed_up.generation > line.generation and not backed_up.tombstone.erased)
            )
        return is_newer

    async def _back_up_newest_records(
        self, node: str, differing_ids: Sequence[bytes], alive_ms: int = 0
    ) -> set[bytes]:
        absent = await super()._back_up_newest_records(node, differing_ids, alive_ms)
        info = self._cluster_info
        for tree_range, lacking in self._nodes_lacking_record_counts.items() if absent else ():
            start_ms = tree_range.first_leaf_or_bucket * info.bucket_ms
            # No purge explains the absence of these tombstones.
            if tree_range.family == DELETED and start_ms > info.latest_possible_now_ms:
                gone = absent.intersection(lacking)
                self._has_lost_tombstones |= bool(gone)
                self.lost_ids |= gone - self._erased_ids
        return absent - self.lost_ids

    async def _classify_records_missing_from_nodes(self) -> None:
        await super()._classify_records_missing_from_nodes()
        info = self._cluster_info
        for tree_range, lacking in self._nodes_lacking_record_counts.items():
            start_ms = tree_range.first_leaf_or_bucket * info.bucket_ms
            if tree_range.family == EXPIRING and start_ms <= info.confirmed_now_ms:
                self._forget_expired(tree_range, sorted(self.lost_ids.intersection(lacking)))

    def _forget_expired(self, bucket: MerkleTreeRange, lost_ids: Sequence[bytes]) -> None:
        """Apply rule 4."""
        for document_id, at_ms in self.target.read_expiry_times(bucket, lost_ids).items():
            if at_ms <= self._cluster_info.confirmed_now_ms:
                self.lost_ids.remove(document_id)
                self._set_record_digest(bucket, document_id, None)
