"""Removes obsolete document content from every file of a backup.

Content is *obsolete* when the cluster no longer stores it: the document was erased, has expired,
was purged after a delete, or was replaced by a new document with the same key. The content's
SHA-256 and fingerprint are removed too. So is its digest in the index, from which a short secret
could be brute-forced.

Rules
-----
1. An ordinary delete removes nothing, so the document can be recovered from the backup for as long
   as from the cluster. When its recovery window ends, the cluster erases or purges it.
2. A document that has disappeared from the cluster without being deleted is never removed
   (``cluster.backup.comparing``, rule 4).
3. Tombstones stay, without content. They are needed to restore into a cluster whose disks are old.
4. Only the backup's files determine what is removed. The inputs are the layers that are not marked
   ``erasure_applied``, and the parts whose ``review_at_ms`` has passed. One write of the manifest
   switches to the new files, so after a crash the next run finds the same work.
5. A part's index lists every document that has content in that part and no expiry or purge time. So
   only the parts that hold obsolete content are read and rewritten.
"""

import re
from collections.abc import Iterator, Mapping
from itertools import dropwhile, groupby
from operator import itemgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from cluster.backup.index import ERASED, Index, IndexWriter, Records, read_places
from cluster.backup.manifest import File, Layer, Manifest, Part
from cluster.backup.reading import Backup, check_file, document_id_of, read_lines
from cluster.backup.storage import INDEX_SUFFIX, LINES_SUFFIX, BackupError, Storage
from cluster.backup.writing import commit_file, earliest, write_file
from cluster.zstd import zstd
from kvnode.replica.hashtree import digest_of, tail_of
from kvnode.services.backup.lines import line_to_record
from kvnode.views.backup import DELETED, EXPIRING, LASTING, Line, TreeRange

_REVISION: Final = re.compile(r"(.*?)(?:\.r(\d+))?")
_NOTHING: Final[frozenset[int]] = frozenset()


def apply_erasure(storage: Storage, manifest: Manifest, now_ms: int) -> tuple[list[Layer], int]:
    """Write new versions of the backup files that hold erased, expired or purged content.

    Returns the layers to put into the manifest, and the number of lines that lost their content.
    """
    erasure = _Erasure(storage, manifest, now_ms)
    erasure.plan()
    layers = [
        replace(layer, parts=[*map(erasure.apply, layer.parts)], erasure_applied=True)
        if layer.kind == "records"
        else layer
        for layer in manifest.layers
    ]
    return layers, erasure.removed


class _Erasure:
    """Removes erased, expired and purged content from a backup.

    Call ``plan`` once to find that content, and then ``apply`` for each part.
    """

    def __init__(self, storage: Storage, manifest: Manifest, now_ms: int) -> None:
        self._storage, self._manifest, self._now_ms = storage, manifest, now_ms
        self._layers = [layer for layer in manifest.layers if layer.kind == "records"]
        self._index = Index(storage, self._layers)
        self._open_bucket = now_ms // manifest.bucket_ms
        #: For documents with obsolete records, the digests of the records to keep.
        self._keep: dict[bytes, frozenset[int]] = {}
        #: Expired documents of the open bucket. Earlier buckets are cleared as a whole.
        self._expired: set[bytes] = set()
        #: The names of files to rewrite. An index in ``_listing`` lists a superseded record, so its
        #: part may hold the content.
        self._listing: set[str] = set()
        self._rewrite: set[str] = set()
        #: By data file, its next ``review_at_ms``.
        self._reviewed: dict[str, int] = {}
        self.removed = 0

    def plan(self) -> None:
        """Find the files that hold erased, expired or purged content, without changing any."""
        pending = [*dropwhile(lambda layer: layer.erasure_applied, self._layers)]
        changed = {part.index.name for layer in pending for part in layer.parts}
        new = Backup(self._storage, replace(self._manifest, layers=pending))
        for partition, lines in new.by_partition():
            keep: dict[bytes, frozenset[int]] = {}
            is_removal = False
            for line in lines:
                if (digests := _digests_to_keep(line)) is not None:
                    keep[document_id_of(line)] = digests
                    is_removal |= line.content is None
                if line.purged:
                    self._keep[document_id_of(line)] = _NOTHING
            # A superseded record has left its tree range, so a new layer changed that range. But a
            # replica that missed an erasure keeps the live record in its bucket.
            buckets = self._index.buckets(partition, None if is_removal else changed)
            self._find_superseded(partition, keep, buckets)
        for part in (part for layer in self._layers for part in layer.parts):
            if part.review_at_ms is None or 0 < part.review_at_ms <= self._now_ms:
                self._review(part)
        self._find_ended_in_index()

    def _find_superseded(
        self, partition: int, keep: Mapping[bytes, frozenset[int]], buckets: list[TreeRange]
    ) -> None:
        """Mark the index files that list an outdated version of a document.

        Args:
            keep: By document id, the digests of the versions that are not outdated.
            buckets: The time buckets to search, in addition to the documents' Merkle tree leaves.
        """
        leaves = {TreeRange(partition, LASTING, tail_of(document_id)) for document_id in keep}
        for place in [*leaves, *buckets] if keep else ():
            for name, records in self._index.history(place):
                for document_id in records.keys() & keep.keys():
                    if records[document_id] not in keep[document_id]:
                        self._keep[document_id] = keep[document_id]
                        self._listing.add(name)

    def _review(self, part: Part) -> None:
        """Read a part's data file, and mark its expired and purged documents for removal."""
        bucket_ms, review_at_ms = self._manifest.bucket_ms, 0
        lines = read_lines(self._storage, part.data, self._manifest.partitions)
        for partition, rows in groupby(lines, key=itemgetter(0)):
            purged: set[bytes] = set()
            for _, line, _ in rows:
                if not line.ends_at_ms:
                    continue
                is_deleted, bucket = line.deleted_at_ms is not None, line.ends_at_ms // bucket_ms
                if not self._has_ended(partition, line):
                    # Tombstones are purged by the bucket, so there is nothing to do before it ends.
                    due_ms = (bucket + 1) * bucket_ms if is_deleted else line.ends_at_ms
                    review_at_ms = earliest(review_at_ms, due_ms)
                    continue
                if line.content is not None:
                    self._rewrite.add(part.data.name)
                if is_deleted:
                    purged.add(document_id_of(line))
                elif bucket == self._open_bucket:
                    self._expired.add(document_id_of(line))
            if purged:
                self._find_purged(partition, purged)
        self._reviewed[part.data.name] = review_at_ms

    def _find_purged(self, partition: int, purged: set[bytes]) -> None:
        """Mark for removal the earlier live versions of documents whose tombstones were purged."""
        buckets = self._index.buckets(partition)
        leaves = {TreeRange(partition, LASTING, tail_of(document_id)) for document_id in purged}
        for place in [*leaves, *buckets]:
            # A document that is still in the index has a key that was reused.
            purged.difference_update(self._index.records(place))
        self._find_superseded(partition, dict.fromkeys(purged, _NOTHING), buckets)

    def _find_ended_in_index(self) -> None:
        for partition in range(self._manifest.partitions):
            for place in self._index.buckets(partition):
                if self._is_over(place):
                    self._rewrite.update(self._index.files_listing(place))
                elif self._expired and self._is_open(place):
                    for name, records in self._index.history(place):
                        if not self._expired.isdisjoint(records):
                            self._rewrite.add(name)

    def _has_ended(self, partition: int, line: Line) -> bool:
        """Return whether a line's document has expired, or its tombstone was purged."""
        if not 0 < line.ends_at_ms <= self._now_ms:
            return False
        bucket = line.ends_at_ms // self._manifest.bucket_ms
        return line.deleted_at_ms is None or self._is_over(TreeRange(partition, DELETED, bucket))

    def _is_over(self, place: TreeRange) -> bool:
        if place.family not in (EXPIRING, DELETED) or place.number >= self._open_bucket:
            return False
        return place.family == EXPIRING or not self._index.count(place)

    def _is_open(self, place: TreeRange) -> bool:
        return place.family == EXPIRING and place.number == self._open_bucket

    def apply(self, part: Part) -> Part:
        """Return a part without the content that ``plan`` marked, rewriting files as needed."""
        review_at_ms = self._reviewed.get(part.data.name, part.review_at_ms)
        part = replace(part, review_at_ms=review_at_ms)
        is_listing = part.index.name in self._listing
        if part.data.name in self._rewrite or (is_listing and self._holds_obsolete(part)):
            part = self._rewrite_data(part)
        if is_listing or part.index.name in self._rewrite:
            part = replace(part, index=self._rewrite_index(part.index))
        return part

    def _lines(self, part: Part) -> Iterator[tuple[Line, bytes, bool]]:
        """Yield each line of a part, its JSON, and whether its content must be removed."""
        for partition, line, text in read_lines(
            self._storage, part.data, self._manifest.partitions
        ):
            keep = self._keep.get(document_id_of(line))
            is_obsolete = line.content is not None and (
                self._has_ended(partition, line) or (keep is not None and _digest(line) not in keep)
            )
            yield line, text, is_obsolete

    def _holds_obsolete(self, part: Part) -> bool:
        return any(is_obsolete for _, _, is_obsolete in self._lines(part))

    def _rewrite_data(self, part: Part) -> Part:
        self._require_intact(part.data)
        name, count = _next_revision(part.data.name, LINES_SUFFIX), 0
        with self._storage.create(name) as file:
            compressor = zstd.ZstdCompressor()
            for line, text, is_obsolete in self._lines(part):
                self.removed += is_obsolete
                kept = _without_content(line) if is_obsolete else text
                count += bool(kept)
                file.write(compressor.compress(kept))
            file.write(compressor.flush())
            return replace(part, lines=count, data=commit_file(self._storage, name, file))

    def _rewrite_index(self, index: File) -> File:
        self._require_intact(index)
        writer = IndexWriter()
        for place, records in read_places(self._storage, index):
            writer.add({place: self._kept_records(place, records)})
        name = _next_revision(index.name, INDEX_SUFFIX)
        return write_file(self._storage, name, writer.content())

    def _kept_records(self, place: TreeRange, records: Records) -> Records:
        if place.family == ERASED:
            return records
        if self._is_over(place):
            return {}
        expired = self._expired if self._is_open(place) else ()
        return {
            document_id: digest
            for document_id, digest in records.items()
            if document_id not in expired and digest in self._keep.get(document_id, (digest,))
        }

    def _require_intact(self, file: File) -> None:
        """Raise BackupError if a file is corrupt.

        Rewriting the file would give it a valid checksum, and so hide the corruption.
        """
        if fault := check_file(self._storage, file):
            raise BackupError(
                f"{self._storage}/{file.name} {fault}, so erased and expired content can't be "
                "removed; replace the file from a copy, or start a new backup and delete this one."
            )


def _digests_to_keep(newest: Line) -> frozenset[int] | None:
    """Given a document's newest line, return the digests of its versions that stay in the backup.

    Returns None if all versions stay, as they do after an ordinary delete (rule 1).
    """
    if newest.purged:
        return _NOTHING
    if newest.content is None and not newest.erased:
        return None
    if newest.content is None or newest.deleted_at_ms is None:
        return frozenset({_digest(newest)})
    return frozenset({_digest(newest), _digest(replace(newest, deleted_at_ms=None))})


def _digest(line: Line) -> int:
    try:
        return digest_of(*line_to_record(line))
    except ValueError as error:
        raise BackupError(
            f"the backup has an invalid line: {error}. Check it with `stele backup verify`."
        ) from error


def _without_content(line: Line) -> bytes:
    """Return a deleted document's JSON line without its content, or b"" if it is not deleted."""
    if line.deleted_at_ms is None:
        return b""
    tombstone = Line(line.id, deleted_at_ms=line.deleted_at_ms, delete_at_ms=line.delete_at_ms)
    return msgspec.json.encode(tombstone) + b"\n"


def _next_revision(name: str, suffix: str) -> str:
    """Return the next name of a rewritten file: 000.index, then 000.r1.index, then 000.r2.index."""
    match = _REVISION.fullmatch(name.removesuffix(suffix))
    assert match is not None
    return f"{match[1]}.r{int(match[2] or 0) + 1}{suffix}"
