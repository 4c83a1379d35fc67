"""Ablations for adding and retiring regions."""

from functools import partial

from kvnode.coordinator import take
from kvnode.services.regions import retirement
from kvnode.services.regions.addition import RegionAddition
from kvnode.services.regions.retirement import RegionRetirement
from kvnode.state.region_states import RegionStates, ReturnStage, return_counter_name
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead

tests = collect_tests("tests/simulation/test_region_changes.py")


@instead(
    RegionStates,
    "counters_that_add",
    "the new region was needed",
    partial(tests.test_new_region_serves_nobody_and_delays_nobody_until_it_has_everything, 0),
)
def added_region_votes_at_once(self, original, region):
    """The other regions need a region as soon as it is added."""
    counters = original(self, region)
    counters[return_counter_name(region)] += ReturnStage.SERVING
    return counters


@instead(
    RegionAddition,
    "_require_waiting_nodes",
    "DID NOT RAISE",
    partial(tests.test_refused_addition_changes_nothing, 0),
)
async def region_added_without_its_nodes(self, nodes):
    """A mistyped address uses up a region's name."""


@instead(
    RegionRetirement,
    "_hand_over",
    "left too early",
    first_failing(tests.test_retirement_hands_over_what_is_still_queued, 3),
)
def region_leaves_without_a_handover(self, progress):
    """A region is released once its requests have ended."""
    return ""


@ablation(
    "released without a node", partial(tests.test_retirement_waits_for_a_write_that_one_node_has, 0)
)
def retirement_waits_for_no_peer(patch):
    """The first member ends each stage by itself."""
    patch.setattr(retirement, "_describe_wait", lambda *_: "")


@instead(
    take,
    "is_lost",
    "DocumentDeleted|deleted|void",
    partial(tests.test_secrets_and_homes_of_a_retired_region_are_taken_once, 0),
)
def retired_home_counts_as_lost(home, states):
    """The secrets of a retired region are void."""
    return home is not None and states.is_gone(home.region)
