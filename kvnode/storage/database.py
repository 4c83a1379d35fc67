"""Creates and opens LevelDB databases, and recognises corrupt ones.

With the defaults of plyvel (the Python binding), LevelDB can lose or corrupt data silently, so this
module overrides them. Each of these effects was observed:

- Without ``paranoid_checks``, a flipped bit in a log loses records without an error (172 of 2,000).
- Without ``verify_checksums``, a table with a flipped bit returns a wrong value and no error.
- With ``create_if_missing``, a missing CURRENT file EMPTIES the database. The option is therefore
  set only when a database is created.
- plyvel's ordinary iterator treats a corrupt last block as the end of the data. The engine uses the
  raw iterator, which reports the corruption.

Blocks are not compressed. Snappy took a seventh of the CPU time of bulk creates, and the documents
are small anyway.

Before a database is opened, ``kvnode.storage.recovery.powercut`` checks for corruption that LevelDB
overlooks.
"""

import errno
import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from kvnode.errors import CannotStart, DatabaseCorrupt, DatabaseUnreadable
from kvnode.native import core, leveldb
from kvnode.runtime.paths import exists, files_like
from kvnode.storage.commit import WRITE_BUFFER_BYTES, KeyValueChanges
from kvnode.storage.disk import DISK_FULL_ERRNOS, has_free_space
from kvnode.storage.recovery.powercut import find_corruption_and_torn_writes
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES

#: Each node shrinks its write buffer by a random fraction up to this. Replicas get the same writes,
#: so with equal buffers they would all flush at the same time, and every quorum would be slow.
_WRITE_BUFFER_JITTER: Final = 0.25
_BLOCK_CACHE_BYTES: Final = 64 * 1024 * 1024
_BLOOM_BITS_PER_KEY: Final = 10
#: The size of one table. With 2 MiB, LevelDB's default, a node with 100 GB would have as many
#: tables as LevelDB can keep open. Larger tables are no faster to read or to write, and a partition
#: is compacted in whole tables.
_TABLE_FILE_BYTES: Final = 8 * 1024 * 1024
#: LevelDB's maximum, so that every table stays open. With 3.2 GB and 500 open tables, a read took
#: 100 us of CPU time instead of 20. An open table does not always need a file descriptor: LevelDB
#: memory-maps 1,000 tables, and uses a fifth of the file limit for others
#: (``kvnode.capacity.limits``). It reopens the rest for each read, which takes 20 us. Each open
#: table takes about 1 % of its size in memory, for its index and its filter.
_OPEN_TABLES_MAX: Final = 50_000

#: The extra space needed to open a database, for new table indexes and the next commits.
_EXTRA_BYTES_NEEDED_TO_OPEN: Final = 1024 * 1024

#: Matches LevelDB's message for an I/O error (EIO), and captures the file name.
_IO_ERROR_PATTERN: Final = re.compile(
    rf"IO error: (.*): {re.escape(os.strerror(errno.EIO))}", re.DOTALL
)

#: Files that every database has. If any of them is there, the directory holds a database.
_DATABASE_FILE_PATTERNS: Final = ("CURRENT", "MANIFEST-*", "*.log", "*.ldb")


def _open(
    directory: Path, write_buffer_bytes: int = WRITE_BUFFER_BYTES, **mode: bool
) -> leveldb.DB:
    return leveldb.DB(
        str(directory),
        paranoid_checks=True,
        bloom_filter_bits=_BLOOM_BITS_PER_KEY,
        write_buffer_size=int(
            write_buffer_bytes * (1 - _WRITE_BUFFER_JITTER * os.urandom(1)[0] / 256)
        ),
        lru_cache_size=_BLOCK_CACHE_BYTES,
        max_open_files=_OPEN_TABLES_MAX,
        max_file_size=_TABLE_FILE_BYTES,
        compression=None,
        **mode,
    )


def open_database(
    directory: Path, *, read_only: bool = False, write_buffer_bytes: int = WRITE_BUFFER_BYTES
) -> leveldb.DB:
    """Check an existing database for corruption, and open it.

    Args:
        read_only: Open it without writing, which works even on a full disk. Allowed only if
            ``can_open_read_only()`` is true.

    Raises:
        DatabaseCorrupt: The files are corrupt.
        CannotStart: There is no database, or the failure may be temporary: another process has it
            open, the disk is full, or the files cannot be read.
    """
    if not _has_database(directory):
        msg = (
            f"no database in {directory} (its CURRENT file is missing); restore the directory, or "
            "for a new node create the database with 'python -m kvnode.storage'"
        )
        raise CannotStart(msg)
    try:
        if not exists(directory / "CURRENT"):
            corruption: str | None = "its CURRENT file is missing"
        else:
            with lock_database(directory):
                corruption = find_corruption_and_torn_writes(directory).corruption_message
        if corruption is None and read_only:
            fsync_write_ahead_logs(directory)
            return _open(directory, create_if_missing=False, read_only=True)
        if corruption is None:
            return _open(directory, write_buffer_bytes, create_if_missing=False)
    except (leveldb.Error, OSError) as error:
        msg = f"LevelDB cannot open {directory}: {error_message_of(error)}"
        raise _start_error(error, msg) from error
    msg = f"the database in {directory} is corrupt: {corruption}"
    raise DatabaseCorrupt(msg)


def can_open_read_only() -> bool:
    return leveldb is core


def fsync_write_ahead_logs(directory: Path) -> None:
    """Fsync LevelDB's logs, so that a power cut loses no batch that has been written."""
    for log in files_like(directory, "*.log"):
        # LevelDB removes a log only after it has synced the table that replaces it.
        with suppress(FileNotFoundError), log.open("rb") as opened:
            os.fsync(opened.fileno())


def has_space_to_open(directory: Path) -> bool:
    """Return whether there is enough free space to open a database for writing. Raises OSError.

    On opening, LevelDB copies its logs to tables, and its MANIFEST to a new file.
    """
    copied_bytes = 0
    for path in files_like(directory, "*.log", "MANIFEST-*"):
        # If the database is still open, LevelDB may be removing a log.
        with suppress(FileNotFoundError):
            copied_bytes += path.stat().st_size
    return has_free_space(directory, copied_bytes + copied_bytes // 8 + _EXTRA_BYTES_NEEDED_TO_OPEN)


@contextmanager
def lock_database(directory: Path) -> Iterator[None]:
    """Take LevelDB's lock on a database, so that no other process can open it.

    This process must not have the database open either: a process loses its POSIX locks on a file
    as soon as it closes any descriptor of that file.

    Raises OSError if another process has the database open.
    """
    with (directory / "LOCK").open("ab") as lock:
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            msg = f"another process has the database open and holds {lock.name}; stop it first"
            raise OSError(msg) from error
        yield


def build_write_batch(database: Any, changes: KeyValueChanges, *, sync: bool) -> Any:  # noqa: ANN401
    """Build a LevelDB write batch from a set of changes."""
    batch = database.write_batch(sync=sync)
    for key, value in changes.items():
        if value is None:
            batch.delete(key)
        else:
            batch.put(key, value)
    return batch


def create_database(directory: Path, first: KeyValueChanges) -> None:
    """Durably create a database whose initial rows are ``first``.

    Raises CannotStart if a database already exists there, or if it cannot be created.
    """
    if _has_database(directory):
        msg = f"cannot create a database in {directory}: it already contains one"
        raise CannotStart(msg)
    try:
        directory.mkdir(parents=True, exist_ok=True)
        # The keys of a database that was deleted would look like corruption.
        for name in KEY_FILE_NAMES:
            (directory / name).unlink(missing_ok=True)
        database = _open(directory, create_if_missing=True, error_if_exists=True)
        build_write_batch(database, first, sync=True).write()
        database.close()
        # Reopening makes LevelDB move the log's content to a table. A corrupt log can be mistaken
        # for a torn write, whereas a corrupt table cannot.
        _open(directory, create_if_missing=False).close()
    except (leveldb.Error, OSError) as error:
        msg = f"cannot create a database in {directory}: {error_message_of(error)}"
        raise CannotStart(msg) from error


def check_key_readable(directory: Path, key: bytes) -> None:
    """Check that a database opens and that ``key`` can be read.

    Raises DatabaseCorrupt or CannotStart.
    """
    try:
        database = open_database(directory)
    except CannotStart as error:
        if not (is_disk_full_error(error) and can_open_read_only()):
            raise
        database = open_database(directory, read_only=True)
    with closing(database):
        try:
            database.get(key, verify_checksums=True)
        except leveldb.Error as error:
            msg = f"LevelDB cannot read {directory}: {error_message_of(error)}"
            raise _start_error(error, msg) from error


def is_corruption(error: BaseException) -> bool:
    """Return whether a LevelDB error indicates that the database's files are corrupt.

    The error may come from a write too: once a compaction has encountered corruption, LevelDB fails
    later writes with that error.
    """
    # EINVAL: a corrupt offset in a table may point past its end.
    return isinstance(error, leveldb.CorruptionError) or _has_errno(error, errno.EINVAL)


def file_with_io_error(error: BaseException) -> Path | None:
    """Return the file for which LevelDB reports EIO, or None for any other error."""
    is_io_error = isinstance(error, leveldb.IOError)
    match = _IO_ERROR_PATTERN.fullmatch(error_message_of(error)) if is_io_error else None
    return Path(match[1]) if match else None


def _start_error(error: BaseException, message: str) -> CannotStart:
    if file := file_with_io_error(error):
        return DatabaseUnreadable(message, file=str(file))
    return (DatabaseCorrupt if is_corruption(error) else CannotStart)(message)


def is_disk_full_error(error: BaseException) -> bool:
    """Return whether an error, or its cause, means that the disk is full."""
    if isinstance(error, OSError) and error.errno in DISK_FULL_ERRNOS:
        return True
    if error.__cause__ is not None:
        return is_disk_full_error(error.__cause__)
    return any(_has_errno(error, number) for number in DISK_FULL_ERRNOS)


def _has_database(directory: Path) -> bool:
    """Raises CannotStart."""
    try:
        return bool(files_like(directory, *_DATABASE_FILE_PATTERNS))
    except OSError as error:
        raise CannotStart(f"cannot list the files in {directory}: {error}") from error


def _has_errno(error: BaseException, number: int) -> bool:
    return isinstance(error, leveldb.IOError) and error_message_of(error).endswith(
        os.strerror(number)
    )


def error_message_of(error: BaseException) -> str:
    """Return an error's message as text. plyvel's errors hold bytes."""
    message = error.args[0] if error.args else error
    return message.decode(errors="replace") if isinstance(message, bytes) else str(error)
