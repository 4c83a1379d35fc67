"""A database that was moved aside for a torn write is recovered, despite any interruption."""

import asyncio
import errno
import os
import shutil
from contextlib import closing

import pytest
from msgspec.structs import replace

from cluster.audit.search import audit
from kvnode.config.template import render_cluster_file
from kvnode.config.writing import create_secret
from kvnode.errors import CannotStart, NodeKeyMissing
from kvnode.replica import old_databases
from kvnode.replica.old_databases import find_recoverable_databases, recover_old_databases
from kvnode.storage import __main__ as tool
from kvnode.storage.database import create_database, open_database
from kvnode.storage.keys import IDENTITY_KEY, idempotency_vote_key
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.places import SetAside
from kvnode.storage.recovery import replacement
from kvnode.storage.recovery.replacement import replace_if_corrupt
from kvnode.storage.sealing.node_keys import NodeKey, NodeKeys
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES
from kvnode.topology.formats import SEALING_FORMAT, WRAPPING_FORMAT
from kvnode.topology.settings import ClusterSettings, NodeSettings, ReplicationSettings
from tests.contract.databases import NOW_MS, OWN, build, opened_rows, put_sealed
from tests.support.databases import database_in
from tests.support.torn import files_of, put_files, write

#: Rows that are taken over as they are.
BEFORE, SINCE = idempotency_vote_key(bytes(16)), idempotency_vote_key(b"\1" * 16)
A1 = NodeSettings(id="a1", region="a", zone="z", http_port=1, rpc_port=2, ops_port=3)
SETTINGS = ClusterSettings(cluster_id=OWN.cluster_id, node=(A1,))


def put(directory, key):
    with closing(open_database(directory)) as opened:
        write(opened, {key: b"vote"})


@pytest.fixture(params=["unsealed", "sealed"])
def aside(request, tmp_path):
    """Move a database aside, as release 0.1.0 did after a power cut. Returns its directory."""
    build(tmp_path, [30, 30], 1)
    if request.param == "sealed":
        put_sealed(tmp_path, {BEFORE: b"vote"})
    else:
        put(tmp_path, BEFORE)
    (log,) = tmp_path.glob("*.log")
    log.write_bytes(log.read_bytes() + b"crc.\x88\x13\x01" + bytes(5000))
    replaced = replace_if_corrupt(tmp_path, OWN, NOW_MS)
    assert replaced is not None
    put(tmp_path, SINCE)
    return tmp_path / replaced.old_database_directory


def check_recovered(aside, before):
    """Check that the database has the data of both, and that the old files are unchanged."""
    directory = aside.parent
    assert replace_if_corrupt(directory, OWN, NOW_MS) is None
    assert opened_rows(directory, BEFORE[:1]) == {BEFORE: b"vote", SINCE: b"vote"}
    assert files_of(aside) == before | {replacement.RECOVERED_MARKER_NAME: b""}
    assert find_recoverable_databases(directory, synced=True) == []
    assert not (directory / SetAside.RECOVERY_COPY.value).exists()
    assert not replacement.has_unrecovered_old_database(directory), (
        "so a damaged database is set aside at once"
    )


@pytest.mark.parametrize("links", [True, False])
def test_recovering_an_old_database_keeps_the_writes_made_to_its_replacement(
    aside, monkeypatch, *, links
):
    """This also works on a file system without hard links."""
    before = files_of(aside)
    if not links:
        monkeypatch.setattr(os, "link", _failing(PermissionError()))
    recover_old_databases(aside.parent, SETTINGS, A1)
    check_recovered(aside, before)


def _failing(error):
    def fail(*_, **__):
        raise error

    return fail


@pytest.mark.parametrize("step", ["truncate_torn_batches", "merge_databases", "sync_directory"])
def test_interrupted_database_recovery_can_be_repeated(aside, monkeypatch, step):
    """A leftover copy would fill the disk, so it must be removed."""
    before = files_of(aside)
    with monkeypatch.context() as patched:
        patched.setattr(
            old_databases, step, _failing(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
        )
        with pytest.raises(CannotStart, match=r"^cannot recover .*No space left"):
            recover_old_databases(aside.parent, SETTINGS, A1)
    assert not (aside.parent / SetAside.RECOVERY_COPY.value).exists()
    (aside / replacement.RECOVERED_MARKER_NAME).unlink(missing_ok=True)
    (aside.parent / SetAside.RECOVERY_COPY.value / "of a killed process").mkdir(parents=True)
    recover_old_databases(aside.parent, SETTINGS, A1)
    check_recovered(aside, before)


def test_database_recovery_fails_without_enough_free_space(aside, monkeypatch):
    """If the shortage can be predicted, recovery fails before it fills the disk."""
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with monkeypatch.context() as patched:
        finished = LevelDBEngine.on_commit_finished
        patched.setattr(
            LevelDBEngine, "on_commit_finished", lambda engine, _: finished(engine, full)
        )
        with pytest.raises(CannotStart, match=r"^cannot write .*No space left"):
            recover_old_databases(aside.parent, SETTINGS, A1)
    needed_bytes = sum(path.stat().st_size for path in aside.iterdir())
    usage = shutil.disk_usage(aside)._replace(free=needed_bytes - 1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(CannotStart, match=r"needs .* MiB of free space"):
        recover_old_databases(aside.parent, SETTINGS, A1)
    usage = usage._replace(free=needed_bytes)
    recover_old_databases(aside.parent, SETTINGS, A1)


def test_old_database_is_not_recovered_if_it_is_corrupt_locked_or_from_another_cluster(aside):
    """The node would serve wrong data, or another node's."""
    directory = aside.parent
    foreign = ClusterSettings(cluster_id="1" * 32, node=(A1,))
    with pytest.raises(CannotStart, match="the database has cluster id"):
        recover_old_databases(directory, foreign, A1)
    with closing(open_database(directory)), pytest.raises(CannotStart):
        recover_old_databases(directory, SETTINGS, A1)
    aside.with_name(f"{SetAside.DAMAGED.value}empty").mkdir()
    build(aside.with_name(f"{SetAside.DAMAGED.value}sound"), [3], 1)
    assert find_recoverable_databases(directory, synced=True) == [aside]
    table = max(aside.glob("*.ldb"))
    table.rename(aside / "elsewhere")
    assert find_recoverable_databases(directory, synced=True) == []


@pytest.mark.parametrize("state", ["complete", "moving-in"])
def test_unfinished_database_recovery_by_an_older_release_blocks_startup(tmp_path, state):
    """The older release moved files in a way that only that release can finish."""
    build(tmp_path, [3], 1)
    (tmp_path / f"taking-back.{state}").mkdir()
    with pytest.raises(CannotStart, match="start the node with that release"):
        replace_if_corrupt(tmp_path, OWN, NOW_MS)


@pytest.mark.parametrize("problem", ["older", "newer"])
def test_database_whose_key_files_are_from_another_moment_is_recovered(tmp_path, problem):
    directory, moments = tmp_path / "node", []
    build(directory, [30], 1)
    for rows in ({BEFORE: b"vote", SINCE: b"old"}, {SINCE: b"new" * 9}):
        put_sealed(directory, rows | {idempotency_vote_key(bytes([len(rows)]) * 15 + b"x"): b"-"})
        moments.append(files_of(directory))
    keys, tables = moments if problem == "older" else reversed(moments)
    put_files(directory, tables | {name: keys[name] for name in KEY_FILE_NAMES})

    async def start():
        await database_in(directory, OWN).open_engine().close()

    asyncio.run(start())
    assert opened_rows(directory, BEFORE) == {}
    recover_old_databases(directory, SETTINGS, A1)
    assert opened_rows(directory, BEFORE) == {BEFORE: b"vote"}
    assert opened_rows(directory, SINCE) == {}


def test_a_wrapped_database_is_recovered_only_with_its_key_and_stays_wrapped(tmp_path, monkeypatch):
    """The key is no longer in the node's list, so it must not wrap any page of the result."""
    secret, old, directory = b"s" * 32, b"o" * 32, tmp_path / "a1"
    identity = replace(OWN, format_version=WRAPPING_FORMAT)
    create_database(directory, {IDENTITY_KEY: identity.encode()})
    put_sealed(directory, {BEFORE: b"vote"}, NodeKeys(secret, [NodeKey(old)]))
    (log,) = directory.glob("*.log")
    log.write_bytes(log.read_bytes() + b"crc.\x88\x13\x01" + bytes(5000))
    # As in an upgraded cluster, the empty database has an older format.
    assert replace_if_corrupt(directory, replace(OWN, format_version=SEALING_FORMAT), NOW_MS)
    (tmp_path / "cluster.toml").write_text(
        render_cluster_file(replace(SETTINGS, replication=ReplicationSettings(copies=1)))
    )
    create_secret(tmp_path / "cluster.secret", secret.hex())
    (tmp_path / "old").write_text(old.hex())
    monkeypatch.chdir(tmp_path)

    def take_back(*options):
        words = [
            "--take-back",
            "--cluster-file",
            "cluster.toml",
            "--node",
            "a1",
            "--directory",
            "a1",
        ]
        arguments = tool._parse_arguments([*words, *options])
        arguments.act(arguments)

    def contents():
        return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}

    before = contents()
    with pytest.raises(NodeKeyMissing, match=f"damaged-.* needs the node key {NodeKey(old).name}"):
        take_back()
    assert contents() == before
    take_back("--node-keys", "old")
    derived = NodeKeys(secret)
    found = audit(directory, lambda piece: [True] * (b"vote" in piece), 4).files.values()
    assert not any(file.plaintext or file.sealed for file in found)
    assert opened_rows(directory, BEFORE[:1], derived) == {BEFORE: b"vote"}
