"""Both clients save a secret whenever they can, and outrun a sick server within their budget."""

from itertools import product

import pytest

from tests.clients.scenarios import A, B, fault, scenario, steady

pytestmark = pytest.mark.xdist_group("sick servers")

ALLOWED, TAKE = {"Stele-Hedging": "later, takes"}, {"path": "/secrets/take"}
NODES, BALANCER = {"a": A}, {"a": A[:1]}


def takes_in(result):
    return [at_s for at_s, _, path in result["log"] if path == TAKE["path"]]


def test_take_stays_open_beside_its_repeat_and_only_a_success_ends_their_race(play):
    def slow(delay_s, **options):
        lost_to_itself = fault(A, "deleted", 1.02, outcome="applied") | TAKE
        first = fault(A, "success", 1, 1.02) | TAKE | {"delay_s": delay_s}
        return scenario([1], lost_to_itself, first, regions=NODES, **options)

    results = play({"repeat": slow(6.5, headers={}), "hedge": slow(1, headers=ALLOWED)})
    assert [(each["failed"], len(takes_in(each))) for each in results.values()] == [([], 2)] * 2


def test_take_is_repeated_after_the_servers_timeout_and_within_its_window(play):
    hang = fault(A, "hang", 1, 2) | TAKE
    results = play(
        {
            seconds: scenario([1], hang, regions=NODES, headers={}, deadline_s=seconds)
            for seconds in (6, 10, 60, 3600)
        }
    )
    for result in results.values():
        first_s, repeat_s = takes_in(result)
        assert (result["failed"], 5.5 < repeat_s - first_s < 6) == ([], True)


def test_budget_sheds_new_work_but_no_take_that_may_have_erased_its_secret(play):
    reset = fault(A, "reset", 1, 1.02) | TAKE
    afterwards = {code: [fault(A, code, 1.02, 2) | TAKE] for code in ("overloaded", "404 page")}
    results = play(
        {
            name: scenario([1] * 100, reset, *faults, regions=BALANCER)
            for name, faults in (afterwards | {"healthy": []}).items()
        }
        | {"creates": scenario([1] * 100, fault(A, "reset", 1, 1.005), regions=BALANCER)}
    )
    failed = {name: len(result["failed"]) for name, result in results.items()}
    assert failed == {"overloaded": 0, "404 page": 0, "healthy": 0, "creates": 80}


def test_free_repeats_end_with_the_servers_window(play):
    logins = scenario([1] * 30, fault(A, "reset") | TAKE, regions=BALANCER, deadline_s=900)
    assert play({"": logins})[""]["slowest_s"] < 25


def test_proxy_without_a_route_fails_no_login_and_is_avoided(play):
    results = play(
        {url: scenario(steady(50, 5), fault([url], "404 page", 0), regions=NODES) for url in A}
    )
    for url, result in results.items():
        assert result["failed"] == []
        assert [server for _, server, _ in result["log"]].count(url) < 10


@pytest.mark.parametrize("code", ["hang", "404 page", "unavailable"])
def test_client_returns_to_its_region_after_a_failure(play, code):
    regions = {"a": A[:1], "b": B[:1]}
    logins = scenario(steady(1, 120), fault(A, code, 1, 45), regions=regions, headers=ALLOWED)
    result = play({"": logins})[""]
    assert result["failed"] == []
    assert {url for at_s, url, _ in result["log"] if at_s > 80} == {A[0]}


def test_logins_outrun_a_sick_node(play):
    sicknesses = {"hang": fault([], "hang"), "slow": fault([], "success") | {"delay_s": 0.3}}
    scenarios = {
        f"{url} {name}": scenario(steady(150, 3), sick | {"urls": [url]}, headers=ALLOWED)
        for url in A
        for name, sick in sicknesses.items()
    }
    for result in play(scenarios).values():
        assert (result["failed"], result["slowest_s"] < 0.15) == ([], True)
        assert {url for _, url, _ in result["log"]} <= {*A}


def test_logins_outrun_a_sick_node_behind_a_load_balancer(play):
    hang = fault(A, "hang", 1, 2, share=0.1)
    result = play({"": scenario(steady(150, 3), hang, regions=BALANCER, headers=ALLOWED)})[""]
    assert (result["failed"], result["slowest_s"] < 0.75) == ([], True)


def test_take_is_hedged_only_while_the_cluster_allows_it(play):
    slow = fault(A, "success") | TAKE | {"delay_s": 1}
    rollback = fault(A, "success", 1.02, 1.03) | {"path": "/secrets", "headers": {}}
    results = play(
        {
            "allowed": scenario([1], slow, regions=NODES, headers=ALLOWED),
            "not allowed": scenario([1], slow, regions=NODES, headers={}),
            "test server": scenario([1], slow, headers=ALLOWED | {"Stele-Testing": "true"}),
            # The second login's create withdraws the permission while the first take waits.
            "rollback": scenario([1, 1.025], slow, rollback, regions=NODES, headers=ALLOWED),
        }
    )
    takes = {name: len(takes_in(result)) for name, result in results.items()}
    assert takes == {"allowed": 3, "not allowed": 1, "test server": 1, "rollback": 2}


def test_cluster_without_a_sick_node_gets_few_hedges(play):
    def slow(delay_s, share=1, from_s=0, until_s=999):
        return fault(A, "success", from_s, until_s, share) | {"delay_s": delay_s}

    clusters = {
        "healthy": [slow(0.02, 0.3), slow(0.04, 0.05), slow(0.2, 0.005)],
        "pauses": [slow(0.01, 1, at, at + 0.2) | {"pauses": True} for at in range(1, 20, 2)],
        "far away": [slow(0.08), slow(0.16, 0.3)],
        "all slow": [slow(0.3, from_s=5)],
    }
    results = play(
        {
            f"{name}, {len(regions['a'])}": scenario(
                steady(50, 20), *faults, regions=regions, headers=ALLOWED
            )
            for name, faults in clusters.items()
            for regions in (NODES, BALANCER)
        }
    )
    assert {
        name: len(each["log"]) for name, each in results.items() if len(each["log"]) > 2040
    } == {}
    assert all(result["failed"] == [] for result in results.values())


def test_most_logins_succeed_under_overload(play):
    """Clients and queues form a chaotic system, so only the sum of several runs says anything."""

    def logins(regions, rate, load):
        delay_s = load * len(regions["a"]) / (2 * rate)
        busy = fault(A, "success") | {"delay_s": delay_s, "queues": True}
        return scenario(steady(rate, 8), busy, regions=regions, headers=ALLOWED)

    grid = product((NODES, BALANCER), (70, 100), (1.4, 2))
    scenarios = {number: logins(*each) for number, each in enumerate(grid)}
    failed = sum(len(result["failed"]) for result in play(scenarios).values())
    # Of these 5,440 logins, about 1,430 fail in Python and 2,010 in JavaScript.
    assert 0 < failed <= (1500 if play.language == "python" else 2500)
