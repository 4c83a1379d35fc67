"""An order's cutoff covers what a search has seen, and never comes from a clock that is ahead."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.clocks.states import ClockState
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.erasure_messages import SearchRequest, SearchResult
from kvnode.services.removal.cutoff import CoordinatorClock, Search, choose_cutoff

NOW_MS, TOLERANCE_MS, MARGIN_MS, HOUR_MS = 10**9, 5000, 2500, 3_600_000
CLOCK = CoordinatorClock("a1", NOW_MS, NOW_MS, TOLERANCE_MS, MARGIN_MS, TOLERANCE_MS)
#: The clock of a node that has been down for an hour, or was set ahead by an hour meanwhile.
RESTARTED = CLOCK._replace(earliest_now_ms=NOW_MS - HOUR_MS, jump_ms=HOUR_MS)
DOWN = RpcFailure("unreachable", "", may_have_executed=False)
times = st.integers(NOW_MS - 2 * TOLERANCE_MS, NOW_MS + 2 * TOLERANCE_MS)


def result(now_ms=NOW_MS, newest_ms=0):
    return SearchResult(now_ms, None, newest_created_at_ms=newest_ms)


def search(*results, subject_hash=bytes(16), until_ms=None):
    by_node = {f"a{number}": item for number, item in enumerate(results, 1)}
    return Search(SearchRequest("", subject_hash, until_ms), by_node)


@settings(max_examples=60, derandomize=True, database=None, deadline=None)
@given(st.lists(st.builds(result, times, times), min_size=1), st.booleans(), st.none() | times)
def test_cutoff_covers_every_clock_and_document_up_to_its_limits(results, is_one_down, until_ms):
    cutoff_ms = choose_cutoff(search(*results, *[DOWN] * is_one_down, until_ms=until_ms), CLOCK)
    limit_ms = min(NOW_MS + TOLERANCE_MS, until_ms or NOW_MS + TOLERANCE_MS)
    needed_ms = [item.now_ms + MARGIN_MS * is_one_down for item in results]
    needed_ms += [item.newest_created_at_ms for item in results]
    assert min(max(needed_ms), limit_ms) == cutoff_ms


def test_cutoff_of_a_tenant_always_has_the_margin():
    assert choose_cutoff(search(result(), subject_hash=None), CLOCK) == NOW_MS + MARGIN_MS


@pytest.mark.parametrize(
    ("clock", "found", "reason"),
    [
        (RESTARTED._replace(state=ClockState.AHEAD), search(result()), "ahead by 3,600 s"),
        (RESTARTED._replace(has_agreed_with_peers=False), search(result()), "a1 was down"),
        (RESTARTED, search(result(), result(NOW_MS - 2 * TOLERANCE_MS - 1)), "a1 was down"),
        (RESTARTED, search(result(), DOWN), "a2 cannot confirm"),
        (CLOCK._replace(state=ClockState.UNKNOWN), search(result()), "a1 has a new disk"),
        (CLOCK._replace(unheard_regions=("b",)), search(result()), "a1 has a new disk"),
    ],
)
def test_clock_that_may_be_ahead_issues_no_order(clock, found, reason):
    assert reason in choose_cutoff(found, clock).reason


@pytest.mark.parametrize(
    ("clock", "found", "cutoff_ms"),
    [
        (CLOCK._replace(has_agreed_with_peers=False), search(result()), NOW_MS),
        (RESTARTED, search(result(), result(NOW_MS - 2 * TOLERANCE_MS)), NOW_MS),
        (RESTARTED, search(result(), DOWN, until_ms=NOW_MS - HOUR_MS), NOW_MS - HOUR_MS),
        (CLOCK, search(result(), result(NOW_MS - HOUR_MS)), NOW_MS),
    ],
    ids=["a quick restart", "all nodes agree", "the cutoff has passed anyway", "a peer is slow"],
)
def test_order_is_issued_if_its_cutoff_cannot_be_ahead(clock, found, cutoff_ms):
    assert choose_cutoff(found, clock) == cutoff_ms
