"""The regions' states follow from counters, in whatever order those arrive."""

from hypothesis import given
from hypothesis import strategies as st

from kvnode.state.region_states import RegionStates, ReturnStage, return_counter_name
from kvnode.views.regions import RetirementStage
from tests.support.handcranked import HandCrankedLoop
from tests.support.replicas import memory_engine

_STEPS = st.lists(st.sampled_from(["advance", "cancel", "gone", "back", "rebuilt"]), max_size=12)


def _states(engine=None):
    return RegionStates(engine or memory_engine(HandCrankedLoop()), "a", ["b", "c"])


def _decide(states, step):
    """Return the counters with which a node would take a step for region b, if it may."""
    stage, stages = states.retirement_stage_of("b"), [*RetirementStage]
    if step == "advance" and stage is not RetirementStage.LEFT:
        return states.counters_for_stage("b", stages[stages.index(stage) + 1])
    if states.is_released("b"):
        return {}
    if step == "cancel":
        return states.counters_for_stage("b", RetirementStage.NONE)
    if step in ("gone", "back") and states.is_gone("b") != (step == "gone"):
        return states.counters_that_declare("b", gone=step == "gone")
    if step == "rebuilt" and "b" in states.returning_regions:
        return {return_counter_name("b"): states.return_counter_of("b") + 1}
    return {}


def _summary(states):
    return (
        *(states.retirement_stage_of("b"), states.return_stage_of("b"), states.is_gone("b")),
        *(states.other_voting_regions, states.successors_of("a"), states.has_retired("b")),
    )


@given(_STEPS, st.randoms(use_true_random=False))
def test_counters_may_arrive_in_any_order_and_twice(steps, chance):
    decider, learner, messages = _states(), _states(), []
    for step in steps:
        messages.append(counters := _decide(decider, step))
        decider.merge(counters)
    for counters in chance.sample(messages * 2, 2 * len(messages)):
        learner.merge(counters)
    assert _summary(learner) == _summary(decider)


@given(_STEPS)
def test_region_votes_only_while_it_is_rebuilt_and_not_released(steps):
    states, was_released = _states(), False
    for step in steps:
        states.merge(_decide(states, step))
        assert states.is_released("b") >= was_released
        was_released = states.is_released("b")
        is_rebuilt = states.return_stage_of("b") is not ReturnStage.REBUILDING
        is_member = not (was_released or states.is_gone("b"))
        assert ("b" in states.other_voting_regions) == (is_rebuilt and is_member)


def test_added_region_is_outside_until_it_is_listed_and_then_rebuilds():
    old = RegionStates(memory_engine(HandCrankedLoop()), "a", [])
    new = RegionStates(memory_engine(HandCrankedLoop()), "b", ["a"], is_founder=False)
    assert new.is_outside
    assert new.is_own_region_closed
    new.merge(old.counters_that_add("b"))
    assert not new.is_outside
    assert new.is_being_added("b")
    assert new.describe_own_problem() == "region b is being rebuilt"
