"""The only copy of a database survives the loss of its MANIFEST or CURRENT file."""

import shutil
from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from kvnode.errors import CannotStart
from kvnode.storage.database import create_database, open_database
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_DATABASE_MARKER_KEY
from kvnode.storage.recovery import rebuilding
from kvnode.storage.recovery.rebuilding import has_lost_manifest
from tests.contract.databases import OWN
from tests.support.databases import database_in
from tests.support.torn import files_of, rows_in, write


def build(directory, seed=0):
    """Put and delete rows until they lie in several levels and a log. Returns the live rows."""
    held = {IDENTITY_KEY: OWN.encode()}
    create_database(directory, held)
    random = Random(seed)
    for step in range(3):
        with closing(open_database(directory)) as opened:
            for _ in range(300):
                key = b"r%03d" % random.randrange(200)
                held[key] = (
                    random.randbytes(random.randrange(400)) if random.random() < 0.7 else None
                )
                write(opened, {key: held[key]})
            if step == 0:
                opened.compact_range(start=b"\x00", stop=b"\xff")
    return {key: value for key, value in held.items() if value is not None}


def recover(directory, identity=OWN):
    """Run the recovery of a start, and return the rows that the node then has."""
    database_in(directory, identity, is_only_copy=True)._files.recover(identity)
    with closing(open_database(directory)) as opened:
        rows = dict(rows_in(opened))
        # An iterator merges all tables, but a lookup relies on their order.
        assert all(opened.get(b"r%03d" % n) == rows.get(b"r%03d" % n) for n in range(200))
        return rows


def manifest_of(directory):
    (manifest,) = directory.glob("MANIFEST-*")
    return manifest


def newest(directory, pattern):
    return max(directory.glob(pattern))


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["CURRENT", "MANIFEST-*"])
def test_file_that_is_missing_or_cut_anywhere_loses_no_row_and_revives_none(tmp_path, pattern):
    held = build(original := tmp_path / "original")
    (file,) = original.glob(pattern)
    content = file.read_bytes()
    first_edit_bytes = 7 + int.from_bytes(content[4:6], "little")
    for size in {None, *range(0, len(content), 9), min(first_edit_bytes, len(content) - 1)}:
        shutil.copytree(original, directory := tmp_path / str(size))
        path = directory / file.name
        path.unlink() if size is None else path.write_bytes(content[:size])
        assert recover(directory) == held, size
        assert not [path for path in directory.iterdir() if path.is_dir()]


def test_manifest_that_lacks_its_last_edits_is_rebuilt(tmp_path):
    held = build(tmp_path)
    with closing(open_database(tmp_path)) as opened:
        earlier = manifest_of(tmp_path).read_bytes()
        write(opened, {b"late": b"row"})
        opened.compact_range(start=b"\x00", stop=b"\xff")
    manifest_of(tmp_path).write_bytes(earlier)
    assert recover(tmp_path) == held | {b"late": b"row"}


def test_unfinished_table_and_torn_write_of_a_crash_are_left_out(tmp_path):
    held = build(tmp_path)
    (tmp_path / "000900.ldb").write_bytes(newest(tmp_path, "*.ldb").read_bytes()[:5000])
    log = newest(tmp_path, "*.log")
    log.write_bytes(log.read_bytes().rstrip(b"\0") + b"torn write")
    manifest_of(tmp_path).unlink()
    assert recover(tmp_path) == held


def flip(path):
    content = bytearray(path.read_bytes())
    content[1000] ^= 1
    path.write_bytes(content)


def cut(path, size_bytes):
    path.write_bytes(path.read_bytes()[:size_bytes])


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda path: flip(newest(path, "*.ldb")), id="corrupt table"),
        pytest.param(lambda path: flip(newest(path, "*.log")), id="corrupt log"),
        pytest.param(lambda path: cut(newest(path, "*.ldb"), 5000), id="truncated table"),
        pytest.param(lambda path: cut(newest(path, "*.ldb"), 0), id="empty table"),
        pytest.param(lambda path: newest(path, "*.log").unlink(), id="no log"),
    ],
)
def test_database_that_may_lack_rows_is_set_aside_intact(tmp_path, damage):
    build(tmp_path)
    manifest_of(tmp_path).write_bytes(b"")
    damage(tmp_path)
    before = files_of(tmp_path)
    assert REPLACED_DATABASE_MARKER_KEY in recover(tmp_path)
    (aside,) = tmp_path.glob("damaged-*")
    assert before.items() <= files_of(aside).items()
    assert not has_lost_manifest(aside), "or the doctor would advise a recovery that must fail"


@pytest.mark.parametrize("has_leftover", [False, True])
def test_missing_table_is_not_mistaken_for_a_truncated_manifest(tmp_path, has_leftover):
    """A crash leaves the output of a compaction, which no manifest lists."""
    build(tmp_path)
    newest(tmp_path, "*.ldb").unlink()
    if has_leftover:
        shutil.copy(newest(tmp_path, "*.ldb"), tmp_path / "000900.ldb")
    assert REPLACED_DATABASE_MARKER_KEY in recover(tmp_path)


@pytest.mark.parametrize("step", range(4))
def test_interrupted_rebuild_is_repeated(tmp_path, monkeypatch, step):
    held = build(tmp_path)
    manifest_of(tmp_path).write_bytes(b"")
    with monkeypatch.context() as patch:
        patch.setattr(rebuilding, "sync_directory", Mock(side_effect=[*[None] * step, SystemExit]))
        patch.setattr(shutil, "rmtree", Mock())
        with pytest.raises(SystemExit):
            recover(tmp_path)
    assert recover(tmp_path) == held


def test_rebuild_without_space_or_for_another_node_changes_nothing(tmp_path, monkeypatch):
    build(tmp_path)
    manifest_of(tmp_path).write_bytes(b"")
    before = files_of(tmp_path)
    with pytest.raises(CannotStart, match="has node 'a1'"):
        recover(tmp_path, replace(OWN, node="a2"))
    monkeypatch.setattr(rebuilding, "has_free_space", lambda *_: False)
    with pytest.raises(CannotStart, match="needs 1 MiB of free space"):
        recover(tmp_path)
    assert files_of(tmp_path) == before
