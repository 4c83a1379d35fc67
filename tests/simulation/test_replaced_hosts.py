"""Replaced hosts come back. The replacement keeps serving, and no acknowledged write is lost."""

import pytest

from tests.simulation.conditions import Conditions
from tests.simulation.returning import FormerHost, tell_replaced
from tests.simulation.run import simulated

SECURE = Conditions(secure=True)


@pytest.mark.parametrize("name", ["a1", "a3"])
@simulated(seeds=4, conditions=SECURE)
async def test_replaced_host_exits_and_its_replacement_keeps_serving(cluster, name):
    """The old host also exits at its next start. a1 dials its peers, and a3 waits to be dialled."""
    values = dict(cluster.nodes[name].disk.values)
    tell_replaced(cluster, name, "a2")
    for _ in range(2):
        host = FormerHost(cluster, name, values)
        host.start()
        await cluster.until(lambda host=host: host.process.dead, 20.0, "it goes on")
        assert f"{name} was replaced and now runs on {name};" in host.ended_for
        values = dict(host.disk.values)
    assert name in cluster.nodes["a2"].serving.access_sync.reconnecting_replaced_hosts
    assert cluster.agree("a1", "a2", "a3")
    assert not cluster.nodes[name].events("node.fenced")
    assert not cluster.nodes["a2"].events("peer.disconnected")


@simulated(seeds=4, conditions=SECURE)
async def test_writes_accepted_by_an_isolated_replaced_host_are_not_lost(cluster):
    """The host can't know that it was replaced, and acknowledges writes that only it stores."""
    values = dict(cluster.nodes["a3"].disk.values)
    tell_replaced(cluster, "a3", "a1")
    host = FormerHost(cluster, "a3", values)
    others = ["a1", "a2", "a3"]
    cluster.loop.network.partition([host.name], others)
    host.start()
    await cluster.until(lambda: host.documents is not None, 10.0, "it does not start")
    made = [await host.create(f"alone {number}") for number in range(20)]
    assert None not in made
    cluster.loop.network.heal_all()
    await cluster.until(lambda: host.process.dead, 40.0, "it goes on")
    for document_id in made:
        await cluster.read("a2", document_id, read=2)


@simulated(seeds=4, conditions=SECURE)
async def test_replacement_host_gets_the_writes_that_hinted_handoff_sent_to_the_old_host(cluster):
    """The hints' holder was also cut off, and confused the two hosts.

    The replacement rebuilds later.
    """
    network, successor = cluster.loop.network, cluster.nodes["a1"]
    values = dict(successor.disk.values)
    network.partition(["a3"], ["a1", "a2"])
    made = [(await cluster.create("a3", f"alone {number}")).document_id for number in range(5)]

    def hinted():
        return [one for one in made if cluster.hints_of("a3", "a1", one)]

    await cluster.until(lambda: hinted() == made, 10.0, "a3 keeps no hints")
    tell_replaced(cluster, "a1", "a2")
    host = FormerHost(cluster, "a1", values)
    network.partition([host.name], ["a1", "a2"])
    host.start()
    await cluster.until(lambda: not hinted(), 20.0, "a3 keeps its hints")
    assert not any(map(successor.stored, made))
    network.heal_all()
    await cluster.until(lambda: all(map(successor.stored, made)), 20.0, "it lacks what was taken")
    await cluster.until(lambda: host.process.dead, 40.0, "it goes on")
