"""Removes obsolete document content from every file of a backup.

Content is *obsolete* when the cluster no longer stores it: the document was erased, has expired,
was purged after a delete, or was replaced by a new document with the same key. A replaced document
may have been erased or taken between two runs, which leaves no trace. Hashes of the content are
removed too, because short content could be brute-forced from them. The hashes are the SHA-256 and
fingerprint in the data file, and the record's digest in the index.

Rules
-----
1. An ordinary delete removes nothing. A deleted document stays recoverable from the backup as long
   as it is recoverable from the cluster. When its recovery window ends, the cluster erases or
   purges it.
2. A document that has disappeared from the cluster without being deleted is not removed
   (``cluster.backup.writer.comparing``, rule 4), unless an erasure names it (rule 6).
3. Tombstones stay, without content. A restore needs them if the cluster's disks are old copies that
   still have the deleted documents. For the same reason, an expired generation above 0 leaves a
   tombstone. Only a compaction drops tombstones (``cluster.backup.writer.compacting``).
4. Removal is crash-safe. A single write of the manifest switches to the rewritten files, and after
   a crash the next run finds the remaining work in the manifest. A run examines each layer (the
   files of one run) whose ``erasure_applied`` flag is not set. It also examines each part (a data
   file and its index file) whose ``review_at_ms`` has passed, because documents in that part may
   have expired or been purged.
5. A run avoids reading data files that hold no obsolete content. A part's ``review_at_ms`` shows
   whether any of its documents may have expired or been purged. Its index file shows whether it has
   an old version of any other document.
6. A run for ``stele erase --backup`` then checks its result: it reads every line, and erases those
   that the erasure covers (``cluster.backup.format.scope``). Their ids leave the index, because the
   cluster has no record to compare them with.
7. A follower adds layers between the steps of a removal. An index entry repeats its whole tree
   range, so those layers may copy the digest of an obsolete version that a stale replica still has.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from compression import zstd
from itertools import dropwhile, groupby
from operator import itemgetter
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from cluster.backup.format.generations import line_of_erased, line_of_expired
from cluster.backup.format.index import Index, RecordDigests, filter_index_file
from cluster.backup.format.integrity import require_intact_file
from cluster.backup.format.manifest import BackupFile, LayerPart, Manifest
from cluster.backup.format.reading import (
    Backup,
    document_id_of,
    read_lines,
)
from cluster.backup.format.scope import ErasureScope
from cluster.backup.format.writing import (
    commit_spool,
    earliest_nonzero_time,
    frame_input_bytes,
    write_file,
)
from cluster.backup.steps import LINES_PER_STEP, Steps
from cluster.backup.storage.backends import BackupError, next_revision_name
from cluster.spool import Spool
from kvnode.replica.hashtree import digest_of, leaf_number_of
from kvnode.services.backup.lines import line_to_record, required_record_version
from kvnode.views.backup import (
    DELETED,
    EXPIRING,
    LASTING,
    BackupClusterInfo,
    BackupLine,
    MerkleTreeRange,
)

#: The digests of some versions of a document. A tuple takes a quarter of the memory of a set.
_Digests = tuple[int, ...]
_KEEP_NO_VERSIONS: Final[_Digests] = ()


class ScopeFindings(NamedTuple):
    """What a search of all lines has found for an erasure."""

    #: The ids of the documents whose content the backup still had.
    ids: list[bytes]
    #: For the erasure of a tenant, the number of lines with content of an unknown tenant.
    unattributed_count: int


class ContentRemover:
    """Removes erased, expired and purged content from a backup.

    Call either ``find_obsolete_content`` or ``find_content_in_scope``, and then ``rewrite_part``.

    Args:
        index: An index of any layers of the backup.
    """

    def __init__(
        self, index: Index, manifest: Manifest, now_ms: int, cluster_info: BackupClusterInfo
    ) -> None:
        self._storage, self._manifest, self._started_ms = index.storage, manifest, now_ms
        #: Clocks that have jumped ahead must not remove a live document.
        self._now_ms = min(now_ms, cluster_info.confirmed_now_ms)
        self._cluster_info = cluster_info
        self._scope: ErasureScope | None = None
        self._layers = [layer for layer in manifest.layers if layer.kind == "records"]
        self._index = index.with_layers(self._layers)
        self._current_bucket = self._now_ms // manifest.bucket_ms
        #: The digests of the versions to keep, for each document that also has obsolete versions.
        self._digests_to_keep_by_id: dict[bytes, _Digests] = {}
        #: The digests of the documents that have expired in the current time bucket. Earlier
        #: buckets need no such list, because all their documents have expired. Ids would not do,
        #: because a key's next document may be in the same bucket.
        self._expired_digests: set[int] = set()
        #: The index files that list an obsolete version of a document. They are rewritten, and
        #: their data files are searched for that version's content.
        self._outdated_index_files: set[str] = set()
        #: The data files and index files that hold expired or purged records.
        self._files_to_rewrite: set[str] = set()
        #: For each data file that was read, the next time at which a document in it may expire or
        #: be purged. This time becomes ``LayerPart.review_at_ms``.
        self._next_expiry_check_ms_by_data_file: dict[str, int] = {}
        #: The ids and digests of the obsolete versions that the newest entry of a range lists.
        self._still_listed = defaultdict[MerkleTreeRange, set[tuple[bytes, int]]](set)
        self.removed_content_count = 0

    def find_obsolete_content(self) -> Steps[None]:
        """Find the files that hold erased, expired or purged content, without changing any."""
        pending = [*dropwhile(lambda layer: layer.erasure_applied, self._layers)]
        changed = {part.index.name for layer in pending for part in layer.parts}
        new = Backup(self._storage, replace(self._manifest, layers=pending))
        for partition, lines in new.newest_records_by_partition():
            keep: dict[bytes, _Digests] = {}
            is_removal = False
            for line in lines:
                if (digests := _version_digests_to_keep(line)) is not None:
                    keep[document_id_of(line)] = digests
                    is_removal |= line.content is None or line.generation > 0
                if line.purged:
                    self._digests_to_keep_by_id[document_id_of(line)] = _KEEP_NO_VERSIONS
            # A superseded record has left its tree range, so a new layer changed that range. But a
            # replica that missed an erasure or a generation keeps the old record in its bucket.
            buckets = (
                self._index.buckets_listing(partition, keep)
                if is_removal
                else self._index.buckets_in_files(partition, changed)
            )
            self._queue_outdated_index_rewrites(partition, keep, buckets)
            yield
        for part in (part for layer in self._layers for part in layer.parts):
            if part.review_at_ms is None or 0 < part.review_at_ms <= self._now_ms:
                yield from self._mark_expired_or_purged_obsolete(part)
        yield from self._queue_expired_index_rewrites()

    def find_content_in_scope(self, scope: ErasureScope) -> ScopeFindings:
        """Read all data files to find the content that an erasure covers, without changing any."""
        self._scope, unattributed = scope, 0
        keep: defaultdict[int, dict[bytes, _Digests]] = defaultdict(dict)
        for part in (part for layer in self._layers for part in layer.parts):
            for partition, line, _ in read_lines(
                self._storage, part.data, self._manifest.partitions
            ):
                if scope.covers(line):
                    keep[partition][document_id_of(line)] = _KEEP_NO_VERSIONS
                    self._files_to_rewrite.add(part.data.name)
                    continue
                unattributed += scope.is_unattributed(line)
                if (
                    partition in keep
                    and not line.purged
                    and document_id_of(line) in keep[partition]
                ):
                    keep[partition][document_id_of(line)] += (_record_digest(line),)
        for partition, digests_by_id in keep.items():
            self._digests_to_keep_by_id |= digests_by_id
            buckets = self._index.buckets_listing(partition, digests_by_id)
            self._queue_outdated_index_rewrites(partition, digests_by_id, buckets)
        return ScopeFindings([*self._digests_to_keep_by_id], unattributed)

    def _queue_outdated_index_rewrites(
        self, partition: int, keep: Mapping[bytes, _Digests], buckets: list[MerkleTreeRange]
    ) -> None:
        """Find the index files that list an outdated version of a document, to rewrite them later.

        Args:
            keep: The documents to check. Each key is a document id, and its value has the
                digests of the versions that may stay in the backup.
            buckets: The time buckets to search. The documents' Merkle tree leaves are always
                searched.
        """
        leaves = {
            MerkleTreeRange(partition, LASTING, leaf_number_of(document_id)) for document_id in keep
        }
        for tree_range in [*leaves, *buckets] if keep else ():
            for age, (name, records) in enumerate(self._index.tree_range_versions(tree_range)):
                for document_id in records.keys() & keep.keys():
                    if records[document_id] not in keep[document_id]:
                        self._digests_to_keep_by_id[document_id] = keep[document_id]
                        self._outdated_index_files.add(name)
                        if not age:
                            self._still_listed[tree_range].add((document_id, records[document_id]))

    def _mark_expired_or_purged_obsolete(self, part: LayerPart) -> Steps[None]:
        """Read one backup data file, and mark its expired and purged documents for removal."""
        bucket_ms, review_at_ms = self._manifest.bucket_ms, 0
        lines = read_lines(self._storage, part.data, self._manifest.partitions)
        for partition, rows in groupby(lines, key=itemgetter(0)):
            purged: set[bytes] = set()
            for _, line, _ in rows:
                if not line.purge_or_expire_at_ms:
                    continue
                is_deleted, bucket = (
                    line.deleted_at_ms is not None,
                    line.purge_or_expire_at_ms // bucket_ms,
                )
                if not self._is_expired_or_purged(partition, line):
                    # Tombstones are purged by the bucket, so there is nothing to do before it ends.
                    due_ms = (bucket + 1) * bucket_ms if is_deleted else line.purge_or_expire_at_ms
                    review_at_ms = earliest_nonzero_time(review_at_ms, due_ms)
                    continue
                if line.content is not None:
                    self._files_to_rewrite.add(part.data.name)
                if is_deleted:
                    purged.add(document_id_of(line))
                elif bucket == self._current_bucket:
                    self._expired_digests.add(_record_digest(line))
            if purged:
                self._mark_purged_versions_obsolete(partition, purged)
            yield
        self._next_expiry_check_ms_by_data_file[part.data.name] = review_at_ms

    def _mark_purged_versions_obsolete(self, partition: int, purged: set[bytes]) -> None:
        """Mark for removal all backed-up versions of documents whose tombstones were purged."""
        buckets = self._index.buckets_listing(partition, purged)
        leaves = {
            MerkleTreeRange(partition, LASTING, leaf_number_of(document_id))
            for document_id in purged
        }
        for tree_range in [*leaves, *buckets]:
            # A document that is still in the index has a key that was reused.
            purged.difference_update(self._index.records(tree_range))
        self._queue_outdated_index_rewrites(
            partition, dict.fromkeys(purged, _KEEP_NO_VERSIONS), buckets
        )

    def _queue_expired_index_rewrites(self) -> Steps[None]:
        for partition in range(self._manifest.partitions):
            yield
            for tree_range in self._index.buckets_up_to(partition, self._current_bucket):
                if self._is_expired_or_purged_bucket(tree_range):
                    self._files_to_rewrite.update(self._index.index_files_with_records(tree_range))
                elif self._expired_digests and self._is_current_expiry_bucket(tree_range):
                    for name, records in self._index.tree_range_versions(tree_range):
                        if not self._expired_digests.isdisjoint(records.values()):
                            self._files_to_rewrite.add(name)

    def _is_expired_or_purged(self, partition: int, line: BackupLine) -> bool:
        """Return whether a backed-up document has expired, or its tombstone was purged."""
        if not 0 < line.purge_or_expire_at_ms <= self._now_ms:
            return False
        bucket = line.purge_or_expire_at_ms // self._manifest.bucket_ms
        return line.deleted_at_ms is None or self._is_expired_or_purged_bucket(
            MerkleTreeRange(partition, DELETED, bucket)
        )

    def _is_expired_or_purged_bucket(self, tree_range: MerkleTreeRange) -> bool:
        """Return whether ``tree_range`` is a past time bucket with only expired or purged records.

        A time bucket groups documents by expiry time, or tombstones by purge time.
        """
        if (
            tree_range.family not in (EXPIRING, DELETED)
            or tree_range.first_leaf_or_bucket >= self._current_bucket
        ):
            return False
        return tree_range.family == EXPIRING or not self._index.record_count(tree_range)

    def _is_current_expiry_bucket(self, tree_range: MerkleTreeRange) -> bool:
        return (
            tree_range.family == EXPIRING
            and tree_range.first_leaf_or_bucket == self._current_bucket
        )

    def rewrite_part(self, part: LayerPart) -> Steps[LayerPart]:
        """Remove the content that was found from one part.

        A part is a data file and its index file. Files that change are written under new names,
        all in the last step. Returns the part's new entry for the manifest.
        """
        review_at_ms = self._next_expiry_check_ms_by_data_file.get(
            part.data.name, part.review_at_ms
        )
        part = replace(part, review_at_ms=review_at_ms)
        has_outdated_index = part.index.name in self._outdated_index_files
        if part.data.name in self._files_to_rewrite or (
            has_outdated_index and (yield from self._has_obsolete_content(part))
        ):
            part = yield from self._rewrite_data_file(part)
        if has_outdated_index or part.index.name in self._files_to_rewrite:
            part = replace(part, index=self._rewrite_index(part.index))
        return part

    def rewrite_later_part(self, index: Index, part: LayerPart) -> LayerPart:
        """Remove the obsolete digests that a part has copied since the search (rule 7)."""
        obsolete = {
            record
            for tree_range, listed in self._still_listed.items()
            for record in listed & index.records_in_file(tree_range, part.index.name).items()
        }
        if not obsolete:
            return part

        def without_obsolete(_: MerkleTreeRange, records: RecordDigests) -> RecordDigests:
            return dict(record for record in records.items() if record not in obsolete)

        self._verify_file_checksum(part.index)
        content = filter_index_file(self._storage, part.index, dict(obsolete), -1, without_obsolete)
        name = next_revision_name(part.index.name)
        return replace(part, index=write_file(self._storage, name, content))

    def _lines_with_obsolete_flag(
        self, part: LayerPart
    ) -> Iterator[tuple[BackupLine, bytes, bool]]:
        """Yield (decoded line, raw JSON, is_obsolete) for each line of a backup's data file.

        ``is_obsolete`` is True if the line's document content must be removed.
        """
        for partition, line, text in read_lines(
            self._storage, part.data, self._manifest.partitions
        ):
            keep = self._digests_to_keep_by_id.get(document_id_of(line))
            is_obsolete = line.content is not None and (
                self._is_expired_or_purged(partition, line)
                or (keep is not None and _record_digest(line) not in keep)
            )
            yield line, text, is_obsolete

    def _has_obsolete_content(self, part: LayerPart) -> Steps[bool]:
        for number, (_, _, is_obsolete) in enumerate(self._lines_with_obsolete_flag(part), 1):
            if is_obsolete:
                return True
            if number % LINES_PER_STEP == 0:
                yield
        return False

    def _rewrite_data_file(self, part: LayerPart) -> Steps[LayerPart]:
        self._verify_file_checksum(part.data)
        name, count = next_revision_name(part.data.name), 0
        version = part.record_version
        with Spool(self._storage.temp_directory) as file:
            compressor, frame_bytes = zstd.ZstdCompressor(), 0
            lines = self._lines_with_obsolete_flag(part)
            for number, (line, text, is_obsolete) in enumerate(lines, 1):
                if number % LINES_PER_STEP == 0:
                    yield
                self.removed_content_count += is_obsolete
                kept = b"" if is_obsolete else text
                if is_obsolete and (tombstone := self._tombstone_of(line)):
                    kept = msgspec.json.encode(tombstone) + b"\n"
                    version = max(version, required_record_version(tombstone))
                count += bool(kept)
                if frame_bytes >= frame_input_bytes(part.data):
                    file.write(compressor.flush())
                    frame_bytes = 0
                frame_bytes += len(kept)
                file.write(compressor.compress(kept))
            file.write(compressor.flush())
            data = commit_spool(self._storage, name, file)
        return replace(part, lines=count, data=data, record_version=version)

    def _tombstone_of(self, line: BackupLine) -> BackupLine | None:
        """Return the tombstone that stays of a line (rule 3), if any."""
        if self._scope is not None and self._scope.covers(line):
            return line_of_erased(line, self._started_ms, self._cluster_info)
        if line.deleted_at_ms is not None:
            return BackupLine(
                line.id,
                deleted_at_ms=line.deleted_at_ms,
                delete_at_ms=line.delete_at_ms,
                generation=line.generation,
                deleted_document=line.deleted_document,
                ending=line.ending,
                expired_by_ms=line.expired_by_ms,
            )
        if line.generation and 0 < line.expires_at_ms <= self._now_ms:
            return line_of_expired(line, self._cluster_info)
        return None

    def _rewrite_index(self, index: BackupFile) -> BackupFile:
        self._verify_file_checksum(index)
        ids, last = self._digests_to_keep_by_id, self._current_bucket
        content = filter_index_file(self._storage, index, ids, last, self._records_to_keep)
        return write_file(self._storage, next_revision_name(index.name), content)

    def _records_to_keep(
        self, tree_range: MerkleTreeRange, records: RecordDigests
    ) -> RecordDigests:
        if self._is_expired_or_purged_bucket(tree_range):
            return {}
        expired = self._expired_digests if self._is_current_expiry_bucket(tree_range) else ()
        return {
            document_id: digest
            for document_id, digest in records.items()
            if digest not in expired
            and digest in self._digests_to_keep_by_id.get(document_id, (digest,))
        }

    def _verify_file_checksum(self, file: BackupFile) -> None:
        """Raise BackupError if a file is corrupt, which its rewrite's valid checksum would hide."""
        require_intact_file(self._storage, file)


def _version_digests_to_keep(newest: BackupLine) -> _Digests | None:
    """Return the digests of the versions of a document that may stay in the backup.

    ``newest`` is the document's latest backed-up state. Returns None if all versions may stay. That
    is the case if ``newest`` is a tombstone without content from an ordinary delete (not an
    erasure), because a deleted document must stay recoverable (see rule 1 in the module docstring).
    A tombstone of a generation above 0 is an exception, because the content may be an earlier one.
    """
    if newest.purged:
        return _KEEP_NO_VERSIONS
    if newest.content is None and not (newest.erased or newest.generation):
        return None
    if newest.content is None or newest.deleted_at_ms is None:
        return (_record_digest(newest),)
    return _record_digest(newest), _record_digest(replace(newest, deleted_at_ms=None))


def _record_digest(line: BackupLine) -> int:
    try:
        return digest_of(*line_to_record(line))
    except ValueError as error:
        raise BackupError(
            f"the backup has an invalid line: {error}. Check it with `stele backup verify`."
        ) from error
