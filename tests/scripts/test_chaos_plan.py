"""Fault plans are determined by a seed, and never exceed what a cluster must survive."""

from inspect import getdoc
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scripts.chaos.plan import (
    DESTRUCTIVE,
    DURATION_S,
    REGION_FAULTS,
    REST_S,
    WARMUP_S,
    BadPlan,
    as_text,
    parse,
    parse_kinds,
    random_plan,
)
from scripts.scenarios.catalogue import SCENARIOS
from scripts.stage.faults import Kind

AWAY_S = 20.0
NODES = ("a1", "a2", "a3", "a4", "a5")

seeds = st.integers(0, 2**40)
counts = st.integers(3, 5)
kinds = st.lists(st.sampled_from(Kind), min_size=1, unique=True)


def drawn(seed, count=5, chosen=None):
    """Draw a plan for two minutes."""
    return random_plan(seed, NODES[:count], 120.0, chosen or list(Kind), away_s=AWAY_S)


@given(seeds, counts)
def test_same_seed_gives_the_same_plan(seed, count):
    """The plan is half of what is needed to reproduce a run."""
    assert drawn(seed, count) == drawn(seed, count)


@pytest.mark.parametrize("chosen", [[Kind.KILL, Kind.SLOW], list(DESTRUCTIVE)])
def test_different_seeds_give_different_plans(chosen):
    """Otherwise a hundred runs would test the same thing."""
    assert len({as_text(drawn(seed, chosen=chosen)) for seed in range(20)}) == 20


@given(seeds, counts, kinds)
def test_plan_has_only_requested_fault_kinds_in_time_order(seed, count, chosen):
    """No fault happens during the warm-up, before there is data to lose."""
    plan = drawn(seed, count, chosen)
    assert {fault.kind for fault in plan} <= set(chosen)
    assert plan == sorted(plan, key=lambda fault: fault.at_s)
    assert all(fault.at_s >= WARMUP_S for fault in plan)


@given(seeds, counts)
def test_transient_faults_on_a_node_are_spaced_apart(seed, count):
    """Otherwise a node could be down for so long that the others continue without it."""
    plan = [fault for fault in drawn(seed, count) if fault.kind not in DESTRUCTIVE]
    for node in NODES[:count]:
        struck = [one for one in plan if node in one.nodes or one.kind is Kind.HALVES]
        for earlier, later in pairwise(struck):
            assert later.at_s >= earlier.at_s + earlier.lasts_s + REST_S - 0.2
        assert all(one.lasts_s <= DURATION_S[1] for one in struck)


@given(seeds, counts)
def test_destructive_faults_never_overlap(seed, count):
    """At most one of N copies is destroyed until the cluster has healed."""
    plan = [fault for fault in drawn(seed, count) if fault.kind in DESTRUCTIVE]
    for earlier, later in pairwise(plan):
        assert later.at_s > earlier.at_s + earlier.lasts_s
    assert all(len(fault.nodes) == 1 for fault in plan)


@given(seeds, counts)
def test_plan_opens_with_a_slow_disk_and_no_other_fault(seed, count):
    """Otherwise a run would seldom require a slow replica to stop answering alone."""
    first, second, *_ = drawn(seed, count)
    assert first.kind is Kind.SLOW_DISK
    assert second.at_s > first.at_s + first.lasts_s


@pytest.mark.parametrize("kind", Kind)
def test_every_kind_of_fault_is_described_in_words(kind):
    fault, *_ = random_plan(0, ("a1", "a2", "b1", "b2"), 120.0, [kind], away_s=AWAY_S)
    assert fault.nodes[0] in fault.describe() or kind in (Kind.RESTART_ALL, *REGION_FAULTS)


@given(seeds, counts)
def test_plan_round_trips_through_text(seed, count):
    """So a plan in a report can be replayed."""
    plan = drawn(seed, count)
    assert parse(as_text(plan), NODES[:count]) == plan


@given(seeds, st.sampled_from(["ab", "abc"]))
def test_region_faults_hit_an_entire_region_and_need_multiple_regions(seed, regions):
    """Such a plan round-trips through text. With one region, there would be no link to cut."""
    nodes = [f"{region}{number}" for region in regions for number in (1, 2, 3)]
    plan = random_plan(seed, nodes, 60.0, REGION_FAULTS, away_s=AWAY_S)
    assert plan
    for fault in plan:
        assert list(fault.nodes) in [nodes[start : start + 3] for start in range(0, len(nodes), 3)]
    assert parse(as_text(plan), nodes) == plan
    assert random_plan(seed, NODES, 60.0, REGION_FAULTS, away_s=AWAY_S) == []


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[[fault]]", "missing"),
        ("fault = 1", "Expected"),
        ("[[fault]\n", "is not valid"),
        ('[[fault]]\nat_s = 1\nkind = "burn"\nnodes = ["a1"]\nlasts_s = 1', "burn"),
        ('[[fault]]\nat_s = 1\nkind = "kill"\nnodes = ["a9"]\nlasts_s = 1', "a9"),
        ('[[fault]]\nat_s = 1\nkind = "kill"\nnodes = []\nlasts_s = 1', "too few"),
        ('[[fault]]\nat_s = 1\nkind = "one-way"\nnodes = ["a1"]\nlasts_s = 1', "too few"),
        ('[[fault]]\nat_s = 1\nkind = "restart-all"\nnodes = ["a1"]\nlasts_s = 1', "too few"),
        ('[[fault]]\nat_s = 1\nkind = "cut-region"\nnodes = ["a1"]\nlasts_s = 1', "too few"),
    ],
)
def test_rejects_invalid_plan(text, says):
    """The error says what is wrong, and comes before a cluster is created."""
    with pytest.raises(BadPlan, match=says):
        parse(text, NODES)


def test_fault_kinds_are_parsed_by_name():
    """``partition`` selects all faults that cut links."""
    cuts = [Kind.ISOLATE, Kind.HALVES, Kind.ONE_WAY, Kind.FLAP, Kind.CUT_REGION]
    assert parse_kinds("kill, partition,kill") == [Kind.KILL, *cuts]
    with pytest.raises(BadPlan, match="burn"):
        parse_kinds("burn")


def test_every_scenario_documents_its_steps_and_expected_result():
    """The docstring is all that users see before a scenario runs."""
    for scenario, _ in SCENARIOS.values():
        told = getdoc(scenario) or ""
        assert told.partition("\n")[0].endswith("."), scenario
        assert "Expected: " in told, scenario
