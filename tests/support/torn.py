"""Simulates a power cut on a real LevelDB database, and the recovery at the next start.

Rules
-----
1. What was synced stays. Of the bytes that were written since, only some pages arrived, in any
   order. The others are zeros, or hold what the disk had there before.
2. LevelDB writes new tables, the list of tables and CURRENT, and removes old files, in this order,
   and begins each only when the one before is on disk. So at most one of them is torn, and besides
   it the batch that is being written to the newest log.

Source: LevelDB, db/db_impl.cc (CompactMemTable), db/version_set.cc (LogAndApply) and db/filename.cc
(SetCurrentFile); Linux, admin-guide/ext4.rst (data=ordered, data=writeback).
"""

import tempfile
from contextlib import closing
from functools import cache
from io import BytesIO
from pathlib import Path

import msgspec

from kvnode.storage.database import build_write_batch, create_database, open_database
from kvnode.storage.identity import decode_identity, decode_replaced_database_marker
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_DATABASE_MARKER_KEY
from kvnode.storage.recovery.logcheck import find_invalid_batch
from kvnode.storage.recovery.replacement import replace_if_corrupt, truncate_torn_writes

#: The files that hold a database, by name.
Files = dict[str, bytes]
Rows = dict[bytes, bytes]

PAGE_BYTES, SECTOR_BYTES = 4096, 512
#: The size of a log block, and of a record's header.
_BLOCK_BYTES, _HEADER_BYTES = 32 * 1024, 7
#: LevelDB's own log messages and its lock hold no data.
_NO_DATA = ("LOG", "LOG.old", "LOCK")
_IN_MEMORY = Path("/dev/shm")
#: A row that no node writes. Its length decides where the next batch begins.
PADDING_KEY = b"\xff padding"
#: With more pages than this, a log has several blocks of 32 KiB.
_PAGES_MAX = 12
_STEPS = 5


def torn_at(log):
    """Return the offset of a log's torn last batch; None if the log is intact or corrupt."""
    found = find_invalid_batch(BytesIO(log))
    return found.offset if found is not None and not found.is_corruption else None


def end_of(log):
    """Return the end offset of a log's last record. Preallocated zeros follow it."""
    end = place = 0
    while place + _HEADER_BYTES <= len(log):
        if -place % _BLOCK_BYTES in range(1, _HEADER_BYTES):
            place += -place % _BLOCK_BYTES
        elif log[place + _HEADER_BYTES - 1]:
            place += _HEADER_BYTES + int.from_bytes(log[place + 4 : place + 6], "little")
            end = place
        else:
            break
    return end


def files_of(directory):
    """The files of a database, which may be open."""
    return {
        path.name: path.read_bytes()
        for path in sorted(directory.iterdir())
        if path.is_file() and path.name not in _NO_DATA
    }


def put_files(directory, files):
    """Make a directory hold exactly these files."""
    for name in files_of(directory):
        (directory / name).unlink()
    for name, content in files.items():
        (directory / name).write_bytes(content)


def write(database, changes, *, sync=False):
    build_write_batch(database, changes, sync=sync).write()


def rows_in(database, start=b""):
    """Return all rows whose keys have this prefix, even corrupt ones."""
    rows = {}
    with closing(database.raw_iterator()) as found:
        found.seek(start)
        while found.valid() and found.key().startswith(start):
            key, value = found.item()
            rows[key] = value
            found.next()
    return rows


def torn(synced, written, chance, former, *, begun=False):
    """Return what a power cut leaves of a file that was being appended to (rule 1).

    Args:
        former: What the disk may have held there before: deleted logs, which look like new ones.
        begun: Whether the file has its full length, but only the first page of what is new.
    """
    new = end_of(synced)
    assert written.startswith(synced[:new])
    if begun:
        return written[: new // PAGE_BYTES * PAGE_BYTES + PAGE_BYTES].ljust(len(written), b"\0")
    ends = [*range(new - new % PAGE_BYTES, len(written), PAGE_BYTES), len(written)]
    size_bytes = max(len(synced), chance.choice([len(written), chance.choice(ends)]))
    left = bytearray(written[:new])
    while len(left) < size_bytes:
        start = len(left)
        end = min(start - start % PAGE_BYTES + PAGE_BYTES, size_bytes)
        there = [written[start:end], bytes(end - start)]
        # What was synced, and the rest of its last page, is zeros.
        if start % PAGE_BYTES == 0 and start >= len(synced):
            place = chance.randrange(len(former) + 1)
            there.append(former[place : place + end - start].ljust(end - start, b"\0"))
        left += chance.choice(there)
    return bytes(left)


def interrupted(before, after, chance):
    """Return the files after a power cut while LevelDB moves between two states (rule 2)."""
    step, left = chance.randrange(_STEPS), dict(before)
    former = _all(before, ".log")
    for name in [name for name in after if name not in before and not name.startswith("MANIFEST")]:
        if step > 0:
            left[name] = after[name]
        # Otherwise not even its name has arrived.
        elif chance.random() < 0.8:
            left[name] = torn(b"", after[name], chance, former)
    for name in [name for name in after if name.startswith("MANIFEST")]:
        if step > 1:
            left[name] = after[name]
        elif step == 1:
            left[name] = torn(before.get(name, b""), after[name], chance, former)
    if step == 2:
        left["000000.dbtmp"] = torn(b"", after["CURRENT"], chance, former)
    elif step > 2:
        left["CURRENT"] = after["CURRENT"]
    if step > 3:
        for name in [name for name in before if name not in after]:
            if chance.random() < 0.5:
                del left[name]
    return left


def found_after_power_cut(rows, under_way, chance, *, begun=False):
    """Return the rows that production code recovers from real files after a power cut.

    Args:
        rows: Some rows that are on disk, with the node's identity.
        under_way: The batch that was being written; empty if there was none.
        begun: Whether exactly its first page has arrived. Otherwise that is left to chance.

    Returns:
        The same rows, with the whole batch or without it. If the database was put aside, the rows
        of the empty one in its place (``keys.REPLACED_DATABASE_MARKER_KEY``).
    """
    with memory_directory() as name:
        directory = Path(name)
        left = _cut_off(directory, rows, under_way, chance, begun)
    found = found_at_start(left, decode_identity(rows[IDENTITY_KEY]))
    if REPLACED_DATABASE_MARKER_KEY in found:
        return found
    assert found.pop(PADDING_KEY, None) is not None, "what was synced is lost"
    assert found in (rows, changed(rows, under_way)), "a batch is there in part, or a row is lost"
    return found


def found_at_start(files, identity):
    """Return the rows that a node's start recovers from a copy of these files."""
    with memory_directory() as name:
        directory = Path(name)
        put_files(directory, files)
        truncate_torn_writes(directory, synced=True)
        replace_if_corrupt(directory, identity, now_ms=0)
        with closing(open_database(directory)) as database:
            found = rows_in(database)
    if REPLACED_DATABASE_MARKER_KEY in found:
        replaced = decode_replaced_database_marker(found[REPLACED_DATABASE_MARKER_KEY])
        # The path differs from run to run.
        reason = replaced.reason.replace(str(directory), "the database")
        found[REPLACED_DATABASE_MARKER_KEY] = msgspec.structs.replace(
            replaced, reason=reason
        ).encode()
    return found


def changed(rows, changes):
    return {key: value for key, value in {**rows, **changes}.items() if value is not None}


def _cut_off(directory, rows, under_way, chance, begun):
    put_files(directory, _new_database(rows[IDENTITY_KEY]))
    with closing(open_database(directory)) as database:
        for key, value in rows.items():
            write(database, {key: value}, sync=False)
        write(database, {PADDING_KEY: bytes(_padding(rows, under_way, chance))}, sync=True)
        before = files_of(directory)
        if chance.random() < 0.25:
            database.compact_range(start=b"", stop=b"\xff\xff")
        flushed = files_of(directory)
        write(database, under_way, sync=False)
        written = files_of(directory)
    # The machine was still starting.
    if not under_way and flushed == before:
        open_database(directory).close()
        flushed = written = files_of(directory)
    left = interrupted(before, flushed, chance) if flushed != before else before
    log = max(name for name in written if name.endswith(".log"))
    if log in left:
        # A new log may begin with whole records of another log, which can't be told from its own.
        former = _all(before, ".log" if flushed[log] else ".ldb")
        left[log] = torn(flushed[log], written[log], chance, former, begun=begun)
    return left


def _all(files, suffix):
    return b"".join(content for name, content in files.items() if name.endswith(suffix))


def _padding(rows, under_way, chance):
    """How much to write before a batch, so that a page ends somewhere within it."""
    batch_bytes = sum(len(key) + len(value or b"") + 4 for key, value in under_way.items())
    rows_bytes = sum(len(key) + len(value) + 24 for key, value in rows.items())
    page = rows_bytes // PAGE_BYTES + chance.randint(1, _PAGES_MAX)
    return max(0, page * PAGE_BYTES - rows_bytes - chance.randint(0, batch_bytes + 40))


def memory_directory():
    """A directory on a memory file system if there is one, because every write is synced."""
    quick = _IN_MEMORY if _IN_MEMORY.is_dir() else None
    return tempfile.TemporaryDirectory(prefix="stele-power-", dir=quick)


@cache
def _new_database(identity):
    with memory_directory() as name:
        create_database(Path(name), {IDENTITY_KEY: identity})
        return files_of(Path(name))
