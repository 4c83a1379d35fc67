"""No phase of a layout change starts until all nodes have finished the previous one."""

import asyncio
import sys
from functools import cache, partial
from random import Random
from types import SimpleNamespace

import msgpack
import msgspec
import pytest

from kvnode.errors import AdminRequestRefused
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.services.layout import phases
from kvnode.services.layout.phases import PROGRESS_CHECK_INTERVAL_S, LayoutPhaseService
from kvnode.storage.keys import layout_key
from kvnode.topology.ids import NodeId
from kvnode.topology.layout import (
    RebalancePhase,
    build_initial_layout,
    decode_layout,
    next_phase_layout,
    start_layout_change,
)
from kvnode.topology.rings import Rings
from tests.support.context import context_of
from tests.support.memory import MemoryDisk
from tests.support.owners import LoopClock, virtually
from tests.support.replicas import memory_engine, new_replica
from tests.support.rings import member
from tests.support.wire import fields_of, received

A1, A2, A3, A4 = [NodeId(f"a{number}") for number in range(1, 5)]
B1, B2 = NodeId("b1"), NodeId("b2")
SETTLE_S = 2.0
LOST = RpcFailure("timeout", "no answer in time", may_have_executed=True)


class Net:
    """All nodes, with messages that may get lost."""

    def __init__(self, loss=0.0, seed=0, *, far=2):
        self.random, self.loss = Random(seed), loss
        self.clock = LoopClock()
        members = [member(node, zone=f"z{number}") for number, node in enumerate((A1, A2, A3), 1)]
        layouts = [
            build_initial_layout("a", members, 4, 2),
            build_initial_layout(
                "b", [member(f"b{number}", "b") for number in range(1, far + 1)], 4, 2
            ),
        ]
        regions = dict.fromkeys((A1, A2, A3, A4), "a") | dict.fromkeys(layouts[1].ids, "b")
        self.nodes = {node: Node(self, node, Rings(layouts, regions)) for node in regions}

    async def run(self, seconds):
        for _ in range(int(seconds / PROGRESS_CHECK_INTERVAL_S)):
            for node in self.nodes.values():
                await node.layouts.run_once()
                await asyncio.sleep(PROGRESS_CHECK_INTERVAL_S / len(self.nodes))

    def known(self, region="a"):
        return {name: node.rings.layouts[region] for name, node in self.nodes.items()}


class Node:
    """A node with real layout code and fakes for the rest, which checks the layouts' behaviour."""

    def __init__(self, net, name, rings):
        self.net, self.name, self.rings = net, name, rings
        self.disk = MemoryDisk()
        engine = memory_engine(disk=self.disk, commit_s=0.01)
        region = rings.region_of[name]
        replica = new_replica(
            engine, net.clock, region=region, regions=["b" if region == "a" else "a"]
        )
        self.cut = set()
        self.can_do = True
        #: When the current layout was adopted, and the epochs whose work this node has finished.
        self.adopted_s = net.clock.monotonic_s()
        self.did = set()
        self.newest = None
        self.takes_part = False
        self.reviewed = 0
        #: How many layouts were sent.
        self.told = 0
        self.sent = 0
        self.asked = set()
        #: The largest number of layouts in one message.
        self.told_at_once = 0
        self.layouts = LayoutPhaseService(
            context_of(
                name,
                replica=replica,
                rings=rings,
                set_writes_allowed=self.allow,
                transport=self,
                clock=net.clock,
                log=SimpleNamespace(info=lambda *_, **__: None),
            ),
            adopted=self.adopted,
            is_done=self.is_done,
            neighbours=self.neighbours,
            accepts_from=lambda peer: peer not in self.cut,
        )
        self.layouts._request_duration_max_s = SETTLE_S + 1.0
        self.handlers = self.layouts.handlers()

    def adopted(self, before, after):
        """Check that a phase starts only after all members have finished the previous one."""
        assert self.rings.layouts[after.region] == after
        self.newest = after
        assert before.sort_key() < after.sort_key()
        if after.region == self.rings.region_of[self.name]:
            self.adopted_s = self.net.clock.monotonic_s()
        if after.epoch == before.epoch + 1 and not before.is_stable:
            members = [self.net.nodes[one] for one in before.ids]
            assert all(before.epoch in one.did for one in members)
            if before.phase is RebalancePhase.RETIRE:
                assert min(one.epoch for one in self.net.known().values()) >= before.epoch

    def is_done(self):
        now_s, own = self.net.clock.monotonic_s(), self.layouts.own_region_layout
        assert self.name in own.ids
        assert not own.is_stable
        for one in map(self.net.nodes.__getitem__, own.ids):
            assert one.layouts.own_region_layout == own
            assert now_s - one.adopted_s > SETTLE_S + 1 - 1e-6
        assert self.layouts.is_previous_phase_drained()
        if self.can_do:
            self.did.add(own.epoch)
        return self.can_do

    def allow(self, allowed):
        self.takes_part = allowed
        if allowed and self.name in self.layouts.own_region_layout.joining:
            assert all(self.name in self.net.known()[one].ids for one in (B1, B2))

    def neighbours(self):
        names = list(self.net.nodes)
        far = B1 if self.rings.region_of[self.name] == "a" else A1
        return [names[(names.index(self.name) + 1) % len(names)], far]

    # Messages -------------------------------------------------------------------------------

    def connected(self, peer):
        return peer not in self.cut and self.name not in self.net.nodes[peer].cut

    def connected_peers(self):
        return [one for one in self.net.nodes if one != self.name and self.connected(one)]

    peers_with_open_connection = peers_kept_connected = connected_peers

    def request(self, peer, op, _, request, __, on_outcome):
        """Implement ``Transport``. A node acknowledges a layout only once it is on its disk."""
        fields = fields_of(op, request)
        assert op is Op.LAYOUT
        assert peer != self.name
        for region, epoch, _digest in fields[0]:
            assert epoch <= _epoch_of(self.disk.values.get(layout_key(region), b""))
        assert all(_epoch_of(layout) > 1 for layout in fields[1]), "the file has the first ones"
        self.told += len(fields[1])
        self.sent += 1
        self.asked.add(peer)
        self.told_at_once = max(self.told_at_once, len(fields[1]))
        loop = asyncio.get_running_loop()
        if not self.connected(peer) or self.net.random.random() < self.net.loss:
            loop.call_later(0.1, on_outcome, LOST)
            return
        answers = SimpleNamespace(
            reply=lambda _, answer, __: on_outcome(received(op, answer)),
            reply_with_error=lambda *_: on_outcome(LOST),
        )
        sent = msgpack.unpackb(msgpack.packb([self.name, *fields]))
        there = self.net.nodes[peer].handlers[Op.LAYOUT]
        loop.call_later(0.01, partial(there, answers, 0, 1.0, sent))

    def apply_peer_bans(self):
        self.reviewed += 1
        assert self.takes_part == self.layouts.may_coordinate_writes


@cache
def _epoch_of(encoded):
    return decode_layout(encoded).epoch if encoded else 1


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "loss"), [(0, 0.0), (1, 0.5)])
@virtually
async def test_layout_change_completes_all_phases_despite_message_loss(seed, loss):
    """The fake nodes check the invariants at each step."""
    net = Net(loss, seed)
    await net.run(30)
    first = net.nodes[A1].layouts
    assert [node.takes_part for node in net.nodes.values()] == [True] * 3 + [False, True, True]
    change = start_layout_change(first.own_region_layout, add=[member(A4, zone="z4")], remove=[A2])
    first.begin_layout_change(change)
    phases = 1
    last = change
    while (following := next_phase_layout(last, last.ids)) is not None:
        last, phases = following, phases + 1
    for _ in range(60):
        for node in net.nodes.values():
            node.can_do = net.random.random() < 0.7
        await net.run(1 + SETTLE_S)
        if all(one.is_stable for one in net.known().values()):
            break
    assert net.known() == dict.fromkeys(net.nodes, last)
    assert last.epoch == 1 + phases
    await net.run(1)
    for name, node in net.nodes.items():
        assert node.takes_part == node.layouts.is_member == (name != A2)
        assert node.layouts.versions == node.rings.layout_versions
        assert node.newest == last
        assert node.reviewed >= phases


@virtually
async def test_phase_advances_as_soon_as_all_nodes_are_done():
    """A phase waits for in-flight requests and for each node's work, and reports who blocks it."""
    net = Net()
    await net.run(1)
    first = net.nodes[A1].layouts
    assert first.members_blocking_phase() == {}
    net.nodes[A2].can_do = False
    first.begin_layout_change(start_layout_change(first.own_region_layout, weights={A1: 0.1}))
    assert first.members_blocking_phase() == dict.fromkeys((A1, A2, A3), "to settle")
    net.nodes[A3].cut |= {*net.nodes}
    await net.run(SETTLE_S)
    assert first.members_blocking_phase() == dict.fromkeys((A1, A2, A3), "to settle")
    net.nodes[A3].cut.clear()
    await net.run(2.0)
    assert first.members_blocking_phase() == {A3: "to settle"}
    await net.run(2.0)
    for node in (A1, A2, A3):
        waits_for = net.nodes[node].layouts.members_blocking_phase()
        assert waits_for == {A2: "to finish what it is working on"}
    assert 5.5 < first.phase_age_s < 6.5
    net.nodes[A2].can_do = True
    await net.run(3 * PROGRESS_CHECK_INTERVAL_S)
    assert (first.own_region_layout.epoch, first.own_region_layout.phase) == (
        3,
        RebalancePhase.LEVEL,
    )
    assert first.phase_age_s < 1.0


@pytest.mark.slow
@virtually
async def test_unreachable_region_blocks_only_the_last_phase():
    """Its nodes must know which nodes may still write to them after a member has left."""
    net = Net()
    await net.run(1)
    for node in (B1, B2):
        net.nodes[node].cut |= {A1, A2, A3, A4}
    first = net.nodes[A1].layouts
    first.begin_layout_change(start_layout_change(first.own_region_layout, weights={A1: 0.1}))
    await net.run(60)
    assert (first.own_region_layout.phase, first.remote_nodes_with_outdated_layout()) == (
        RebalancePhase.RETIRE,
        [B1, B2],
    )
    net.nodes[B1].cut.clear()
    net.nodes[B2].cut.clear()
    await net.run(2)
    assert first.own_region_layout.phase is not RebalancePhase.RETIRE


@virtually
async def test_layout_change_can_start_only_on_the_first_member_and_with_all_members_connected():
    """Every member must be connected and know the layout that is to be changed."""
    net = Net()
    first, third = net.nodes[A1].layouts, net.nodes[A3].layouts
    change = start_layout_change(first.own_region_layout, weights={A1: 0.1})
    with pytest.raises(
        AdminRequestRefused, match="disconnected or have an outdated layout: a2, a3;"
    ):
        first.begin_layout_change(change)
    await net.run(1)
    with pytest.raises(AdminRequestRefused, match="only a1 can start a layout change"):
        third.begin_layout_change(change)
    net.nodes[A1].cut.add(A3)
    with pytest.raises(AdminRequestRefused, match="outdated layout: a3;"):
        first.begin_layout_change(change)
    net.nodes[A1].cut.clear()
    with pytest.raises(AdminRequestRefused, match="plan the change again"):
        first.begin_layout_change(first.own_region_layout)
    first.begin_layout_change(change)
    assert first.own_region_layout == change


@pytest.mark.parametrize(("teller", "listener"), [(A1, A3), (A3, A1)])
@virtually
async def test_node_with_a_stale_layout_is_isolated_until_it_catches_up(teller, listener):
    """Its disk may be an old copy. It gets the missing layouts, whichever side sends first."""
    net = Net()
    await net.run(1)
    net.nodes[A3].cut |= {*net.nodes}
    first, third = net.nodes[A1].layouts, net.nodes[A3].layouts
    net.nodes[A1].rings.install_layout(
        start_layout_change(first.own_region_layout, weights={A1: 0.5})
    )
    versions = net.nodes[A1].rings.layout_versions
    assert third.is_layout_recent_enough_for(A1)
    third.record_handshake_layout_versions(A1, versions)
    first.record_handshake_layout_versions(A3, third.versions)
    net.nodes[B1].layouts.record_handshake_layout_versions(A1, versions)
    assert (third.is_layout_recent_enough_for(A1), first.is_layout_recent_enough_for(A3)) == (
        False,
        True,
    )
    assert net.nodes[B1].layouts.is_layout_recent_enough_for(A1)
    net.nodes[A3].cut.clear()
    third.record_handshake_layout_versions(B1, versions)
    assert third.is_layout_recent_enough_for(B1), "it is of another region"
    net.nodes[teller].layouts.peer_connected(listener)
    await net.run(2 * PROGRESS_CHECK_INTERVAL_S)
    assert third.own_region_layout == first.own_region_layout
    assert third.is_layout_recent_enough_for(A1)


@virtually
async def test_layout_is_resent_periodically_to_nodes_that_lack_it():
    net = Net()
    first = net.nodes[A1].layouts
    assert first.remote_nodes_with_outdated_layout() == [B1, B2]
    first.record_handshake_layout_versions(B1, first.versions)
    first.peer_connected(B1)
    assert (first.remote_nodes_with_outdated_layout(), net.nodes[A1].asked) == ([B2], {B1})
    await net.run(1)
    assert first.remote_nodes_with_outdated_layout() == []
    net.nodes[B2].cut |= {*net.nodes}
    first._adopt_layout(
        start_layout_change(first.own_region_layout, add=[member(A4, zone="z1", weight=0.01)])
    )
    assert first.remote_nodes_with_outdated_layout() == [B1, B2]
    await net.run(6)
    assert first.remote_nodes_with_outdated_layout() == [B2]
    net.nodes[B2].cut.clear()
    await net.run(3)
    assert first.remote_nodes_with_outdated_layout() == [B2]
    await net.run(3)
    assert first.remote_nodes_with_outdated_layout() == []
    told = [node.told for node in net.nodes.values()]
    await net.run(7)
    assert [node.told for node in net.nodes.values()] == told, "nobody lacks any"
    first._peer_epochs.clear()
    first._region_states.merge({"b": 1})
    assert first.remote_nodes_with_outdated_layout() == []
    first._rings.install_layout(msgspec.structs.replace(first._rings.layouts["b"], epoch=9))
    assert first._layouts_peer_lacks({}) == [first.own_region_layout]


@pytest.mark.slow
@virtually
async def test_messages_per_node_do_not_grow_with_cluster_size():
    net = Net(far=16)
    await net.run(30)
    before = [node.sent for node in net.nodes.values()]
    await net.run(60)
    sent = [node.sent - had for node, had in zip(net.nodes.values(), before, strict=True)]
    assert max(sent) <= 13 * 8
    assert all(len(node.asked) == len(net.nodes) - 1 for node in net.nodes.values())
    first = net.nodes[A1].layouts
    first._adopt_layout(
        start_layout_change(first.own_region_layout, add=[member(A4, zone="z1", weight=0.01)])
    )
    await net.run(2)
    assert set(net.known().values()) == {first.own_region_layout}
    assert max(node.told for node in net.nodes.values()) <= 8
    first._adopt_layout(start_layout_change(first.own_region_layout, weights={A1: 0.1}))
    for _ in range(3):
        await net.run(PROGRESS_CHECK_INTERVAL_S)
        for node in map(net.nodes.get, (A1, A2, A3)):
            assert node.asked >= {*node.neighbours()}, "they hear at once how far a change is"
            node.asked.clear()


@virtually
async def test_idle_work_per_node_does_not_grow_with_cluster_size():
    """Regression: in a 1,000-node cluster, most idle work was repeated calls for every node."""
    counts = []
    for far in (40, 120):
        node, calls = Net(far=far).nodes[A1], []
        layouts = node.layouts

        def note(frame, event, _, calls=calls):
            if event == "call" and frame.f_code.co_filename == phases.__file__:
                calls.append(frame.f_code.co_name)

        async def work(seconds, layouts=layouts):
            for _ in range(int(seconds / PROGRESS_CHECK_INTERVAL_S)):
                await layouts.run_once()
                await asyncio.sleep(PROGRESS_CHECK_INTERVAL_S)

        await work(100)
        node.sent = 0
        sys.setprofile(note)
        try:
            await work(20)
        finally:
            sys.setprofile(None)
        counts.append((len(calls), node.sent))
        forgetful = min(node.asked)
        node.asked.clear()
        layouts._peer_epochs.pop(forgetful)
        await work(5 + PROGRESS_CHECK_INTERVAL_S)
        assert forgetful in node.asked, "the others can wait"
    assert counts[0] == counts[1]
    assert counts[0][1] == 4, "one in five seconds"


@pytest.mark.parametrize(("bytes_less", "at_once"), [(0, 2), (1, 1), (9999, 1)])
@virtually
async def test_large_layouts_are_split_across_messages(monkeypatch, bytes_less, at_once):
    """The layouts of eight large regions do not fit into one frame."""
    net = Net()
    knowing = net.nodes[A1]
    newest = [
        msgspec.structs.replace(layout, epoch=9).encoded
        for layout in knowing.rings.layouts.values()
    ]
    monkeypatch.setattr(phases, "_MESSAGE_BYTES_MAX", sum(map(len, newest)) - bytes_less)
    told = SimpleNamespace(reply=lambda *_: None)
    knowing.handlers[Op.LAYOUT](told, 0, 1.0, [A2, [], newest, "a", 9, []])
    await net.run(1.0)
    assert {one.epoch for region in "ab" for one in net.known(region).values()} == {9}
    assert max(one.told_at_once for one in net.nodes.values()) == at_once


@virtually
async def test_rejects_a_layout_from_another_cluster():
    """A peer that is cut off is rejected too, and the rejecting node adopts nothing from it."""
    net = Net()
    node = net.nodes[A1]
    later = msgspec.structs.replace(build_initial_layout("a", [member(A1)], 8, 1), epoch=9)
    fields = [[["a", 9, b""]], [later.encoded], "a", 9, []]
    answers = []
    answer = SimpleNamespace(
        reply_with_error=lambda *said: answers.append(said[:2]), reply=lambda *_: None
    )
    hear = partial(node.handlers[Op.LAYOUT], answer, 7, 1.0)
    with pytest.raises(ValueError, match="the layout belongs to another cluster"):
        hear([A2, *fields])
    # This region was declared gone and removed from this node's file.
    lost = msgspec.structs.replace(build_initial_layout("c", [member("c1", "c")], 4, 1), epoch=9)
    hear([A2, [["a", 1, b""], ["c", 9, b""]], [lost.encoded], "a", 1, []])
    assert "c" not in node.rings.layouts
    assert node.layouts.own_region_layout.epoch == 1
    node.cut.add(A2)
    hear([A2, [], [], "a", 1, []])
    assert answers == [(7, "parted")]
