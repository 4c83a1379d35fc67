"""The tests of the accounts application. Each importer supplies the fixture ``accounts``.

On a real cluster, a killed node can lose one take in flight, so a test allows for one failed login.
"""

import runpy
import secrets
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Barrier

from tests.support.project import ROOT

_EXAMPLE = runpy.run_path(str(ROOT / "docs/examples/accounts.py"))
Accounts, until_known = _EXAMPLE["Accounts"], _EXAMPLE["until_known"]
RACES = 20


def new_name():
    return f"Zoë {secrets.token_hex(8)}"


def race(*calls):
    """Start calls at the same moment, and return their results."""
    barrier = Barrier(len(calls))
    with ThreadPoolExecutor(len(calls)) as threads:
        return list(threads.map(lambda call: (barrier.wait(), call())[1], calls))


def test_user_logs_in_again_and_again_but_once_with_each_code(accounts):
    user, logins = accounts.sign_up(new_name()), 0
    for _ in range(RACES):
        (attempt, code), (other, _) = accounts.new_code(user), accounts.new_code(user)
        logins += accounts.log_in(attempt, code) == user
        assert accounts.log_in(attempt, code) is None
        assert accounts.log_in(other, code) is None
    assert logins >= RACES - 1
    attempt, code = accounts.new_code(user)
    assert accounts.log_in(attempt, "a wrong guess \ud800") is None
    assert accounts.log_in(attempt, code) is None
    assert accounts.log_in("forged \ud800" * 100, code) is None


def test_racing_logins_use_a_code_once(accounts):
    user, wins = accounts.sign_up(new_name()), []
    for _ in range(RACES):
        log_in = partial(accounts.log_in, *accounts.new_code(user))
        wins.append(race(*[log_in] * 3).count(user))
    assert max(wins) == 1
    assert sum(wins) >= RACES - 1


def test_racing_sign_ups_give_a_name_to_one_user(accounts):
    for _ in range(RACES):
        name = new_name()
        [user] = filter(None, race(*[lambda name=name: accounts.sign_up(name)] * 3))
        assert accounts.my_data(user)[0] == {f"name/{name}": user}


def test_racing_saves_keep_the_acknowledged_text(accounts):
    name = new_name()
    user = accounts.sign_up(name)
    expected = {f"name/{name}": user}
    for title in map(str, range(RACES)):
        saves = [lambda text=text, title=title: accounts.save(user, title, text) for text in "ab"]
        [kept] = [text for text, is_saved in zip("ab", race(*saves), strict=True) if is_saved]
        expected[f"record/{user}/{title}"] = kept
    assert accounts.my_data(user)[0] == expected


def test_deleted_account_leaves_nothing_and_frees_its_name(accounts):
    name = new_name()
    user, neighbour = accounts.sign_up(name), accounts.sign_up(new_name())
    for number in range(110):
        assert accounts.save(user, str(number), f"record {number}")
    accounts.save(neighbour, "0", "stays")
    attempt, code = accounts.new_code(user)
    data, _ = accounts.my_data(user)
    assert (len(data), f"{code} {user}" in data.values()) == (111, False)
    accounts.delete_account(user)
    until_known(accounts.finish_deletions)
    assert accounts.my_data(user)[0] == {}
    assert accounts.log_in(attempt, code) is None
    assert "stays" in accounts.my_data(neighbour)[0].values()
    assert accounts.sign_up(name) not in (None, user)
    accounts.delete_account("a user who never had documents")
    until_known(accounts.finish_deletions)
