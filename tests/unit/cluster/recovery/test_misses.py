"""The explanation of an empty recovery never claims more than it has searched."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from cluster.errors import CommandError
from cluster.recovery import misses
from kvnode.views.recovery import DocumentRecovery, RecoverySelection

HOUR_MS = 3_600_000
NOW_MS = 1000 * HOUR_MS


def explain(monkeypatch, hours_ago, result="recoverable", unsearched=()):
    """Explain a miss of the last hour, given when documents were deleted."""

    def search(_, selection, __):
        times = filter(selection.has_time, (NOW_MS - hours * HOUR_MS for hours in hours_ago))
        pages = [[], *([DocumentRecovery("id", "", result, None, at_ms)] for at_ms in times)]
        return nullcontext(SimpleNamespace(preview=lambda: pages, unsearched=unsearched))

    monkeypatch.setattr(misses, "PeriodRecovery", search)
    return explain_last_hour()


def explain_last_hour():
    cluster, selection = SimpleNamespace(is_secure=False), RecoverySelection(NOW_MS - HOUR_MS)
    return misses.explain_miss(cluster, selection, NOW_MS, [])[0]


@pytest.mark.parametrize(
    ("hours_ago", "options", "start"),
    [
        ([], {}, "no other period has"),
        ([2, 3, 100], {}, "2 matching documents were deleted before that period, between"),
        ([100], {}, "1 matching document was deleted before that period, at"),
        ([2] * 600, {}, "at least 501 matching documents"),
        ([2], {"result": "failed"}, "the search for matches elsewhere is incomplete"),
        ([], {"unsearched": ["a2"]}, "the search for matches elsewhere is incomplete"),
    ],
)
def test_nearest_matches_are_reported(monkeypatch, hours_ago, options, start):
    assert explain(monkeypatch, hours_ago, **options).startswith(start)


def test_search_without_time_left_claims_nothing(monkeypatch):
    monkeypatch.setattr(misses, "_SEARCH_S", -1)
    assert "is incomplete" in explain(monkeypatch, [2])


def test_failure_of_the_search_is_a_warning(monkeypatch):
    def fail(*_):
        raise CommandError("no node responds")

    monkeypatch.setattr(misses, "PeriodRecovery", fail)
    assert explain_last_hour().endswith("could not be searched: no node responds")
