"""Quorum counting matches a reference, and at most one create is ever elected for a key."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvnode.coordinator.format5.election import (
    election_verdict,
    hold_election,
    hold_election_in_each_region,
)
from kvnode.coordinator.quorum import QuorumState, ReadTally, WriteTally
from kvnode.errors import Overloaded, Unavailable
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record
from kvnode.rpc.connection import RpcFailure
from kvnode.runtime.system import SystemClock
from kvnode.store import CoordinatorCounts
from kvnode.topology.ids import NodeId
from kvnode.topology.ring import MovingPartitionOwners, Ring
from tests.support.rings import rings_with

NODES = [NodeId(f"n{i}") for i in range(4)]

#: The outcome of one request: (node, "hint" | "copy" | "lost").
write_replies = st.lists(
    st.tuples(st.sampled_from(NODES), st.sampled_from(["copy", "hint", "lost"])), max_size=7
)
read_replies = st.lists(st.sampled_from(["found", "absent", "unknown"]), max_size=6)


def write_verdict(required, asked, replies):
    """Reference implementation of rules 2 and 3, which recounts all responses."""
    nodes = {node for node, reply in replies if reply != "lost"}
    if len(nodes) >= required:
        return QuorumState.REACHED
    if len(nodes) + asked - len(replies) < required:
        return QuorumState.LOST
    return QuorumState.PENDING


def read_verdict(required, copies, queryable_count, replies, straggler_wait_expired):
    """Reference implementation of rule 4, which recounts all responses."""
    found = [reply for reply in replies if reply == "found"]
    absent = replies.count("absent")
    answered = len(found) + absent
    still_open = queryable_count - len(replies)
    if found and answered >= required:
        return QuorumState.REACHED
    if (
        not found
        and absent >= required
        and absent > copies / 2
        and (straggler_wait_expired or not still_open)
    ):
        return QuorumState.REACHED
    if still_open == 0 or answered + still_open < required:
        return QuorumState.LOST
    return QuorumState.PENDING


def first_decision(verdicts):
    """Rule 1: the first verdict other than PENDING is final."""
    return next((one for one in verdicts if one is not QuorumState.PENDING), QuorumState.PENDING)


def feed(tally, node, reply):
    if reply == "lost":
        tally.fail(maybe_stored=True)
    else:
        tally.acknowledge(node, hint=reply == "hint")


@given(st.integers(1, 4), write_replies)
def test_write_ack_counting_matches_a_reference_implementation(required, replies):
    """A write needs W distinct nodes, whatever their roles and however often they respond."""
    tally, roles = WriteTally(required), {}
    for _ in replies:
        tally.add_pending()
    for count, (node, reply) in enumerate(replies, start=1):
        feed(tally, node, reply)
        if reply != "lost":
            roles.setdefault(node, reply)
        assert tally.verdict is write_verdict(required, len(replies), replies[:count])
    assert tally.pending_count == 0
    assert tally.maybe_stored_count == [reply for _, reply in replies].count("lost")
    # A coordinator that holds a replica and a hint is one disk, not two.
    assert tally.acked_by == list(roles)
    assert (tally.acked, tally.hint_count) == (len(roles), list(roles.values()).count("hint"))


@given(st.integers(1, 3), st.integers(1, 5), read_replies, st.integers(0, 7))
@example(2, 3, ["unknown", "unknown", "found"], 7)
def test_read_response_counting_matches_a_reference_implementation(
    required, copies, replies, patience
):
    queryable_count = max(len(replies), required)
    tally = ReadTally(required, copies, queryable_count)
    references = [read_verdict(required, copies, queryable_count, [], False)]
    assert tally.verdict is references[0]
    for count, reply in enumerate(replies, start=1):
        straggler_wait_expired = tally.straggler_wait_expired = count >= patience
        if reply == "found":
            tally.add_found()
        elif reply == "absent":
            tally.add_absent()
        else:
            tally.fail()
        references.append(
            read_verdict(required, copies, queryable_count, replies[:count], straggler_wait_expired)
        )
        assert tally.verdict is first_decision(references)


BODIES = [b"a" * 16, b"b" * 16, b"c" * 16]
ID = bytes(16)

elections = st.lists(st.sampled_from(BODIES), min_size=1, max_size=7)


@given(elections, st.data())
def test_conflicting_creates_never_both_win_with_any_subset_of_votes(votes, data):
    """Rule 3 and the majority rule must agree on the winner, whichever votes each has seen."""
    winners = set()
    for body in BODIES:
        seen = data.draw(st.lists(st.sampled_from(range(len(votes))), unique=True))
        if (
            election_verdict(body, [votes[voter] for voter in seen], len(votes))
            is QuorumState.REACHED
        ):
            winners.add(body)
    assert len(winners) <= 1


@given(elections, st.randoms(use_true_random=False))
def test_election_has_one_winner_once_all_votes_are_in_whatever_their_order(votes, rng):
    """A create that got no vote always loses."""
    arrived = votes[:]
    rng.shuffle(arrived)
    claims = [election_verdict(body, arrived, len(votes)) for body in BODIES]
    assert claims == [election_verdict(body, votes, len(votes)) for body in BODIES]
    assert claims.count(QuorumState.REACHED) == 1
    assert claims.count(QuorumState.PENDING) == 0
    # Nodes of other releases must pick the same winner.
    most = max(map(votes.count, votes))
    assert claims.index(QuorumState.REACHED) == [votes.count(body) for body in BODIES].index(most)


@given(elections, st.sampled_from(BODIES))
def test_election_result_does_not_change_with_later_votes(votes, body):
    """A coordinator may act on the first decision."""
    claims = [election_verdict(body, votes[:seen], len(votes)) for seen in range(len(votes) + 1)]
    decided = [claim for claim in claims if claim is not QuorumState.PENDING]
    assert len(set(decided)) == 1
    assert claims == [QuorumState.PENDING] * (len(claims) - len(decided)) + decided


class Voters:
    """The primaries of one key, as an election sees them, without a network."""

    own_error = None

    def __init__(self):
        self.loop = asyncio.get_running_loop()
        self.node = NodeId("a1")
        self.clock = SystemClock()
        self.counts = CoordinatorCounts()
        self.replica, self.node_state = self, SimpleNamespace(format=None)
        self.peers = SimpleNamespace(request=self.request, connected=lambda _: True)
        self.assume_voter_down_until_s = -1.0
        self.waiting = []

    def request(self, _node, _op, *rest):
        """Queue a vote request to another primary. The test responds through ``waiting``."""
        self.waiting.append(rest[-1])

    def vote_on_idempotency_key(self, _id, _body, done):
        if self.own_error is not None:
            raise self.own_error
        self.waiting.append(lambda outcome: done(*outcome))


@pytest.fixture(autouse=True)
def _local_replica_is_its_own_voter(monkeypatch):
    monkeypatch.setattr("kvnode.coordinator.format5.election.Format5Voter", lambda voter, _: voter)


OWNERS = NodeId("a1"), NodeId("a2"), NodeId("a3")
RING = Ring(1, 1, 3, (OWNERS,))


async def election(*, ring=RING, deadline_s=60.0, own_error=None):
    """Start an election, and return its pending result once all primaries were asked."""
    voters = Voters()
    voters.own_error = own_error
    deadline_s += voters.clock.monotonic_s()
    answer = asyncio.ensure_future(hold_election(voters, ring, ID, BODIES[0], deadline_s))
    await asyncio.sleep(0)
    return answer, voters


LOST = RpcFailure("unreachable", "", may_have_executed=False)


async def test_election_finishes_once_a_majority_agrees():
    """The election does not wait for the slowest replica."""
    answer, voters = await election()
    voters.waiting[0]([BODIES[0], None])
    assert not answer.done()
    voters.waiting[2]([BODIES[0], None])
    assert await answer is None
    voters.waiting[1](LOST)
    assert all(timer.cancelled() for timer in voters.loop._scheduled)


async def test_tied_vote_between_creates_gets_a_winner_only_if_the_partition_is_not_moving(
    monkeypatch,
):
    """Rule 3: a replica that takes over the partition later was not asked to vote."""
    monkeypatch.setattr("kvnode.coordinator.format5.election._request_first_vote", AsyncMock())
    for moved in (None, 1, 0):
        moves = {} if moved is None else {moved: MovingPartitionOwners(OWNERS, ())}
        answer, voters = await election(ring=Ring(1, 2, 3, (OWNERS, OWNERS), moves))
        for body, vote in zip(BODIES, voters.waiting, strict=True):
            vote([body, None])
        if moved != 0:
            assert await answer is None
    with pytest.raises(Unavailable, match="3 of 3 replicas voted"):
        await answer


async def test_election_ends_as_soon_as_a_replica_reports_an_existing_record():
    """That record won an earlier election, so it holds the key whatever the other votes are."""
    held = Record(Create(b"x", 1, 0, b"c" * 32, BODIES[1]))
    answer, voters = await election()
    voters.waiting[1]([BODIES[1], encode(ID, held)])
    assert await answer == held


async def test_vote_with_a_corrupt_record_does_not_count():
    """The replica may have lost more than this record."""
    answer, voters = await election()
    voters.waiting[0]([BODIES[0], None])
    voters.waiting[1]([BODIES[0], b"damaged"])
    assert not answer.done()
    voters.waiting[2](LOST)
    with pytest.raises(Unavailable, match="1 of 3 replicas voted"):
        await answer


async def test_split_vote_with_an_unresponsive_third_replica_is_undecided():
    """The third vote could go either way, so nothing is stored and the client may retry."""
    answer, voters = await election(deadline_s=0.0)
    voters.waiting[0]([BODIES[0], None])
    voters.waiting[1]([BODIES[1], None])
    with pytest.raises(Unavailable, match="no response in time") as caught:
        await answer
    assert (caught.value.acked, caught.value.required) == (2, 2)
    assert caught.value.outcome == "not_applied"
    voters.waiting[2]([BODIES[0], None])  # too late to change the result


async def test_peers_are_asked_to_vote_even_if_the_local_replica_fails():
    """The local failure must not end the election before the other requests are sent."""
    answer, voters = await election(own_error=Overloaded("the disk does not keep up"))
    assert not answer.done()
    assert len(voters.waiting) == 2
    for vote in voters.waiting:
        vote(LOST)
    with pytest.raises(Unavailable):
        await answer


async def test_cross_region_election_visits_regions_in_order_and_skips_those_declared_gone():
    """A region that was declared gone has no vote, but the regions after it still vote."""
    voters = Voters()
    voters.node = NodeId("b1")
    voters.rings = rings_with(
        {region: [tuple(NodeId(f"{region}{n}") for n in (1, 2, 3))] for region in "abc"}
    )
    voters.node_state.region_states = SimpleNamespace(is_gone=lambda region: region == "a")
    until_s = voters.clock.monotonic_s() + 60
    for held in (None, Record(Create(b"x", 1, 0, b"c" * 32, BODIES[0]))):
        elected = asyncio.ensure_future(
            hold_election_in_each_region(voters, ID, BODIES[0], until_s)
        )
        for region in ("b", "c")[: 1 if held else 2]:
            await asyncio.sleep(0)
            assert not elected.done(), f"{region} has yet to vote"
            assert len(voters.waiting) == 3
            for answer in voters.waiting:
                answer([BODIES[0], held and encode(ID, held)])
            voters.waiting.clear()
        assert await elected == held, "a document that one has ends it"
