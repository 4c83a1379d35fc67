"""Storage backends for a backup's files: a directory or a tar stream. S3 has a module of its own.

Files have names such as ``LAYER/000.index``. Methods raise OSError, with the file in ``filename``.

Rules
-----
1. A file is written once, and it is durable when ``commit_file`` returns. Only
   ``write_or_replace_file`` overwrites a file, and it does so atomically.
2. Temporary files are spools (``cluster.spool``), which leave no document content behind.
3. A file is encrypted if and only if its name ends with ENCRYPTED_SUFFIX. ``open_content`` and
   ``read_at`` decrypt it. All other methods handle the stored bytes.
"""

import errno
import fcntl
import os
import re
import shlex
import shutil
import tarfile
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import cached_property
from io import BytesIO
from pathlib import Path, PurePosixPath
from typing import IO, Final, NoReturn

from cluster.backup.steps import Steps
from cluster.errors import EXIT_USAGE, CommandError
from cluster.keys.encryption import DecryptionError, decrypt
from cluster.keys.key_file import NO_KEYS, BackupKeys
from cluster.spool import Spool, SpooledFile
from kvnode.config.ownership import acting_as_owner, is_within_service
from kvnode.runtime.paths import exists, files_like, is_dir, is_file, is_symlink
from kvnode.storage.disk import SYSTEM_FILE_NAMES, replace_file, sync_directory

DATA_FILE_SUFFIX: Final = ".jsonl.zst"
INDEX_SUFFIX: Final = ".index"
#: Follows one of the two suffixes above.
ENCRYPTED_SUFFIX: Final = ".age"
LAYER_DIRECTORY_SUFFIX: Final = ".records"
MANIFEST_FILE: Final = "manifest.json"
#: The suffixes of layer directories. Only older releases wrote ".deletions" layers, which hold
#: nothing but tombstones.
ALL_LAYER_DIRECTORY_SUFFIXES: Final = (LAYER_DIRECTORY_SUFFIX, ".deletions")
_LOCK_FILE: Final = ".records.lock"
#: NFS, SMB and FUSE give such a name to a deleted file that some process still has open.
_DELETED_OPEN_FILE_PREFIXES: Final = (".nfs", ".__nfs", ".__smb", ".smbdelete", ".fuse_hidden")
_REVISION_PATTERN: Final = re.compile(r"(.*?)(?:\.r(\d+))?")


class BackupError(CommandError):
    """A backup can't be read or continued."""

    default_exit_code = EXIT_USAGE


class BackupDamaged(BackupError):
    """A file of a backup is missing or corrupt (``cluster.backup.writer.healing``)."""


class ManifestDamaged(BackupDamaged):
    """The manifest is missing or corrupt, so nothing is known about the other files."""


class BackupLocked(Exception):
    """Another process holds the backup's lock."""


class LockTimeout(BackupError):
    """Another process has held the backup's lock for the whole wait."""


def plain_name(name: str) -> str:
    """Return the name that a file would have without encryption."""
    return name.removesuffix(ENCRYPTED_SUFFIX)


def is_data_or_index_file(name: str) -> bool:
    return plain_name(name).endswith((DATA_FILE_SUFFIX, INDEX_SUFFIX))


def split_revision(name: str) -> tuple[str, int]:
    """Return the name of a file's part, and how often the file has been rewritten."""
    match = _REVISION_PATTERN.fullmatch(plain_name(name).removesuffix(_suffix_of(name)))
    assert match is not None
    return match[1], int(match[2] or 0)


def _suffix_of(name: str) -> str:
    return INDEX_SUFFIX if plain_name(name).endswith(INDEX_SUFFIX) else DATA_FILE_SUFFIX


def next_revision_name(name: str) -> str:
    """Return the next plain name of a rewritten file: 000.index, 000.r1.index, 000.r2.index."""
    part, revision = split_revision(name)
    return f"{part}.r{revision + 1}{_suffix_of(name)}"


@dataclass
class RetainedCopies:
    """What became of the copies that a storage keeps of deleted files."""

    removed_count: int = 0
    #: The copies that remain and the checks that failed, each with a remedy and no final period.
    problems: list[str] = field(default_factory=list)
    #: Whether the problems include ordinary files that could not be deleted.
    has_files: bool = False


class Storage(ABC):
    """The interface for reading and writing a backup's files. ``str(storage)`` is the location."""

    #: The directory for temporary files. None: the system's default.
    temp_directory: Path | None = None
    #: How to get a lost or corrupt file back.
    recovery_advice = "Copy the file back from a copy of the backup"
    #: Whether requests cost money, so that an idle follower should send few.
    is_billed = False
    #: How often a follower reads all files, to find corruption that nothing else has noticed.
    scrub_interval_ms = 86_400_000

    def __init__(self, keys: BackupKeys = NO_KEYS) -> None:
        #: With keys, all new data and index files are encrypted.
        self.keys = keys
        #: By the bytes of a corrupt manifest, what to read in its place.
        self.manifest_repairs: dict[bytes, bytes] = {}
        self._cached_files: dict[str, SpooledFile] = {}
        self._close_cache = ExitStack()
        weakref.finalize(self, self._close_cache.close)

    @property
    def location(self) -> str:
        """The location as it can be passed to a command in any working directory."""
        return str(self)

    @property
    def heal_command(self) -> str:
        return f"`stele backup {shlex.quote(self.location)} --heal`"

    @abstractmethod
    def open(self, name: str) -> IO[bytes]:
        """Open a file for reading. Raises FileNotFoundError if it does not exist."""

    def open_content(self, name: str) -> IO[bytes]:
        """Like ``open``, but decrypt an encrypted file. Raises BackupError if that fails."""
        if not name.endswith(ENCRYPTED_SUFFIX):
            return self.open(name)
        # pyrage decrypts only a whole stream at once, and readers keep a file of each layer open.
        with ExitStack() as on_error, self.open(name) as stored:
            content = on_error.enter_context(Spool().as_file())
            try:
                decrypt(stored, content, self.keys)
            except DecryptionError as error:
                raise BackupDamaged(
                    f"{self}/{name} can't be decrypted ({error}); check it with `stele backup "
                    "verify`."
                ) from error
            content.seek(0)
            on_error.pop_all()
        return content

    def read_at(self, name: str, offset: int, size: int) -> bytes:
        """Read up to ``size`` bytes of an index file's content, starting at ``offset``.

        This is cheap even for remote or encrypted files, which are cached locally.
        """
        return self._cached_file(name).read_at(offset, size)

    def content_size(self, name: str) -> int:
        """Return the size of an index file's content."""
        return self._cached_file(name).size

    def add_to_cache(self, name: str, content: IO[bytes]) -> None:
        """Keep the rest of ``content`` for ``read_at``."""
        start = self._cache.size
        shutil.copyfileobj(content, self._cache)
        self._cached_files[name] = SpooledFile(self._cache, start, self._cache.size - start)

    def trim_cache(self, *, keep: Collection[str]) -> None:
        """Evict all files except those in ``keep``. Once half of the space is unused, free it."""
        kept = {name: file for name, file in self._cached_files.items() if name in keep}
        self._cached_files = kept
        if 2 * sum(file.size for file in kept.values()) < self._cache.size:
            self._cached_files = {}
            with self._close_cache.pop_all():
                del self._cache
                for name, file in kept.items():
                    self.add_to_cache(name, file.open())

    def keep_local_copies(self) -> None:  # noqa: B027 (only a remote storage has any)
        """From now on, avoid downloading a file that was read or written before."""

    def drop_local_copies(self) -> None:  # noqa: B027
        """Make the next ``open`` of each file read the stored bytes."""

    def has_space_for(self, _size: int, /) -> bool:
        """Return False if that many more bytes are known not to fit."""
        return True

    def may_have_new_manifest(self) -> bool:
        """Return False only if the manifest is the one that was last read or written."""
        return True

    def _cached_file(self, name: str) -> SpooledFile:
        if name not in self._cached_files:
            with self.open_content(name) as content:
                self.add_to_cache(name, content)
        return self._cached_files[name]

    @cached_property
    def _cache(self) -> Spool:
        return self._close_cache.enter_context(Spool())

    @abstractmethod
    def create_file(self, name: str) -> IO[bytes]:
        """Open a new file for writing and reading.

        The caller must pass the file to ``commit_file``, and then close it.
        """

    @abstractmethod
    def commit_file(self, name: str, file: IO[bytes]) -> None:
        """Durably store a file that ``create_file`` opened."""

    @abstractmethod
    def write_or_replace_file(self, name: str, content: bytes) -> None:
        """Write a small file atomically and durably."""

    @abstractmethod
    def top_level_names(self) -> set[str]:
        """Return the names of the files and directories at the top level."""

    @abstractmethod
    def layer_file_sizes(self) -> dict[str, int]:
        """Return the size of each file in the layers' directories, by name."""

    @abstractmethod
    def remove_unused_layer_files(self, *, keep: Collection[str]) -> list[OSError]:
        """Remove the files of all layers, except those named in ``keep``.

        Returns an error for each that remains, because one such file must not stop a backup.
        """

    @abstractmethod
    def lock(self) -> AbstractContextManager[object]:
        """Return a context manager that holds the backup's write lock.

        Raises BackupLocked if another process holds the lock.
        """

    def find_weakness(self) -> str:
        """Return a warning if the storage cannot stop a writer that has lost its lock."""
        return ""

    def may_be_locked(self) -> bool:
        """Return False only if no process holds the write lock. This writes nothing."""
        return True

    def remove_retained_copies(
        self, _check: Callable[[set[str]], None], /
    ) -> Steps[RetainedCopies]:
        """Remove the copies that this storage keeps of deleted files. Each step needs the lock.

        The argument is first called with the names of the files that have old versions. It raises
        an error if one of those versions may still be needed.
        """
        yield
        return RetainedCopies()


class DirectoryStorage(Storage):
    """A backup in a directory, which may be on a network share."""

    def __init__(self, path: Path, keys: BackupKeys = NO_KEYS) -> None:
        super().__init__(keys)
        self.path = self.temp_directory = path

    def __str__(self) -> str:
        return str(self.path)

    @property
    def location(self) -> str:
        return os.path.abspath(self.path)  # noqa: PTH100 (resolving links hangs on a dead share)

    @cached_property
    def _is_services(self) -> bool:
        return is_within_service(self.path)

    def open(self, name: str) -> IO[bytes]:
        with acting_as_owner(self.path / name):
            return (self.path / name).open("rb")

    def read_at(self, name: str, offset: int, size: int) -> bytes:
        if name.endswith(ENCRYPTED_SUFFIX):
            return super().read_at(name, offset, size)
        # An erasure reads every tree range, and a buffered file takes several times as long.
        with acting_as_owner(self.path / name) if self._is_services else nullcontext():
            descriptor = os.open(f"{self.path}/{name}", os.O_RDONLY)
        try:
            return os.pread(descriptor, size, offset)
        finally:
            os.close(descriptor)

    def create_file(self, name: str) -> IO[bytes]:
        path = self.path / name
        with acting_as_owner(path):
            if not exists(path.parent):
                # The backup's directory may have existed before, and be open to all users.
                path.parent.mkdir(mode=0o770)
                self._give_to_owner(path.parent)
                sync_directory(self.path)
            file = path.open("w+b")
            self._give_to_owner(path)
        return file

    def _give_to_owner(self, path: Path) -> None:
        """Give a file that root has created to the owner of the backup's directory.

        Otherwise a single run as root would lock out the user who takes the scheduled backups.
        """
        if path.lstat().st_uid == 0 and (owner := self.path.stat().st_uid):
            # Root may lack the right in a container or on a share. The backup is valid anyway.
            with suppress(OSError):
                os.chown(path, owner, -1, follow_symlinks=False)

    def commit_file(self, name: str, file: IO[bytes]) -> None:
        file.flush()
        os.fsync(file.fileno())
        sync_directory((self.path / name).parent)

    def write_or_replace_file(self, name: str, content: bytes) -> None:
        with acting_as_owner(self.path / name):
            replace_file(self.path / name, content)
            self._give_to_owner(self.path / name)

    def top_level_names(self) -> set[str]:
        return {path.name for path in self.path.iterdir()} - SYSTEM_FILE_NAMES

    def layer_file_sizes(self) -> dict[str, int]:
        return {
            f"{layer.name}/{path.name}": path.stat().st_size
            for layer in self.path.iterdir()
            if layer.name.endswith(ALL_LAYER_DIRECTORY_SUFFIXES) and is_dir(layer)
            for path in layer.iterdir()
            if is_file(path)
        }

    def remove_unused_layer_files(self, *, keep: Collection[str]) -> list[OSError]:
        kept_layers, errors = {name.partition("/")[0] for name in keep}, list[OSError]()
        for layer in list(self.path.iterdir()):
            if not layer.name.endswith(ALL_LAYER_DIRECTORY_SUFFIXES) or not is_dir(layer):
                continue
            is_used = layer.name in kept_layers
            # Some shares add directories of their own, such as @eaDir.
            failures = [
                error
                for path in list(layer.iterdir())
                if not is_used or is_data_or_index_file(path.name)
                if f"{layer.name}/{path.name}" not in keep and (error := _try_to_remove(path))
            ]
            if not (is_used or failures) and (error := _try_to_remove(layer)):
                failures.append(error)
            errors += failures
        return errors

    def has_space_for(self, size: int, /) -> bool:
        usage = shutil.disk_usage(self.path)
        # Some FUSE file systems report no size.
        return usage.free >= size or not usage.total

    def remove_retained_copies(
        self, _check: Callable[[set[str]], None], /
    ) -> Steps[RetainedCopies]:
        yield
        return RetainedCopies(
            problems=[
                f"{path} was deleted while it was open, and may have erased content; end the "
                "process that reads it"
                for layer in files_like(self.path, f"*{LAYER_DIRECTORY_SUFFIX}")
                for path in files_like(layer, ".*")
                if path.name.startswith(_DELETED_OPEN_FILE_PREFIXES)
            ]
        )

    def may_be_locked(self) -> bool:
        try:
            with self.open(_LOCK_FILE) as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError, FileNotFoundError:
            return True
        return False

    @contextmanager
    def lock(self) -> Iterator[None]:
        # NFS locks only files that are open for writing, and other hosts don't see the lock of a
        # directory.
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with acting_as_owner(self.path / _LOCK_FILE):
            descriptor = os.open(self.path / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o666)
        try:
            self._give_to_owner(self.path / _LOCK_FILE)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise BackupLocked from error
            except OSError as error:
                raise BackupError(
                    f"{self} can't be locked ({error.strerror}); mount the share with locking "
                    "enabled, or back up to a local disk and copy the backup afterwards."
                ) from error
            yield
        finally:
            os.close(descriptor)


def _try_to_remove(path: Path) -> OSError | None:
    """Delete a file or a directory durably. Returns why that has failed, if it has."""
    try:
        with acting_as_owner(path):
            if is_dir(path) and not is_symlink(path):
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
        sync_directory(path.parent)
    except OSError as error:
        return OSError(error.errno, error.strerror, str(path))
    return None


class RemoteStorage(Storage):
    """Base class for storage without random access, such as S3 or a tar stream.

    New files are written to a temporary file first, and index files are cached locally.
    """

    @abstractmethod
    def _upload(self, name: str, file: IO[bytes], size: int) -> None:
        """Upload the content of ``file``, whose read position is 0, under ``name``."""

    def create_file(self, name: str) -> IO[bytes]:  # noqa: ARG002 (the name is needed on commit)
        return Spool().as_file()

    def commit_file(self, name: str, file: IO[bytes]) -> None:
        if name.endswith(INDEX_SUFFIX):
            file.seek(0)
            self.add_to_cache(name, file)
        size = file.seek(0, os.SEEK_END)
        file.seek(0)
        self._upload(name, file, size)


class TarStreamStorage(RemoteStorage):
    """A new backup, written to a tar stream. ``write_deferred_files`` appends the manifest."""

    def __init__(self, archive: tarfile.TarFile, keys: BackupKeys = NO_KEYS) -> None:
        super().__init__(keys)
        self._archive = archive
        self._files_to_write_at_finish: dict[str, bytes] = {}
        self._written_sizes: dict[str, int] = {}

    def __str__(self) -> str:
        return "the stream"

    def write_deferred_files(self) -> None:
        for name, content in self._files_to_write_at_finish.items():
            self._upload(name, BytesIO(content), len(content))

    def open(self, name: str) -> IO[bytes]:
        if name not in self._files_to_write_at_finish:
            raise FileNotFoundError(name)
        return BytesIO(self._files_to_write_at_finish[name])

    def write_or_replace_file(self, name: str, content: bytes) -> None:
        self._files_to_write_at_finish[name] = content

    def top_level_names(self) -> set[str]:
        return set()

    def layer_file_sizes(self) -> dict[str, int]:
        return self._written_sizes

    def remove_unused_layer_files(self, *, keep: Collection[str]) -> list[OSError]:  # noqa: ARG002
        """Do nothing: a tar stream holds a single backup run, so it has no unused files."""
        return []

    def lock(self) -> AbstractContextManager[object]:
        return nullcontext()

    def _upload(self, name: str, file: IO[bytes], size: int) -> None:
        member = tarfile.TarInfo(name)
        member.size, member.mtime, member.mode = size, int(time.time()), 0o600
        member.uid, member.gid = os.getuid(), os.getgid()
        self._archive.addfile(member, file)
        self._written_sizes[name] = size


class UnpackedStorage(Storage):
    """The files of a tar stream, which ``add_member`` collects. They can only be read."""

    def __init__(self, location: str, keys: BackupKeys = NO_KEYS) -> None:
        super().__init__(keys)
        self._location = location
        #: The backup's directory within the archive.
        self.directory = PurePosixPath()

    def __str__(self) -> str:
        return self._location

    def add_member(self, path: PurePosixPath, content: IO[bytes]) -> None:
        # The slash keeps a file's stored bytes apart from its decrypted content in the cache.
        self.add_to_cache(f"/{path}", content)

    def open(self, name: str) -> IO[bytes]:
        if (file := self._cached_files.get(f"/{self.directory / name}")) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), f"{self}/{name}")
        return file.open()

    def _reject(self, *_: object, **__: object) -> NoReturn:
        raise BackupError(f"{self} is a tar file, which cannot be updated. Unpack it first.")

    create_file = commit_file = write_or_replace_file = lock = _reject
    top_level_names = layer_file_sizes = remove_unused_layer_files = _reject
