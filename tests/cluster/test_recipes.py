"""The recipes under races on two real regions, and what they do while one region is down."""

from unittest.mock import Mock

import pytest
import stele

from scripts.stage.cluster import wait_until
from tests.examples.recipes import race_guesses, recipes_on

pytestmark = pytest.mark.cluster

RACES = 10


@pytest.fixture
def recipes(two, tmp_path):
    with recipes_on(two.http_url("a1"), tmp_path) as loaded:
        yield loaded


def test_eight_racing_guesses_get_at_most_five_comparisons_and_one_login(two, recipes):
    recipes.store.close()
    recipes.store = stele.Client([two.http_url(node) for node in two.nodes], session=False)
    logins, misses = [], []
    for _ in range(RACES):
        ticket, code = recipes.new_code("ann")
        comparisons, users = race_guesses(recipes, ticket, [code] * 8)
        assert comparisons == len(users)
        logins.append(len(users))
        misses.append(race_guesses(recipes, recipes.new_code("ann")[0], ["wrong"] * 8))
    assert (max(logins), max(misses)) == (1, (5, []))
    # On a busy machine, a take can time out.
    assert sum(logins) >= RACES - 1


def test_recipes_behave_as_documented_while_another_region_is_down(two, recipes):
    with stele.Client(two.http_url("b1")) as in_b:
        foreign = in_b.secrets.create("foreign", purpose="share", ttl_seconds=3600)
    for node in ("b1", "b2", "b3"):
        two.kill(node)

    def takes_work_at_home():
        try:
            return recipes.reveal(recipes.share("text").ticket) == "text"
        except stele.Unavailable:
            return False

    wait_until(takes_work_at_home)
    link = recipes.new_link("ann")
    assert [recipes.log_in(ticket) for ticket in (link, link, link[:-1])] == ["ann", None, None]
    recipes.time = Mock(time=lambda: 0)
    assert [recipes.may_send_code("ann") for _ in range(4)] == [True, True, True, False]
    ticket, code = recipes.new_code("ann")
    assert recipes.guess(recipes.guess(ticket, "typo")[1], code) == ("ann", None)
    recipes.store.create("ann", key=recipes.token_key("token"), home=recipes.HOME)
    assert recipes.consume("token") == "ann"
    recipes.store_copies("twice", "text", 2, 60)
    assert [bool(recipes.take_copy("twice", 2)) for _ in range(3)] == [True, True, False]

    calls, (read, withdrawn) = recipes.store.secrets, (recipes.share("text") for _ in range(2))
    assert (calls.status(read.handle), recipes.reveal(read.ticket)) == ("waiting", "text")
    assert calls.withdraw(withdrawn.handle)
    assert (calls.status(read.handle), calls.status(withdrawn.handle)) == ("taken", "withdrawn")

    assert recipes.change_address("bob", recipes.address_of("bob").id, "1 New Street")
    assert not recipes.store.get_subject_documents("bob").complete
    token = recipes.start_session("ann")
    assert recipes.user_of(token) == "ann"
    ended = recipes.start_session("ann")
    recipes.log_out(ended)
    assert recipes.user_of(ended) is None
    wait_until(lambda: recipes.log_out_everywhere("ann"))
    assert recipes.user_of(token) is None

    recipes.store.close()
    recipes.store = stele.Client(two.http_url("a1"), deadline_s=5)
    with pytest.raises(stele.HomeUnavailable):
        recipes.reveal(foreign.ticket)
    with pytest.raises(stele.Unavailable):
        recipes.consume("forged")
    with pytest.raises(stele.Unavailable):
        recipes.change("user:1", "address", 0, "text")
