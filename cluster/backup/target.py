"""A backup that a follower keeps open, while other commands may write to it between its steps.

Rules
-----
1. Nothing is written or deleted unless the stored manifest is still the one in memory.
2. A manifest is written only if the storage has all its files.
3. A layer's name is never used twice. A reader with an older manifest thus finds a file missing and
   rereads the manifest, instead of finding other content.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

from msgspec.structs import replace

from cluster.backup.index import Index
from cluster.backup.integrity import require_all_files
from cluster.backup.manifest import BackupFile, BackupLayer, Manifest, read_manifest, write_manifest
from cluster.backup.reading import document_id_of, read_lines
from cluster.backup.storage import BackupError, Storage
from cluster.backup.taking import backup_write_lock, layer_name
from kvnode.views.backup import MerkleTreeRange

#: After this wait, the follower reports the delay and starts another update.
LOCK_WAIT_S: Final = 10.0
_NAME_SUFFIX_BYTES: Final = 4


class TargetChanged(BackupError):
    """Something else has replaced or removed the manifest."""

    def __init__(self, storage: Storage) -> None:
        super().__init__(f"{storage} changed during an update, so that update is repeated.")


class Target:
    """A backup with its manifest and index. Methods raise BackupError or OSError."""

    def __init__(
        self, storage: Storage, manifest: Manifest, random_bytes: Callable[[int], bytes]
    ) -> None:
        self.storage, self.manifest, self._random_bytes = storage, manifest, random_bytes
        self.index = Index(storage, manifest.layers)
        #: The directories of unfinished merges, which the manifest does not list yet.
        self.staged_layers: set[str] = set()
        #: Whether an interrupted step may have left files, which can hold erased content.
        self.has_leftovers = True
        #: By data file and bucket, the expiry time of each document.
        self._expiry_times: dict[tuple[BackupFile, int], dict[bytes, int]] = {}

    def new_layer_name(self, at_ms: int) -> str:
        return layer_name(at_ms, self._random_bytes(_NAME_SUFFIX_BYTES).hex())

    def require_unchanged(self) -> None:
        if read_manifest(self.storage) != self.manifest:
            raise TargetChanged(self.storage)

    def require_intact(self) -> None:
        """Check that the storage still has the manifest and its files. This needs no lock."""
        try:
            require_all_files(self.storage, self.manifest)
        finally:
            # Another writer explains a missing file, so this error takes precedence.
            self.require_unchanged()

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Hold the write lock."""
        # Locking would create the directory of a share that is no longer mounted.
        self.require_unchanged()
        async with backup_write_lock(self.storage, LOCK_WAIT_S):
            self.require_unchanged()
            if self.has_leftovers:
                self.remove_unused_files()
            try:
                yield
            except BaseException:
                self.has_leftovers = True
                raise

    def commit(self, manifest: Manifest) -> None:
        """Write a manifest, and delete the files that it no longer lists. This needs the lock."""
        index, before = self.index.with_layers(manifest.layers), self.manifest
        self.require_unchanged()
        require_all_files(self.storage, manifest)
        self.manifest, self.index = write_manifest(self.storage, manifest), index
        if not {*before.files()} <= {*manifest.files()}:
            self.remove_unused_files()

    def replace_layers(self, start: int, count: int, layers: Sequence[BackupLayer]) -> None:
        """Commit ``layers`` in place of ``count`` layers from the position ``start``."""
        old = self.manifest.layers
        self.commit(replace(self.manifest, layers=[*old[:start], *layers, *old[start + count :]]))

    def remove_unused_files(self) -> None:
        """Delete the files that neither the manifest nor a merge needs. This needs the lock."""
        self.require_intact()
        files = {*self.manifest.files()}
        keep = {file.name for file in files}
        if self.staged_layers:
            names = self.storage.layer_file_sizes()
            keep.update(name for name in names if name.partition("/")[0] in self.staged_layers)
        self.storage.remove_unused_layer_files(keep=keep)
        self.storage.trim_cache(keep=keep)
        self._expiry_times = {key: at for key, at in self._expiry_times.items() if key[0] in files}
        self.has_leftovers = False

    def read_expiry_times(self, bucket: MerkleTreeRange, ids: Sequence[bytes]) -> dict[bytes, int]:
        """Return when some documents of an EXPIRING bucket expire. Only their lines show that."""
        found: dict[bytes, int] = {}
        names = self.index.index_files_with_records(bucket) if ids else ()
        for part in (part for layer in self.manifest.layers for part in layer.parts):
            if part.index.name in names:
                times = self._expiry_times_in(part.data, bucket.first_leaf_or_bucket)
                found |= {key: times[key] for key in ids if key in times}
        return found

    def _expiry_times_in(self, file: BackupFile, bucket: int) -> dict[bytes, int]:
        if (file, bucket) not in self._expiry_times:
            self._expiry_times[file, bucket] = {
                document_id_of(line): line.expires_at_ms
                for _, line, _ in read_lines(self.storage, file, self.manifest.partitions)
                if line.expires_at_ms // self.manifest.bucket_ms == bucket
            }
        return self._expiry_times[file, bucket]
