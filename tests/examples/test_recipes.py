"""The promises of docs/recipes.md, on ``stele.testing``.

``tests/cluster/test_recipes.py`` tests races and the loss of a region on a real cluster.
"""

import time
from types import SimpleNamespace

import pytest
import stele
import stele.testing

from tests.examples.accounts import race
from tests.examples.recipes import race_guesses, recipes_on

DAY_S = 86_400


@pytest.fixture
def url():
    with stele.testing.server() as started:
        yield started


@pytest.fixture
def recipes(url, tmp_path):
    with recipes_on(url, tmp_path) as loaded:
        yield loaded


@pytest.mark.parametrize("typos", [0, 4, 5])
def test_code_survives_four_typos_and_logs_in_once(recipes, typos):
    attempt, code = recipes.new_code_with_guesses("ann")
    assert [recipes.guess(attempt, "wrong \ud800") for _ in range(typos)] == [None] * typos
    assert recipes.guess(attempt, code) == ("ann" if typos < 5 else None)
    assert recipes.guess(attempt, code) is None


def test_eight_racing_guesses_get_five_comparisons_and_one_login(recipes):
    attempt, code = recipes.new_code_with_guesses("ann")
    assert race_guesses(recipes, attempt, [code] * 8) == (5, ["ann"])
    attempt, code = recipes.new_code_with_guesses("ann")
    assert race_guesses(recipes, attempt, ["wrong"] * 8) == (5, [])
    assert recipes.guess(attempt, code) is None


def test_forged_attempt_or_lost_take_allows_no_comparison(recipes, url):
    attempt, code = recipes.new_code_with_guesses("ann")
    assert race_guesses(recipes, "forged" * 100, [code]) == (0, [])
    with url.failing("take-outcome-unknown"):
        assert race_guesses(recipes, attempt, [code]) == (0, [])


def test_secret_is_read_three_times_by_eight_racing_readers(recipes):
    recipes.store_copies("key", "hunter2", 3, 60)
    copies = race(*[lambda: recipes.take_copy("key", 3)] * 8)
    assert [copy.content for copy in copies if copy] == ["hunter2"] * 3


def test_status_is_reported_for_29_days_even_after_a_late_take_or_withdrawal(recipes, url):
    links = {state: recipes.share_with_status("text") for state in ("read", "withdrawn", "expired")}
    assert {recipes.status(sender) for _, sender in links.values()} == {"waiting"}
    assert recipes.reveal(links["read"][0]) == "text"
    recipes.withdraw(links["withdrawn"][1])
    elapsed_s = 0
    recipes.time = SimpleNamespace(time=lambda: time.time() + elapsed_s)
    for seconds in (DAY_S, 2 * 3600, 27.9 * DAY_S):
        url.advance(seconds)
        elapsed_s += seconds
        for state, (reader, sender) in links.items():
            assert recipes.reveal(reader) != "text"
            recipes.withdraw(sender)
            assert recipes.status(sender) == state
    url.advance(3600)
    for _, sender in links.values():
        with pytest.raises((stele.Deleted, stele.NotFound)):
            recipes.status(sender)


def test_status_of_a_missing_secret_is_unknown_before_its_expiry(recipes, url):
    _, sender = recipes.share_with_status("text")
    # The application's clock stays behind, so it cannot tell an expiry from a loss.
    url.advance(DAY_S + 3600)
    assert recipes.status(sender) == "unknown"


def test_logging_out_everywhere_ends_only_that_users_sessions(recipes, url):
    tokens = [recipes.start_session(user) for user in ("ann", "ann", "bob")]
    record = recipes.store.create("stays", subjects=["ann"])
    with url.failing("incomplete"):
        assert not recipes.log_out_everywhere("ann")
    assert recipes.log_out_everywhere("ann")
    assert [recipes.user_of(token) for token in tokens] == [None, None, "bob"]
    assert recipes.store.get(record.id).content == "stays"
    assert recipes.log_out_everywhere("a user without sessions")


def test_changed_record_leaves_neither_the_old_nor_a_rejected_version(recipes):
    recipes.database.execute("INSERT INTO users (name) VALUES ('user:1')")
    assert recipes.change_address("user:1", None, "first")
    first = recipes.address_of("user:1")
    assert recipes.change_address("user:1", first.id, "second")
    assert not recipes.change_address("user:1", first.id, "stale")
    assert not recipes.change_address("user:1", None, "stale")
    assert recipes.address_of("user:1").content == "second"
    # An erasure also counts the deleted documents that still have content.
    assert recipes.store.erase_subject("user:1").documents == 1
