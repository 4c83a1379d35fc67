"""With default settings and many calls in flight, clients fail over, and do not add to overload."""

import pytest
from stele import Retrying

from tests.clients.scenarios import A, B, fault, scenario, steady

pytestmark = pytest.mark.xdist_group("failover under load")

LOADS = {"slow": steady(0.5, 200), "busy": steady(100, 5), "burst": [2] * 200}
OUTAGES = {
    f"{name}, {load}": scenario(starts_s, outage)
    for load, starts_s in LOADS.items()
    for name, outage in {
        **{f"{url} hangs": fault([url], "hang") for url in A},
        "a node is cut off": fault(A[:1], "write-timeout"),
        "a region is gone": fault(A, "unavailable", out_of_service=True),
        "a region is unavailable": fault(A, "unavailable"),
    }.items()
}
OUTAGES["a region hangs"] = scenario(steady(100, 5), fault(A, "hang"), takes=False)
OUTAGES["the nodes hang in turn"] = scenario(
    steady(30, 48),
    *(fault([url], "hang", 1 + 16 * turn, 9 + 16 * turn) for turn, url in enumerate(A)),
    regions={"a": A},
)
#: The calls from this time on find the overload over.
CALM_S = 400
OVERLOADS = {
    f"{code}, {share:.0%}, {load}": scenario(
        starts_s + steady(1, 5, CALM_S),
        fault(A, code, until_s=CALM_S, share=share),
        regions={"a": A},
        takes=False,
    )
    for code in ("hang", "write-timeout", "overloaded", "unavailable")
    for share in (0.3, 1)
    for load, starts_s in (LOADS | {"slow": steady(1, 300), "busy": steady(50, 15)}).items()
}


def test_no_login_fails_while_another_server_works(play):
    failed = {name: len(result["failed"]) for name, result in play(OUTAGES).items()}
    assert failed == dict.fromkeys(OUTAGES, 0)


def test_client_finds_the_region_that_returns_first_from_a_total_outage(play):
    outages = fault(A, "unavailable"), fault(B, "unavailable", until_s=10)
    assert 9 < max(play({"": scenario(steady(30, 25), *outages)})[""]["failed"]) < 17


def test_overloaded_cluster_gets_no_more_retries_than_the_budget_allows(play):
    results, retrying = play(OVERLOADS), Retrying()
    for name, result in results.items():
        calls = len(OVERLOADS[name]["starts_s"])
        allowed = retrying.budget_max + retrying.budget_share * calls
        assert len(result["log"]) - calls <= allowed, name
    assert all(max(result["failed"], default=0) < CALM_S for result in results.values())
