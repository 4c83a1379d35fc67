"""Revocations and other access changes reach every process, even if it was down or cut off."""

import asyncio
from contextlib import suppress

import msgspec
import pytest

from kvnode.errors import Unavailable
from kvnode.node import Node
from kvnode.views.nodes import NodeAddress, Quota
from tests.simulation.cluster import DOCS
from tests.simulation.machine import Machine
from tests.simulation.run import simulated
from tests.simulation.support.regions import TWO

#: Every reachable process must know within this many seconds.
SOON_S = 5.0


@pytest.fixture(autouse=True)
def encrypted(monkeypatch):
    """Make processes perform the handshake of encrypted links."""
    monkeypatch.setattr(Machine, "is_secure", True)


def revoke(cluster, via, name):
    """Revoke all tokens of a name. Returns the time with which one of them was issued."""
    node = cluster.nodes[via].serving
    issued_s = node.access.next_token_issue_time_s(name, node.clock.wall_ms() // 1000)
    assert not node.access.is_revoked(name, issued_s)
    node.access_sync.revoke_credential(name)
    return issued_s


def books(cluster):
    """The access book of each running process."""
    return {
        **{machine.name: machine.serving.access for machine in cluster.alive()},
        DOCS: cluster.docs._client.access,
    }


async def known(cluster, name, issued_s, *but):
    """Wait until all processes reject a token, except those that can't know yet."""

    def unaware():
        return [
            process
            for process, book in books(cluster).items()
            if process not in but and not (book.is_synced and book.is_revoked(name, issued_s))
        ]

    await cluster.until_none(unaware, SOON_S)


@simulated(TWO, seeds=3)
async def test_revocation_reaches_all_servers_within_seconds(cluster):
    """This covers all regions, and a document service that has no node."""
    issued_s = revoke(cluster, "a2", "shop")
    cluster.nodes["b1"].serving.access_sync.set_quota("shop", Quota(5, 6))
    await known(cluster, "shop", issued_s)
    await cluster.until(
        lambda: all(book.quota("shop") == Quota(5, 6) for book in books(cluster).values()),
        SOON_S,
        "a quota is unknown",
    )
    assert len({book.digest for book in books(cluster).values()}) == 1


@pytest.fixture
def begun(monkeypatch):
    """Record the names that each node knew as revoked when it started, in start order."""
    known_then, start = [], Node.start

    async def noted(node):
        await start(node)
        known_then.append(set(node.access.revocation_cutoffs_s))

    monkeypatch.setattr(Node, "start", noted)
    return known_then


@simulated(seeds=4)
async def test_restarted_node_syncs_revocations_before_serving(cluster, begun):
    """This holds even if all nodes start together, so that only their disks know."""
    cluster.kill("a3")
    await known(cluster, "shop", revoke(cluster, "a1", "shop"))
    await asyncio.sleep(cluster.loop.stream("restart").uniform(0, 1))
    cluster.power_off("a1", "a2")
    begun.clear()
    await cluster.restart("a3", "a1", "a2")
    assert begun == [{"shop"}] * 3


@simulated(seeds=4)
async def test_document_service_syncs_revocations_before_serving(cluster):
    """A document service has no disk, so it must fetch the revocations at each start."""
    issued_s = revoke(cluster, "a1", "shop")
    cluster.kill(DOCS)
    cluster.docs.start()
    served = False
    while not served:
        await asyncio.sleep(0.001)
        if cluster.docs.documents is not None:
            with suppress(Unavailable):
                await cluster.create(DOCS, "a document")
                served = True
    assert cluster.docs._client.access.is_revoked("shop", issued_s)


@simulated(seeds=2)
async def test_a_document_service_stays_ready_when_one_node_stops_responding(cluster):
    """A failed refresh of the access book does not discard what the service already knows."""
    await known(cluster, "shop", revoke(cluster, "a1", "shop"))
    client, refreshed = cluster.docs._client, []
    read_book = client._fetch_access_registry

    async def fail_on_a3(asker, node):
        refreshed.append(node)
        return node != "a3" and await read_book(asker, node)

    client._fetch_access_registry = fail_on_a3
    while refreshed.count("a3") < 2:
        await asyncio.sleep(0.01)
        assert client.access.is_synced


@simulated(seeds=2)
async def test_isolated_node_starts_serving_even_though_it_cannot_sync_revocations(cluster):
    """The node starts after a short wait, and syncs when it reaches its peers."""
    cluster.kill("a3")
    issued_s = revoke(cluster, "a1", "shop")
    cluster.loop.network.partition(["a3"], [one for one in cluster.machines if one != "a3"])
    cluster.nodes["a3"].start()
    await cluster.until(lambda: cluster.nodes["a3"].documents is not None, 3.0, "it waits")
    assert not cluster.nodes["a3"].serving.access.is_revoked("shop", issued_s)
    await cluster.heal()
    await known(cluster, "shop", issued_s)


@simulated(seeds=2)
async def test_moved_node_is_dialled_at_its_new_address(cluster):
    """Nodes that were down during the move, or that start later, use the new address too."""
    moved = NodeAddress("a3", 1, 9001, 3)
    cluster.kill("a2", "a3")
    cluster.nodes["a1"].serving.access_sync.set_node_address("a3", moved)
    # The new host is a machine that listens on another port.
    machine = cluster.nodes["a3"]
    machine.own = msgspec.structs.replace(machine.own, rpc_port=moved.rpc_port)
    await cluster.restart("a3", "a2")
    cluster.kill("a1")
    await cluster.restart("a1")
    addresses = [one.serving.transport._addresses for one in cluster.nodes.values()]
    addresses.append(cluster.docs._client._transport._addresses)
    assert {known["a3"] for known in addresses if "a3" in known} == {("a3", 9001)}


@simulated()
async def test_address_of_a_node_outside_the_layout_is_not_dialled(cluster):
    """The node's address is known before its region is, and dialling requires both."""
    cluster.nodes["a1"].serving.access_sync.set_node_address("a9", NodeAddress("a9", 1, 2, 3))
    await cluster.until(
        lambda: all("a9" in book.addresses for book in books(cluster).values()),
        SOON_S,
        "an address is unknown",
    )
    cluster.kill("a2")
    await cluster.restart("a2")
    for one in cluster.nodes.values():
        assert "a9" not in one.serving.transport._addresses
