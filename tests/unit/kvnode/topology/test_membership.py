"""Gossip membership: states converge, suspicions are refuted, and failures are detected."""

from collections import Counter
from itertools import product
from random import Random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import astuple

from kvnode.topology.ids import NodeId
from kvnode.topology.membership import (
    GossipDigest,
    GossipDigestEntry,
    LivenessQuery,
    Member,
    Membership,
    MemberStatusChange,
    MemberUpdates,
    Status,
    choose_gossip_peers,
)

A, B, C, D = NODES = [NodeId(name) for name in "abcd"]
ALIVE, SUSPECT, DEAD = Status

peers = st.sampled_from([B, C, D])
# Narrow ranges on purpose: ties and near-ties are where merges go wrong. A ring's epoch changes
# with the heartbeat only, so here it is the heartbeat.
rows = st.builds(
    lambda node, incarnation, heartbeat, status: Member(
        node, incarnation, heartbeat, status, heartbeat
    ),
    peers,
    st.integers(0, 3),
    st.integers(0, 3),
    st.sampled_from(Status),
)
news_of_peers = st.lists(rows, max_size=8)


def member(node, names="abcd", *, now_s=0.0, incarnation=1):
    return Membership(node, incarnation, map(NodeId, names), interval_s=1.0, now_s=now_s)


def exchange(a, b, now_s):
    """Run one complete exchange started by ``a``, and return the changes on both sides."""
    changes = a.merge_gossip_updates(b.updates_newer_than_digest(a.digest()), now_s)
    return changes + b.merge_gossip_updates(a.updates_newer_than_digest(b.digest()), now_s)


@settings(max_examples=30)
@given(news_of_peers, st.randoms(use_true_random=False))
def test_membership_does_not_depend_on_message_order(news, random):
    """Late, duplicated, reordered and regrouped messages all lead to the same state."""
    at_once, piecemeal = member(A), member(A)
    at_once.merge_gossip_updates(news, 1.0)

    redelivered = news + random.choices(news or [Member(B, 0, 0, ALIVE, 0)], k=3)
    random.shuffle(redelivered)
    for row in redelivered:
        piecemeal.merge_gossip_updates([row], 1.0)

    assert piecemeal.members() == at_once.members()
    assert piecemeal.up == at_once.up


@settings(max_examples=30)
@given(news_of_peers, news_of_peers)
def test_one_gossip_exchange_synchronises_both_nodes(left, right):
    """Two messages out and one back are enough, whatever each node knew before."""
    a, b = member(A), member(B)
    a.merge_gossip_updates([row for row in left if row.node != B], 1.0)
    b.merge_gossip_updates([row for row in right if row.node != B], 1.0)

    exchange(a, b, 2.0)

    assert a.members() == b.members()
    assert a.updates_newer_than_digest(b.digest()) == ()


@settings(max_examples=30)
@given(st.integers(2, 5), st.randoms(use_true_random=False), st.lists(st.integers(0, 9)))
def test_membership_converges_after_arbitrary_faults(size, random, steps):
    """The faults are lost messages, restarts, and hours in which some nodes were suspended."""
    names = "abcde"[:size]
    nodes = [member(NodeId(name), names) for name in names]
    now_s = 0.0
    for step in steps:
        a, b = random.sample(nodes, 2)
        now_s += random.choice([0.1, 1.0, 1.0, 30.0])
        a.increment_heartbeat(1)
        if step < 6:
            b.merge_gossip_updates(
                a.updates_newer_than_digest(b.digest()), now_s
            )  # the other leg is lost
        elif step < 9:
            for second in range(random.choice([1, 10, 60])):
                a.check_timeouts(now_s + second)
            now_s += 60
        else:
            at = nodes.index(b)
            nodes[at] = member(
                b.node, names, now_s=now_s, incarnation=b.own_state().incarnation + 1
            )

    for _ in range(2):  # one round to refute, one to spread it
        for a in nodes:
            for b in nodes:
                exchange(a, b, now_s)

    assert all(node.members() == nodes[0].members() for node in nodes)
    assert all(known.status is ALIVE for known in nodes[0].members())
    assert all(node.up == frozenset(map(NodeId, names)) for node in nodes)


@settings(max_examples=30)
@given(news_of_peers)
def test_rows_round_trip_over_the_wire(news):
    knower = member(A)
    knower.merge_gossip_updates(news, 1.0)
    as_lists = [list(row) for row in msgspec.to_builtins(knower.members())]
    assert msgspec.convert(as_lists, MemberUpdates) == knower.members()
    assert (
        msgspec.convert([list(row) for row in msgspec.to_builtins(knower.digest())], GossipDigest)
        == knower.digest()
    )


scalars = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=3), st.binary(max_size=3)
)
anything = st.recursive(
    scalars, lambda inner: st.lists(inner) | st.dictionaries(st.text(max_size=3), inner)
)
almost_rows = st.lists(
    st.tuples(st.sampled_from(["a", "", 1]), *[st.integers(-1, 3) | scalars] * 4).map(list)
)


@settings(max_examples=30)
@given(anything | almost_rows)
def test_malformed_gossip_raises_no_exception_other_than_value_error(raw):
    """Any input from a broken peer yields either valid rows or a ValueError."""
    for kind in (MemberUpdates, GossipDigest):
        try:
            decoded = msgspec.convert(raw, kind)
        except ValueError:
            continue
        assert [list(row) for row in msgspec.to_builtins(decoded)] == raw


@pytest.mark.parametrize(
    "row",
    [
        ["a", 1, 2, 0],  # too short
        ["a", 1, 2, 0, 1, 1],  # too long
        ["a", 1, 2, 3, 1],  # no such status
        ["a", -1, 2, 0, 1],
        ["a", 1 << 62, 2, 0, 1],  # would soon overflow 64 bits
        ["a", True, 2, 0, 1],
        ["a", 1.0, 2, 0, 1],
        ["", 1, 2, 0, 1],
        ["a" * 65, 1, 2, 0, 1],
        [b"a", 1, 2, 0, 1],
        {"node": "a", "incarnation": 1, "heartbeat": 2, "status": 0, "ring_epoch": 1},
    ],
)
def test_rejects_a_gossiped_member_entry_with_out_of_range_values(row):
    assert msgspec.convert([["a", 1, 2, 0, 1]], MemberUpdates) == (Member(A, 1, 2, ALIVE, 1),)
    with pytest.raises(ValueError, match=r"\$\[0\]"):
        msgspec.convert([row], MemberUpdates)


class Model:
    def __init__(self, interval_s):
        self.interval_s = interval_s
        self.known = {A: Member(A, 1, 0, ALIVE, 0)}
        #: When each unconnected member was last heard from.
        self.silent_s = {}
        self.doubted = {}
        self.judged_s = 0.0
        #: Updates that must be sent to the neighbours at once.
        self.urgent = {}
        self.set_members([A, B, C], 0.0)

    def set_members(self, nodes, now_s):
        """Add and remove members, but never this node."""
        for node in NODES[1:]:
            if node not in nodes:
                self.known.pop(node, None)
                self.silent_s.pop(node, None)
            elif node not in self.known:
                self.known[node] = Member(node, 0, 0, ALIVE, 0)
                self.silent_s[node] = now_s

    def silence_s(self, node, now_s):
        """Return a member's time of silence: 0 if it is connected and has refuted any suspicion."""
        return max(0, now_s - self.silent_s[node]) if node in self.silent_s else 0

    def hear(self, row, now_s):
        """Apply an update: the newer state wins, and a node refutes claims about itself."""
        known = self.known.get(row.node)
        if known is None or known.sort_key() >= row.sort_key():
            return []
        if row.node == A:
            own = Member(A, row.incarnation, row.heartbeat + 1, ALIVE, known.ring_epoch)
            self.known[A] = self.urgent[A] = own
            return []
        self.known[row.node] = row
        silent_s = self.silence_s(row.node, now_s)
        is_beat = row.sort_key()[:2] > known.sort_key()[:2]
        refuted = is_beat and self.doubted.pop(row.node, None) is not None
        if refuted or row != msgspec.structs.replace(known, heartbeat=row.heartbeat):
            self.urgent[row.node] = row
        if row.node in self.silent_s:
            if is_beat:
                self.silent_s[row.node] = now_s + 10 * self.interval_s * refuted
            else:
                self.silent_s[row.node] = min(now_s, self.silent_s[row.node])
        changed = MemberStatusChange(row.node, known.status, row.status, silent_s)
        return [changed] if known.status != row.status else []

    def record_liveness_query(self, doubt, now_s):
        """Count a liveness query once, and only if no newer state is known."""
        doubted, known = (doubt.incarnation, doubt.heartbeat), self.known.get(doubt.node)
        if known is not None and known.sort_key()[:2] > doubted:
            return False
        if self.doubted.get(doubt.node, (-1, -1)) >= doubted:
            return False
        self.doubted[doubt.node] = doubted
        if doubt.node in self.silent_s:
            self.silent_s[doubt.node] = min(now_s, self.silent_s[doubt.node])
        return True

    def judge(self, now_s):
        """Suspect members that were silent for too long, unless this node was paused itself."""
        pause_s, self.judged_s = now_s - self.judged_s, now_s
        changes = []
        for node, since_s in self.silent_s.items():
            if pause_s > 5 * self.interval_s and pause_s > 0.5:
                self.silent_s[node] = min(now_s, since_s + pause_s)
            known, silent_s = self.known[node], self.silence_s(node, now_s)
            if silent_s >= 4 * self.interval_s:
                status = DEAD if silent_s >= 30 * self.interval_s else SUSPECT
                if status > known.status:
                    changes.append(MemberStatusChange(node, known.status, status, silent_s))
                    self.known[node] = msgspec.structs.replace(known, status=status)
        return changes

    def asked_about(self, now_s):
        """Return the members that were silent for two intervals and have not been queried yet."""
        return {
            node
            for node in self.silent_s
            if self.silence_s(node, now_s) >= 2 * self.interval_s
            and node not in self.doubted
            and self.known[node].status is ALIVE
        }


def _row(random, known):
    """Build an update whose version is close to the known one."""
    node = random.choice(NODES)
    _, incarnation, beat, *_ = astuple(known.get(node, Member(node, 0, 0, ALIVE, 0)))
    incarnation, beat = (
        incarnation + random.choice([0, 0, 0, 0, 1]),
        beat + random.choice([-1, 0, 0, 1, 2]),
    )
    return Member(
        node, incarnation, max(0, beat), random.choice([ALIVE, ALIVE, SUSPECT, DEAD]), beat // 4
    )


@pytest.mark.parametrize("interval_s", [0.0625, 1.0])
@pytest.mark.parametrize("seed", range(8))
def test_membership_matches_the_reference_model(seed, interval_s):
    """The steps include any update, silences that end exactly at a limit, and member changes."""
    random, now_s = Random(seed), 0.0
    membership = Membership(A, 1, [C, B], interval_s=interval_s, now_s=0.0)
    model = Model(interval_s)
    summaries = {}
    for _ in range(300):
        deed = random.random()
        if deed < 0.4:
            now_s += random.choice([0, 1, 1, 1, 1, 2, 4, 5, 8, 30]) * interval_s
            changes = sorted(membership.check_timeouts(now_s), key=astuple)
            assert changes == sorted(model.judge(now_s), key=astuple)
        elif deed < 0.5:
            doubt = LivenessQuery(*astuple(_row(random, model.known))[:3])
            if doubt.node != A:
                assert membership.record_liveness_query(
                    doubt, now_s
                ) == model.record_liveness_query(doubt, now_s)
        elif deed < 0.6:
            node = random.choice([B, C, D])
            if random.random() < 0.5:
                membership.on_connected(node)
                model.silent_s.pop(node, None)
                model.doubted.pop(node, None)
            elif node in model.known:
                membership.on_disconnected(node, now_s)
                model.silent_s[node] = now_s
        elif deed < 0.9:
            news = [_row(random, model.known) for _ in range(random.randint(1, 3))]
            expected = [change for row in news for change in model.hear(row, now_s)]
            assert membership.merge_gossip_updates(news, now_s) == expected
        elif deed < 0.95:
            own = model.known[A]
            epoch = random.choice([own.ring_epoch, random.randrange(99)])
            membership.increment_heartbeat(epoch)
            model.known[A] = Member(A, own.incarnation, own.heartbeat + 1, ALIVE, epoch)
            if epoch != own.ring_epoch:
                model.urgent[A] = model.known[A]
        else:
            nodes = random.choice([[B, C], [B, C, D], [A, D, B]])
            membership.set_members(nodes, now_s)
            model.set_members(nodes, now_s)
        if random.random() < 0.5:
            assert {row.node: row for row in membership.pop_urgent_updates()} == model.urgent
            model.urgent.clear()
        known = tuple(model.known[node] for node in sorted(model.known))
        assert membership.members() == known
        assert membership.own_state() == model.known[A]
        assert membership.up == {one.node for one in known if one.status is ALIVE}
        for node in NODES:
            assert membership.seconds_since_activity(node, now_s + 1) == model.silence_s(
                node, now_s + 1
            )
        doubtful = membership.due_liveness_queries(now_s)
        assert {doubt.node for doubt in doubtful} == model.asked_about(now_s)
        assert all(membership.answer_liveness_queries([doubt]) == () for doubt in doubtful)
        assert membership.digest() == tuple(GossipDigestEntry(*astuple(one)[:4]) for one in known)
        summaries[membership.digest()] = membership.state_hash()
        theirs = [
            GossipDigestEntry(
                one.node, one.incarnation, one.heartbeat + random.choice([-1, 0, 1]), ALIVE
            )
            for one in random.sample(known, random.randrange(len(known) + 1))
        ]
        older = {one.node: one.sort_key() for one in theirs}
        newer = [one for one in known if one.sort_key() > older.get(one.node, (-1, 0, 0))]
        assert membership.updates_newer_than_digest(theirs) == tuple(newer)
    assert len({*summaries.values()}) == len(summaries), "who knows the same tells no more"


@pytest.mark.parametrize(("alive", "doubted"), [*product(range(6), (0, 1, 4, 7))])
def test_gossip_peer_selection_is_uniform(alive, doubted):
    """Every combination of choices is tried once. Each suspected peer is contacted by some node."""
    peers = [Member(NodeId(f"n{i}"), 1, 0, ALIVE, 1) for i in range(alive)]
    peers += [Member(NodeId(f"x{i}"), 1, 0, Status(1 + i % 2), 1) for i in range(doubted)]
    choosers = max(alive + 1, doubted)
    chosen, tries = Counter[str](), choosers * max(alive, 1)
    assert len(choose_gossip_peers(peers, 0.0)) == bool(alive) + bool(doubted)
    for number in range(tries):
        chosen.update(choose_gossip_peers(peers, (number + 0.5) / tries))
    for peer in peers:
        share = 1 / alive if peer.status is ALIVE else 1 / choosers
        assert chosen[peer.node] == pytest.approx(share * tries)
