"""Creates and opens LevelDB databases, and recognises damaged ones.

With the defaults that plyvel gives it, LevelDB loses or corrupts data silently. So this module sets
other options. Each of these effects was measured:

- Without ``paranoid_checks``, a log with a flipped bit opens, and shows 1,828 of 2,000 records.
- Without ``verify_checksums``, a table with a flipped bit gives a wrong value and no error.
- With ``create_if_missing``, a missing CURRENT file EMPTIES the database. So it is on only when a
  database is created.
- plyvel's plain iterator takes a damaged last block for the end. Its raw iterator reports it.

Blocks are not compressed. Snappy took a seventh of the CPU time of bulk creates, only to save space
for texts that are small anyway.

``kvnode.storage.recovery.powercut`` looks for damage that LevelDB overlooks, before it is opened.
"""

import errno
import fcntl
import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from kvnode.errors import CannotStart, DatabaseCorrupt
from kvnode.native import core, leveldb
from kvnode.storage.commit import Changes
from kvnode.storage.disk import FULL, has_free_space
from kvnode.storage.recovery.mapped import is_unreadable
from kvnode.storage.recovery.powercut import inspect_files

#: With a larger buffer fewer bytes are compacted: with 400,000 records of 1 KB, a fifth fewer than
#: with 32 MiB. A node may hold two such buffers in memory.
_WRITE_BUFFER_BYTES: Final = 64 * 1024 * 1024
#: By how much it may be smaller. Replicas get the same writes, and if all had equal buffers, all
#: would write them out at the same moment, and no quorum would be quick then.
_VARIES_BYTES: Final = _WRITE_BUFFER_BYTES // 4
_CACHE_BYTES: Final = 64 * 1024 * 1024
_BLOOM_BITS: Final = 10
#: The size of one table. With 2 MiB, LevelDB's default, a node with 100 GB would have as many
#: tables as LevelDB can keep open. Larger tables are no faster to read or to write, and a partition
#: is compacted in whole tables.
_TABLE_BYTES: Final = 8 * 1024 * 1024
#: LevelDB's maximum, so that every table stays open. With 3.2 GB and 500 open tables, a read took
#: 100 us of CPU time instead of 20. LevelDB does not need a file descriptor for each open table. It
#: maps 1,000 tables into memory, and uses a fifth of the limit on open files for others
#: (``kvnode.capacity.limits``). The rest it opens again for each read, which takes 20 us. Each
#: open table takes about 1 % of its size in memory, for its index and its filter.
_OPEN_TABLES_MAX: Final = 50_000

#: Space for the indexes of new tables and for the next commits, when a database is opened.
_SPARE_BYTES: Final = 1024 * 1024

#: LevelDB's message when the disk could not read or write a file.
_EIO: Final = re.compile(rf"IO error: (.*): {re.escape(os.strerror(errno.EIO))}", re.DOTALL)

#: Files that every database has. If any of them is there, the directory holds a database.
_DATABASE_FILES: Final = ("CURRENT", "MANIFEST-*", "*.log", "*.ldb")


def _open(directory: Path, **mode: bool) -> leveldb.DB:
    return leveldb.DB(
        str(directory),
        paranoid_checks=True,
        bloom_filter_bits=_BLOOM_BITS,
        write_buffer_size=_WRITE_BUFFER_BYTES - _VARIES_BYTES * os.urandom(1)[0] // 256,
        lru_cache_size=_CACHE_BYTES,
        max_open_files=_OPEN_TABLES_MAX,
        max_file_size=_TABLE_BYTES,
        compression=None,
        **mode,
    )


def open_database(directory: Path, *, read_only: bool = False) -> leveldb.DB:
    """Open a database that was made by ``create_database``, unless it is found to be damaged.

    Args:
        read_only: Write nothing, so that it works on a full disk. Needs ``can_open_read_only``.

    Raises:
        DatabaseCorrupt: its files are not what was written.
        CannotStart: there never was a database, or it can't be opened for a reason that may pass:
            another process has it open, the disk is full, the files can't be read.
    """
    if not _has_database(directory):
        msg = (
            f"no database in {directory} (its CURRENT file is missing): a node never starts "
            "empty where it held documents; restore the directory, or remove it and run "
            "'python -m kvnode.storage' if it is new"
        )
        raise CannotStart(msg)
    try:
        if not (directory / "CURRENT").is_file():
            damage: str | None = "its CURRENT file is missing"
        else:
            with locked(directory):
                damage = inspect_files(directory).damage
        if damage is None and read_only:
            _sync_logs(directory)
            return _open(directory, create_if_missing=False, read_only=True)
        if damage is None:
            return _open(directory, create_if_missing=False)
    except (leveldb.Error, OSError) as error:
        msg = f"LevelDB does not open {directory}: {text_of(error)}"
        raise (DatabaseCorrupt if is_corruption(error) else CannotStart)(msg) from error
    msg = f"the database in {directory} is damaged: {damage}"
    raise DatabaseCorrupt(msg)


def can_open_read_only() -> bool:
    return leveldb is core


def _sync_logs(directory: Path) -> None:
    """Make durable what a killed process left in the page cache, because reads will return it."""
    for log in directory.glob("*.log"):
        with log.open("rb") as opened:
            os.fsync(opened.fileno())


def has_space_to_open(directory: Path) -> bool:
    """Return whether there is space to open a database for writing. Raises OSError.

    LevelDB then copies its logs to tables, and its MANIFEST to a new one.
    """
    copied_bytes = 0
    for path in (*directory.glob("*.log"), *directory.glob("MANIFEST-*")):
        # If the database is still open, LevelDB may be removing a log.
        with suppress(FileNotFoundError):
            copied_bytes += path.stat().st_size
    return has_free_space(directory, copied_bytes + copied_bytes // 8 + _SPARE_BYTES)


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Keep other processes from opening a database, while this process does not have it open.

    This takes LevelDB's own lock. A process loses its locks on a file as soon as it closes any of
    its handles of that file, so this process must not have the database open at the same time.

    Raises OSError when another process has the database open.
    """
    with (directory / "LOCK").open("ab") as lock:
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            msg = f"another process has the lock {lock.name}"
            raise OSError(msg) from error
        yield


def batch_of(database: Any, changes: Changes, *, sync: bool) -> Any:  # noqa: ANN401
    """Return a batch that makes all changes when it is written."""
    batch = database.write_batch(sync=sync)
    for key, value in changes.items():
        if value is None:
            batch.delete(key)
        else:
            batch.put(key, value)
    return batch


def create_database(directory: Path, first: Changes) -> None:
    """Make a new database that holds ``first``, durably. Raises CannotStart if one is there."""
    if _has_database(directory):
        msg = f"cannot create a database in {directory}: it holds one already"
        raise CannotStart(msg)
    try:
        directory.mkdir(parents=True, exist_ok=True)
        database = _open(directory, create_if_missing=True, error_if_exists=True)
        batch_of(database, first, sync=True).write()
        database.close()
        # When it is opened once more, LevelDB moves the content of the log to a table. A damaged
        # log could be taken for a torn one, and a damaged table can't.
        _open(directory, create_if_missing=False).close()
    except (leveldb.Error, OSError) as error:
        msg = f"cannot create a database in {directory}: {text_of(error)}"
        raise CannotStart(msg) from error


def check_key(directory: Path, key: bytes) -> None:
    """Check that a database opens and has a readable key. Raises as ``open_database`` does."""
    try:
        database = open_database(directory)
    except CannotStart as error:
        if not (is_full(error) and can_open_read_only()):
            raise
        database = open_database(directory, read_only=True)
    with closing(database):
        try:
            database.get(key, verify_checksums=True)
        except leveldb.Error as error:
            msg = f"LevelDB cannot read {directory}: {text_of(error)}"
            raise (DatabaseCorrupt if is_corruption(error) else CannotStart)(msg) from error


def is_corruption(error: BaseException) -> bool:
    """Whether the files are damaged. Writes fail so after a compaction has met the damage."""
    # EINVAL: a damaged offset in a table may point behind the table's end.
    if isinstance(error, leveldb.CorruptionError) or _says(error, errno.EINVAL):
        return True
    # A file that the disk could not read is read once more, for that may pass.
    named = _EIO.fullmatch(text_of(error)) if isinstance(error, leveldb.IOError) else None
    return named is not None and Path(named[1]).exists() and is_unreadable(Path(named[1]))


def is_full(error: BaseException) -> bool:
    """Return whether an error, or its cause, is a write that found no space."""
    if isinstance(error, OSError) and error.errno in FULL:
        return True
    if error.__cause__ is not None:
        return is_full(error.__cause__)
    return any(_says(error, number) for number in FULL)


def _has_database(directory: Path) -> bool:
    return any(next(directory.glob(files), None) for files in _DATABASE_FILES)


def _says(error: BaseException, number: int) -> bool:
    return isinstance(error, leveldb.IOError) and text_of(error).endswith(os.strerror(number))


def text_of(error: BaseException) -> str:
    """Return the message of an error as text. Errors of plyvel have it as bytes."""
    said = error.args[0] if error.args else error
    return said.decode(errors="replace") if isinstance(said, bytes) else str(error)
