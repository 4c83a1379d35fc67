"""The recipes under races on two real regions, and what they do while one region is down."""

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
    logins = []
    for _ in range(RACES):
        attempt, code = recipes.new_code_with_guesses("ann")
        comparisons, users = race_guesses(recipes, attempt, [code] * 8)
        assert comparisons <= 5
        logins.append(len(users))
    assert max(logins) == 1
    # On a busy machine, a take can time out.
    assert sum(logins) >= RACES - 1


def test_recipes_behave_as_documented_while_another_region_is_down(two, recipes):
    recipes.HOME = "b"
    foreign = recipes.share("foreign")
    recipes.HOME = "a"
    for node in ("b1", "b2", "b3"):
        two.kill(node)

    def takes_work_at_home():
        try:
            return recipes.reveal(recipes.share("text")) == "text"
        except stele.Unavailable:
            return False

    wait_until(takes_work_at_home)
    attempt, code = recipes.new_code_with_guesses("ann")
    assert [recipes.guess(attempt, guess) for guess in ("typo", "typo", code)] == [
        None,
        None,
        "ann",
    ]
    recipes.store_copies("twice", "text", 2, 60)
    assert [bool(recipes.take_copy("twice", 2)) for _ in range(3)] == [True, True, False]

    (reader, read), (_, withdrawn) = (recipes.share_with_status("text") for _ in range(2))
    assert (recipes.status(read), recipes.reveal(reader)) == ("waiting", "text")
    recipes.withdraw(withdrawn)
    assert (recipes.status(read), recipes.status(withdrawn)) == ("read", "withdrawn")

    assert recipes.change_address("bob", recipes.address_of("bob").id, "1 New Street")
    assert not recipes.store.get_subject_documents("bob").complete
    token = recipes.start_session("ann")
    assert recipes.user_of(token) == "ann"
    assert not recipes.log_out_everywhere("ann")
    assert recipes.user_of(token) is None

    recipes.store.close()
    recipes.store = stele.Client(two.http_url("a1"), deadline_s=5)
    with pytest.raises(stele.Unavailable):
        recipes.reveal(foreign)
    with pytest.raises(stele.Unavailable):
        recipes.change("user:1", "address", 0, "text")
