"""Idle connections are closed and reopened on demand, without losing a request."""

import asyncio
from contextlib import closing
from random import Random
from types import SimpleNamespace

import pytest

from kvnode.rpc import links
from kvnode.rpc.connection import RpcFailure, callback_that_resolves_future
from kvnode.rpc.links import RECONNECT_TIMEOUT_S, IdlePeers
from kvnode.rpc.transport import Transport
from kvnode.topology.ids import NodeId
from tests.simulation.loop import SimLoop
from tests.support.peers import CLUSTER, LAYOUTS, SECRET, echo
from tests.support.wire import RAW_MERGE

A1, B1, B2 = NODES = [NodeId(name) for name in ("a1", "b1", "b2")]
IDLE_CLOSE_AFTER_S, LOOK_S = 2.0, 0.5
#: An unused connection is closed within this time.
RESTED_S = IDLE_CLOSE_AFTER_S + 2 * LOOK_S


class Peer:
    """A node on a machine of its own, which echoes requests."""

    def __init__(self, loop, name, chance):
        self.name, self.changes = name, []
        self.loop = loop
        self.waits_s = 0.0
        self.process = loop.start_process(name)
        self.transport = Transport(
            name=name,
            cluster_id=CLUSTER,
            secret=SECRET,
            layouts=lambda: LAYOUTS,
            addresses={node: (node, 7) for node in NODES},
            clock=SimpleNamespace(monotonic_s=loop.time, monotonic_with_suspend_s=loop.time),
            entropy=SimpleNamespace(random_bytes=chance.randbytes, uniform=chance.uniform),
            on_request=lambda connection, _, message: loop.call_later(
                self.waits_s, echo, connection, message
            ),
            on_peer_change=lambda peer, there, _: self.changes.append((peer, there)),
        )

    def do(self, what, *arguments):
        self.process.context.copy().run(what, *arguments)

    async def start(self):
        await self.loop.spawn(self.process, self.transport.listen(self.name, 7))
        self.do(self.transport.dial_all)

    def ask(self, node, number=0, within_s=5.0):
        outcome = self.loop.create_future()
        until_s, then = self.loop.time() + within_s, callback_that_resolves_future(outcome)
        self.do(self.transport.request, node, RAW_MERGE, until_s, [number], 0, then)
        return outcome

    def see(self, *nodes):
        self.do(self.transport.set_peers_reported_up, nodes)

    def keep(self, *nodes):
        self.do(self.transport.idle_peers.set_persistent_peers, nodes)

    def rests(self, node):
        return self.transport.connected(node) and not self.transport.has_open_connection(node)


def play(scenario, seed=1):
    chance = Random(seed)

    async def main():
        one, other = Peer(loop, A1, chance), Peer(loop, B1, chance)
        for peer in (one, other):
            await peer.start()
        await asyncio.sleep(1.0)
        one.see(B1)
        other.see(A1)
        try:
            await scenario(one, other)
        finally:
            for peer in (one, other):
                await peer.transport.close()

    with closing(SimLoop(seed)) as loop:
        loop.run(main())


@pytest.fixture(autouse=True)
def _soon(monkeypatch):
    monkeypatch.setattr(links, "IDLE_CLOSE_AFTER_S", IDLE_CLOSE_AFTER_S)
    monkeypatch.setattr(links, "IDLE_CHECK_INTERVAL_S", LOOK_S)


@pytest.mark.parametrize("asker", [0, 1], ids=["the one that dials", "the one that knocks"])
def test_idle_connection_is_closed_and_reopened_on_demand(asker):
    """To the rest of the node, the peer appears connected throughout."""

    async def scenario(*peers):
        one, other = peers[asker], peers[1 - asker]
        await asyncio.sleep(RESTED_S)
        assert one.rests(other.name)
        assert other.rests(one.name)
        assert await one.ask(other.name, 7, within_s=0.5) == [7]
        assert await other.ask(one.name, 8, within_s=0.1) == [8]
        assert all(there for peer in peers for _, there in peer.changes)

    play(scenario)


def ask_all_the_time(seed, monkeypatch):
    """Send requests from both sides while the connection is closed, closing or reopening."""
    monkeypatch.setattr(links, "IDLE_CLOSE_AFTER_S", 0.05)
    monkeypatch.setattr(links, "IDLE_CHECK_INTERVAL_S", 0.03)
    random = Random(seed)

    async def scenario(*peers):
        asked, rests = [], 0
        for number in range(300):
            asker = random.choice(peers)
            other = next(peer for peer in peers if peer is not asker)
            other.waits_s = random.choice([0.0, 0.0, 0.3])
            rests += asker.rests(other.name)
            asked.append(asker.ask(other.name, number))
            await asyncio.sleep(random.choice([0.0, 0.01, 0.02, 0.04, 0.1, 0.2]))
        assert [await outcome for outcome in asked] == [[number] for number in range(300)]
        assert rests > 15
        assert all(there for peer in peers for _, there in peer.changes)

    play(scenario, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_no_request_is_lost_when_idle_connections_close(seed, monkeypatch):
    """Callers need not know that the connection was closed."""
    ask_all_the_time(seed, monkeypatch)


def test_requests_are_lost_if_connections_may_close_with_requests_in_flight(monkeypatch):
    monkeypatch.setattr(
        IdlePeers, "_may_close", lambda self, node, _: not self.must_keep_link_open(node)
    )
    with pytest.raises(AssertionError, match="RpcFailure"):
        ask_all_the_time(1, monkeypatch)


def test_connection_stays_open_while_in_use_or_marked_persistent_by_either_side():
    """Either side may need the connection to stay open."""

    async def scenario(one, other):
        one.waits_s = 3 * RESTED_S
        slow = other.ask(A1, within_s=4 * RESTED_S)
        await asyncio.sleep(2 * RESTED_S)
        assert one.transport.has_open_connection(B1)
        assert await slow == [0]
        other.keep(A1)
        await asyncio.sleep(2 * RESTED_S)
        assert one.transport.has_open_connection(B1)
        other.keep()
        await asyncio.sleep(2 * RESTED_S)
        assert one.rests(B1)
        other.keep(A1)
        await asyncio.sleep(0.5)
        assert one.transport.has_open_connection(B1)

    play(scenario)


def test_connections_closed_for_idleness_can_all_be_reopened_at_once():
    """This is needed to broadcast an operator's command, for example."""

    async def scenario(one, other):
        await asyncio.sleep(RESTED_S)
        for peer in (one, other):
            assert peer.rests(A1 if peer is other else B1)
            peer.do(peer.transport.idle_peers.reconnect_all)
            await asyncio.sleep(0.5)
            assert peer.transport.has_open_connection(A1 if peer is other else B1)
            await asyncio.sleep(2 * RESTED_S)

    play(scenario)


def test_idle_peer_counts_as_down_when_reconnecting_fails():
    async def scenario(one, other):
        await asyncio.sleep(RESTED_S)
        one.loop.network.partition([A1], [B1])
        began_s = one.loop.time()
        hurried, patient = one.ask(B1, within_s=0.3), one.ask(B1, within_s=60.0)
        lost = await hurried
        assert (lost.code, lost.may_have_executed) == ("unreachable", False)
        assert one.loop.time() - began_s < 0.5
        assert one.transport.connected(B1)
        assert isinstance(await patient, RpcFailure)
        assert one.loop.time() - began_s == pytest.approx(RECONNECT_TIMEOUT_S)
        assert one.changes[-1] == (B1, False)
        assert isinstance(await one.ask(B1), RpcFailure)
        one.loop.network.heal_all()
        await asyncio.sleep(5.0)
        assert one.changes[-1] == (B1, True)
        assert await one.ask(B1, 9) == [9]

    play(scenario)


def test_requests_fail_as_overloaded_when_too_many_are_waiting_for_a_connection(monkeypatch):
    monkeypatch.setattr(links, "QUEUED_REQUESTS_MAX", 3)

    async def scenario(one, _):
        await asyncio.sleep(RESTED_S)
        asked = [one.ask(B1, number) for number in range(5)]
        outcomes = [await outcome for outcome in asked]
        assert outcomes[:3] == [[0], [1], [2]]
        assert [one.code for one in outcomes[3:] if isinstance(one, RpcFailure)] == [
            "overloaded"
        ] * 2

    play(scenario)


def test_peer_without_a_connection_counts_as_up_while_other_nodes_can_reach_it():
    """This holds even if this node has never been connected to it."""

    async def scenario(one, _):
        assert not one.transport.connected(B2)
        one.see(B1, B2)
        assert one.rests(B2)
        one.see(B1)
        assert not one.transport.connected(B2)
        assert one.changes[-2:] == [(B2, True), (B2, False)]

    play(scenario)


def test_monitoring_of_peers_changes_in_an_order_that_does_not_depend_on_hashes():
    """Each change sets a timer, so another order gives a simulation's seed another history."""
    nodes, changed = [f"a{number:02}" for number in range(20)], []
    links = {
        node: SimpleNamespace(set_liveness_monitoring=lambda _, node=node: changed.append(node))
        for node in nodes
    }
    Transport.set_monitored_peers(SimpleNamespace(links=links, _watched_peers=frozenset()), nodes)
    assert changed == nodes
