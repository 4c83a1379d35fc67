"""Ablations for home regions, and for the stages in which a region returns."""

from functools import partial

from kvnode.coordinator import coordinator, fast_take, homes, take
from kvnode.coordinator.coordinator import Coordinator
from kvnode.coordinator.fast_take import FastTakes, _Batch
from kvnode.coordinator.take import _TakeAttempt
from kvnode.services.regions.catchup import RegionCatchUp
from kvnode.services.regions.readmission import Readmission
from kvnode.state.region_states import RegionStates, ReturnStage, return_counter_name
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead, played

tests = collect_tests("tests/simulation/test_homes.py")

_TWO_WINNERS = "I34: |'won'"
_LOST_HOME = partial(tests.test_no_take_returns_a_document_whose_home_was_declared_gone, 0)
_NO_ROUND_TRIP = tests.test_take_at_home_makes_only_the_round_trip_of_its_tombstone
_LATE_TAKE = partial(tests.test_region_serves_only_once_it_has_what_was_decided_without_it, 0)
_RETURN = first_failing(tests.test_others_serve_throughout_the_return_of_a_region, 3)


@ablation("I34: ", played("homes", gone=0, region_faults=1))
def every_region_takes_itself_for_the_home(patch):
    """A document with any home is decided in the region that receives its take."""

    def own_region(home, context):
        return home and context.node_state.region_states.own_region

    for module in (coordinator, take):
        patch.setattr(module, "deciding_region", own_region)


@ablation(_TWO_WINNERS, first_failing(tests.test_only_the_home_takes_during_a_network_partition, 2))
def batches_ignore_which_region_is_the_home(patch):
    """The fast path takes a document with any home in its own region."""
    patch.setattr(FastTakes, "_is_at_home", lambda *_: True)
    patch.setattr(_Batch, "_may_decide", lambda *_: True)


@instead(
    _TakeAttempt,
    "_choose_voters",
    _TWO_WINNERS,
    partial(tests.test_voters_are_those_of_the_generation_that_the_replicas_return, 0),
)
def voters_of_the_coordinators_record(self, found):
    """A take keeps the voters of the generation that its coordinator had."""
    if home := self._likely_home:
        self._use_voters_of(home)


@instead(take, "is_lost", "I34: ", played("homes", gone=1, region_faults=1))
def lost_home_ignored_in_random_histories(home, states):
    """The remaining regions return a document whose home was declared gone."""
    return False


@instead(take, "is_lost", _TWO_WINNERS, _LOST_HOME)
def home_is_lost_only_until_it_is_back(home, states):
    """A document can be taken again once its home has been rebuilt."""
    return home is not None and states.is_gone(home.region)


@instead(
    fast_take,
    "is_lost",
    "DID NOT RAISE",
    partial(tests.test_take_fails_if_its_home_is_declared_gone_during_the_vote, 0, is_fast=True),
)
def batch_checks_its_home_only_at_the_start(home, states):
    """The fast path returns a document although it knows that the home was declared gone."""
    return False


@instead(homes, "with_home_state", "a new document's home is lost", _LOST_HOME)
def home_state_not_recorded(encoded, state):
    """A home that was once declared gone is lost for later documents too."""
    return encoded


@instead(
    coordinator,
    "with_current_home_state",
    "a gone home was accepted",
    partial(tests.test_create_is_rejected_if_its_home_is_gone_or_unknown, 0),
)
def gone_home_accepted(record, states):
    """A create is acknowledged although no take can ever return its document."""
    return record


@instead(Coordinator, "_find_likely_home", "round trip", partial(_NO_ROUND_TRIP, 0, is_fast=False))
async def take_at_home_contacts_every_region(self, document_id, deadline_s):
    """An ordinary take starts with the first region, wherever its document's home is."""


@instead(
    _TakeAttempt,
    "_has_skipped_voters",
    "unavailable",
    partial(tests.test_voters_are_those_of_the_generation_that_the_replicas_return, 0),
)
def take_never_leaves_the_likely_home(self):
    """A take fails if its coordinator has mistaken the home."""
    return False


def _notify_nobody(patch, *modules):
    for module in modules:
        patch.setattr(module, "replicas_to_notify", lambda *_: [])


_SECOND_IS_LOST = "lost: .*, second"
_PUT_AFTER_TAKE = partial(tests.test_put_in_another_region_follows_a_take_at_home, 0, reuses=False)


@ablation(_SECOND_IS_LOST, partial(_PUT_AFTER_TAKE, is_fast=True))
def batch_at_home_leaves_other_regions_to_the_outbox(patch):
    """Another region accepts a key's next value, which the earlier take then removes."""
    _notify_nobody(patch, fast_take)


@ablation(_SECOND_IS_LOST, partial(_PUT_AFTER_TAKE, is_fast=False))
def ordinary_take_at_home_leaves_other_regions_to_the_outbox(patch):
    """Another region accepts a key's next value after a take that was not batched."""
    _notify_nobody(patch, take)


@ablation(_SECOND_IS_LOST, played("homes", transient=0))
def put_after_take_at_home_is_lost_in_random_histories(patch):
    """No take at home waits for the other regions."""
    _notify_nobody(patch, fast_take, take)


@ablation("too few replicas|can be reached", _RETURN)
def returning_region_votes_at_once(patch):
    """The other regions need a region as soon as it is declared back."""
    original = RegionStates.counters_that_declare

    def counters_that_declare(self, region, *, gone):
        counters = original(self, region, gone=gone)
        if not gone:
            counters[return_counter_name(region)] += ReturnStage.SERVING
        return counters

    patch.setattr(RegionStates, "counters_that_declare", counters_that_declare)


@instead(Readmission, "_is_rebuilt", "too few replicas|majority in every region", _RETURN)
def region_votes_before_it_is_rebuilt(self):
    """A region ends its first stage as soon as its nodes run."""
    return True


@instead(Readmission, "_has_caught_up", "DID NOT RAISE", _LATE_TAKE)
def region_serves_without_catching_up(self):
    """A region serves although it lacks the last takes that were decided without it."""
    return True


@instead(RegionStates, "_apply_stages", "DID NOT RAISE", _LATE_TAKE)
def returning_region_serves_clients(self, original):
    """A region serves clients while the others still decide without it."""
    original(self)
    self.is_own_region_returning = False


@instead(
    RegionCatchUp,
    "_update",
    "a native read",
    partial(tests.test_returning_region_serves_no_native_read, 0),
)
def returning_region_answers_alone(self, original):
    """A returning region that is cut off serves native reads, because no region is ahead."""
    original(self)
    self._states.regions_ahead = [
        region for region in self._states.regions_ahead if region in self._connected_regions
    ]


@instead(
    RegionStates,
    "_apply_stages",
    "serves no clients",
    partial(tests.test_returning_region_serves_if_no_other_is_left, 0),
)
def last_region_is_held_back(self, original):
    """A returning region serves nobody even after all the others were declared gone."""
    original(self)
    self.is_own_region_returning = self.own_region in self.returning_regions
