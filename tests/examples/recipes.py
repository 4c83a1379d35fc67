"""Loads the code of the manual's recipes, so that tests can call its functions."""

import secrets
from contextlib import chdir, contextmanager
from functools import partial
from types import ModuleType
from unittest.mock import patch

from tests.examples.accounts import new_name, race
from tests.support.pages import RECIPE_PAGES, examples_of, text_of


@contextmanager
def recipes_on(url, directory):
    """Run the pages' Python examples against a server, and yield what they define."""
    recipes = ModuleType("recipes")
    page = text_of(RECIPE_PAGES).replace("http://127.0.0.1:8080", url)
    # The examples erase this user, whose keys a shared cluster then rejects.
    page = page.replace('"ann"', repr(new_name()))
    program = "".join(example.code for example in examples_of(page) if example.language == "python")
    with chdir(directory):
        exec(program, vars(recipes))
    try:
        yield recipes
    finally:
        recipes.store.close()
        recipes.impatient.close()
        recipes.database.close()


def race_guesses(recipes, ticket, guesses):
    """Send the guesses at once, and again with each new ticket, as an attacker would.

    Returns the number of comparisons, and the users who logged in.
    """
    tickets, users = [ticket], []
    with patch.object(secrets, "compare_digest", wraps=secrets.compare_digest) as compare:
        while tickets:
            guess = partial(recipes.guess, tickets.pop())
            for user, successor in race(*[partial(guess, typed) for typed in guesses]):
                users += filter(None, [user])
                tickets += filter(None, [successor])
    return len(compare.call_args_list), users
