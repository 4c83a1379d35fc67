"""Every combination of responses to a take, compared with the rules in plain arithmetic."""

from itertools import permutations, product

import pytest
from msgspec.structs import replace

from kvnode.coordinator.take_tally import ReplicaState, TakeTally, Verdict, erasure_of
from kvnode.coordinator.voters import Electorate, RegionVoters
from kvnode.errors import WriteTimeout
from kvnode.model.attributes import with_traces
from kvnode.model.endings import UNKNOWN_ENDING, Cause, Ending, Trace, encode_traces
from kvnode.model.record import Create, Record, Tombstone
from kvnode.model.repeats import tag_of_take
from kvnode.topology.ids import id_from_idempotency_key

NOW_MS = 10_000
NODES = ("n1", "n2", "n3", "n4")
#: Each electorate has its majority spelled out. A node outside it responds too, and never counts.
ELECTORATES = {
    "one replica": ([(NODES[:1], 1)], lambda nodes: "n1" in nodes),
    "three replicas": ([(NODES[:3], 2)], lambda nodes: len(nodes - {"n4"}) >= 2),
    "moving partition": ([(NODES, 3)], lambda nodes: len(nodes) >= 3),
    "two regions": (
        [(NODES[:3], 2), (NODES[3:], 1)],
        lambda nodes: "n4" in nodes and len(nodes) >= 3,
    ),
}
each_electorate = pytest.mark.parametrize("name", ELECTORATES)
#: The responses to a batch of two documents. A tuple has the positions of the objections.
RESPONSES = ("pending", "failed", (), (0,), (1,), (0, 1))

_TRACES = encode_traces([Trace(tag=tag_of_take("nonce"), at_ms=1, generation=0)])
ERASURE = Record(
    tombstone=Tombstone(
        NOW_MS, 2 * NOW_MS, erased=True, ending=Ending(Cause.TAKEN, NOW_MS, _TRACES)
    )
)
LIVE = Record(Create(b"value", 2, NOW_MS + 1, bytes(32), bytes(16), generation=1))
EXPIRED = Record(replace(LIVE.create, expires_at_ms=NOW_MS))
DELETED = Record(LIVE.create, Tombstone(3, 2 * NOW_MS).naming(LIVE))
AFTER_THIS_TAKE = Record(replace(LIVE.create, attributes=with_traces(b"", _TRACES)))


def electorate(name="three replicas"):
    groups, _ = ELECTORATES[name]
    return Electorate([RegionVoters("ab"[at], 1, *group) for at, group in enumerate(groups)])


def is_majority(name, nodes):
    return ELECTORATES[name][1](set(nodes))


def combinations_of(responses):
    for chosen in product(responses, repeat=len(NODES)):
        yield dict(zip(NODES, chosen, strict=True))


def nodes_with(responses, *wanted):
    return [node for node, response in responses.items() if response in wanted]


def after_reservations(responses, name="three replicas"):
    tally = TakeTally(electorate(name), NODES)
    for node, response in responses.items():
        if response == "failed":
            tally.set_state(node, ReplicaState.MAYBE_RESERVED)
        elif response != "pending":
            tally.set_state(node, ReplicaState.RESERVED, response)
    return tally


def after_votes(responses, name="three replicas"):
    tally = after_reservations(dict.fromkeys(NODES, ()), name)
    tally.open_vote(NODES)
    for node, response in responses.items():
        if response == "failed":
            tally.abstain(node)
        elif response != "pending":
            tally.vote(node, response)
    return tally


@each_electorate
def test_every_combination_of_states_in_the_first_phase(name):
    state = ReplicaState
    for states in combinations_of(ReplicaState):
        tally = TakeTally(electorate(name))
        for pair in states.items():
            tally.set_state(*pair)
        is_reserved = is_majority(name, nodes_with(states, state.RESERVED))
        has_all = not nodes_with(states, state.RESERVING)
        assert tally.is_reserved == is_reserved
        decided = [*map(tally.is_reservation_decided, (None, LIVE, DELETED))]
        assert decided == [has_all, has_all or is_reserved, has_all or is_reserved], states
        holding = state.RESERVING, state.RESERVED, state.MAYBE_RESERVED, state.BUSY
        holders = nodes_with(states, *holding)
        assert tally.possible_holders() == holders


@each_electorate
def test_document_of_a_batch_is_erased_only_with_a_majority_and_no_objection(name):
    for responses, position in product(combinations_of(RESPONSES), (0, 1)):
        granted = nodes_with(responses, (), (1 - position,))
        may_erase = is_majority(name, granted) and not nodes_with(responses, (position,), (0, 1))
        verdict = after_reservations(responses, name).verdict(position, LIVE, ERASURE, NOW_MS, 1)
        assert verdict is (Verdict.ERASE if may_erase else Verdict.NOT_RESERVED), responses


@pytest.mark.parametrize(
    ("grants", "remaining_s", "if_live"),
    [
        (2, 0.001, Verdict.ERASE),
        (2, 0, Verdict.TOO_LATE),
        (1, 0.001, Verdict.NOT_RESERVED),
        (1, 0, Verdict.NOT_RESERVED),
    ],
)
def test_verdict_for_every_kind_of_record(grants, remaining_s, if_live):
    tally = after_reservations(dict.fromkeys(NODES[:grants], ()))
    records = LIVE, AFTER_THIS_TAKE, None, EXPIRED, DELETED
    verdicts = [tally.verdict(0, found, ERASURE, NOW_MS, remaining_s) for found in records]
    assert verdicts == [if_live, Verdict.REPEATED, *[Verdict.NOT_LIVE] * 3]


def test_reservations_are_counted_again_for_another_electorate():
    for before, after in permutations(ELECTORATES, 2):
        for responses in combinations_of(["pending", ()]):
            tally = after_reservations(responses, before)
            tally.set_electorate(electorate(after))
            assert tally.is_reserved == is_majority(after, nodes_with(responses, ()))


@each_electorate
def test_every_combination_of_votes_for_a_batch(name):
    """No replica can object to the third document."""
    for responses in combinations_of(RESPONSES):
        tally, pending = after_votes(responses, name), nodes_with(responses, "pending")
        supporting = [(), (1,)], [(), (0,)], RESPONSES[2:]
        votes = [nodes_with(responses, *each) for each in supporting]
        winners = [is_majority(name, nodes) for nodes in votes]
        at_best = [is_majority(name, nodes + pending) for nodes in votes]
        assert tally.is_vote_decided() == (winners == at_best), responses
        tally.close_vote(1)
        assert [*map(tally.has_won, range(3))] == winners, responses
        for node in pending:
            tally.vote(node)
        assert [*map(tally.has_won, range(3))] == winners, "a late vote has counted"


@pytest.mark.parametrize(
    ("votes", "remaining_s", "has_lost_home"), [*product((1, 2), (-0.001, 0), (False, True))]
)
def test_take_succeeds_only_with_a_majority_in_time_and_its_home(votes, remaining_s, has_lost_home):
    tally = after_votes(dict.fromkeys(NODES[:votes], ()) | {"n3": (0,)})
    tally.close_vote(remaining_s)
    failures = {
        "may or may not have been erased; region a reached 1 of 2": votes < 2,
        "passed its deadline": remaining_s < 0,
        "declared gone": has_lost_home,
    }
    if message := next(filter(failures.get, failures), None):
        with pytest.raises(WriteTimeout, match=message):
            tally.require_win(0, has_lost_home=has_lost_home)
    else:
        assert [*tally.require_win(0, has_lost_home=False)] == ["n1", "n2"]


def test_repeated_response_counts_once():
    tally = after_reservations({"n1": ()})
    tally.set_state("n1", ReplicaState.RESERVED)
    assert not tally.is_reserved
    tally = after_votes({"n1": ()})
    tally.vote("n1")
    tally.close_vote(1)
    assert not tally.has_won(0)


def test_late_reservation_is_no_vote_and_errors_name_a_replica_on_probation():
    tally = after_reservations({"n1": (), "n2": ()})
    tally.set_state("n4", ReplicaState.REFUSED)
    tally.open_vote(tally.possible_holders())
    tally.vote("n1")
    tally.set_state("n3", ReplicaState.RESERVED)
    assert (tally.pending_voters, tally.nodes(ReplicaState.RESERVED)) == (
        {"n2", "n3"},
        ["n1", "n2"],
    )
    tally.close_vote(1)
    with pytest.raises(WriteTimeout, match=r"reached 1 of 2.*n4"):
        tally.require_win(0, has_lost_home=False)


@pytest.mark.parametrize(("has_key", "is_home_lost"), [*product((False, True), repeat=2)])
def test_tombstone_names_a_keys_generation_and_claims_no_take_without_a_home(has_key, is_home_lost):
    document_id = id_from_idempotency_key(bytes(16), "", "key") if has_key else bytes(16)
    tombstone = erasure_of(document_id, LIVE, ERASURE, is_home_lost=is_home_lost).tombstone
    assert tombstone.generation == has_key
    assert tombstone.ending.cause is (UNKNOWN_ENDING.cause if is_home_lost else Cause.TAKEN)
