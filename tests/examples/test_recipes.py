"""The promises of the manual's recipes, on ``stele.testing``.

``tests/cluster/test_recipes.py`` tests races and the loss of a region on a real cluster.
"""

import re
import secrets
from unittest.mock import Mock, patch

import msgspec
import pytest
import stele
import stele.testing

from tests.examples.accounts import Accounts, race
from tests.examples.recipes import race_guesses, recipes_on
from tests.support.pages import README, examples_of

DAY_S = 86_400


@pytest.fixture
def url():
    with stele.testing.server() as started:
        yield started


@pytest.fixture
def recipes(url, tmp_path):
    with recipes_on(url, tmp_path) as loaded:
        yield loaded


def test_ticket_of_another_feature_logs_nobody_in_and_stays_valid(recipes):
    shared, (ticket, code) = recipes.share("ann"), recipes.new_code("ann")
    for wrong in shared.ticket, shared.handle, ticket, "", "forged \ud800" * 100:
        assert recipes.log_in(wrong) is None
    assert recipes.reveal(shared.ticket) == "ann"
    assert recipes.guess(ticket, code) == ("ann", None)


def test_new_links_work_while_a_home_is_down_and_after_it_is_lost(recipes, url):
    ticket = recipes.new_link("ann")
    with url.failing("home-unavailable"):
        with pytest.raises(stele.HomeUnavailable):
            recipes.log_in(ticket)
        assert recipes.log_in(recipes.new_link("ann")) == "ann"
    url.lose_home()
    assert (recipes.log_in(ticket), recipes.log_in(recipes.new_link("ann"))) == (None, "ann")


@pytest.mark.parametrize("typos", [0, 4, 5])
def test_code_survives_four_typos_and_logs_in_once(recipes, typos):
    ticket, code = recipes.new_code("Ann Lee")
    for _ in range(typos):
        user, successor = recipes.guess(ticket, "wrong \ud800")
        assert (user, recipes.guess(ticket, code)) == (None, (None, None))
        ticket = successor
    if typos == 5:
        assert ticket is None
    else:
        assert recipes.guess(ticket, code) == ("Ann Lee", None)
        assert recipes.guess(ticket, code) == (None, None)


def test_typo_does_not_extend_the_life_of_a_code(recipes, url):
    ticket, code = recipes.new_code("ann")
    url.advance(200)
    _, ticket = recipes.guess(ticket, "wrong")
    url.advance(100)
    assert recipes.guess(ticket, code) == (None, None)
    ticket, _ = recipes.new_code("ann")
    with patch.object(secrets, "compare_digest", lambda *_: url.advance(300)):
        assert recipes.guess(ticket, "wrong") == (None, None)


def test_eight_racing_guesses_get_at_most_five_comparisons_and_one_login(recipes):
    ticket, code = recipes.new_code("ann")
    assert race_guesses(recipes, ticket, [code] * 8) == (1, ["ann"])
    ticket, code = recipes.new_code("ann")
    assert race_guesses(recipes, ticket, ["wrong"] * 8) == (5, [])
    assert recipes.guess(ticket, code) == (None, None)
    ticket, code = recipes.new_code("ann")
    comparisons, users = race_guesses(recipes, ticket, [code, "wrong"] * 4)
    assert users == ["ann"] or (comparisons, users) == (5, [])
    assert comparisons <= 5


def test_racing_resends_get_three_codes_in_each_hour(recipes, url):
    recipes.time = Mock()
    for start_s in (0, 3600):
        recipes.time.time.return_value = start_s
        assert sum(race(*[lambda: recipes.may_send_code("ann")] * 10)) == 3
        url.advance(3599)
        recipes.time.time.return_value += 3599
        assert not recipes.may_send_code("ann")
        url.advance(1)
    assert recipes.may_send_code("eve")


def test_erasure_does_not_lift_the_limit_on_codes(recipes):
    recipes.time = Mock(time=lambda: 0)
    assert recipes.may_send_code("ann")
    recipes.store.erase_subject("ann")
    assert [recipes.may_send_code("ann") for _ in range(3)] == [True, True, False]


def test_no_recipe_names_a_level():
    level = re.compile(r"How\(|consistency[=:]|sloppy|[?&][rw]=")
    docs = README.parent / "docs"
    pages = [README, docs / "reference/recipes.md", *docs.glob("*.md")]
    programs = [*docs.glob("examples/*.*"), README.parent / "deploy/javascript/authjs.mjs"]
    code = [(path.name, path.read_text("utf-8")) for path in programs]
    for page in pages:
        code += [(page.name, example.code) for example in examples_of(page.read_text("utf-8"))]
    assert [name for name, text in code if level.search(text)] == []


def test_forged_ticket_or_lost_take_allows_no_comparison(recipes, url):
    ticket, code = recipes.new_code("ann")
    assert race_guesses(recipes, "forged" * 100, [code]) == (0, [])
    with url.failing("take-outcome-unknown"):
        assert race_guesses(recipes, ticket, [code]) == (0, [])


def test_token_of_a_framework_is_consumed_once(recipes):
    recipes.store.create("ann", key=recipes.token_key("token"), home=recipes.HOME)
    assert race(*[lambda: recipes.consume("token")] * 8).count("ann") == 1
    assert recipes.consume("forged \ud800" * 100) is None


def test_secret_is_read_three_times_by_eight_racing_readers(recipes):
    recipes.store_copies("key", "hunter2", 3, 60)
    copies = race(*[lambda: recipes.take_copy("key", 3)] * 8)
    assert [copy.content for copy in copies if copy] == ["hunter2"] * 3


def test_status_is_reported_for_29_days_even_after_a_late_take_or_withdrawal(recipes, url):
    calls = recipes.store.secrets
    made = {state: recipes.share("text") for state in ("taken", "withdrawn", "expired")}
    assert {calls.status(secret.handle) for secret in made.values()} == {"waiting"}
    assert recipes.reveal(made["taken"].ticket) == "text"
    assert calls.withdraw(made["withdrawn"].handle)
    for seconds in (DAY_S + 10, 2 * 3600, 27.9 * DAY_S):
        url.advance(seconds)
        for state, secret in made.items():
            assert recipes.reveal(secret.ticket) != "text"
            assert (calls.withdraw(secret.handle), calls.status(secret.handle)) == (False, state)


def test_logging_out_everywhere_ends_only_that_users_sessions(recipes, url):
    tokens = [recipes.start_session(user) for user in ("ann", "ann", "bob")]
    record = recipes.store.create("stays", subjects=["ann"])
    with url.failing("unavailable"):
        assert not recipes.log_out_everywhere("ann")
    # A node that is down does not matter.
    with url.failing("incomplete"):
        assert recipes.log_out_everywhere("ann")
    assert [recipes.user_of(token) for token in tokens] == [None, None, "bob"]
    assert recipes.store.get(record.id).content == "stays"
    assert recipes.log_out_everywhere("a user without sessions")


def test_deletion_job_erases_once_and_again_after_a_restore_until_it_is_backed_up(recipes, url):
    def pending():
        return dict(recipes.database.execute("SELECT * FROM deletions").fetchall())

    token = recipes.start_session("eve")
    with url.failing("incomplete"):
        recipes.delete_account("eve")
        recipes.finish_deletions()
        first = pending()
        with patch.object(stele.Client, "erase_subject", side_effect=AssertionError):
            recipes.finish_deletions()
        assert (recipes.user_of(token), pending(), [*first]) == (None, first, ["eve"])
    recipes.database.execute("UPDATE deletions SET erasure = ?", ["0" * 32])
    recipes.finish_deletions()
    assert pending() == {}


def test_deleting_an_account_closes_it_without_waiting_for_the_cluster(recipes):
    accounts = Accounts(recipes.store, {})
    ticket, code = accounts.new_code("eve")
    with patch.object(accounts, "store", None):
        accounts.delete_account("eve")
    assert accounts.log_in(ticket, code) is None
    with pytest.raises(PermissionError):
        accounts.save("eve", "title", "text")


def test_deleted_account_is_final_only_once_it_is_backed_up(recipes, url):
    accounts = Accounts(recipes.store, {})
    accounts.delete_account("a user without documents")
    with url.failing("incomplete"):
        accounts.finish_deletions()
        assert accounts.deletions
    accounts.finish_deletions()
    assert not accounts.deletions


@pytest.mark.parametrize(("backed_up", "request_count"), [(False, 2), (None, 1)])
def test_account_is_erased_again_after_a_restore_and_nothing_waits_without_a_follower(
    recipes, backed_up, request_count
):
    accounts = Accounts(recipes.store, {})
    accounts.delete_account("eve")
    final = recipes.store.erase_subject("eve", record_missing=True)
    lost = msgspec.structs.replace(final, id="0" * 32, backed_up=backed_up)
    with patch.object(stele.Client, "erase_subject", side_effect=[lost, final]) as erase:
        accounts.finish_deletions()
        accounts.finish_deletions()
    assert (erase.call_count, accounts.deletions) == (request_count, {})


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
