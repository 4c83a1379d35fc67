"""A migration changes only the format number, and only in databases that it can identify."""

import socket
from contextlib import closing

import pytest
from msgspec.structs import replace

from kvnode.errors import CannotStart
from kvnode.storage.database import can_open_read_only, create_database, open_database
from kvnode.storage.identity import DatabaseIdentity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.storage.migration import migrate, read_identity
from kvnode.storage.recovery.replacement import mark_corrupt
from tests.simulation.cluster import settings_of


@pytest.fixture
def rpc_socket():
    """The socket of every node's RPC port, which rejects connections until it listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved


@pytest.fixture
def settings(rpc_socket):
    settings, (host, port) = settings_of(), rpc_socket.getsockname()
    return replace(
        settings, node=tuple(replace(n, host=host, rpc_port=port) for n in settings.node)
    )


@pytest.fixture
def disks(tmp_path, settings):
    """The databases of a cluster whose disks have different formats."""
    for node, number in (("a1", 4), ("a2", 5), ("a3", 6)):
        stored = replace(DatabaseIdentity.new(settings, node), incarnation=7, format_version=number)
        create_database(tmp_path / node, {IDENTITY_KEY: stored.encode(), b"row": b"value"})
    return {node.id: tmp_path / node.id for node in settings.node}


def files_of(disks):
    return {path: path.read_bytes() for disk in disks.values() for path in disk.iterdir()}


def test_only_the_format_changes_and_a_repeat_changes_nothing(settings, disks):
    before = [replace(read_identity(disk), format_version=6) for disk in disks.values()]
    result = migrate(settings, disks)
    assert (result.migrated, result.current) == ({"a1": 4, "a2": 5}, ["a3"])
    assert [*map(read_identity, disks.values())] == before
    assert migrate(settings, disks).current == ["a1", "a2", "a3"]
    with closing(open_database(disks["a1"])) as database:
        assert database.get(b"row") == b"value"


def test_nothing_changes_while_a_node_runs(settings, disks, rpc_socket):
    rpc_socket.listen()
    before = files_of(disks)
    with pytest.raises(CannotStart, match="nodes are still running"):
        migrate(settings, disks)
    assert files_of(disks) == before or not can_open_read_only()
    assert [read_identity(disk).format_version for disk in disks.values()] == [4, 5, 6]


def test_foreign_corrupt_and_missing_databases_are_skipped(settings, disks, tmp_path):
    mark_corrupt(disks["a2"], "a test")
    result = migrate(settings, {"a1": tmp_path / "none", "a2": disks["a2"], "a3": disks["a1"]})
    assert (result.migrated, result.current) == ({}, [])
    reasons = ("no database", "marked as corrupt", "has node 'a1'")
    assert all(map(str.__contains__, result.unreadable.values(), reasons))
    assert len(result.unreadable) == 3
    assert read_identity(disks["a1"]).format_version == 4


def test_write_that_a_power_cut_has_torn_does_not_prevent_the_migration(settings, disks):
    with closing(open_database(disks["a1"])) as database:
        for key in (b"acknowledged", b"torn"):
            batch = database.write_batch(sync=True)
            batch.put(key, b"x" * 2000)
            batch.write()
    log = max(disks["a1"].glob("*.log"))
    log.write_bytes(log.read_bytes().rstrip(b"\0")[:-1000].ljust(log.stat().st_size, b"\0"))
    assert migrate(settings, disks).migrated == {"a1": 4, "a2": 5}
    with closing(open_database(disks["a1"])) as database:
        assert (database.get(b"acknowledged"), database.get(b"torn")) == (b"x" * 2000, None)
