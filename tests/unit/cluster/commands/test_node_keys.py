"""``stele node-keys`` loses no key in use, whatever interrupts it, and prints none."""

import errno
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from itertools import count

import msgspec
import pytest

from cluster.secure.key_lists import lock_key_list
from kvnode.config import key_list
from kvnode.storage.database import create_database
from kvnode.storage.sealing.node_keys import LISTED_KEYS_MAX, NodeKey, NodeKeys
from kvnode.views.key_usage import KeyUsage
from tests.contract.databases import opened_rows, put_sealed
from tests.support.clusters import typed
from tests.support.mounts import fill, small_disk

TEXT = f"{'ab' * 32}\n{'cd' * 32}\n"
USED, OLD = (NodeKey(bytes.fromhex(line)) for line in TEXT.split())
FIRST, UNUSED = KeyUsage(USED.name, first_on=["a1"]), KeyUsage(OLD.name, is_unused=True)
ARGUMENTS = {"create": [], "add": [], "retire": [OLD.name, "--status", "-"]}
every_change = pytest.mark.parametrize("verb", ARGUMENTS)


def status_with(*usages, all_nodes=True):
    return msgspec.json.encode({"all_nodes": all_nodes, "node_keys": usages})


def run(verb, file, *words, status=None):
    words = ["node-keys", verb, file.name, *(words or ARGUMENTS[verb])]
    code, out, err = typed(
        words, file.parent, status_with(FIRST, UNUSED) if status is None else status
    )
    assert not re.search("[0-9a-f]{16}", out + err)
    return code, " ".join((out + err).split())


def prepare(directory, verb="add"):
    directory.mkdir(exist_ok=True)
    file = directory / "node-keys"
    if verb != "create":
        file.touch(0o600)
        file.write_text(TEXT)
    return file


def read_as_a_node(file):
    return key_list.KeyListFile(file, file.with_name("data")).read()


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_repeats_keep_every_key_up_to_the_limit(tmp_path):
    file = prepare(tmp_path, "create")
    assert "Keep a copy" in run("create", file)[1]
    while len(before := read_as_a_node(file)) < LISTED_KEYS_MAX:
        assert run("create", file)[0] == 2
        printed = json.loads(run("add", file, "-o", "json")[1])["keys"]
        after = read_as_a_node(file)
        assert (after[1:], [key.name for key in after]) == (before, printed)
    assert (run("add", file)[0], read_as_a_node(file)) == (2, before)


@every_change
def test_a_full_disk_changes_nothing(tmp_path, verb):
    with small_disk(tmp_path, 1 << 20):
        file = prepare(tmp_path, verb)
        fill(tmp_path / "filler")
        before = contents(tmp_path)
        code, output = run(verb, file)
        assert (code, "No space left" in output, contents(tmp_path)) == (1, True, before)
        (tmp_path / "filler").unlink()
        assert run(verb, file)[0] == 0


@every_change
def test_a_list_that_cannot_be_synced_does_not_replace_the_old_one(tmp_path, monkeypatch, verb):
    def fail(_):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    file = prepare(tmp_path, verb)
    before = contents(tmp_path)
    monkeypatch.setattr(os, "fsync", fail)
    assert (run(verb, file)[0], contents(tmp_path)) == (1, before)


def is_killed_at(step, verb, file):
    """Run a command in a child, which gets SIGKILL at one of the lines that write the list."""
    steps = count()

    def trace(frame, *_):
        if frame.f_code.co_qualname != "LockedKeyList._write":
            return None
        if next(steps) == step:
            os.kill(os.getpid(), signal.SIGKILL)
        return trace

    if not (child := os.fork()):
        try:
            sys.settrace(trace)
            os._exit(run(verb, file)[0])
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code in (0, -signal.SIGKILL)
    return bool(code)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@every_change
def test_the_database_opens_after_a_kill_at_each_step_and_after_a_repeat(tmp_path, verb):
    rows, lengths = {b"h1": b"content"}, set()
    for step in count():
        file, data = prepare(tmp_path / f"keys{step}", verb), tmp_path / f"data{step}"
        create_database(data, {})
        put_sealed(data, rows, NodeKeys(bytes(32), [USED] * file.exists()))
        if not is_killed_at(step, verb, file):
            break
        own = read_as_a_node(file) if file.exists() else []
        lengths.add(len(own))
        # As a running node would, this wraps pages with any new key at once.
        put_sealed(data, {b"h2": b"more"}, NodeKeys(bytes(32), own))
        run(verb, file)
        opened = opened_rows(data, b"h", NodeKeys(bytes(32), read_as_a_node(file)))
        assert dict(opened) == rows | {b"h2": b"more"}
        assert [*contents(file.parent)] == [file.name]
    assert lengths == {"create": {0, 1}, "add": {2, 3}, "retire": {2, 1}}[verb]


@pytest.mark.parametrize(
    ("status", "cause"),
    [
        (status_with(FIRST, KeyUsage(OLD.name, first_on=["a2"])), "is the first key on a2"),
        (status_with(FIRST, KeyUsage(OLD.name, needed_by=["a2"])), "still wraps pages on a2"),
        (status_with(FIRST, KeyUsage(OLD.name, unconfirmed=["a2"])), "may be needed by a2"),
        (status_with(FIRST, KeyUsage(OLD.name, old_databases=["a2:d"])), "old database a2:d"),
        (status_with(FIRST), "no node reports that it has"),
        (status_with(UNUSED), "no node reports that it uses"),
        (status_with(FIRST, UNUSED, all_nodes=False), "only some nodes"),
        (b"", "not a cluster's status"),
        (TEXT.encode(), "not a cluster's status"),
    ],
)
def test_a_key_is_retired_only_with_evidence_from_all_nodes(tmp_path, status, cause):
    code, output = run("retire", file := prepare(tmp_path), status=status)
    assert (code > 0, cause in output, file.read_text()) == (True, True, TEXT)


def test_slips_change_nothing(tmp_path):
    file, key = prepare(tmp_path), TEXT.split()[1]
    (tmp_path / "cluster.secret").write_text(key)
    (tmp_path / "cut").write_text(TEXT[:-5])
    before = contents(tmp_path)
    assert "is the first key" in run("retire", file, USED.name)[1]
    assert "has no key abcdef" in run("retire", file, "abcdef")[1]
    assert "is not the name" in run("retire", file, key)[1]
    assert "must be a path" in run("create", tmp_path / key)[1]
    assert "cluster secret" in run("add", tmp_path / "cluster.secret")[1]
    assert "line 2 has 60 digits" in run("add", tmp_path / "cut")[1]
    assert "is not a file" in run("add", tmp_path / "mistyped")[1]
    with lock_key_list(file):
        assert "another command" in run("add", file)[1]
    assert contents(tmp_path) == before


def test_a_list_keeps_its_link_its_owner_and_its_mode(tmp_path):
    file, link = prepare(tmp_path / "keys"), tmp_path / "link"
    link.symlink_to(file)
    file.chmod(0o400)
    # Only root can give a file away.
    with suppress(OSError):
        os.chown(file, 1234, 1234)
    before = file.stat()
    assert (run("add", link)[0], len(read_as_a_node(file))) == (0, 3)
    assert (file.stat().st_uid, file.stat().st_mode) == (before.st_uid, before.st_mode)


def test_the_last_copy_of_a_credential_is_rescued_before_a_restart(tmp_path, monkeypatch):
    source, loaded = prepare(tmp_path / "store", "create"), prepare(tmp_path / "run")
    monkeypatch.setattr(key_list, "CREDENTIAL_STORE", source.parent)
    monkeypatch.setattr(key_list, "CREDENTIALS_DIRECTORY", loaded.parent)
    assert f"Pass {source} instead" in run("add", loaded)[1]
    code, output = run("create", source)
    assert (code, source.exists()) == (1, False)
    subprocess.run(["/bin/sh", "-c", output.split("`")[1]], cwd=source.parent, check=True)
    assert "systemctl restart stele" in run("add", source)[1]
    assert read_as_a_node(source)[1:] == [USED, OLD]
