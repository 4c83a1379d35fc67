"""``Target`` is a backup open for writing. No other code writes a manifest or deletes a file.

A run holds the lock throughout. A follower releases it, so other commands may write between steps.

Rules
-----
1. Nothing is written or deleted unless the stored manifest is still the one in memory.
2. A manifest is written only if the storage has all its files.
3. A layer's name is never used twice. A reader with an older manifest thus finds a file missing and
   rereads the manifest, instead of finding other content.
4. Files that the manifest does not name may still hold erased content. They are deleted before the
   first write, and after each commit that replaces files. One that cannot be deleted stops nothing,
   and each clean-up reports it.
5. A damaged backup keeps all its files until its replacement is committed.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from datetime import UTC, datetime
from typing import Final

from msgspec.structs import replace

from cluster.backup.format.index import Index
from cluster.backup.format.integrity import (
    require_all_files,
    require_intact_files,
    require_no_lost_manifest,
)
from cluster.backup.format.manifest import (
    MANIFEST_FILE,
    BackupLayer,
    Manifest,
    describe_cluster_mismatch,
    read_manifest,
    require_keys_for_writing,
    write_manifest,
)
from cluster.backup.steps import Steps
from cluster.backup.storage.backends import (
    ALL_LAYER_DIRECTORY_SUFFIXES,
    LAYER_DIRECTORY_SUFFIX,
    BackupError,
    BackupLocked,
    LockTimeout,
    ManifestDamaged,
    RetainedCopies,
    Storage,
)
from kvnode.views.backup import BackupClusterInfo
from kvnode.views.formatting import format_count

#: After this wait, the follower reports the delay and starts another update.
LOCK_WAIT_S: Final = 10.0
LAYER_TIME_FORMAT: Final = "%Y-%m-%dT%H%M%SZ"
_NAME_SUFFIX_BYTES: Final = 4
#: Older releases wrote this file during a run, and the manifest only at its end.
_UNFINISHED_RUN_FILE: Final = "unfinished.json"
#: The files that an interrupted first run may leave, including runs of older releases.
_INTERRUPTED_RUN_FILE_SUFFIXES: Final = (
    *ALL_LAYER_DIRECTORY_SUFFIXES,
    _UNFINISHED_RUN_FILE,
    f"{MANIFEST_FILE}.new",
)


class TargetChanged(BackupError):
    """Something else has replaced or removed the manifest."""

    def __init__(self, storage: Storage) -> None:
        super().__init__(
            f"{storage} changed during an update, so that update must be repeated. Check that the "
            "location is mounted, and that no other program writes to it."
        )


class Target:
    """A backup with its manifest and index. Methods raise BackupError or OSError."""

    def __init__(
        self,
        storage: Storage,
        manifest: Manifest,
        random_bytes: Callable[[int], bytes],
        *,
        is_new: bool = False,
    ) -> None:
        self.storage, self.manifest, self._random_bytes = storage, manifest, random_bytes
        #: The manifest in the storage, or None if that has no valid one.
        self._stored = None if is_new else manifest
        #: The files of a damaged backup (rule 5).
        self._protected: set[str] = set()
        storage.keep_local_copies()
        self.index = Index(storage, manifest.layers)
        #: The directories of unfinished merges, which the manifest does not list yet.
        self.staged_layers: set[str] = set()
        #: Whether an interrupted step may have left files, which can hold erased content.
        self.has_leftovers = True
        #: Why some unused files were not deleted in the last attempt.
        self._removal_errors: list[OSError] = []

    @classmethod
    def open_or_create(
        cls, storage: Storage, info: BackupClusterInfo, random_bytes: Callable[[int], bytes]
    ) -> Target:
        """Open a cluster's backup or an empty location, and apply rule 4. This needs the lock."""
        if stored := read_manifest(storage):
            if mismatch := describe_cluster_mismatch(storage, stored, info):
                raise BackupError(f"{mismatch}; choose another location.")
            require_keys_for_writing(storage, stored)
            require_all_files(storage, stored)
        manifest = stored or _new_manifest(storage, info)
        target = cls(storage, manifest, random_bytes, is_new=stored is None)
        target._prune()
        return target

    @classmethod
    def in_place_of_damaged(
        cls,
        storage: Storage,
        stored: Manifest | None,
        empty: Manifest,
        random_bytes: Callable[[int], bytes],
    ) -> Target:
        """Return a backup without layers, whose first commit replaces the stored one."""
        if stored and storage.keys.find_dropped(stored.all_recipients):
            require_keys_for_writing(storage, stored)
        target = cls(storage, empty, random_bytes)
        target._stored, target._protected = stored, {*storage.layer_file_sizes(), MANIFEST_FILE}
        return target

    def stage(self, layers: Sequence[BackupLayer]) -> None:
        """Give the replacement of a damaged backup other layers, without a commit."""
        assert self._protected
        self.manifest = replace(self.manifest, layers=[*layers])
        self.index = self.index.with_layers(layers)

    def new_layer_name(self, at_ms: int) -> str:
        return layer_name(at_ms, self._random_bytes(_NAME_SUFFIX_BYTES).hex())

    def require_unchanged(self) -> None:
        read = read_manifest_unless_damaged if self._protected else read_manifest
        if read(self.storage) != self._stored:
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

    def with_counts(self, manifest: Manifest) -> Manifest:
        """Return a manifest with the numbers of documents and tombstones that its layers have."""
        index = self.index.with_layers(manifest.layers)
        documents, deletions = index.count_documents_and_tombstones()
        return replace(manifest, documents=documents, deletions=deletions)

    def commit(self, manifest: Manifest) -> None:
        """Write a manifest, and delete the files that it no longer lists. This needs the lock."""
        index, before = self.index.with_layers(manifest.layers), self.manifest
        self.require_unchanged()
        require_all_files(self.storage, manifest)
        self.manifest, self.index = write_manifest(self.storage, manifest), index
        was_damaged, self._stored, self._protected = bool(self._protected), self.manifest, set()
        if was_damaged or not {*before.files()} <= {*manifest.files()}:
            self._prune()

    def replace_layers(self, start: int, count: int, layers: Sequence[BackupLayer]) -> None:
        """Commit ``layers`` in place of ``count`` layers from the position ``start``."""
        old = self.manifest.layers
        self.commit(replace(self.manifest, layers=[*old[:start], *layers, *old[start + count :]]))

    def remove_unused_files(self) -> None:
        """Delete the files that neither the manifest nor a merge needs. This needs the lock."""
        self.require_intact()
        self._prune()

    def remove_retained_copies(self) -> Steps[RetainedCopies]:
        """Delete the copies that the storage keeps of deleted files. Each step needs the lock."""

        def check(names: set[str]) -> None:
            # A local copy would hide an overwritten file.
            self.storage.drop_local_copies()
            require_intact_files(self.storage, self.manifest, names)

        self.require_intact()
        if self._removal_errors:
            self._prune()
        retained = yield from self.storage.remove_retained_copies(check)
        if errors := self._removal_errors:
            retained.has_files = True
            others = f" and {format_count(len(errors) - 1, 'other file')}" * (len(errors) > 1)
            retained.problems.append(
                f"{errors[0].filename}{others} cannot be deleted ({errors[0].strerror}), and may "
                "have erased content; fix that, and the next clean-up tries again"
            )
        return retained

    def _prune(self) -> None:
        keep = {file.name for file in self.manifest.files()} | self._protected
        if self.staged_layers:
            names = self.storage.layer_file_sizes()
            keep.update(name for name in names if name.partition("/")[0] in self.staged_layers)
        self._removal_errors = self.storage.remove_unused_layer_files(keep=keep)
        self.storage.trim_cache(keep=keep)
        self.has_leftovers = False


def amend_manifest(storage: Storage, old: Manifest, new: Manifest) -> Manifest:
    """Write a manifest that lists the same files, even damaged ones. This needs the lock."""
    assert new.files() == old.files()
    if read_manifest(storage) != old:
        raise TargetChanged(storage)
    return write_manifest(storage, new)


def read_manifest_unless_damaged(storage: Storage) -> Manifest | None:
    try:
        return read_manifest(storage)
    except ManifestDamaged:
        return None


def check_is_backup_of(storage: Storage, cluster_info: BackupClusterInfo) -> None:
    """Raise BackupError unless a run can update this cluster's backup there. Raises OSError."""
    if manifest := read_manifest(storage):
        if mismatch := describe_cluster_mismatch(storage, manifest, cluster_info):
            raise BackupError(f"{mismatch}; pass the location of this cluster's backup.")
        require_keys_for_writing(storage, manifest)
        return
    # An interrupted first run leaves content, but no manifest.
    if not has_layer_files(storage):
        raise BackupError(f"{storage} is not a backup; pass the TARGET of `stele backup`.")


def has_layer_files(storage: Storage) -> bool:
    with suppress(FileNotFoundError):
        names = storage.top_level_names()
        return any(name.endswith(ALL_LAYER_DIRECTORY_SUFFIXES) for name in names)
    return False


def _new_manifest(storage: Storage, info: BackupClusterInfo) -> Manifest:
    """Return the manifest for a location that has none. Raises BackupError unless it is empty."""
    names = storage.top_level_names()
    if any(
        not name.startswith(".") and not name.endswith(_INTERRUPTED_RUN_FILE_SUFFIXES)
        for name in names
    ):
        raise BackupError(
            f"{storage} is not empty, and its files are not a backup; choose an empty or new "
            "location."
        )
    if not any(name.endswith(_UNFINISHED_RUN_FILE) for name in names):
        require_no_lost_manifest(storage)
    return empty_manifest(info)


def empty_manifest(info: BackupClusterInfo) -> Manifest:
    return Manifest(1, info.cluster_id, info.partitions, info.bucket_ms, info.secret_id)


def layer_name(started_ms: int, suffix: str) -> str:
    started = datetime.fromtimestamp(started_ms / 1000, UTC)
    return f"{started:{LAYER_TIME_FORMAT}}-{suffix}{LAYER_DIRECTORY_SUFFIX}"


@asynccontextmanager
async def backup_write_lock(storage: Storage, wait_s: float) -> AsyncIterator[None]:
    """Hold the backup's write lock, waiting for another run if needed. Raises BackupError."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + wait_s
    with ExitStack() as held:
        while True:
            try:
                held.enter_context(storage.lock())
                break
            except BackupLocked as error:
                if loop.time() >= deadline_s:
                    raise LockTimeout(
                        f"another backup to {storage} is in progress. Try again when it has "
                        "finished."
                    ) from error
            # In S3, two runs that try at the same moment both back off.
            await asyncio.sleep(1.0 + secrets.randbelow(1000) / 1000)
        yield
