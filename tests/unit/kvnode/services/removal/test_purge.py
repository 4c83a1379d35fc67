"""A purge needs every node's agreement, and each veto is recorded with its node and reason."""

import asyncio
from itertools import groupby
from math import inf
from types import SimpleNamespace

import msgpack
import msgspec
import pytest

from kvnode.model.codec import LifetimeFamily, encode
from kvnode.model.record import Record, Tombstone
from kvnode.replica.lifecycle import PurgeState
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.requests import Requester
from kvnode.services.removal import purge
from kvnode.services.removal.purge import PurgeVoter, TombstonePurger
from kvnode.services.service import RunOutcome
from kvnode.state.cluster_state import Incarnation
from kvnode.storage.keys import TimeBucket
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.layout import RebalancePhase
from kvnode.topology.settings import LifecycleSettings
from tests.support.context import context_of
from tests.support.owners import LoopClock, virtually
from tests.support.replicas import memory_engine, new_replica, node_state_of
from tests.support.rings import rings_with
from tests.support.wire import fields_of, received

A1, A2, A3, A4, B1, B2, B3 = NODES = [
    NodeId(name) for name in ("a1", "a2", "a3", "a4", "b1", "b2", "b3")
]
#: a4 owns no partition, and a1 leads the first two.
OWNERS = {
    "a": [(A1, A2, A3), (A1, A2, A3), (A2, A1, A3), (A2, A3, A4)],
    "b": [(B1, B2, B3)] * 4,
}
PARTITIONS = 4
BUCKET_MS, SKEW_MS = 1000, 100
LIFE = LifecycleSettings(purge_bucket_s=BUCKET_MS / 1000, clock_skew_max_s=SKEW_MS / 1000)
DELETED_MS, DUE = 1_000_500, 1005


class Node:
    """A node with the same tombstones as the others, and its view of those nodes."""

    def __init__(self, net, name):
        self.name, self.net, self.clock = name, net, LoopClock(1_005_200)
        self.rings = rings_with(OWNERS)
        region = self.rings.region_of[name]
        engine = memory_engine(commit_s=0.001)
        self.replica = new_replica(
            engine,
            self.clock,
            partitions=PARTITIONS,
            owned=lambda one: name in self.rings.owners(one),
            lifecycle=LIFE,
            region=region,
            regions=["b" if region == "a" else "a"],
        )
        self.absent = []
        #: The nodes that only the proposer cannot reach.
        self.reaches = set()
        purge = TombstonePurger(
            context_of(name, replica=self.replica, rings=self.rings),
            knows_region_states=lambda _: True,
        )
        purge.long_absent_nodes = lambda: [*self.absent, *sorted(net.away - self.reaches)]
        self.handlers = purge.handlers()

    async def delete(self, partition, number, delete_at_ms=1_002_000, deleted_ms=None):
        document_id = DocumentId(number.to_bytes(14, "big") + bytes([partition << 6, 0]))
        if self.replica.states.owns(partition):
            deleted_ms = deleted_ms or DELETED_MS + number - 10 * partition
            record = Record(None, Tombstone(deleted_ms, delete_at_ms))
            self.replica.merge_verified(document_id, encode(document_id, record))
        await self.replica.disk.wait_until_durable()

    def purges(self):
        return [
            self.replica.lifecycle.purge_state(one).purged_up_to_bucket for one in range(PARTITIONS)
        ]


class Net:
    """All nodes. The first one proposes purges."""

    def __init__(self):
        self.nodes = {name: Node(self, name) for name in NODES}
        self.first = self.nodes[A1]
        self.up, self.silent, self.unaware = {*NODES}, set(), set()
        self.away = set()
        #: An action to run while the other nodes are being queried.
        self.meanwhile = lambda: None
        self.asked = []
        self.events = []
        self.purge = TombstonePurger(
            context_of(
                A1,
                replica=self.first.replica,
                rings=self.first.rings,
                requester=Requester(self, self.first.clock),
                is_node_up=self.up.__contains__,
                is_down_past_tombstone_retention=self.away.__contains__,
                clock=self.first.clock,
                log=SimpleNamespace(info=self._note),
            ),
            knows_region_states=lambda node: node not in self.unaware,
        )

    def _note(self, event, *, partitions):
        self.events.append((event, partitions))

    async def fill(self):
        for node in self.nodes.values():
            for partition in range(PARTITIONS):
                for number in (1, 2):
                    await node.delete(partition, number)

    def request(self, node, op, *rest):
        """Implement ``Transport``. A node's promise is on its disk before it responds."""
        self.asked.append((node, op))
        if len(self.asked) == 1 or op is Op.PURGED:
            assert self.first.replica._engine.is_all_durable(), (
                "what it says of itself is on its disk"
            )
        on_outcome = rest[-1]
        if op is Op.PROMISE:
            self.meanwhile()
        if node in self.silent:
            on_outcome(RpcFailure("timeout", "no answer in time", may_have_executed=True))
            return

        def reply(_, answer, size_bytes):
            assert not size_bytes
            if op is Op.PROMISE and answer.veto is None:
                assert self.nodes[node].replica._engine.is_all_durable()
            on_outcome(received(op, answer))

        sent = msgpack.unpackb(msgpack.packb(fields_of(op, rest[1])))
        self.nodes[node].handlers[op](SimpleNamespace(reply=reply), 1, 1.0, sent)

    async def one_pass(self):
        while await self.purge.run_once() is RunOutcome.BUSY:
            pass

    def why(self):
        return {one: (veto.node, veto.reason) for one, veto in self.purge.vetoes.items()}


@virtually
async def test_tombstones_are_purged_once_all_replicas_agree():
    net = Net()
    await net.fill()
    node_state_of(net.first.replica).incarnations.record_own_incarnation(
        Incarnation(1, b"the 1st.")
    )
    await net.one_pass()
    for name, node in net.nodes.items():
        reached = [DUE, DUE, 0, 0] if name != A4 else [0] * 4
        assert node.purges() == reached, name
        assert not any(node.replica.states.fenced)
        newest_ms = [
            node.replica.lifecycle.purge_state(one).newest_purged_deletion_ms for one in (0, 1)
        ]
        assert newest_ms == ([DELETED_MS + 2, DELETED_MS - 8] if name != A4 else [0, 0])
    assert (net.why(), net.events) == ({}, [("purge.agreed", 2)])
    assert net.asked.count((A4, Op.PROMISE)) == 2
    net.asked.clear()
    await net.one_pass()
    assert (net.asked, len(net.events)) == ([], 1)
    net.up.discard(A2)
    await net.one_pass()
    assert net.first.purges() == [DUE, DUE, DUE, 0]


@pytest.mark.parametrize(("per_run", "rounds"), [(1, 2), (2, 1)])
@virtually
async def test_due_partitions_share_a_round_of_votes(per_run, rounds, monkeypatch):
    monkeypatch.setattr("kvnode.services.removal.purge._PARTITIONS_PER_RUN", per_run)
    net = Net()
    await net.fill()
    await net.one_pass()
    assert net.first.purges() == [DUE, DUE, 0, 0]
    assert [op for op, _ in groupby(op for _, op in net.asked)] == [Op.PROMISE, Op.PURGED] * rounds


@virtually
async def test_purge_records_the_time_of_the_latest_delete_among_the_purged_tombstones():
    """Older copies may be of purged documents. The newest delete may have the lowest id."""
    net = Net()
    for node in net.nodes.values():
        await node.delete(0, 2)
        await node.delete(0, 1, 1_003_000, DELETED_MS + 50)
    await net.one_pass()
    assert net.first.replica.lifecycle.purge_state(0).newest_purged_deletion_ms == DELETED_MS + 50


@pytest.mark.parametrize(
    "proposed",
    [(PARTITIONS, 0, DUE, 0, 1), (0, 0, -1, 0, 1), (0, 0, DUE, 0, -1)],
)
@virtually
async def test_rejects_an_invalid_purge_proposal(proposed):
    """Otherwise the node would store a promise for it on disk."""
    node = Net().nodes[A2]
    with pytest.raises(ValueError, match=r"."):
        node.handlers[Op.PROMISE](None, 1, 1.0, [*proposed, []])
    assert node.purges() == [0] * PARTITIONS


def _hint(net):
    hold = net.nodes[A4].replica.hints.store_hint
    return hold(A2, DocumentId(bytes(16)), b"x", lambda _: None)


def _moving(node, phase=RebalancePhase.RETIRE):
    layout = node.rings.layouts["a"]
    node.rings.install_layout(msgspec.structs.replace(layout, epoch=2, phase=phase))


def _late(net, behind_ms):
    node = net.nodes[A2]
    node.replica.outbox.schedule_repair("b", 3, DELETED_MS + 2 + SKEW_MS + behind_ms)


REFUSALS = {
    "an owner is untrusted": (
        lambda net: net.nodes[A2].replica.states.set_fenced(0, True),
        (A2, "fenced"),
    ),
    "this one is untrusted": (
        lambda net: net.first.replica.states.set_fenced(0, True),
        (A1, "fenced"),
    ),
    "purged further": (
        lambda net: net.nodes[B2].replica.states.set_purge_state(0, PurgeState(7, 7)),
        (B2, "floor"),
    ),
    "a hint of one that is no owner": (_hint, (A4, "hints")),
    "a region lacks writes": (lambda net: _late(net, 0), (A2, "outbox")),
    "a region has all of that time": (lambda net: _late(net, 1), None),
    "owners change here": (lambda net: _moving(net.first), (A1, "layout")),
    "owners change there": (lambda net: _moving(net.nodes[A3]), (A3, "layout")),
    "owners have changed": (
        lambda net: _moving(net.nodes[A3], RebalancePhase.STABLE),
        (A3, "layout"),
    ),
    "a node is silent": (lambda net: net.silent.add(A3), (A3, "timeout")),
    "a node elsewhere is silent": (lambda net: net.silent.add(B3), (B3, "timeout")),
    "one is absent": (lambda net: net.away.add(A3), None),
    "two are absent": (lambda net: net.away.update({A2, A3}), (A1, "minority")),
    "two are absent, and this one is untrusted": (
        lambda net: (net.away.update({A2, A3}), net.first.replica.states.set_fenced(0, True)),
        (A1, "fenced"),
    ),
    "it has not heard from itself": (lambda net: net.away.update({A1, A3}), None),
    "an owner has no lease": (
        lambda net: net.nodes[A2].replica.states.leased_until_s.__setitem__(0, -inf),
        (A2, "lease"),
    ),
    "an absent one returns": (
        lambda net: (net.away.add(A3), setattr(net, "meanwhile", net.away.clear)),
        (A3, "unreachable"),
    ),
    "one knows less of regions": (lambda net: net.unaware.add(A4), (A4, "unaware")),
    "a clock is behind": (
        lambda net: setattr(net.nodes[A2].clock, "began_ms", 1_004_000),
        (A2, "clock"),
    ),
    "an operator speaks meanwhile": (
        lambda net: setattr(
            net, "meanwhile", lambda: node_state_of(net.first.replica).region_states.merge({"b": 2})
        ),
        (A1, "unaware"),
    ),
    "owners change meanwhile": (
        lambda net: setattr(
            net, "meanwhile", lambda: net.asked[-1][0] == B3 and _moving(net.first)
        ),
        (A1, "layout"),
    ),
}


@pytest.mark.parametrize("case", REFUSALS)
@virtually
async def test_one_node_can_veto_a_purge(case):
    """No node purges, and the time of the first veto is kept until the purge succeeds."""
    happens, refusal = REFUSALS[case]
    net = Net()
    await net.fill()
    happens(net)
    for node in net.nodes.values():
        await node.replica.disk.wait_until_durable()
    await net.one_pass()
    if refusal is None:
        assert 0 not in net.purge.vetoes
        assert (net.first.purges()[0], net.nodes[B1].purges()[0]) == (DUE, DUE)
        return
    assert net.why()[0] == refusal
    assert all(node.purges()[0] in {0, 7} for node in net.nodes.values())


@virtually
async def test_purge_waits_for_a_node_that_another_voter_reaches():
    net = Net()
    await net.fill()
    net.away.add(A3)
    net.nodes[A4].reaches.add(A3)
    await net.one_pass()
    assert net.first.purges()[0] == 0, "purged without a3"
    assert net.why()[0] == (A3, "unreachable")


@virtually
async def test_node_forgets_a_vetoed_purge_when_the_partition_moves_to_other_nodes():
    """Its new replicas retry the purge, and nothing else would ever clear the veto here."""
    net = Net()
    await net.fill()
    net.silent.add(B1)
    await net.one_pass()
    assert list(net.why()) == [0, 1]
    moved = rings_with(OWNERS | {"a": [(A2, A3, A4), *OWNERS["a"][1:]]})
    net.first.rings.install_layout(moved.layouts["a"])
    await net.one_pass()
    assert list(net.why()) == [1]


@virtually
async def test_repeated_vetoes_keep_the_timestamp_of_the_first_veto():
    net = Net()
    await net.fill()
    since_ms = net.first.clock.wall_ms()
    for node in (A2, B1, A3):
        net.silent = {node}
        await net.one_pass()
        assert net.why() == dict.fromkeys((0, 1), (node, "timeout"))
        assert 0 <= net.purge.vetoes[0].since_ms - since_ms < 20
        await asyncio.sleep(0.05)
    net.up.discard(A1)
    await net.one_pass()
    assert net.why() == {}, "another node leads now"


@pytest.mark.parametrize("where", [A1, A2, B3])
@virtually
async def test_replica_with_different_tombstones_vetoes_the_purge(where):
    net = Net()
    await net.fill()
    await net.nodes[where].delete(0, 9)
    # Later deletes, and deletes in other partitions, do not block the purge.
    await net.nodes[A3].delete(0, 10, 1_005_000)
    await net.nodes[A3].delete(1, 10, 1_005_000)
    await net.one_pass()
    assert net.why() == {0: (A2 if where is A1 else where, "differs")}
    for node in net.nodes.values():
        await node.delete(0, 9)
    await net.one_pass()
    assert net.why() == {}
    assert net.first.purges()[0] == DUE


@pytest.mark.parametrize(
    ("silent", "tellers", "refusal"),
    [
        ({B3}, [B1, B2], None),
        ({B3}, [B1], (B3, "timeout")),
        ({B3}, [], (B3, "timeout")),
        ({B2, B3}, [B1], (B1, "minority")),
        ({B1, B2, B3}, [], (B1, "timeout")),
        ({A3}, [A2, A4, B1, B2, B3], (A3, "timeout")),
    ],
)
@virtually
async def test_purge_proceeds_without_a_remote_node_only_if_its_own_region_reports_it_absent(
    silent, tellers, refusal
):
    """All that respond must agree, because remotely an absent node looks like a network fault."""
    net = Net()
    await net.fill()
    net.silent |= silent
    for node in tellers:
        net.nodes[node].absent = sorted(silent)
    await net.one_pass()
    assert net.why().get(0) == refusal


@virtually
async def test_region_declared_gone_does_not_block_a_purge():
    net = Net()
    await net.fill()
    net.silent |= {B1, B2, B3}
    node_state_of(net.first.replica).region_states.merge({"b": 1})
    net.first.replica.outbox.remove_region("b")
    await net.one_pass()
    assert net.first.purges() == [DUE, DUE, 0, 0]
    assert {node for node, _ in net.asked} == {A2, A3, A4}


async def test_purge_is_proposed_only_after_tombstone_retention_plus_the_allowed_clock_skew():
    net = Net()
    node = net.first
    await node.delete(0, 1, 1_005_500)
    await node.delete(0, 2, 1_006_500)
    digest = node.replica.records.forest.digest_of_bucket(
        TimeBucket(LifetimeFamily.DELETED, 0, 1005)
    )
    voter = PurgeVoter(node.replica, node_state_of(node.replica).region_states, node.rings)
    for now_ms, bucket in ((1_006_099, None), (1_007_099, 1006), (1_006_100, 1006)):
        node_state_of(node.replica).clock_guard.wall_ms = lambda now_ms=now_ms: now_ms
        node_state_of(node.replica).clock_guard.accept_current_time()
        proposal = voter.propose(0)
        assert (proposal and proposal.purge_up_to_bucket) == bucket
    assert (proposal.already_purged_up_to_bucket, proposal.newest_tombstone_time_ms) == (
        0,
        DELETED_MS + 1,
    )
    assert proposal.tombstones_digest == digest
    assert voter.propose(1) is None
    assert voter.vote_on_proposal(proposal) is None
    assert node.replica.lifecycle.purge_state(0) == PurgeState(0, 1006, 0)
    voter.commit(proposal)
    assert node.replica.lifecycle.purge_state(0) == PurgeState(1006, 1006, DELETED_MS + 1)
    assert voter.propose(0) is None
    node.replica.states.set_purge_state(0, PurgeState(1005, 1005))
    assert voter.propose(0).already_purged_up_to_bucket == 1005


@pytest.mark.parametrize("copies", range(1, 6))
async def test_purge_requires_more_than_half_of_the_replicas(copies):
    """Exactly half is not enough, because the other half could purge as well."""
    purge = Net().purge
    owners = NODES[:copies]
    purge._rings = rings_with({"a": [tuple(owners)]})
    for missing in range(copies + 1):
        expected = copies - missing > missing
        assert purge._has_majority("a", 0, owners[:missing]) == expected


async def test_purge_request_for_an_unknown_partition_is_rejected():
    node = Net().nodes[A2]
    for op, fields in ((Op.PROMISE, [PARTITIONS, 0, 1, 0, 0, []]), (Op.PURGED, [PARTITIONS, 1, 0])):
        with pytest.raises(ValueError, match="partition"):
            node.handlers[op](SimpleNamespace(), 1, 1.0, fields)


@pytest.mark.parametrize("page", [1, 2, 5, 1000])
@pytest.mark.parametrize("newest", [0, 3, 4])
async def test_purge_proposal_has_the_latest_delete_time_even_if_tombstones_span_several_pages(
    page, newest, monkeypatch
):
    """Other regions must have received all of the deletes before any is purged."""
    monkeypatch.setattr(purge, "_TOMBSTONES_PER_PAGE", page)
    node = Net().first
    for number in range(5):
        await node.delete(0, number, deleted_ms=9000 if number == newest else 1000 + number)
    assert (
        PurgeVoter(node.replica, node_state_of(node.replica).region_states, node.rings)
        .propose(0)
        .newest_tombstone_time_ms
        == 9000
    )


async def test_blocked_purge_reads_a_bucket_again_only_after_it_has_changed():
    node = Net().first
    voter = PurgeVoter(node.replica, node_state_of(node.replica).region_states, node.rings)
    records, pages = node.replica.records, []
    read_page = records.expiry_entries_in_bucket
    records.expiry_entries_in_bucket = lambda *page: pages.append(page) or read_page(*page)
    for number, deleted_ms in enumerate((1000, 9000)):
        await node.delete(0, number, deleted_ms=deleted_ms)
        assert voter.propose(0).newest_tombstone_time_ms == deleted_ms
        await voter.read_due_buckets(0)
        pages.clear()
        await voter.read_due_buckets(0)
        assert (voter.propose(0).newest_tombstone_time_ms, pages) == (deleted_ms, [])
