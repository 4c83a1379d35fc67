"""Ablations of the safeguards that applications rely on: elections, and a subject's documents."""

from functools import partial

from docservice import elections
from tests.simulation import test_preferred_elections as races
from tests.simulation.ablations import instead

_RACE = partial(races.test_racing_creates_with_default_options_have_one_winner, 0, races.create_one)
_NO_MAJORITY = partial(
    races.test_create_falls_back_without_a_majority, 0, races.create_one, "killed"
)


@instead(elections, "at_least_majority", "KeyReused", _RACE)
def chosen_key_is_created_without_an_election(options, _):
    return options


@instead(elections, "_lacked_majority", "Unavailable", _NO_MAJORITY)
def create_fails_without_a_majority(_):
    return False
