"""A node's list of keys: the files that people save, and those that must stop a node."""

import asyncio
import errno
import os
import threading
from pathlib import Path

import pytest

from kvnode.config import key_list
from kvnode.config.key_list import KeyListFile, find_key_list, key_placement_findings
from kvnode.config.validation import find_settings_problems
from kvnode.errors import ConfigError
from kvnode.storage.sealing.node_keys import NodeKey
from kvnode.topology.settings import ClusterSettings, StorageSettings

NEW, OLD = "ab" * 32, "cd" * 32
KEYS = [NodeKey(bytes.fromhex(key)) for key in (NEW, OLD)]


@pytest.fixture
def listed(tmp_path):
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text(f"{NEW}\n{OLD}\n")
    return KeyListFile(tmp_path / "keys", tmp_path / "data")


@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("form", ["{}\n{}", "{}\r\n{}\r\n", "\n {} \n\n\t{}\n\n"])
@pytest.mark.parametrize("case", [str.lower, str.upper])
def test_a_list_is_read_as_editors_save_it(listed, encoding, form, case):
    listed.path.write_bytes(case(form.format(NEW, OLD)).encode(encoding))
    assert listed.read() == KEYS


@pytest.mark.parametrize(
    "text", ["", "\n", NEW[:-1], f"{NEW} # new", f"{NEW}\n{OLD}0", NEW + OLD, f"{NEW}\n" * 2000]
)
def test_an_invalid_list_is_rejected_without_quoting_it(listed, text):
    listed.path.write_text(text)
    with pytest.raises(ConfigError, match="is not a list of node keys") as raised:
        listed.read()
    assert "abab" not in str(raised.value)


@pytest.mark.parametrize(
    ("create", "cause"),
    [
        (lambda _: None, "No such file"),
        (Path.mkdir, "Is a directory"),
        (os.mkfifo, "not a regular file"),
        (lambda path: (path.write_text(NEW), path.chmod(0o644)), "chmod 600"),
        (lambda path: path.symlink_to("data/keys"), "in the data directory"),
    ],
)
def test_an_unusable_file_is_reported_with_its_cause(listed, create, cause):
    listed.path.unlink()
    create(listed.path)
    with pytest.raises(ConfigError, match=cause):
        listed.read()
    with pytest.raises(ValueError, match=cause):
        asyncio.run(listed.follow())


def test_keys_are_returned_only_once_they_are_durable(listed, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, "Input/output error")

    assert listed.read() == KEYS
    monkeypatch.setattr(os, "fsync", fail)
    assert listed.read() == KEYS, "an unchanged list is not synced again"
    listed.path.write_text(OLD)
    for _ in range(2):
        with pytest.raises(ConfigError, match="Input/output error"):
            listed.read()


async def test_a_read_that_hangs_is_reported_and_not_started_again(listed, monkeypatch):
    released, calls = threading.Event(), []
    monkeypatch.setattr(listed, "read", lambda: calls.append(released.wait()) or KEYS)
    with monkeypatch.context() as patch:
        patch.setattr(key_list, "_READ_TIMEOUT_S", 0.001)
        try:
            for _ in range(3):
                with pytest.raises(ValueError, match="does not finish"):
                    await listed.follow()
        finally:
            released.set()
    assert (await listed.follow(), len(calls)) == (KEYS, 1)


def test_the_path_starts_at_the_settings_file_and_may_name_the_node(tmp_path):
    def find(setting):
        return find_key_list(StorageSettings(node_keys=setting), tmp_path / "a.stele", "a2", Path())

    assert find("") is None
    assert find("keys/{node}.txt").path == tmp_path / "keys/a2.txt"
    assert find("/keys").path == Path("/keys")


def test_a_key_on_the_data_file_system_is_reported_even_if_systemd_copies_it(tmp_path, monkeypatch):
    def kinds(file):
        return [found.values["kind"] for found in key_placement_findings("a1", file, tmp_path)]

    for name in ("cluster.secret", "node.stele"):
        (tmp_path / name).touch()
    assert kinds(tmp_path / "cluster.secret") == ["local"]
    assert kinds(tmp_path / "node.stele") == ["host"]
    (moved := tmp_path / "keys/cluster.secret").parent.mkdir()
    moved.touch()
    assert kinds(moved) == ["host"]
    assert kinds(Path("/proc/self/status")) == []
    monkeypatch.setattr(key_list, "CREDENTIAL_STORE", tmp_path)
    assert kinds(key_list.CREDENTIALS_DIRECTORY / "node-keys") == ["host"]


def test_the_setting_cannot_put_a_key_into_a_node_file():
    storage = StorageSettings(node_keys="ab" * 32)
    problems = find_settings_problems(
        ClusterSettings(cluster_id="0" * 32, node=(), storage=storage)
    )
    assert [one for one in problems if "node_keys has a key" in one], "a key is accepted as a path"
