"""The auditor, on files that the real engine has written."""

import errno
import os
import re
import shutil
import tracemalloc
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random

import pytest

from cluster.audit import files, search
from cluster.audit.node_keys import Unwrapper, derive_node_key
from cluster.audit.search import audit
from kvnode.storage.database import create_database, open_database
from kvnode.storage.sealing.node_keys import NodeKey, NodeKeys
from tests.contract.databases import put_sealed

SECRET = b"the password is swordfish"
PAGE_BYTES = 4096


def find(directory, text=SECRET, node_keys=()):
    """Return the suffix of each file that has a text, and whether the text is sealed there."""
    result = audit(directory, lambda piece: [True] * (text in piece), len(text), node_keys)
    return [
        (path.suffix, bool(file.sealed))
        for path, file in result.files.items()
        if file.sealed or file.plaintext
    ]


def gaps(directory):
    return {path.name: why for path, why in audit(directory, lambda _: (), 1).not_checked.items()}


def flush(directory):
    """Move the log's rows into a table."""
    with closing(open_database(directory)):
        pass


@pytest.fixture
def node(tmp_path):
    create_database(tmp_path / "a1", {})
    put_sealed(tmp_path / "a1", {b"hint": SECRET})
    return tmp_path / "a1"


def test_a_dropped_value_is_found_for_as_long_as_any_copy_of_its_key_exists(node):
    assert (find(node), gaps(node)) == ([(".log", True)], {})
    old_keys = (node / "KEYS.1").read_bytes()
    put_sealed(node, {b"hint": None})
    assert (find(node), gaps(node)) == ([], {})
    (node / "elsewhere").mkdir()
    misplaced = bytes(PAGE_BYTES) + old_keys
    for name, content in (("elsewhere/KEYS.0", old_keys), ("KEYS.0", misplaced)):
        (node / name).write_bytes(content)
        assert find(node) == [(".ldb", True)]
        (node / name).write_bytes(b"")


@pytest.mark.parametrize("size", [40_000, 2_500_000])
def test_a_value_is_found_across_log_blocks_and_chunks(node, size):
    value = Random(size).randbytes(size)
    put_sealed(node, {b"hint": value})
    assert find(node, value) == [(".log", True)]
    flush(node)
    assert find(node, value) == [(".ldb", True)]


@pytest.mark.slow
@pytest.mark.parametrize("chunk_bytes", [1, 7, 16, 17, 18, 61])
def test_the_result_does_not_depend_on_where_a_chunk_ends(node, monkeypatch, chunk_bytes):
    rows = {b"h%d" % number: b"<secret %d>" % number for number in range(10)}
    put_sealed(node, rows | {b"unsealed": b"<plain text>"})
    flush(node)
    for path in node.glob("*.log"):
        path.unlink()
    monkeypatch.setattr(files, "_CHUNK_BYTES", chunk_bytes)
    results = audit(node, re.compile(rb"<secret \d>|<plain text>").findall, 12).files.values()
    assert {text for file in results for text in file.sealed} == {*rows.values()}
    assert {text for file in results for text in file.plaintext} == {b"<plain text>"}
    assert sum(file.opened_count for file in results) == len(rows) + 1


def test_the_start_of_a_torn_value_is_found(node):
    put_sealed(node, {b"hint": SECRET + bytes(50_000)})
    os.truncate(max(node.glob("*.log")), 20_000)
    assert find(node) == [(".log", True)]


def test_a_text_file_with_the_name_of_a_log_is_searched_completely(tmp_path):
    (tmp_path / "a1.log").write_bytes(SECRET)
    assert find(tmp_path) == [(".log", False)]


def test_a_value_that_moves_during_the_search_is_found(node, monkeypatch):
    search_file, moves = search._search_file, [flush]

    def move_and_search(*arguments):
        while moves:
            moves.pop()(node)
        return search_file(*arguments)

    monkeypatch.setattr(search, "_search_file", move_and_search)
    assert find(node) == [(".ldb", True)]


def test_files_that_never_stop_moving_are_reported(node, monkeypatch):
    def vanish(path, *_):
        raise FileNotFoundError(path)

    monkeypatch.setattr(search, "_search_file", vanish)
    assert gaps(node) == {"a1": search.KEEPS_CHANGING}


def test_everything_that_was_not_searched_is_reported(node, tmp_path, monkeypatch):
    flush(node)
    (table,) = node.glob("*.ldb")
    table.write_bytes(table.read_bytes()[:-48] + b"\xfe" * 40 + table.read_bytes()[-8:])
    (node / "KEYS.1").unlink()
    (node / "copy.gz").write_bytes(b"\x1f\x8b\x08")
    (node / "copy.age").write_bytes(b"age-encryption.org/v1\n")
    (node / "link").symlink_to(tmp_path)
    (node / "dangling").symlink_to("nothing")
    os.mkfifo(node / "pipe")
    open_path = Path.open

    def deny(path, *arguments):
        if path.name == "CURRENT":
            raise PermissionError(13, "Permission denied")
        return open_path(path, *arguments)

    monkeypatch.setattr(Path, "open", deny)
    assert gaps(node) == {
        table.name: search.CORRUPT_TABLE,
        "KEYS.1": search.KEY_FILE_MISSING,
        "copy.gz": search.COMPRESSED,
        "copy.age": search.ENCRYPTED,
        "link": "links to directories are not followed",
        "dangling": "No such file or directory",
        "CURRENT": "Permission denied",
    }
    assert find(node) == [(".ldb", True)]


def test_a_directory_without_a_database_proves_nothing(node):
    shutil.rmtree(node)
    node.mkdir()
    assert gaps(node) == {"a1": search.NO_DATABASE}


def test_memory_does_not_grow_with_the_files(node):
    os.truncate(max(node.glob("*.log")), 32 << 20)
    tracemalloc.start()
    try:
        assert find(node) == [(".log", True)]
        assert tracemalloc.get_traced_memory()[1] < 12 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("is_flushed", [False, True])
def test_read_error_at_any_moment_is_a_gap_and_never_a_clean_result(node, monkeypatch, is_flushed):
    if is_flushed:
        flush(node)
    pread, left = os.pread, 0

    def failing(*arguments):
        nonlocal left
        left -= 1
        if left == 0:
            raise OSError(errno.EIO, "Input/output error")
        return pread(*arguments)

    monkeypatch.setattr(os, "pread", failing)
    for number in count(1):
        left = number
        result = audit(node, lambda piece: [True] * (SECRET in piece), len(SECRET))
        if left > 0:
            break
        assert "Input/output error" in result.not_checked.values()
    assert number > 10


OLD, NEW = b"o" * 32, b"n" * 32


def listing(*keys):
    return NodeKeys(None, [*map(NodeKey, keys)])


def missing(directory, *node_keys):
    result = audit(directory, lambda _: (), 1, node_keys)
    assert bool(result.not_checked) == bool(result.missing_node_keys)
    return result.missing_node_keys


@pytest.fixture
def wrapped(tmp_path):
    create_database(tmp_path / "a1", {})
    put_sealed(tmp_path / "a1", {b"hint": SECRET}, listing(OLD))
    return tmp_path / "a1"


def test_a_wrapped_directory_is_searched_only_with_its_node_key(wrapped):
    assert (find(wrapped, node_keys=[NEW, OLD]), missing(wrapped, OLD)) == ([(".log", True)], set())
    assert find(wrapped, node_keys=[NEW]) == []
    assert missing(wrapped) == missing(wrapped, NEW) == {NodeKey(OLD).name}


@pytest.mark.parametrize(
    ("name", "is_broken"), [("keys.bak", False), ("damaged-1/KEYS.0", False), ("KEYS.1", True)]
)
def test_the_node_keys_are_tried_on_copies_and_broken_pages(wrapped, name, is_broken):
    copy = bytearray((wrapped / "KEYS.0").read_bytes())
    for end in range(PAGE_BYTES, len(copy) + 1, PAGE_BYTES):
        copy[end - 1] ^= is_broken
    put_sealed(wrapped, {b"hint": None}, listing(NEW, OLD))
    assert find(wrapped, node_keys=[NEW, OLD]) == []
    for path in wrapped.glob("KEYS.*"):
        path.write_bytes(b"")
    (wrapped / name).parent.mkdir(exist_ok=True)
    (wrapped / name).write_bytes(copy)
    assert find(wrapped, node_keys=[NEW, OLD]) == [(".ldb", True)]
    assert missing(wrapped, NEW) == {NodeKey(OLD).name}


def test_key_files_without_any_trailer_prove_nothing_but_still_open(wrapped):
    for path in wrapped.glob("KEYS.*"):
        pages = bytearray(path.read_bytes())
        for end in range(PAGE_BYTES, len(pages) + 1, PAGE_BYTES):
            pages[end - 32 : end] = b"?" * 32
        path.write_bytes(pages)
    assert gaps(wrapped) == dict.fromkeys(("KEYS.0", "KEYS.1"), search.NO_VALID_PAGE)
    assert find(wrapped, node_keys=[OLD]) == [(".log", True)]


def test_a_rotation_during_the_search_is_reported(wrapped, monkeypatch):
    search_file, rotations = search._search_file, [listing(NEW, OLD)]

    def rotate_and_search(*arguments):
        while rotations:
            put_sealed(wrapped, {b"hint": b"other"}, rotations.pop())
        return search_file(*arguments)

    monkeypatch.setattr(search, "_search_file", rotate_and_search)
    assert missing(wrapped, OLD) == {NodeKey(NEW).name}


def test_the_auditor_unwraps_the_example_of_the_format():
    unwrapper = Unwrapper([derive_node_key(bytes(range(32)))])
    slot = bytes.fromhex("d4b164c3aa354a6b6416687557f8cb7d")
    assert (unwrapper.names, next(unwrapper.candidates(slot))) == ({"5206f8"}, bytes(range(16)))
