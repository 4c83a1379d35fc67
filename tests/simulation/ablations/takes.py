"""Ablations for takes (read-once).

Each leads to two winners, or to none where one is guaranteed.
"""

from functools import partial

import pytest

from kvnode import client
from kvnode.capacity.capacity import Capacity
from kvnode.coordinator import fast_take, take
from kvnode.coordinator.coordinator import Coordinator
from kvnode.coordinator.take import _TakeAttempt
from kvnode.coordinator.take_tally import TakeTally
from kvnode.coordinator.voters import Electorate
from kvnode.replica.probation import Probation
from kvnode.replica.reservations import TakeReservations
from kvnode.services.repair import probation
from kvnode.services.repair.probation import ProbationReview
from tests.simulation.ablations import (
    ablation,
    collect_tests,
    first_failing,
    instead,
    played,
    trusting_replicas,
)
from tests.support import capacity

test_memory_shortage = collect_tests("tests/simulation/test_memory_shortage.py")
test_take_edge_cases = collect_tests("tests/simulation/test_take_edge_cases.py")
test_takes = collect_tests("tests/simulation/test_takes.py")
test_write_batches = collect_tests("tests/simulation/test_write_batches.py")


_TWO_WINNERS = "I34: |'won'"
_RESTORED = (
    test_takes.test_second_take_request_fails_even_if_a_replica_was_rebuilt_from_a_stale_peer
)
_REBUILT = partial(_RESTORED, 0, loss="disk")


def _played(test):
    return first_failing(test, 2)


_TOMBSTONE_FIRST = _played(
    test_takes.test_take_request_returns_the_document_even_if_a_tombstone_arrives_while_it_runs
)


def _always_vote(self, document_id, token, tombstone):
    return True


def _without_fast_path(check):
    """Return a check in which every take is an ordinary one."""

    def ordinary():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fast_take.FastTakes, "applies", lambda *_: False)
            check()

    return ordinary


@ablation(
    "wrong outcomes|I18",
    _played(test_takes.test_each_take_of_a_batch_has_its_own_outcome),
)
def objections_to_a_batch_ignored(patch):
    """A response to a batch counts for all of its documents."""
    set_state, vote = TakeTally.set_state, TakeTally.vote
    patch.setattr(TakeTally, "set_state", lambda *arguments: set_state(*arguments[:3]))
    patch.setattr(TakeTally, "vote", lambda *arguments: vote(*arguments[:2]))


@instead(
    fast_take._Batch,
    "_on_votes",
    "no hint",
    _played(
        partial(
            test_takes.test_take_leaves_a_hint_for_a_replica_that_did_not_store_the_tombstone,
            is_killed=False,
        )
    ),
)
def withheld_vote_counts_as_stored(self, write, peer, target, outcome):
    """Any response to the request for votes acknowledges the tombstones."""
    write.on_replica_response(target, {})
    self._count_votes(peer, outcome)


@ablation(
    _TWO_WINNERS,
    _played(test_takes.test_take_request_fails_until_an_unreachable_region_is_declared_gone),
)
def batched_takes_in_one_region(patch):
    """A batch of takes needs a majority in its own region only, even without a home."""
    patch.setattr(fast_take.FastTakes, "_is_at_home", lambda *_: True)
    patch.setattr(fast_take._Batch, "_may_decide", lambda *_: True)


@ablation("I34: ", played("histories"))
def reservations_not_exclusive(patch):
    """An owner reserves for, and votes for, every take that arrives before the tombstone."""
    patch.setattr(TakeReservations, "_reservation_token", lambda *_: None)
    patch.setattr(TakeReservations, "_vote", _always_vote)


@ablation(
    "'unknown'|I34: ",
    _played(test_takes.test_only_one_take_request_succeeds_even_if_a_restart_loses_its_reservation),
)
def votes_without_a_reservation(patch):
    """An owner votes for a take whose reservation it has lost."""
    patch.setattr(TakeReservations, "_vote", _always_vote)


@instead(
    TakeReservations,
    "store_tombstone_and_vote",
    "'unknown' == 'won'",
    _without_fast_path(_TOMBSTONE_FIRST),
)
def vote_requires_the_first_tombstone(self, original, document_id, token, tombstone, done):
    """An owner votes only if CONSUME itself brings its first tombstone."""
    is_first = not self._is_deleted(document_id, tombstone)
    original(self, document_id, token, tombstone, lambda vote: done(vote and is_first))


@ablation(
    _TWO_WINNERS,
    trusting_replicas(
        _played(
            test_takes.test_replica_that_missed_a_take_request_does_not_return_the_document_again
        ),
    ),
)
def one_vote_wins(patch):
    """A take wins with the first replica's vote instead of a majority."""
    patch.setattr(Electorate, "is_majority", lambda self, nodes: bool(nodes))


@instead(
    take,
    "electorate_of",
    _TWO_WINNERS,
    _played(test_takes.test_take_request_fails_until_an_unreachable_region_is_declared_gone),
)
def takes_in_one_region(original, context, document_id, *, is_global):
    """A take needs a majority in its own region only."""
    return original(context, document_id, is_global=False)


@instead(
    take,
    "electorate_of",
    _TWO_WINNERS,
    _played(test_takes.test_take_request_fails_if_the_network_splits_in_half_during_rebalancing),
)
def no_extra_vote_while_owners_change(original, context, document_id, *, is_global):
    """Two of the four holders of a moving partition are a majority."""
    regions = original(context, document_id, is_global=is_global).regions
    return Electorate([voters._replace(required_votes=2) for voters in regions])


@instead(
    TakeReservations,
    "reserve",
    _TWO_WINNERS,
    _played(
        test_takes.test_replicas_reject_a_take_request_if_its_coordinator_has_an_outdated_layout
    ),
)
def outdated_layouts_accepted(self, original, document_id, token, _, *rest):
    """A coordinator in another region may count votes by any earlier layout."""
    return original(self, document_id, token, self._get_layout_epoch(), *rest)


@instead(Probation, "start", _TWO_WINNERS, _REBUILT)
def rebuilt_disks_vote_at_once(self, partition):
    """A replica votes as soon as it is rebuilt from any one co-owner."""


@instead(Probation, "load_from_disk", _TWO_WINNERS, _REBUILT)
def probation_ends_with_a_restart(self):
    """Probation is kept in memory only."""


@instead(ProbationReview, "_missing_repairs", _TWO_WINNERS, _REBUILT)
def probation_ends_without_repairs(self, region, partition):
    """Probation ends after a fixed time, even if no repair has completed."""
    return []


@ablation(
    _TWO_WINNERS,
    _played(test_takes.test_second_take_request_fails_even_if_a_disk_is_lost_during_the_first),
)
def probation_shorter_than_a_take(patch):
    """Repairs count towards ending probation even if a take may still be in flight."""
    patch.setattr(probation, "IN_FLIGHT_READ_ONCE_WAIT_S", 0.0)


@instead(
    _TakeAttempt,
    "_release_reservations",
    "'unavailable'",
    _played(
        test_takes.test_take_request_changes_nothing_if_the_document_is_absent_expired_or_deleted
    ),
)
def reservations_not_released(self):
    """An abandoned take keeps its reservations until they expire."""


@instead(
    TakeReservations,
    "_has_coordinator_left",
    "still reserved",
    partial(
        test_takes.test_take_does_not_wait_for_the_reservations_of_a_crashed_coordinator,
        0,
        fault="kill",
        most_s=0.5,
        is_fast=True,
    ),
)
def reservations_outlast_their_connection(self, document_id):
    """A crashed coordinator blocks its document until the reservations expire."""
    return False


@instead(
    client,
    "request_with_failover",
    "'deleted' == 'unknown'",
    _played(test_takes.test_take_request_has_an_unknown_outcome_if_its_response_is_lost),
)
async def lost_responses_forgotten(original, *arguments):
    """A document service reports the last attempt's result, ignoring earlier lost responses."""
    return (await original(*arguments))._replace(maybe_applied=False)


@ablation(
    "DID NOT RAISE",
    _played(test_memory_shortage.test_take_that_does_not_fit_in_memory_erases_nothing),
)
def take_ignores_the_memory_limit(patch):
    """A take erases a document although there is no memory for its response."""
    capacity.count_every_record_as_large(patch)
    patch.setattr(Capacity, "reserve_for_record", Capacity.count_record)


@instead(
    fast_take.FastTakes,
    "_shared_token",
    "share a token",
    _played(test_write_batches.test_two_takes_of_one_document_never_share_a_token),
)
def rival_takes_share_a_token(self, _):
    """All takes that start together get one token, even if two want the same document."""
    return bytes(16)


@instead(
    client,
    "_raise_if_earlier_take_may_apply",
    "a majority of its replicas do not have it",
    partial(test_take_edge_cases.test_retried_take_that_finds_nothing_has_an_unknown_outcome, 0),
)
def retried_take_forgets_its_first_attempt(_):
    """A take reports that nothing was erased, although its first attempt is still in flight."""


@instead(
    Coordinator,
    "_find_likely_home",
    "the take was late",
    partial(test_take_edge_cases.test_take_whose_time_is_used_up_waits_for_no_replica, 0),
)
def late_take_looks_for_its_home(self, original, document_id, deadline_s):
    return original(self, document_id, max(deadline_s, self.clock.monotonic_s() + 0.001))
