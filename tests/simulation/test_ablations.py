"""Proves that the tests find bugs: removing any one safeguard violates an invariant."""

import pytest

from tests.simulation import (
    test_backup,
    test_backup_forgetting,
    test_backup_generations,
    test_client_deletes,
    test_crash_points,
    test_erasing_generations,
    test_leveldb,
)
from tests.simulation.ablations import (
    ABLATIONS,
    clocks,
    copies,
    erasure,
    exports,
    format5,
    keys,
    layouts,
    lifetimes,
    receipts,
    regions,
    requests,
    sessions,
    stale_reads,
    subject_api,
    takes,
)

#: The modules that register ablations when they are imported.
REGISTERED = (
    *(requests, lifetimes, sessions, regions, layouts, clocks, takes, erasure),
    *(exports, subject_api, format5, keys, receipts, copies),
    *(stale_reads, test_backup, test_backup_generations, test_crash_points, test_leveldb),
    *(test_erasing_generations, test_client_deletes, test_backup_forgetting),
)
# In an order that doesn't depend on who imports them.
ABLATIONS.sort(key=lambda one: (one.patch.__module__, one.patch.__name__))
NAMES = [one.patch.__name__ for one in ABLATIONS]


@pytest.mark.parametrize(
    "ablated",
    # What they prove seldom changes.
    [ABLATIONS[0], *(pytest.param(one, marks=pytest.mark.long) for one in ABLATIONS[1:])],
    ids=NAMES,
)
def test_disabling_a_safeguard_violates_an_invariant(ablated, monkeypatch):
    """The check must fail for the right reason."""
    ablated.must_be_caught(monkeypatch)
