"""A process of this release starts only in a cluster whose format it serves."""

import asyncio
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from kvnode.errors import CannotStart
from kvnode.rpc.format_check import FormatCheck
from kvnode.storage.identity import decode_identity
from kvnode.storage.keys import IDENTITY_KEY
from tests.simulation.machine import SECRET
from tests.simulation.ports import SimEntropy
from tests.simulation.run import simulated
from tests.simulation.support.releases import run_previous_release

#: Far longer than any wait that ends by itself.
_LONG_S = 60.0
_KINDS = {
    "old database": lambda check, own: check.require_for_old_database(own, 5),
    "unused database": lambda check, own: check.require_for_unused_database(own, own.host),
    "document service": lambda check, _: check.require_for_document_service(),
}


def begin(cluster, name, kind="unused database", knows=None):
    """Run the check on a machine whose node is stopped. ``knows`` are the nodes in its file."""
    machine = cluster.nodes[name]
    nodes = tuple(node for node in machine.settings.node if not knows or node.id in knows)
    process = machine.loop.start_process(machine.name)

    async def run():
        check = FormatCheck(
            replace(machine.settings, node=nodes),
            SECRET,
            tls=None,
            release="",
            clock=machine.clock,
            entropy=SimEntropy(machine.loop.seed, process),
            log=machine._new_log(),
        )
        try:
            await _KINDS[kind](check, machine.own)
        except CannotStart as error:
            return str(error)
        return "starts"

    return machine.loop.spawn(process, run())


async def outcome(cluster, name, checking):
    """Return how the check ends, or "waits", and end its process."""
    await asyncio.wait([checking], timeout=_LONG_S)
    result = checking.result() if checking.done() else "waits"
    cluster.nodes[name].loop.kill(cluster.nodes[name].name)
    return result


@contextmanager
def too_old(*names):
    """Have nodes show release 0.4 on their next connections."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        for name in names:
            run_previous_release(monkeypatch, name, supported=6)
        yield


@pytest.mark.parametrize("kind", _KINDS)
@simulated()
async def test_older_cluster_is_not_joined_unless_a_node_serves_this_release(cluster, kind):
    await cluster.lose("a3")
    with too_old("a1", "a2"):
        message = await outcome(cluster, "a3", begin(cluster, "a3", kind))
    assert ("has format 5" if kind == "old database" else "a1 runs a release before") in message
    assert "upgrade finalize" in message
    assert "upgrade migrate" in message
    # A node that has missed the upgrade does not keep others out.
    with too_old("a1"):
        assert await outcome(cluster, "a3", begin(cluster, "a3", kind)) == "starts"
    await cluster.restart("a3")


@pytest.mark.parametrize("kind", _KINDS)
@simulated()
async def test_stopped_cluster_is_never_assumed_to_be_finalized(cluster, kind):
    cluster.kill(*cluster.nodes)
    result = await outcome(cluster, "a3", begin(cluster, "a3", kind))
    if kind == "old database":
        assert "the database has format 5" in result, f"the node {result}"
    else:
        assert result == "waits", f"the process {result}"
        assert len(cluster.nodes["a3"].events("upgrade.waiting")) == 1
    await cluster.restart(*cluster.nodes)


@simulated()
async def test_waiting_node_starts_once_a_finalized_peer_does(cluster):
    cluster.kill(*cluster.nodes)
    checking = begin(cluster, "a3")
    await asyncio.sleep(_LONG_S)
    cluster.nodes["a1"].start()
    assert await outcome(cluster, "a3", checking) == "starts"
    await cluster.restart("a2", "a3")


@simulated()
async def test_unused_databases_start_only_when_no_other_database_can_exist(cluster):
    cluster.kill(*cluster.nodes)
    checks = [begin(cluster, name) for name in ("a1", "a2")]
    done, _ = await asyncio.wait(checks, timeout=_LONG_S)
    assert not done, "a node starts although a3 may have an older database"
    checks.append(begin(cluster, "a3"))
    done, _ = await asyncio.wait(checks, timeout=_LONG_S, return_when=asyncio.FIRST_COMPLETED)
    assert {check.result() for check in done} == {"starts"}
    for machine in cluster.nodes.values():
        machine.loop.kill(machine.name)
    await cluster.restart(*cluster.nodes)


@simulated()
async def test_node_alone_in_its_file_does_not_start_if_unknown_nodes_call(cluster):
    await cluster.lose("a1")
    result = await outcome(cluster, "a1", begin(cluster, "a1", knows=["a1"]))
    assert result == "waits", f"the founder {result}"
    cluster.kill("a2", "a3")
    assert await outcome(cluster, "a1", begin(cluster, "a1", knows=["a1"])) == "starts"
    await cluster.restart(*cluster.nodes)


@simulated()
async def test_node_alone_in_its_file_fails_if_an_unknown_node_is_too_old(cluster):
    await cluster.lose("a1")
    with too_old("a2", "a3"):
        result = await outcome(cluster, "a1", begin(cluster, "a1", knows=["a1"]))
    assert "runs a release before 0.6" in result
    await cluster.restart("a1")


@simulated()
async def test_founder_learns_the_format_from_the_courier(cluster):
    await cluster.lose("a1")
    checking, sender = begin(cluster, "a1", knows=["a1"]), cluster.nodes["a2"]
    await asyncio.sleep(2.0)
    # The courier runs by itself only in a cluster that has grown from one copy.
    await sender.loop.spawn(sender.process, sender.serving.layout_changes._courier._deliver("a1"))
    assert await outcome(cluster, "a1", checking) == "starts"
    await cluster.restart("a1")


@simulated()
async def test_node_with_outdated_addresses_learns_the_format_from_a_caller(cluster):
    await cluster.lose("a3")
    machine = cluster.nodes["a3"]
    current = machine.settings
    moved = (node if node.id == "a3" else replace(node, rpc_port=1) for node in current.node)
    machine.settings = replace(current, node=tuple(moved))
    assert await outcome(cluster, "a3", begin(cluster, "a3")) == "starts"
    machine.settings = current
    await cluster.restart("a3")


@simulated()
async def test_node_rejects_an_older_database_and_leaves_it_unchanged(cluster):
    """Once a peer reports a served format, the node raises its own."""
    cluster.kill(*cluster.nodes)
    machine = cluster.nodes["a3"]
    current = machine.disk.values[IDENTITY_KEY]
    machine.disk.apply({IDENTITY_KEY: replace(decode_identity(current), format_version=5).encode()})
    before = dict(machine.disk.values)
    machine.start()
    await asyncio.sleep(_LONG_S)
    assert dict(machine.disk.values) == before, "the node has changed an older database"
    assert "the database has format 5" in machine.refusals.pop()
    await cluster.restart("a1", "a2")
    await cluster.restart("a3")
    assert machine.events("upgrade.finalized")[0].fields["source"] == "its peers"
    assert decode_identity(machine.disk.values[IDENTITY_KEY]).has_served_format
