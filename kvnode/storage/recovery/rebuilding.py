"""Rebuilds a database from its tables and logs, after its MANIFEST or CURRENT file is lost.

Those two files hold no rows. They only list the tables that are in use, and the level of each.

Rules
-----
1. If the newest manifest is intact, only CURRENT is written again.
2. Otherwise the newest version of each key is copied into new tables. Its sequence number decides,
   as in a compaction. LevelDB's own repair decides by file numbers, and so undoes deletes.
3. An obsolete table may outlast the one that deletes its rows. No document returns that way,
   because the key that seals a row is destroyed when the row is deleted.
4. Nothing is rebuilt if rows may be missing: a checksum fails, no log is left, or one of the
   next two rules applies.
5. A table without a footer is either unfinished or truncated. It is left out only if another file
   has its first entry, because LevelDB keeps the sources of a table until that table is complete.
6. A manifest that lists a missing file either lacks its last edits, or is right. It counts as
   truncated only if an unlisted table starts with an entry that no other file has.
7. The new files are numbered above the old ones, and CURRENT moves in last. An interrupted rebuild
   is therefore repeated. LevelDB removes the old files when it opens the result.
"""

import heapq
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from kvnode.errors import CannotStart
from kvnode.native import leveldb
from kvnode.runtime.paths import exists, files_like
from kvnode.storage.commit import KeyValueChanges
from kvnode.storage.database import build_write_batch, error_message_of, open_database
from kvnode.storage.disk import has_free_space, sync_directory, write_synced
from kvnode.storage.identity import DatabaseIdentity, decode_identity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.storage.places import LEVELDB_NUMBERED_FILE, SetAside
from kvnode.storage.recovery.entries import (
    Entry,
    first_version,
    has_footer,
    log_entries,
    table_entries,
)
from kvnode.storage.recovery.logcheck import encode_empty_manifest, parse_manifest
from kvnode.storage.recovery.powercut import (
    check_logs,
    check_manifest,
    current_manifest,
    describe_missing_file,
)
from kvnode.storage.tables import unused_table_numbers

#: An empty file among a database's files, once a rebuild has proved impossible.
INCOMPLETE_MARKER_NAME: Final = "INCOMPLETE"
_BATCH_BYTES: Final = 1024 * 1024


class CannotRebuild(Exception):
    """More than the manifest is lost, so a rebuilt database might lack rows (rule 4)."""


def has_lost_manifest(directory: Path) -> bool:
    """Return whether a database's tables and log are there, but no usable list of them.

    This reads no table, so a rebuild may still be impossible. Raises OSError.
    """
    manifest = current_manifest(directory)
    if manifest is not None and check_manifest(manifest)[0].corruption_message is None:
        return False
    if not (_numbered_files(directory, "*.ldb") and _numbered_files(directory, "*.log")):
        return False
    if exists(directory / INCOMPLETE_MARKER_NAME):
        return False
    missing, unlisted = _compare_with_manifest(directory)
    return missing is None or bool(unlisted)


def rebuild_database(
    directory: Path,
    owner: DatabaseIdentity,
    *,
    synced: bool,
    on_progress: Callable[[int], None] = lambda _: None,
) -> None:
    """Rebuild a closed database for which ``has_lost_manifest`` is true.

    ``on_progress`` gets the number of bytes that have been copied so far.

    Raises:
        CannotRebuild: No file was changed.
        CannotStart, OSError: The disk fails or is full, or the database is another node's.
    """
    manifest = _newest_manifest(directory)
    work = SetAside.RECOVERY_COPY.path(directory)
    if exists(work):
        shutil.rmtree(work)
    work.mkdir()
    try:
        if manifest is not None and check_manifest(manifest)[0].corruption_message is None:
            write_synced(work / "CURRENT", f"{manifest.name}\n")
        else:
            _copy_rows(directory, work, owner, synced=synced, on_progress=on_progress)
        for pattern in ("*.ldb", "*.log", "MANIFEST-*", "CURRENT"):
            for path in files_like(work, pattern):
                path.rename(directory / path.name)
            sync_directory(directory)
    except leveldb.Error as error:
        raise CannotStart(f"cannot write to {work}: {error_message_of(error)}") from error
    finally:
        shutil.rmtree(work)


def _copy_rows(
    directory: Path,
    work: Path,
    owner: DatabaseIdentity,
    *,
    synced: bool,
    on_progress: Callable[[int], None],
) -> None:
    """Create a database in ``work`` with the rows of the files in ``directory``."""
    files = _numbered_files(directory, "*")
    needed_bytes = sum(path.stat().st_size for path in files)
    if not has_free_space(directory, needed_bytes):
        raise CannotStart(
            f"the manifest in {directory} is lost, and a rebuild needs "
            f"{1 + (needed_bytes >> 20):,} MiB of free space; free up that much space and retry"
        )
    number = _number_of(files[-1]) + 1
    write_synced(work / f"MANIFEST-{number:06d}", encode_empty_manifest(number + 1))
    write_synced(work / "CURRENT", f"MANIFEST-{number:06d}\n")
    with closing(open_database(work)) as database:
        batch: KeyValueChanges = {}
        copied_bytes = committed_bytes = 0
        try:
            for key, value in _live_rows(directory, synced=synced):
                batch[key] = value
                copied_bytes += len(key) + len(value)
                if copied_bytes - committed_bytes >= _BATCH_BYTES:
                    build_write_batch(database, batch, sync=False).write()
                    batch, committed_bytes = {}, copied_bytes
                    on_progress(copied_bytes)
        except (ValueError, LookupError) as error:
            raise CannotRebuild(str(error)) from error
        build_write_batch(database, batch, sync=True).write()
    # Reopening moves the logs into synced tables.
    with closing(open_database(work)) as database:
        identity = database.get(IDENTITY_KEY, verify_checksums=True)
    # Closing may have interrupted a compaction.
    for number in unused_table_numbers(work):
        (work / f"{number:06d}.ldb").unlink()
    if identity is None:
        raise CannotRebuild("no table has the identity row")
    decode_identity(identity).require_same_node_and_cluster(owner)


def _live_rows(directory: Path, *, synced: bool) -> Iterator[tuple[bytes, bytes]]:
    """Yield the newest version of each key, unless it is a delete. Then apply rules 5 and 6."""
    tables = _numbered_files(directory, "*.ldb", "*.sst")
    complete = [table for table in tables if has_footer(table)]
    first_versions = {table: _first_version(table) for table in tables}
    counts = Counter(dict.fromkeys(first_versions.values(), 0))
    previous_key = None
    for key, sequence, is_put, value in heapq.merge(
        _sorted_log_entries(directory, synced=synced), *map(table_entries, complete)
    ):
        if (key, sequence) in counts:
            counts[key, sequence] += 1
        if key != previous_key and is_put:
            yield key, value
        previous_key = key
    for table in sorted({*tables} - {*complete}):
        if not counts[first_versions[table]]:
            raise CannotRebuild(f"{table.name} is truncated")
    missing, unlisted = _compare_with_manifest(directory)
    if missing and not any(counts[first_versions[table]] == 1 for table in unlisted):
        raise CannotRebuild(f"{missing} is missing")


def _first_version(table: Path) -> tuple[bytes, int]:
    try:
        return first_version(table)
    except (ValueError, LookupError) as error:
        raise CannotRebuild(f"{table.name} is empty or corrupt") from error


def _sorted_log_entries(directory: Path, *, synced: bool) -> list[Entry]:
    report = check_logs(directory, 0, synced=synced)
    if report.corruption_message is not None:
        raise CannotRebuild(report.corruption_message)
    ends = {torn.file: torn.new_size_bytes for torn in report.torn_writes}
    logs = _numbered_files(directory, "*.log")
    return sorted(entry for log in logs for entry in log_entries(log.read_bytes()[: ends.get(log)]))


def _compare_with_manifest(directory: Path) -> tuple[str | None, Sequence[Path]]:
    """Describe a missing file that the manifest's intact part lists, and return unlisted tables."""
    manifest = current_manifest(directory) or _newest_manifest(directory)
    listed = parse_manifest(manifest.read_bytes()) if manifest else None
    if listed is None or listed.oldest_unflushed_log_number is None:
        return None, ()
    tables = _numbered_files(directory, "*.ldb")
    unlisted = [
        path for path in tables if _number_of(path) not in listed.tables and has_footer(path)
    ]
    return describe_missing_file(directory, listed), unlisted


def _newest_manifest(directory: Path) -> Path | None:
    return next(reversed(_numbered_files(directory, "MANIFEST-*")), None)


def _numbered_files(directory: Path, *patterns: str) -> list[Path]:
    paths = files_like(directory, *patterns)
    return sorted((p for p in paths if LEVELDB_NUMBERED_FILE.fullmatch(p.name)), key=_number_of)


def _number_of(path: Path) -> int:
    return int(path.stem.removeprefix("MANIFEST-"))
