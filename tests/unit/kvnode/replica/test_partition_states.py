"""A replica's rights match the table in ``kvnode.replica.partition_states``."""

from itertools import combinations
from math import inf

import pytest

from kvnode.replica import partition_states
from kvnode.replica.pauses import PAUSE_MIN_S
from tests.support.owners import LoopClock
from tests.support.replicas import memory_engine, new_replica, node_state_of
from tests.support.tables import table_in

TABLE = table_in(partition_states.__doc__)
CHECKS = {
    "write": "accepts_writes",
    "read": "may_read",
    "answer alone": "may_answer_alone",
    "vote": "may_vote",
}
#: How a replica enters each state of the table.
ENTER = {
    "behind": lambda replica: setattr(replica.states, "behind", frozenset({0})),
    "aside": lambda replica: replica.states.step_aside(),
    "region behind": lambda replica: setattr(replica.states, "regions_ahead", ["b"]),
    "wrong clock": lambda replica: setattr(node_state_of(replica).clock_guard, "is_wrong", True),
    "closed": lambda replica: setattr(replica.states, "closed_reason", lambda: "it is behind"),
    "region closed": lambda replica: setattr(replica.states, "is_region_closed", True),
    "not read from": lambda replica: setattr(replica.states, "is_read_target", lambda _: False),
    "on probation": lambda replica: replica.states.probation.start(0),
    "without lease": lambda replica: setattr(replica.states, "leased_until_s", [-inf]),
    "fenced": lambda replica: replica.states.set_fenced(0, True),
}


def allowed_in(state):
    return {right for right in CHECKS if TABLE[state][right].startswith("yes")}


def rights_of(replica):
    return {right for right, check in CHECKS.items() if getattr(replica.states, check)(0)}


def needs_no_peer(states):
    """The decision of the general path of reads, which ``may_answer_alone`` has inline."""
    is_confirmed = states.read_caveat(0) or states.regions_to_consult()
    return states.may_read_for_clients(0) and not is_confirmed


def test_every_state_of_the_table_is_tested():
    assert [*TABLE] == ["current", *ENTER]


@pytest.mark.parametrize("count", range(1, len(ENTER) + 1))
async def test_replica_in_several_states_has_the_restrictions_of_them_all(count):
    """The rights are queried before each change, so a cached right would be stale."""
    for states in combinations(ENTER, count):
        replica, expected = new_replica(memory_engine(), LoopClock()), allowed_in("current")
        assert rights_of(replica) == expected
        for state in states:
            ENTER[state](replica)
            expected &= allowed_in(state)
            assert rights_of(replica) == expected, states
            assert ("answer alone" in expected) == needs_no_peer(replica.states), states


async def test_node_has_no_rights_in_a_partition_that_it_does_not_own():
    assert rights_of(new_replica(memory_engine(), LoopClock(), owned=lambda _: False)) == set()


@pytest.mark.parametrize("state", ["behind", "region behind"])
async def test_first_read_after_a_pause_sees_the_state_that_the_pause_causes(state):
    clock, slept_s = LoopClock(), 0.0
    clock.monotonic_with_suspend_s = lambda: slept_s
    replica = new_replica(memory_engine(), clock)
    replica.states.pauses.watch_for_pauses(lambda _: ENTER[state](replica))
    assert replica.states.may_answer_alone(0)
    slept_s += PAUSE_MIN_S
    assert not replica.states.may_answer_alone(0)
