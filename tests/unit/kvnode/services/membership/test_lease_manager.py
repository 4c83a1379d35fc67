"""Check-ins with peers decide which partitions a node serves. Checked against a lease model."""

from math import inf
from random import Random
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import CheckinResponse
from kvnode.services.membership.lease_manager import (
    LEASE_FRACTION_OF_RETENTION,
    LeaseManager,
    lease_expiry_s,
)
from kvnode.state.cluster_state import Incarnation
from kvnode.topology import watching
from kvnode.topology.ids import NodeId
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.replicas import memory_engine, new_replica, node_state_of
from tests.support.rings import rings_with
from tests.support.wire import fields_of, parsing

A1, A2, A3, B1 = NODES = [NodeId(name) for name in ("a1", "a2", "a3", "b1")]
OWNERS = {
    "a": [(A1, A2, A3), (A1, A2), (A1,), (A2, A3)],
    "b": [(B1,), (B1,), (), (B1,)],
}
PARTITIONS = 4
LEASE_S, GRACE_S = 100.0, 7.0
#: The nodes of this region that share a partition with a1.
LENDERS = {one for owners in OWNERS["a"] if A1 in owners for one in owners if one != A1}
LOST = RpcFailure("timeout", "no answer in time", may_have_executed=True)
OWN = Incarnation(3, b"the 3rd.")
OTHER = Incarnation(9, b"another.")


class Node:
    """Node a1, whose messages wait until a test answers them."""

    def __init__(self):
        self.clock = HandCrankedLoop()
        self.clock.now_s = 50.0
        engine = memory_engine(self.clock)
        self.rings = _rings(OWNERS)
        self.replica = new_replica(
            engine,
            self.clock,
            partitions=PARTITIONS,
            owned=lambda one: A1 in self.rings.owners(one),
        )
        self.incarnations = node_state_of(self.replica).incarnations
        self.incarnations.record_own_incarnation(OWN)
        self.up = set()
        self.sent = []
        self.counts = []
        self.events = []
        self.lease_manager = LeaseManager(
            context_of(
                A1,
                replica=self.replica,
                rings=self.rings,
                incarnation=OWN,
                transport=self,
                clock=self.clock,
                log=SimpleNamespace(warning=lambda *said, **more: self._note(*said, more)),
            ),
            increase_incarnation=self.counts.append,
            lease_s=LEASE_S,
            grace_s=GRACE_S,
        )

    def _note(self, event, fields):
        self.events.append((event, fields))

    def connected(self, peer):
        return peer in self.up

    keeps_connection_open_to = connected

    def request(self, peer, op, *rest):
        assert op is Op.CHECKIN
        self.sent.append((peer, fields_of(op, rest[1]), parsing(op, rest[-1])))


def _rings(owners):
    rings = rings_with({"a": owners["a"], "b": [(B1,)] * PARTITIONS})
    held = tuple(owners["b"])
    ring = rings.by_region["b"]
    rings.by_region["b"] = SimpleNamespace(partitions=ring.partitions, primaries=held.__getitem__)
    return rings


class Model:
    """A reference model that derives the expected leases from the test's actions."""

    def __init__(self, node):
        self.node = node
        self.started_s = node.clock.now_s
        self.unanswered = {}
        self.answered = {}
        self.until_s = {0: -inf, 1: -inf, 2: inf}

    def grant(self, partition):
        """Renew a lease, or grant a first one once all relevant peers have responded."""
        now_s, up = self.node.clock.now_s, self.node.up
        others = [one for one in OWNERS["a"][partition] if one != A1]
        if self.until_s[partition] <= now_s:
            for one in [*others, *OWNERS["b"][partition]]:
                still_starts = now_s < self.started_s + GRACE_S and one not in self.answered
                if one in self.unanswered if one in up else still_starts:
                    return
        self.until_s[partition] = lease_expiry_s(map(self.answered.get, others), LEASE_S)

    def confirmed(self, peer, sent_s):
        self.unanswered.pop(peer, None)
        self.answered[peer] = sent_s
        for partition in self.until_s:
            if peer in (*OWNERS["a"][partition], *OWNERS["b"][partition]):
                self.grant(partition)


@pytest.mark.parametrize("seed", range(6))
async def test_node_serves_a_partition_only_while_enough_replicas_have_renewed_its_lease(seed):
    random, node = Random(seed), Node()
    model = Model(node)
    times = []
    for _ in range(400):
        deed, peer = random.random(), random.choice(NODES[1:])
        if deed < 0.15:
            node.clock.now_s += random.choice([1.0, 1.0, 6.0, 10.0, 40.0, 130.0])
        elif deed < 0.25:
            node.up.discard(peer)
        elif deed < 0.4 and peer not in node.up:
            node.up.add(peer)
            node.lease_manager.peer_connected(peer)
            model.unanswered[peer] = None
            assert [one for one, _, _ in node.sent[len(times) :]] == [peer]
        elif deed < 0.8 and node.sent:
            number = random.randrange(len(node.sent))
            (peer, _, on_outcome), sent_s = node.sent.pop(number), times.pop(number)
            if random.random() < 0.2:
                on_outcome(LOST)
            else:
                on_outcome([[], [], []])
                model.confirmed(peer, sent_s)
        elif deed >= 0.8:
            await node.lease_manager.run_once()
            due_s = node.clock.now_s - 10.0
            again = [one for one in model.unanswered if one in node.up]
            again += [
                one
                for one, sent_s in model.answered.items()
                if sent_s <= due_s and one in node.up and one not in again and one in LENDERS
            ]
            assert sorted(one for one, _, _ in node.sent[len(times) :]) == sorted(again)
            for partition, until_s in model.until_s.items():
                if until_s <= node.clock.now_s:
                    model.grant(partition)
        times += [node.clock.now_s] * (len(node.sent) - len(times))
        until_s = node.replica.states.leased_until_s
        assert {one: until_s[one] for one in model.until_s} == model.until_s
        joining = [one for one, end_s in model.until_s.items() if end_s <= node.clock.now_s]
        assert node.lease_manager.partitions_without_lease == joining
        waiting = [one for one in model.unanswered if one in node.up]
        assert node.lease_manager.peers_yet_to_confirm_our_disk == waiting
        for one in NODES[1:]:
            assert node.lease_manager.has_peer_confirmed_our_disk(one) == (
                one in node.up and one not in waiting
            )
    assert node.events == []


def test_node_computes_a_lease_for_a_newly_assigned_partition_and_keeps_its_other_leases():
    node = Node()
    for peer in (A2, A3, B1):
        node.up.add(peer)
        node.lease_manager.peer_connected(peer)
        node.sent.pop()[2]([[], [], []])
    before = list(node.replica.states.leased_until_s)
    assert min(before[:2]) > node.clock.now_s
    node.clock.now_s += 1
    layout = node.rings.layouts["a"]
    owners = ((A2, A3), (A1, A2), (A2,), (A1, A3))
    node.rings.install_layout(
        msgspec.structs.replace(layout, old=owners, new=owners, target=owners)
    )
    node.lease_manager.layout_changed()
    assert node.lease_manager.partitions_without_lease == []
    assert node.replica.states.leased_until_s[1] == before[1]
    assert node.replica.states.leased_until_s[3] == lease_expiry_s([50.0], LEASE_S)


@pytest.mark.parametrize("is_known", [True, False])
def test_node_distrusts_its_disk_if_peers_remember_a_restart_that_the_disk_has_no_record_of(
    is_known,
):
    node = Node()
    node.up.add(A2)
    if is_known:
        node.incarnations.record_own_incarnation(OTHER)
    node.lease_manager.peer_connected(A2)
    assert node.sent.pop(0)[1] == [[*OWN], []]
    node.lease_manager._send_checkin(A2)
    vouched, owed = [], []
    node_state_of(node.replica).incarnations.verify_disk_against_peer = vouched.append
    node.replica.outbox.schedule_full_repair = lambda: owed.append(1)
    others = [["a3", [4, b"the 4th."]]]
    later = Incarnation(7, b"the 7th.")
    node.incarnations.record_own_incarnation(later) if is_known else None
    told = [list(OTHER), list(later)]
    node.sent.pop(0)[2]([told, [], others])
    assert vouched == [], "a peer in doubt says nothing of this node's incarnations"
    node.lease_manager._send_checkin(A2)
    node.sent.pop()[2]([told, [], [*others, ["a1", list(OTHER)]]])
    assert vouched == [[OTHER, later]]
    assert len(owed) == (not is_known)
    (peer, fields, _) = node.sent[0]
    assert peer == A2
    assert {OTHER, later} <= set(map(Incarnation._make, fields[1]))
    node.clock.run_all()
    assert node_state_of(node.replica).incarnations.newest_peer_incarnations() == [
        (A3, Incarnation(4, b"the 4th."))
    ]
    assert node.replica.states.fenced == ([False] * 4 if is_known else [True, True, True, False])
    assert tuple(fields[0]) == (OWN if is_known else Incarnation(10, OWN.incarnation_id))
    assert node.counts == ([] if is_known else [10])
    assert node.incarnations.has_own_incarnation(OTHER)
    assert node.lease_manager.peers_yet_to_confirm_our_disk == [A2]


def test_node_distrusts_its_copy_of_a_partition_if_it_missed_a_tombstone_purge():
    """The fencing is logged once, and malformed responses change nothing."""
    node = Node()
    node.up.add(A2)
    remembered = [["x", b""], [1, "8 chars!"], [-1, bytes(8)]]
    others = [[], [[], [[0, 1]], []], [[], [], [["a3", None]]]]
    for wrong in (*others, *([[one], [], []] for one in remembered)):
        node.lease_manager.peer_connected(A2)
        node.sent.pop()[2](wrong)
        assert node.events.pop()[0] == "checkin.refused"
        assert node.lease_manager.peers_yet_to_confirm_our_disk == [A2]
    node.lease_manager.peer_connected(A2)
    node.sent.pop()[2]([[], [[1, 5, 100], [3, 5, 100]], []])
    assert node.replica.states.fenced == [False, True, False, False]
    assert node.replica.states.purge_progress() == [(1, 5, 100)]
    ((event, fields),) = node.events
    assert (event, fields["partitions"]) == ("node.fenced", 1)
    node.lease_manager.peer_connected(A2)
    node.sent.pop()[2]([[], [[1, 5, 100]], []])
    assert len(node.events) == 1


async def test_node_gets_no_lease_until_it_has_checked_in_with_every_live_replica():
    """Peers report b1 as up, and b1 may know of a later incarnation of this node."""
    node = Node()
    node.up |= {A2, A3, B1}
    for peer in (A2, A3):
        node.lease_manager.peer_connected(peer)
        node.sent.pop()[2]([[], [], []])
    assert node.lease_manager.partitions_without_lease == [0, 1]
    await node.lease_manager.run_once()
    (peer, _, on_outcome) = node.sent.pop()
    assert peer == B1
    on_outcome([[], [], []])
    assert node.lease_manager.partitions_without_lease == []


def test_node_in_a_large_cluster_lists_all_node_incarnations_only_to_peers_sharing_a_partition(
    monkeypatch,
):
    node = Node()
    replies = []
    connection = SimpleNamespace(reply=lambda _, response, __: replies.append(response))
    stranger = NodeId("c9")
    layout = node.rings.layouts["a"]
    owners = ((A1, A2), (A1, A2), (A1, A2), (A3,))
    node.rings.install_layout(
        msgspec.structs.replace(layout, old=owners, new=owners, target=owners)
    )
    node.lease_manager.layout_changed()
    for one in (A2, A3, B1, stranger):
        node_state_of(node.replica).incarnations.store_gossiped_incarnation(one, OTHER)
    node.clock.run_all()
    for nodes_max in (0, 33):
        monkeypatch.setattr(watching, "FULL_MESH_NODES_MAX", nodes_max)
        for peer in (A2, A3):
            node.lease_manager.handlers()[Op.CHECKIN](connection, 1, 1.0, [peer, list(OTHER), []])
    node.clock.run_all()
    everybody = [A2, A3, B1, stranger]
    told = [[one for one, _ in reply.incarnations_of_others] for reply in replies]
    assert told == [everybody, [A3, B1], everybody, everybody]


def test_checkin_reply_lists_known_node_incarnations_and_tombstone_purge_progress():
    node, replies = Node(), []
    connection = SimpleNamespace(reply=lambda _, response, __: replies.append(response))
    node.replica.states.merge_peer_purge_progress(0, 5, 100)
    for count, (incarnation, known) in enumerate([(OWN, []), (OTHER, []), (OTHER, [list(OWN)])]):
        meet = node.lease_manager.handlers()[Op.CHECKIN]
        meet(connection, 1, 1.0, ["a2", list(incarnation), known])
        assert len(replies) == count
        node.clock.run_all()
    purges = [(0, 5, 100)]
    assert replies == [
        CheckinResponse([], purges, []),
        CheckinResponse([OWN], purges, [("a2", OWN)]),
        CheckinResponse([], purges, [("a2", OTHER)]),
    ]


times = st.none() | st.floats(min_value=0.0, max_value=1000.0)


@given(heard_s=st.lists(times, max_size=8), kept_s=st.floats(min_value=1.0, max_value=100.0))
def test_lease_of_a_node_expires_before_its_peers_can_purge_tombstones_without_it(heard_s, kept_s):
    """A peer does not purge without a node that it heard from within the tombstone retention."""
    end_s = lease_expiry_s(heard_s, LEASE_FRACTION_OF_RETENTION * kept_s)
    if end_s == -inf:
        return
    still_minding = [
        sent_s for sent_s in heard_s if sent_s is not None and end_s <= sent_s + kept_s
    ]
    without = len(heard_s) - len(still_minding)
    assert 2 * without <= len(heard_s) + 1


@given(heard_s=st.lists(times, max_size=8))
def test_lease_does_not_expire_earlier_than_safe_tombstone_purging_requires(heard_s):
    """If the lease were any longer, the peers that no longer wait for it could form a majority."""
    end_s = lease_expiry_s(heard_s, 10.0)
    if end_s in (inf, -inf):
        return
    later = [sent_s for sent_s in heard_s if sent_s is not None and sent_s + 10.0 > end_s]
    assert 2 * (len(heard_s) - len(later)) > len(heard_s) + 1 - 2


@pytest.mark.parametrize(
    ("heard_s", "end_s"), [([], inf), ([None], -inf), ([None] * 5, -inf), ([7.0], inf)]
)
def test_lease_expiry_time_depends_on_when_each_peer_last_confirmed_the_lease(heard_s, end_s):
    """A sole replica needs no lease, and of two replicas neither purges without the other."""
    assert lease_expiry_s(heard_s, 10.0) == end_s
