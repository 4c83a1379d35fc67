"""A replica is a correct Paxos acceptor, on the full path and on the fast path."""

import asyncio
from unittest.mock import Mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvnode.errors import DiskLow, NotPartitionOwner, Overloaded, ReplicaFenced
from kvnode.model.codec import encode, header_of
from kvnode.model.generations import Proposal
from kvnode.model.record import Record
from kvnode.replica.votes import Vote, decode_vote
from kvnode.rpc.response_types import Objections
from kvnode.services.service import RunOutcome
from kvnode.services.vote_settler import VoteSettler
from tests.support.generations import ID, Voter, deletion_of, document
from tests.support.owners import virtually

EPOCH = 1
STEPS = ("prepare", "accept", "accept first")


def first_document(created_at_ms):
    return [(ID, encode(ID, Record(document(created_at_ms))))]


async def is_promised(voter, ballot, rank=0):
    response = await voter.call(voter.voter.prepare, ID, EPOCH, ballot, rank, None)
    return response.promised_before < ballot


async def is_granted(voter, step, ballot):
    """Send one request. Each ballot proposes its own document."""
    if step == "prepare":
        return await is_promised(voter, ballot)
    if step == "accept":
        return await voter.accept(ballot, document(ballot))
    pairs = first_document(ballot)
    return await voter.call(voter.voter.accept_for_unused_keys, EPOCH, ballot, pairs) == Objections(
        []
    )


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(STEPS), st.integers(1, 5)), max_size=8))
@example([("accept", 3), ("accept", 2), ("prepare", 3)])
@example([("prepare", 3), ("accept first", 3), ("accept first", 4), ("accept", 3)])
@virtually
async def test_voter_follows_the_rules_of_paxos_in_any_order_of_requests(requests):
    """A vote is also a promise, even if its PREPARE was lost."""
    voter, promised, vote = Voter(), 0, None
    for step, ballot in requests:
        expected = {
            "prepare": ballot > promised,
            "accept": ballot >= promised,
            "accept first": ballot > promised and vote is None,
        }[step]
        assert await is_granted(voter, step, ballot) == expected
        if expected:
            promised = ballot
            vote = vote if step == "prepare" else Vote(ballot, False, Proposal(document(ballot)))
        # A request for another key ends the claims that have timed out.
        await asyncio.sleep(1)
        await voter.prepare(0, bytes(16))
    header = vote and header_of(encode(ID, vote.proposal.record))
    assert (await voter.prepare(0)).voted_header == header
    voter.restart()
    response = await voter.prepare(0)
    assert response.promised_before >= promised
    assert (response.vote and decode_vote(ID, response.vote)) == vote


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("fault", ["fenced", "probation", "not an owner"])
@virtually
async def test_replica_that_may_lack_data_takes_no_part(step, fault):
    voter = Voter()
    if fault == "fenced":
        voter.replica.states.set_fenced(0, True)
    elif fault == "probation":
        voter.replica.states.probation.start(0)
    else:
        voter.replica.states.owns = lambda _: False
    error = NotPartitionOwner if fault == "not an owner" else ReplicaFenced
    with pytest.raises(error):
        await is_granted(voter, step, 5)
    with pytest.raises(error):
        voter.voter.accept_own_proposals(EPOCH, 5, first_document(5))
    assert voter.replica.promises.get(ID) == (0, None)


@virtually
async def test_fast_path_rejects_an_outdated_layout():
    voter = Voter()
    with pytest.raises(NotPartitionOwner):
        await voter.call(voter.voter.accept_for_unused_keys, EPOCH - 1, 5, first_document(1))


@pytest.mark.parametrize("step", STEPS[1:])
@virtually
async def test_replica_with_a_low_disk_stores_no_vote(step):
    voter = Voter()
    voter.replica.disk_low = True
    with pytest.raises(DiskLow):
        await is_granted(voter, step, 5)
    with pytest.raises(DiskLow):
        voter.voter.accept_own_proposals(EPOCH, 5, first_document(5))


@pytest.mark.parametrize("rival", [None, ("prepare", 6), ("accept", 5)])
@virtually
async def test_coordinator_votes_for_its_own_proposal_only_if_no_rival_came_between(rival):
    voter, pairs = Voter(), first_document(1)
    assert voter.voter.promise_for_unused_keys(EPOCH, 5, pairs) == []
    if rival:
        assert await is_granted(voter, *rival)
    assert voter.voter.accept_own_proposals(EPOCH, 5, pairs) == ([0] if rival else [])
    assert ((await voter.prepare(7)).voted_header == header_of(pairs[0][1])) == (not rival)


@pytest.mark.parametrize("end", ["timeout", "new record"])
@virtually
async def test_oldest_request_has_a_free_key_to_itself_for_a_while(end):
    voter = Voter()
    assert await is_promised(voter, 1, rank=5)
    assert await is_promised(voter, 2, rank=4)
    assert not await is_promised(voter, 3, rank=5)
    assert not await is_granted(voter, "accept first", 3)
    assert await is_promised(voter, 3, rank=4)
    if end == "timeout":
        await asyncio.sleep(1)
    else:
        await voter.store(deletion_of(Record(document(1)), 2))
    assert await is_promised(voter, 4, rank=5)


@virtually
async def test_new_ballot_is_above_every_ballot_seen_even_if_the_clock_is_behind():
    voter, high = Voter(), 1 << 60
    promises = voter.replica.promises
    await voter.prepare(high)
    assert high < promises.new_ballot() < promises.new_ballot()
    promises.observe(2 * high)
    promises.observe(1)
    assert promises.new_ballot() > 2 * high


@virtually
async def test_replica_stores_exactly_its_limit_of_votes(monkeypatch):
    monkeypatch.setattr("kvnode.replica.votes.OPEN_VOTES_MAX", 1)
    voter = Voter()
    assert await voter.accept(5, document(1))
    with pytest.raises(Overloaded):
        voter.replica.votes.require_space(1)


@virtually
async def test_former_owner_drops_its_votes_even_if_one_disappears_during_the_pass():
    voter, elections = Voter(), Mock()
    votes, ids = voter.replica.votes, [bytes([number]) * 16 for number in range(40)]
    for document_id in ids:
        votes.put(document_id, Vote(5, False, Proposal(document(1))).encode(document_id))
    voter.replica.states.owns = lambda _: False
    settler = VoteSettler(Mock(replica=voter.replica, rings=Mock(partitions=1)), elections)
    await asyncio.sleep(3)
    assert await settler.run_once() is RunOutcome.BUSY
    votes.drop(ids[-1])
    while await settler.run_once() is RunOutcome.BUSY:
        pass
    assert (votes.open, elections.mock_calls) == ({}, [])


@virtually
async def test_claim_times_out_although_an_earlier_claim_on_another_key_is_renewed():
    voter = Voter()
    await voter.prepare(1, bytes(16))
    assert await is_promised(voter, 1, rank=4)
    for _ in range(10):
        await asyncio.sleep(0.1)
        await voter.prepare(1, bytes(16))
    assert await is_promised(voter, 2, rank=5)
