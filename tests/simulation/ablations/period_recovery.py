"""Ablations for the recovery of a period's deletes."""

from functools import partial

from kvnode.admin import period_recovery
from kvnode.coordinator import election
from kvnode.model import recovery
from kvnode.services.removal import document_plan
from tests.simulation.ablations import collect_tests, first_failing, instead

tests = collect_tests("tests/simulation/test_period_recovery.py")

_RACE = tests.test_recovery_that_races_with_an_erasure_leaves_nothing_of_the_subject
_REPLAY = tests.test_replay_of_an_earlier_erasure_covers_the_recovered_document


@instead(
    recovery,
    "recovery_in",
    "has left the subject",
    first_failing(partial(_RACE, with_keys=True), 12),
)
def orders_judge_a_recovered_document_by_its_own_date(_):
    """A document that is recovered between an order's cutoff and its arrival is spared."""


@instead(
    document_plan,
    "_recovers_selected_document",
    "has spared the recovered",
    partial(_REPLAY, 0, "document", True),
)
def replay_of_a_key_spares_its_recovered_generation(*_):
    return False


@instead(
    election,
    "may_follow",
    "has overruled a later request",
    partial(tests.test_key_that_has_changed_is_left_alone, 0, "erase", "after the read"),
)
def recovery_follows_any_dead_document(*_):
    """A key that is erased after the recovery has read it gets its content back."""
    return True


@instead(
    period_recovery,
    "is_copy_of",
    "has kept the copy",
    partial(tests.test_later_recovery_with_keys_leaves_one_document, 0, "live"),
)
def recovery_with_keys_keeps_earlier_copies(*_):
    return False


@instead(
    period_recovery,
    "is_copy_of",
    "has erased another document",
    partial(tests.test_recovery_with_keys_spares_the_copy_of_an_earlier_document, 0, b"<old>"),
)
def recovery_with_keys_erases_every_copy_of_the_key(*_):
    return True
