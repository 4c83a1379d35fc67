"""A backup's index of some partitions, as a comparison changes it. It decides which lines to write.

``cluster.backup.writer.comparing`` defines the terms.

Rules
-----
1. A record is ignored if it would undo a delete or an erasure that the backup already has, or bring
   back an earlier generation of a key (``cluster.backup.format.generations``), as a stale replica's
   or region's record could. Its id is *outdated* until some node returns a current record.
2. A bucket that has ended is removed from the index. No line is written for its records, because
   each record states its own expiry or purge time.
3. An expired document is never added, even if its bucket has not ended yet. If its generation is
   above 0, its tombstone is added instead. The nodes list it until the bucket ends, so a follower
   caches its digest. Otherwise each update would fetch it again, and the node would log that.
4. A partition's cached root is computed from the backup's records. A node's earlier root would not
   do, because it includes uncommitted writes, which the node could not list yet.
5. A tombstone or a later generation gets an expiry bound if the index shows one
   (``cluster.backup.format.lifetimes``).
6. Rule 1 sees only the buckets that are loaded. A stale replica's tree differs in the bucket with
   the newer record, which loads it. A hint has no tree, and its node may reach no replica. So a new
   record from a hint loads all buckets of its partition.
"""

import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from cluster.backup.format.configuration import clock_skew_max_ms
from cluster.backup.format.generations import (
    CLOCK_SKEW_ALLOWANCE_MS,
    KeyState,
    earliest_forgotten_purge_ms,
    is_older,
    line_of_expired,
    read_key_states,
    record_from_summary,
    summarise,
)
from cluster.backup.format.index import (
    ERASED_IDS_FAMILY,
    EXPIRY_BOUNDS_FAMILY,
    KEY_SUMMARIES_FAMILY,
    Index,
    RecordDigests,
    tree_range_digest,
)
from cluster.backup.format.lifetimes import (
    Earlier,
    earlier_in_bucket,
    expiry_bound_ms,
    pack_bound,
    unpack_bound,
)
from cluster.backup.format.manifest import BackupFile
from cluster.backup.format.reading import decode_backup_line
from kvnode.model.record import Record, Status, Tombstone, supersedes
from kvnode.replica.hashtree import leaf_number_of
from kvnode.topology.ids import format_document_id, is_derived_from_key, is_secret_id, partition_of
from kvnode.views.backup import (
    DELETED,
    EXPIRING,
    LASTING,
    BackupClusterInfo,
    BackupLine,
    BackupRow,
    MerkleTreeDigests,
    MerkleTreeRange,
)

#: The digests of a partition's tree ranges, by family and number.
_TreeDigests = list[dict[int, int]]
_FAMILIES: Final = LASTING, EXPIRING, DELETED
_DIGEST_BYTES: Final = 8


class KnownPartition(NamedTuple):
    """What a follower remembers about a partition of the backup."""

    #: The root digest of a replica that has nothing to back up (rule 4).
    root: int
    #: By bucket, the expired documents that the index lacks (rule 3).
    expired: dict[int, RecordDigests]


class Outdated(NamedTuple):
    """An id of which the nodes have so far returned only older records than the backup has."""

    is_deleted_in_backup: bool
    #: When the nodes' document was created.
    created_at_ms: int
    #: Whether the nodes still serve that document.
    is_live: bool


class WorkingIndex:
    """The backup's records in some partitions. Methods raise BackupError or OSError.

    Args:
        stored: The backup's index before the comparison.
        write: Receives the partition and the JSON of each new line.
        known: The results of ``known_partitions`` in a follower's earlier updates.
        may_be_rolled_back: False if a commit number has shown that the cluster is current.
    """

    def __init__(
        self,
        stored: Index,
        info: BackupClusterInfo,
        partitions: Sequence[int],
        write: Callable[[int, bytes], None],
        known: Mapping[int, KnownPartition],
        *,
        may_be_rolled_back: bool,
    ) -> None:
        self._stored, self._info, self._write = stored, info, write
        self._may_be_rolled_back = may_be_rolled_back
        #: By partition, the digests of the backup's non-empty tree ranges.
        self.digests: dict[int, _TreeDigests] = {
            partition: [stored.digests_by_number(partition, family) for family in _FAMILIES]
            for partition in partitions
        }
        # ``known`` must stay as it is, because this update may never be committed.
        self._known_expired = {
            partition: {number: {**records} for number, records in known[partition].expired.items()}
            if partition in known
            else {}
            for partition in partitions
        }
        self._records_by_range: dict[MerkleTreeRange, RecordDigests] = {}
        #: The ids of the tombstones in the loaded tree ranges.
        self._deleted_ids: set[bytes] = set()
        #: The subset of ``_deleted_ids`` that was erased.
        self._erased_ids: set[bytes] = set()
        #: By id, the number of the loaded EXPIRING bucket in which the stored index lists it.
        self._expiry_buckets: dict[bytes, int] = {}
        self._changed_ranges: set[MerkleTreeRange] = set()
        #: The number of the oldest time bucket that no replica has dropped, by partition and kind
        #: of bucket (EXPIRING or DELETED).
        self._first_buckets: Counter[tuple[int, int]] = Counter()
        #: By id, the generations of expired documents that were not added to the backup (rule 3).
        self._expired_generations: dict[bytes, int] = {}
        #: The tree range of each record that nodes returned in this run.
        self._current_range_by_id: dict[bytes, MerkleTreeRange] = {}
        #: The summaries that the index lacks, of the successors of the nodes' expired documents.
        self._successor_summaries: dict[bytes, int] = {}
        self._states_by_data_file: dict[BackupFile, dict[bytes, KeyState]] = {}
        self.outdated: dict[bytes, Outdated] = {}
        #: The keys of which old disks have a purged document, and only the backup its successor.
        self.lost_successors: set[bytes] = set()

    # Results

    def changed_tree_ranges(self) -> dict[MerkleTreeRange, RecordDigests]:
        """Return the Merkle tree ranges that this run changed, sorted, each with its records."""
        return {
            tree_range: self._records_for_index(tree_range)
            for tree_range in sorted(self._changed_ranges)
        }

    def _records_for_index(self, tree_range: MerkleTreeRange) -> RecordDigests:
        """Return a tree range's records, without expired documents and obsolete summaries."""
        records = self.records(tree_range)
        if tree_range.family == KEY_SUMMARIES_FAMILY:
            return {key: value for key, value in records.items() if self._summarised_record(key)}
        expired = self._expired_generations if tree_range.family == EXPIRING else ()
        return {key: digest for key, digest in records.items() if key not in expired}

    def known_partitions(self) -> dict[int, KnownPartition]:
        """Return what to remember once the update is durable."""
        known = {}
        for partition, expired in self._known_expired.items():
            root, firsts = 0, self._first_buckets
            for family, digests in enumerate(self.digests[partition]):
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
            digest = self.records(bucket).get(document_id, 0)
            if digest and bucket.family == EXPIRING:
                expired = known[bucket.partition].expired
                expired.setdefault(bucket.first_leaf_or_bucket, {})[document_id] = digest
        return known

    # Lookups

    def partition_of(self, document_id: bytes) -> int:
        return partition_of(document_id, self._info.partitions)

    def range_of(self, row: BackupRow) -> MerkleTreeRange:
        return MerkleTreeRange(self.partition_of(row.id), row.family, row.leaf_or_bucket_number)

    def records(self, tree_range: MerkleTreeRange) -> RecordDigests:
        """Return the backup's records in a Merkle tree range, loading them on first use.

        The result is the cached dictionary, which the caller may modify.
        """
        if tree_range not in self._records_by_range:
            self._records_by_range[tree_range] = self._stored.records(tree_range)
            if tree_range.family == DELETED:
                self._deleted_ids.update(self._records_by_range[tree_range])
                self._erased_ids.update(self.records(_index_range_of_erased_ids(tree_range)))
            elif tree_range.family == EXPIRING:
                self._note_expiring(tree_range, self._records_by_range[tree_range])
        return self._records_by_range[tree_range]

    def _note_expiring(self, bucket: MerkleTreeRange, ids: Iterable[bytes]) -> None:
        known, number = self._expiry_buckets, bucket.first_leaf_or_bucket
        known.update((key, max(number, known.get(key, 0))) for key in ids)

    def has(self, row: BackupRow) -> bool:
        """Return whether a node's record is in the backup, or is known to have expired."""
        tree_range = self.range_of(row)
        return row.digest in (
            self._known_expired_in(tree_range).get(row.id),
            self.records(tree_range).get(row.id),
        )

    def has_fetched(self, document_id: bytes) -> bool:
        """Return whether a node has returned a record that is at least as new as the backup's."""
        return document_id in self._current_range_by_id

    def has_fetched_erasure(self, document_id: bytes) -> bool:
        """Return whether the newest record that this run has fetched for an id is an erasure."""
        current = self._current_range_by_id.get(document_id)
        return (
            current is not None
            and document_id in self._records_by_range.get(_index_range_of_erased_ids(current), ())
            and current.family == DELETED
        )

    def is_retained(self, tree_range: MerkleTreeRange) -> bool:
        """Return whether a tree range is a leaf, or a bucket that has not ended."""
        first = self._first_buckets[tree_range.partition, tree_range.family]
        return tree_range.first_leaf_or_bucket >= first

    def digests_of_tree(self, tree: MerkleTreeDigests) -> _TreeDigests:
        """Return a node's digests, without ended buckets and known expired documents."""
        width = leaf_count(tree)
        digests = struct.unpack(f">{width}Q", tree.leaf_digests)
        leaves = enumerate(digests, tree.partition * width)
        ranges: _TreeDigests = [dict(compress(leaves, digests)), {}, {}]
        firsts = [self._first_buckets[tree.partition, family] for family in _FAMILIES]
        for family, number, digest in tree.time_bucket_digests:
            if number >= firsts[family]:
                ranges[family][number] = digest
        for number, records in self._known_expired[tree.partition].items():
            rest = ranges[EXPIRING].pop(number, 0) ^ tree_range_digest(records)
            if rest and number >= firsts[EXPIRING]:
                ranges[EXPIRING][number] = rest
        return ranges

    def _known_expired_in(self, tree_range: MerkleTreeRange) -> RecordDigests:
        if tree_range.family != EXPIRING:
            return {}
        return self._known_expired[tree_range.partition].get(tree_range.first_leaf_or_bucket, {})

    # Changes

    def without_known_expired(
        self, tree_range: MerkleTreeRange, listed: RecordDigests
    ) -> RecordDigests:
        """Filter a node's listing, and evict the expired documents that it no longer has."""
        if not (expired := self._known_expired_in(tree_range)):
            return listed
        for document_id, _ in expired.items() - listed.items():
            del expired[document_id]
        return {key: digest for key, digest in listed.items() if key not in expired}

    def drop_ended_buckets(self, trees: Iterable[MerkleTreeDigests]) -> None:
        """Remove each time bucket that any replica has already dropped (rule 2)."""
        for tree in trees:
            for family, first in (
                (EXPIRING, tree.first_unexpired_ttl_bucket),
                (DELETED, tree.first_unpurged_tombstone_bucket),
            ):
                bucket = tree.partition, family
                self._first_buckets[bucket] = max(first, self._first_buckets[bucket])
        for (partition, family), first in self._first_buckets.items():
            digests = self.digests[partition][family]
            for number in [*filter(first.__gt__, digests)]:
                tree_range = MerkleTreeRange(partition, family, number)
                if family == EXPIRING:
                    self._note_expiring(tree_range, self._stored.records(tree_range))
                self._records_by_range[tree_range] = {}
                self._changed_ranges.add(tree_range)
                del digests[number]
                if tree_range.family == DELETED and self._stored.record_count(
                    erased_range := _index_range_of_erased_ids(tree_range)
                ):
                    self._records_by_range[erased_range] = {}
                    self._changed_ranges.add(erased_range)

    def remove(
        self, document_id: bytes, ranges: Sequence[MerkleTreeRange], *, is_purged: bool
    ) -> None:
        """Remove an id from ranges in which no node lists it, if it was purged or has moved."""
        current_range = self._current_range_by_id.get(document_id)
        # A key may have been used again, for a document that has expired and has no line.
        is_replaced = (
            self._expired_generations.get(document_id) == 0 and current_range not in ranges
        )
        if (is_replaced or is_purged) and any(old.family != DELETED for old in ranges):
            line = BackupLine(format_document_id(document_id), purged=True)
            self._write_line(document_id, line, msgspec.json.encode(line))
        for tree_range in ranges:
            is_gone = is_purged or current_range not in (None, tree_range)
            if is_gone and document_id in self.records(tree_range):
                self._set_record_digest(tree_range, document_id, None)

    def remove_expired(self, bucket: MerkleTreeRange, ids: Sequence[bytes]) -> list[bytes]:
        """Remove and return those of some documents in an EXPIRING bucket that have expired."""
        times = self._stored.read_expiry_times(bucket, ids, self._info)
        expired = [key for key, at_ms in times.items() if at_ms <= self._info.confirmed_now_ms]
        for document_id in expired:
            self._set_record_digest(bucket, document_id, None)
        return expired

    def add(self, row: BackupRow) -> None:
        """Add a record, unless the backup has it already or has a newer state."""
        tree_range, line = self.range_of(row), decode_backup_line(row.json_line)
        self._known_expired_in(tree_range).pop(row.id, None)
        is_known = self.records(tree_range).get(row.id) == row.digest
        if self._may_be_rolled_back and self._has_lost_successor(row.id, line):
            self.lost_successors.add(row.id)
            return
        if self._may_have_expired(line):
            self._summarise_successor(row.id, line)
        if self._has_newer_record(row.id, line, is_known=is_known):
            self._note_outdated(row.id, line)
        else:
            self._accept(row, tree_range, line)

    def add_hinted(self, row: BackupRow) -> None:
        """Like ``add``, for a record that a hint has led to (rule 6)."""
        if not self.has(row):
            partition = self.partition_of(row.id)
            for family in (EXPIRING, DELETED):
                for number in self.digests[partition][family]:
                    self.records(MerkleTreeRange(partition, family, number))
        self.add(row)

    def is_created_after_delete(self, document_id: bytes, created_at_ms: int) -> bool:
        """Return whether a key's document of this time is later than the backup's tombstone."""
        backed_up = self._summarised_record(document_id)
        if not (backed_up and backed_up.tombstone) or created_at_ms <= backed_up.created_at_ms:
            return False
        state = self._read_state(document_id, self._bucket_of(document_id, backed_up.tombstone))
        if state is None or state.deleted_at_ms is None:
            return False
        # A restore uses the same limit, so it either applies the tombstone or this is true.
        changed_at_ms = max(state.deleted_at_ms, backed_up.created_at_ms)
        return created_at_ms > changed_at_ms + clock_skew_max_ms(self._info)

    def replace_tombstone(self, row: BackupRow) -> None:
        """Add a key's record in place of a tombstone, if it was created after that delete."""
        line, backed_up = decode_backup_line(row.json_line), self._summarised_record(row.id)
        if self.is_created_after_delete(row.id, line.created_at_ms):
            assert backed_up is not None
            assert backed_up.tombstone is not None
            self._set_record_digest(self._bucket_of(row.id, backed_up.tombstone), row.id, None)
            self._accept(row, self.range_of(row), line)

    def _accept(self, row: BackupRow, tree_range: MerkleTreeRange, line: BackupLine) -> None:
        self.outdated.pop(row.id, None)
        previous_range = self._current_range_by_id.get(row.id, tree_range)
        self._current_range_by_id[row.id] = tree_range
        if (listed := self.records(tree_range).get(row.id)) == row.digest:
            return
        if previous_range != tree_range and row.id in self.records(previous_range):
            self._set_record_digest(previous_range, row.id, None)
        if tree_range.family == EXPIRING and self._is_expired_and_not_in_backup(row, line):
            # Keep its digest for this run, because the other replicas have the record too.
            self._expired_generations[row.id] = line.generation
            # The key's earlier generation must leave the index, or it would differ in each update.
            self._set_record_digest(tree_range, row.id, row.digest, changed=listed is not None)
            if line.generation:
                tombstone = line_of_expired(line, self._info)
                self._write_line(row.id, tombstone, msgspec.json.encode(tombstone))
            return
        self._expired_generations.pop(row.id, None)
        self._write_line(row.id, line, row.json_line)
        if self.is_retained(tree_range):
            self._set_record_digest(tree_range, row.id, row.digest)
            if line.erased:
                self._erased_ids.add(row.id)
                self.records(_index_range_of_erased_ids(tree_range))[row.id] = 0
                self._changed_ranges.add(_index_range_of_erased_ids(tree_range))

    def _note_outdated(self, document_id: bytes, line: BackupLine) -> None:
        if self.has_fetched(document_id):
            return
        backed_up = self._summarised_record(document_id)
        is_deleted = backed_up is None or backed_up.tombstone is not None
        has_ended = line.content is None or self._may_have_expired(line)
        is_same_generation = backed_up is None or backed_up.generation == line.generation
        # The backup gets the tombstone of an expired document before the nodes write it (rule 3).
        if not (is_deleted and has_ended and is_same_generation):
            is_live = line.deleted_at_ms is None and not has_ended
            self.outdated[document_id] = Outdated(is_deleted, line.created_at_ms, is_live)

    def _may_have_expired(self, line: BackupLine) -> bool:
        return 0 < line.expires_at_ms <= self._info.latest_possible_now_ms

    def _has_lost_successor(self, document_id: bytes, line: BackupLine) -> bool:
        """Return whether ``line`` is from old disks, and its key was set again after its purge."""
        if not is_derived_from_key(document_id) or document_id in self._current_range_by_id:
            return False
        info = self._info
        purge_ms = earliest_forgotten_purge_ms(line, info, self._stored.complete_to_ms)
        if purge_ms is None:
            return False
        summarised = self._summarised_record(document_id)
        summaries = self._read_live_summaries(document_id, purge_ms - info.bucket_ms)
        # A date in the future is from a clock that has since been corrected.
        latest_ms = info.now_ms + CLOCK_SKEW_ALLOWANCE_MS
        return any(
            purge_ms <= record.created_at_ms <= latest_ms
            and record.status(info.confirmed_now_ms) is Status.ACTIVE
            for record in ([summarised] if summarised else map(record_from_summary, summaries))
        )

    def _summarise_successor(self, document_id: bytes, expired: BackupLine) -> None:
        """Read the summary of a key's later document, if the backup has one without a summary."""
        if expired.generation or not is_derived_from_key(document_id):
            return
        if document_id in self._current_range_by_id or self._summarised_record(document_id):
            return
        record = record_from_summary(summarise(expired))
        for summary in self._read_live_summaries(document_id, expired.expires_at_ms):
            if supersedes(record_from_summary(summary), record):
                self._successor_summaries[document_id] = summary

    def _read_live_summaries(self, document_id: bytes, after_ms: int) -> Iterator[int]:
        """Summarise a key's documents that outlive the time bucket of ``after_ms``."""
        partition = self.partition_of(document_id)
        ranges = [
            MerkleTreeRange(partition, EXPIRING, number)
            for number in self.digests[partition][EXPIRING]
            if number > after_ms // self._info.bucket_ms
        ]
        ranges.append(MerkleTreeRange(partition, LASTING, leaf_number_of(document_id)))
        # A bucket whose record the node lacks has been loaded already.
        self.records(ranges[-1])
        for tree_range in ranges:
            if document_id in self._records_by_range.get(tree_range, ()):
                state = self._read_state(document_id, tree_range)
                if state and state.summary:
                    yield state.summary

    def _read_state(self, document_id: bytes, tree_range: MerkleTreeRange) -> KeyState | None:
        """Summarise a key's last line in the data files of a tree range. Raises BackupError."""
        index, cache = self._stored, self._states_by_data_file
        for file in reversed(index.data_files_with_records(tree_range)):
            if file not in cache:
                count = self._info.partitions
                cache[file] = read_key_states(index.storage, file, {*self.digests}, count)
            if document_id in cache[file]:
                return cache[file][document_id]
        return None

    def _has_newer_record(self, document_id: bytes, line: BackupLine, *, is_known: bool) -> bool:
        """Return whether the backup has a newer record of an id than the cluster's ``line``."""
        if backed_up := self._summarised_record(document_id):
            return is_older(record_from_summary(summarise(line)), backed_up)
        # Without a summary, the backup has at most generation 0.
        if line.generation:
            return False
        if line.deleted_at_ms is None and document_id in self._deleted_ids:
            return True
        return document_id in self._erased_ids and not (line.erased or is_known)

    def _write_line(self, document_id: bytes, line: BackupLine, text: bytes) -> None:
        """Add a line and its JSON ``text`` to the backup, and update the summary of its key."""
        if bound_ms := self._update_expiry_bound(document_id, line):
            text = msgspec.json.encode(replace(line, expired_by_ms=bound_ms))
        self._write(self.partition_of(document_id), text)
        if not is_derived_from_key(document_id):
            return
        tree_range = self._index_range_of_summary(document_id)
        summaries = self.records(tree_range)
        self._successor_summaries.pop(document_id, None)
        if line.has_generation or document_id in summaries:
            self._changed_ranges.add(tree_range)
            summaries[document_id] = summarise(line)
            if line.purged:
                del summaries[document_id]

    def _update_expiry_bound(self, document_id: bytes, line: BackupLine) -> int:
        """Apply rule 5. Returns the bound that a new line must store, or 0."""
        if is_secret_id(document_id) or not (line.generation or line.deleted_at_ms is not None):
            return 0
        tree_range = replace(self._index_range_of_summary(document_id), family=EXPIRY_BOUNDS_FAMILY)
        bounds, document = self.records(tree_range), line.deleted_document or line
        earlier = self._earlier_state(document_id, line, bounds.get(document_id))
        bound_ms = expiry_bound_ms(document_id, line, earlier)
        if bounds.pop(document_id, 0) or bound_ms:
            self._changed_ranges.add(tree_range)
        if bound_ms:
            created_at_ms = document.created_at_ms if is_derived_from_key(document_id) else 0
            bounds[document_id] = pack_bound(line.generation, created_at_ms, bound_ms)
        return bound_ms

    def _earlier_state(
        self, document_id: bytes, line: BackupLine, packed: int | None
    ) -> Earlier | None:
        """Return the bound of the line that ``line`` replaces, if it is known."""
        if summarised := self._summarised_record(document_id):
            if packed is None or _is_other_first_document(line, summarised):
                return None
            return unpack_bound(summarised.generation, summarised.created_at_ms, packed)
        if packed is not None and not is_derived_from_key(document_id):
            return unpack_bound(0, 0, packed)
        if (number := self._expiry_buckets.get(document_id)) is None:
            return None
        # A key may have had a rival without a TTL.
        leaf = replace(self._index_range_of_summary(document_id), family=LASTING)
        if document_id in self.records(leaf):
            return None
        return earlier_in_bucket(line, (number + 1) * self._info.bucket_ms)

    def _summarised_record(self, document_id: bytes) -> Record | None:
        """Return the summary of a key's newest record, unless the cluster has removed that."""
        if not is_derived_from_key(document_id):
            return None
        tree_range = self._index_range_of_summary(document_id)
        indexed = self.records(tree_range).get(document_id)
        if (summary := self._successor_summaries.get(document_id, indexed)) is None:
            return None
        record = record_from_summary(summary)
        if record.tombstone is None:
            return record if record.ends_at_ms > self._info.confirmed_now_ms else None
        return record if self.is_retained(self._bucket_of(document_id, record.tombstone)) else None

    def _bucket_of(self, document_id: bytes, tombstone: Tombstone) -> MerkleTreeRange:
        number = tombstone.purge_at_ms // self._info.bucket_ms
        return MerkleTreeRange(self.partition_of(document_id), DELETED, number)

    def _index_range_of_summary(self, document_id: bytes) -> MerkleTreeRange:
        partition = self.partition_of(document_id)
        return MerkleTreeRange(partition, KEY_SUMMARIES_FAMILY, leaf_number_of(document_id))

    def _is_expired_and_not_in_backup(self, row: BackupRow, line: BackupLine) -> bool:
        """Return whether a document has expired, and the backup has no version of it yet."""
        return line.expires_at_ms <= self._info.confirmed_now_ms and (
            line.generation > 0 or row.id not in self.records(self.range_of(row))
        )

    def _set_record_digest(
        self,
        tree_range: MerkleTreeRange,
        document_id: bytes,
        digest: int | None,
        *,
        changed: bool = True,
    ) -> None:
        """Set a record's digest in a Merkle tree range. If ``digest`` is None, remove the record.

        Args:
            changed: Whether the range must be written to the backup's index.
        """
        records, digests = (
            self.records(tree_range),
            self.digests[tree_range.partition][tree_range.family],
        )
        before = records.pop(document_id, 0)
        if digest is not None:
            records[document_id] = digest
            if tree_range.family == DELETED:
                self._deleted_ids.add(document_id)
        number = tree_range.first_leaf_or_bucket
        digests[number] = digests.get(number, 0) ^ before ^ (digest or 0)
        if changed:
            self._changed_ranges.add(tree_range)


def _is_other_first_document(line: BackupLine, previous: Record) -> bool:
    """Return whether a line of generation 0 is about another document than the previous line."""
    created_at_ms = (line.deleted_document or line).created_at_ms
    return not line.generation and created_at_ms != previous.created_at_ms


def _index_range_of_erased_ids(bucket: MerkleTreeRange) -> MerkleTreeRange:
    """Return the key under which the backup's index lists the erased documents of ``bucket``.

    ``bucket`` is a group of tombstones that are due for purging in the same period.
    """
    return replace(bucket, family=ERASED_IDS_FAMILY)


def leaf_count(tree: MerkleTreeDigests) -> int:
    return len(tree.leaf_digests) // _DIGEST_BYTES
