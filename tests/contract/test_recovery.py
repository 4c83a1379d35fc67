"""A corrupt database is detected and moved aside. Other errors leave the database untouched."""

import asyncio
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import (
    CannotStart,
    CorruptBlock,
    Damage,
    DatabaseCorrupt,
    DatabaseUnreadable,
    ReadFailed,
)
from kvnode.native import leveldb
from kvnode.storage import database, read_errors
from kvnode.storage.database import (
    create_database,
    is_corruption,
    is_disk_full_error,
    open_database,
)
from kvnode.storage.disk import BALLAST_FILE_NAME
from kvnode.storage.identity import (
    DatabaseIdentity,
    decode_identity,
    decode_replaced_database_marker,
)
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_DATABASE_MARKER_KEY
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.recovery import replacement, unreadable
from kvnode.storage.recovery.mapped import (
    SIGBUS_MESSAGE,
    describe_truncated_table,
    has_io_error_on_read,
    last_fatal_signal,
    request_table_check,
)
from kvnode.storage.recovery.replacement import mark_corrupt, replace_if_corrupt
from kvnode.storage.recovery.unreadable import open_when_readable
from tests.contract.databases import NOW_MS, OWN, build, put_sealed
from tests.support.databases import database_in
from tests.support.io_errors import MESSAGE, check_each_access
from tests.support.owners import virtually
from tests.support.torn import files_of, found_at_start, memory_directory, rows_in


def check_replaced(directory, before):
    """Check that the new database is marked as a replacement, and that the old files are intact."""
    with closing(open_database(directory)) as opened:
        replaced = decode_replaced_database_marker(opened.get(REPLACED_DATABASE_MARKER_KEY))
        assert decode_identity(opened.get(IDENTITY_KEY)) == OWN
        assert len(rows_in(opened)) == 2
    assert replaced.replaced_at_ms == NOW_MS
    assert replaced.reason
    aside = files_of(directory / replaced.old_database_directory)
    assert {name: aside.get(name) for name in before} == before
    assert not (directory / replacement.CORRUPTION_MARKER_NAME).exists()
    assert replace_if_corrupt(directory, OWN, NOW_MS) is None, "once is enough"


@given(
    rounds=st.lists(st.integers(1, 60), min_size=1, max_size=4),
    seed=st.integers(0, 2**32),
    number=st.integers(0, 20),
    place=st.floats(0, 1, exclude_max=True),
    bit=st.integers(0, 7),
)
@settings(max_examples=25, deadline=None)
def test_flipped_bit_never_causes_silent_corruption(rounds, seed, number, place, bit):
    """No read returns wrong bytes, and no document silently disappears."""
    with memory_directory() as path:
        directory = Path(path) / "a1"
        held = build(directory, rounds, seed)
        names = [name for name, content in files_of(directory).items() if content]
        file = directory / names[number % len(names)]
        content = bytearray(file.read_bytes())
        content[int(place * len(content))] ^= 1 << bit
        file.write_bytes(content)
        before = {file.name: bytes(content)}  # others may have been compacted by then
        if replace_if_corrupt(directory, OWN, NOW_MS) is not None:
            check_replaced(directory, before)
            return
        loop = asyncio.new_event_loop()
        engine = LevelDBEngine(directory, loop, fsync="os", failed=lambda error: None)
        for key, value in held.items():
            try:
                assert engine.get(key) == value
            except CorruptBlock:
                continue
        pairs, _ = engine.scan_skipping_corruption(b"r", b"s", 999)
        assert dict(pairs).items() <= held.items()
        loop.run_until_complete(engine.close())
        loop.close()


def _largest(directory, pattern):
    return max(directory.glob(pattern), key=lambda path: path.stat().st_size)


def _cut(path):
    path.write_bytes(path.read_bytes()[:-5])


def _unlink_all_but_tables(directory):
    for path in directory.iterdir():
        if path.suffix != ".ldb":
            path.unlink()


DAMAGES: dict[str, Callable[[Path], object]] = {
    "CURRENT is missing": lambda path: (path / "CURRENT").unlink(),
    "CURRENT is empty": lambda path: (path / "CURRENT").write_bytes(b""),
    "CURRENT is cut off": lambda path: _cut(path / "CURRENT"),
    "CURRENT names nothing": lambda path: (path / "CURRENT").write_text("MANIFEST-999999\n"),
    "the manifest is missing": lambda path: _largest(path, "MANIFEST-*").unlink(),
    "the manifest is empty": lambda path: _largest(path, "MANIFEST-*").write_bytes(b""),
    "the manifest is cut off": lambda path: _cut(_largest(path, "MANIFEST-*")),
    "a table is missing": lambda path: _largest(path, "*.ldb").unlink(),
    "the log is missing": lambda path: _largest(path, "*.log").unlink(),
    "only tables are left": _unlink_all_but_tables,
}


@pytest.mark.parametrize("name", DAMAGES)
def test_database_with_a_missing_or_truncated_file_is_replaced(tmp_path, name):
    """The node is then rebuilt automatically, and the old files are kept for diagnosis."""
    build(tmp_path, [200, 200], 1)
    DAMAGES[name](tmp_path)
    before = files_of(tmp_path)
    (tmp_path / BALLAST_FILE_NAME).write_bytes(b"ballast")
    (tmp_path / "lost+found").mkdir()  # it belongs to root, so a node could not even move it
    replaced = replace_if_corrupt(tmp_path, OWN, NOW_MS)
    assert replaced is not None
    assert replaced.old_database_directory == "damaged-20260101T000000Z"
    check_replaced(tmp_path, before)
    assert (tmp_path / BALLAST_FILE_NAME).read_bytes() == b"ballast"
    assert (tmp_path / "lost+found").is_dir()


def test_database_with_a_corrupt_identity_record_is_replaced(tmp_path):
    """The database's owner can no longer be determined, and a stack trace would not help."""
    build(tmp_path, [50], 1)
    for table in tmp_path.glob("*.ldb"):
        table.write_bytes(table.read_bytes().replace(b"a1", b"b1"))
    before = {name: found for name, found in files_of(tmp_path).items() if name.endswith(".ldb")}
    assert replace_if_corrupt(tmp_path, OWN, NOW_MS) is not None
    check_replaced(tmp_path, before)


def test_node_starts_despite_any_flipped_bit_in_the_identity_table():
    """An offset may then point past the end of the file, which LevelDB reports as another error."""
    with memory_directory() as name:
        directory = Path(name)
        create_database(directory, {IDENTITY_KEY: OWN.encode()})
        whole = files_of(directory)
        (table,) = (name for name in whole if name.endswith(".ldb"))
        for place in range(0, len(whole[table]), 2):
            content = bytearray(whole[table])
            content[place] ^= 0x40
            found = found_at_start(whole | {table: bytes(content)}, OWN)
            assert decode_identity(found[IDENTITY_KEY]) == OWN


def test_new_database_keeps_its_identity_record_if_the_write_ahead_log_is_lost(tmp_path):
    """A log may be torn anywhere. Without an identity, the node could never start again."""
    build(tmp_path, [20], 1)
    _largest(tmp_path, "*.log").write_bytes(b"")
    assert replace_if_corrupt(tmp_path, OWN, NOW_MS) is None
    with closing(open_database(tmp_path)) as opened:
        assert decode_identity(opened.get(IDENTITY_KEY)) == OWN


def test_databases_replaced_in_the_same_second_are_kept_in_separate_directories(tmp_path):
    """An earlier database is never overwritten."""
    build(tmp_path, [50], 1)
    for name in ("damaged-20260101T000000Z", "damaged-20260101T000000Z-2"):
        (tmp_path / "CURRENT").unlink()
        replaced = replace_if_corrupt(tmp_path, OWN, NOW_MS)
        assert replaced is not None
        assert replaced.old_database_directory == name


@pytest.mark.parametrize("step", range(9))
def test_interrupted_database_replacement_resumes_at_the_next_start(tmp_path, monkeypatch, step):
    """Power fails after any step. The files are in one of two places, and a marker records that."""
    build(tmp_path, [200, 200], 1)
    _largest(tmp_path, "*.ldb").unlink()
    before = files_of(tmp_path)
    steps = 0

    class PowerCut(Exception):
        pass

    def counted(call):
        def cut(*arguments):
            nonlocal steps
            if steps == step:
                raise PowerCut
            steps += 1
            return call(*arguments)

        return cut

    with monkeypatch.context() as patched:
        patched.setattr(Path, "rename", counted(Path.rename))
        patched.setattr(replacement, "sync_directory", counted(replacement.sync_directory))
        patched.setattr(replacement, "create_database", counted(create_database))
        with pytest.raises(PowerCut):
            replace_if_corrupt(tmp_path, OWN, NOW_MS)
    assert replace_if_corrupt(tmp_path, OWN, NOW_MS) is not None or step == 0
    aside: dict[str, bytes] = {}
    for directory in sorted(tmp_path.glob("damaged-*")):
        aside = files_of(directory) | aside
    assert {name: aside.get(name) for name in before} == before
    with closing(open_database(tmp_path)) as opened:
        assert opened.get(REPLACED_DATABASE_MARKER_KEY) is not None


@pytest.mark.parametrize("name", ["missing", "empty", "strangers"])
def test_directory_without_a_database_is_rejected_and_unchanged(tmp_path, name):
    """A wrong path or an unmounted disk is not corruption."""
    directory = tmp_path / name
    if name != "missing":
        directory.mkdir()
    if name == "strangers":
        (directory / BALLAST_FILE_NAME).write_bytes(b"")
        (directory / "notes.txt").write_bytes(b"")
    with pytest.raises(CannotStart, match=r"'python -m kvnode\.storage'"):
        replace_if_corrupt(directory, OWN, NOW_MS)
    assert not (directory / replacement.CORRUPTION_MARKER_NAME).exists()
    assert list(tmp_path.rglob("damaged-*")) == []


@pytest.mark.parametrize(
    "identity",
    [
        DatabaseIdentity("11" * 16, "a1", 256).encode(),
        DatabaseIdentity("00" * 16, "a2", 256).encode(),
        b"\x91\x63",
    ],
)
def test_database_of_another_node_or_version_is_not_replaced(tmp_path, identity):
    """Such a database is intact, and ``kvnode.storage.identity`` rejects it."""
    create_database(tmp_path, {IDENTITY_KEY: identity})
    assert replace_if_corrupt(tmp_path, OWN, NOW_MS) is None


def test_database_locked_by_another_process_is_not_replaced(tmp_path):
    """A log that is being written looks torn, and a node may be started twice."""
    build(tmp_path, [50], 1)
    program = (
        "import sys\n"
        "from kvnode.native import leveldb\n"
        "opened = leveldb.DB(sys.argv[1])\n"
        "print('open', flush=True)\n"
        "sys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as other:
        assert other.stdout is not None
        other.stdout.readline()
        with pytest.raises(CannotStart, match="another process"):
            replace_if_corrupt(tmp_path, OWN, NOW_MS)
        mark_corrupt(tmp_path, "marked by hand")
        with pytest.raises(CannotStart, match="another process"):
            replace_if_corrupt(tmp_path, OWN, NOW_MS)
        other.communicate()
    assert list(tmp_path.glob("damaged-*")) == []


@pytest.mark.parametrize(
    "said",
    [
        b"IO error: /d/000012.log: No space left on device",
        b"IO error: /d/000012.log: Disk quota exceeded",
        b"IO error: /d/000012.log: File too large",
        b"IO error: /d/CURRENT: Permission denied",
        b"IO error: /d/000005.ldb: Input/output error",
        b"IO error: /d/000005.ldb: Too many open files",
    ],
)
def test_transient_io_errors_are_not_treated_as_corruption(tmp_path, monkeypatch, said):
    """The files may be intact despite a full disk, wrong permissions or a failing disk."""
    build(tmp_path, [50], 1)

    def refuse(*_, **__):
        raise leveldb.IOError(said)

    with monkeypatch.context() as patched:
        patched.setattr(database, "_open", refuse)
        with pytest.raises(CannotStart, match=said.decode().rpartition(": ")[2]):
            replace_if_corrupt(tmp_path, OWN, NOW_MS)
    assert replace_if_corrupt(tmp_path, OWN, NOW_MS) is None
    assert is_disk_full_error(leveldb.IOError(said)) == said.startswith(b"IO error: /d/000012.log")
    assert not is_corruption(leveldb.IOError(said))


def _damage_tables(directory):
    for table in directory.glob("*.ldb"):
        content = bytearray(table.read_bytes())
        content[len(content) // 2] ^= 1
        table.write_bytes(content)


async def test_database_is_replaced_at_the_next_start_after_compaction_finds_corruption(
    tmp_path,
):
    """LevelDB then rejects all writes, and would hit the same corruption after reopening."""
    build(tmp_path, [200, 200, 200], 1)
    _damage_tables(tmp_path)
    failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
    engine = LevelDBEngine(
        tmp_path, asyncio.get_running_loop(), fsync="os", failed=failed.set_result
    )
    await asyncio.to_thread(engine._database.compact_range, start=b"", stop=b"z")
    engine.put(b"k", b"v")
    error = await asyncio.wait_for(failed, 20)
    assert is_corruption(error)
    await engine.close()
    mark_corrupt(tmp_path, str(error))
    before = files_of(tmp_path)
    del before[replacement.CORRUPTION_MARKER_NAME]
    assert replace_if_corrupt(tmp_path, OWN, NOW_MS) is not None
    check_replaced(tmp_path, before)


def test_startup_reports_corruption_even_if_the_corruption_marker_file_cannot_be_written(tmp_path):
    """The disk may be full or gone. That file error must not be mistaken for a port error."""
    database = database_in(tmp_path / "gone", OWN)
    with pytest.raises(CannotStart, match=r"a row is damaged.*No such file"), database.loading():
        raise CorruptBlock("a row is damaged")


# Unreadable tables: the next start recognises a crash by SIGBUS

#: Any read of this file is an I/O error, because nothing is mapped at address 0.
UNREADABLE = Path("/proc/self/mem")
#: Opens a database with one table, cuts that short, and reads.
READS_WHAT_IS_GONE = """
import os, sys
from pathlib import Path
from kvnode.storage.database import open_database
from kvnode.storage.recovery.mapped import record_fatal_signals
directory = Path(sys.argv[1])
record_fatal_signals(directory)
opened = open_database(directory)
opened.get(b"r000")
for table in directory.glob("*.ldb"):
    os.truncate(table, 0)
for number in range(300):
    opened.get(b"r%03d" % number)
"""


def test_crash_by_sigbus_is_recorded_and_the_truncated_table_file_is_identified(tmp_path):
    """Otherwise every start would crash the same way, and no log would say why."""
    build(tmp_path, [300, 1], 1)
    assert (last_fatal_signal(tmp_path), describe_truncated_table(tmp_path)) == ("", None)

    done = subprocess.run([sys.executable, "-c", READS_WHAT_IS_GONE, str(tmp_path)], check=False)

    assert done.returncode == -signal.SIGBUS
    assert last_fatal_signal(tmp_path) == SIGBUS_MESSAGE
    damage = describe_truncated_table(tmp_path)
    assert damage is not None
    assert damage.endswith("is truncated")


def test_sigsegv_is_recorded_as_a_crash_cause_but_sigkill_is_not(tmp_path):
    """Killing a node with 100 GB must not make its next start read all that data."""
    program = (
        "import os, sys, pathlib; from kvnode.storage.recovery.mapped import record_fatal_signals;"
        "record_fatal_signals(pathlib.Path(sys.argv[1])); os.kill(os.getpid(), int(sys.argv[2]))"
    )
    for number, noted in ((signal.SIGKILL, ""), (signal.SIGSEGV, "Segmentation fault")):
        command = [sys.executable, "-c", program, str(tmp_path), str(int(number))]
        assert subprocess.run(command, check=False).returncode == -number
        assert last_fatal_signal(tmp_path) == noted


def test_io_error_is_no_corruption_even_if_rereading_the_table_file_also_fails(tmp_path):
    """A loose cable may have caused the error, on all nodes of a shelf at once."""
    build(tmp_path, [300, 1], 1)
    table = next(tmp_path.glob("*.ldb"))
    error = leveldb.IOError(f"IO error: {table}: Input/output error".encode())
    assert not has_io_error_on_read(table)
    assert not is_corruption(error)

    table.unlink()
    table.symlink_to(UNREADABLE)
    assert not is_corruption(error)
    with pytest.raises(DatabaseUnreadable, match=f"{table.name} can't be read: Input/output error"):
        describe_truncated_table(tmp_path)


def test_partially_written_table_is_not_corruption(tmp_path):
    """Compactions do most of the reading, so the signal often arrives with a table half written."""
    build(tmp_path, [300, 1], 1)
    (tmp_path / "000099.ldb").write_bytes(bytes(5000))
    assert describe_truncated_table(tmp_path) is None


# Read errors


@contextmanager
def unreadable_file(path):
    kept = path.rename(path.parent.with_name("kept"))
    path.symlink_to(UNREADABLE)
    yield
    kept.replace(path)


def start(directory):
    return database_in(directory, OWN).open_engine()


@pytest.mark.parametrize("pattern", ["CURRENT", "MANIFEST-*", "*.ldb", "FAULT"])
async def test_start_that_cannot_read_a_file_changes_nothing(tmp_path, pattern):
    """The previous process has died of the same error."""
    held = build(directory := tmp_path / "a1", [300, 5], 1)
    request_table_check(directory)
    before = files_of(directory)
    with unreadable_file(next(directory.glob(pattern))), pytest.raises(CannotStart, match="Input/"):
        start(directory)
    assert files_of(directory) == before
    engine = start(directory)
    assert all(engine.get(key) == value for key, value in held.items())
    await engine.close()


@pytest.mark.slow
@pytest.mark.parametrize("has_manifest", [True, False])
def test_no_single_io_error_makes_a_start_lose_its_database(tmp_path, has_manifest):
    held = build(original := tmp_path / "original", [30, 5], 1)
    put_sealed(original, {b"rsealed": b"content"})
    request_table_check(original)
    if not has_manifest:
        _largest(original, "MANIFEST-*").unlink()

    async def read_all():
        engine = database_in(tmp_path / "a1", OWN, is_only_copy=True).open_engine()
        try:
            return {key: engine.get(key) for key in (*held, b"rsealed")}
        finally:
            await engine.close()

    def attempt(failing):
        shutil.rmtree(tmp_path / "a1", ignore_errors=True)
        shutil.copytree(original, tmp_path / "a1")
        try:
            with failing:
                rows = asyncio.run(read_all())
        except (CannotStart, ReadFailed) as error:
            if MESSAGE not in str(error) or isinstance(error, DatabaseCorrupt):
                return str(error)
            rows = asyncio.run(read_all())
        return "" if rows == held | {b"rsealed": b"content"} else "rows are lost"

    check_each_access(tmp_path, attempt)


@pytest.mark.slow
@pytest.mark.parametrize("is_lasting", [False, True])
@virtually
async def test_start_waits_for_a_table_and_replaces_the_database_only_for_a_bad_sector(
    tmp_path, is_lasting
):
    build(directory := tmp_path / "a1", [300, 5], 1)
    request_table_check(directory)

    def check(_):
        with patch("kvnode.storage.directory.LevelDBEngine"):
            start(directory)

    with unreadable_file(next(directory.glob("*.ldb"))):
        opening = asyncio.create_task(open_when_readable(check, Mock()))
        await asyncio.sleep(read_errors.BAD_SECTOR_AFTER_S + (10 if is_lasting else -10))
        assert opening.done() == is_lasting
    await opening
    assert bool([*directory.glob("damaged-*")]) == is_lasting


@pytest.mark.parametrize("reason", ["Input/output error", "Too many open files"])
async def test_failed_read_of_a_table_is_neither_corruption_nor_a_gap(tmp_path, reason):
    build(tmp_path, [5], 1)
    engine = LevelDBEngine(tmp_path, asyncio.get_running_loop(), fsync="os", failed=Mock())
    error = leveldb.IOError(f"IO error: {tmp_path}/000005.ldb: {reason}".encode())
    failing = Mock(**{"get.side_effect": error})
    failing.raw_iterator.return_value.seek.side_effect = error
    with patch.object(engine, "_database", failing):
        for read in (partial(engine.get, b"r"), partial(engine.scan_stored, b"r", b"s", 1)):
            with pytest.raises(ReadFailed, match=reason):
                read()
    await engine.close()


@virtually
async def test_table_of_an_open_database_counts_as_bad_only_if_its_error_lasts(tmp_path):
    async def run(call):
        return call()

    build(directory := tmp_path / "a1", [300, 5], 1)
    tables, table = unreadable.UnreadableTables(run), next(directory.glob("*.ldb"))
    for lasts_s, bad in ((-10, set()), (-10, set()), (10, {table})):
        with unreadable_file(table):
            tables.note_error(table)
            await asyncio.sleep(read_errors.BAD_SECTOR_AFTER_S + lasts_s)
        await asyncio.sleep(5)
        assert (tables.bad, tables.checks) == (bad, {})


@pytest.mark.parametrize("damage", Damage)
@pytest.mark.parametrize("reason", ["its key files are missing", "two\nlines"])
def test_replacement_records_the_kind_of_damage_whatever_its_text(tmp_path, damage, reason):
    create_database(tmp_path, {IDENTITY_KEY: OWN.encode()})
    mark_corrupt(tmp_path, reason, damage)
    replaced = replace_if_corrupt(tmp_path, OWN, NOW_MS)
    assert (replaced.reason, replaced.damage) == (reason, damage)
