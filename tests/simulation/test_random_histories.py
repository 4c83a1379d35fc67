"""Random histories of random clusters, checked against client responses and disk contents.

``STELE_SEEDS=1000 pytest tests/simulation/test_random_histories.py`` plays more of them.
"""

import os
import subprocess
import sys
from collections import Counter

import pytest

from kvnode.replica.hints import Hints
from kvnode.services.removal.purge import TombstonePurger
from kvnode.topology.watching import SMALL_CLUSTER_NODES_MAX
from tests.simulation.histories import (
    large_history,
    random_history,
)
from tests.simulation.run import each_seed
from tests.simulation.sickness import JUDGED_RACES, JUDGED_READS
from tests.simulation.sometimes import (
    met_in_changes,
    met_in_history,
    met_in_lifetimes,
    met_with_secrets,
    met_with_tokens,
    met_with_words,
)
from tests.simulation.swarm import PRESETS, SHARES
from tests.support.project import ROOT

_PRINT_DIGEST = (
    "from tests.simulation.histories import random_history;"
    "print(random_history('histories', 7, erasures=1, backups=1, hints_alone=0)"
    ".loop.trace.digest())"
)


@pytest.mark.parametrize("kind", PRESETS)
@each_seed(7)
def test_invariants_hold_under_random_faults(kind, seed):
    # Presets with the same seed would share most of their features.
    random_history(kind, seed + 1000 * list(PRESETS).index(kind))


def test_history_with_other_faults_judges_the_rules_for_sick_nodes_too():
    only = dict.fromkeys(SHARES, 0) | {"sickness": 1, "transient": 1}
    met = random_history("all", 1, **only).met
    assert met[JUDGED_READS] == met[JUDGED_RACES] == 1


#: A change of timing gives each seed another history, so a search goes on to further seeds.
_SEARCHED_SEEDS = 80


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "shares", "count"),
    [
        ("histories", {}, met_in_history),
        ("lifetimes", {}, met_in_lifetimes),
        ("sessions", {}, met_with_tokens),
        ("regions", {"gone": 1, "purges": 1}, met_with_words),
        ("layouts", {}, met_in_changes),
        ("secrets", {"regions": 1}, met_with_secrets),
    ],
    ids=["histories", "lifetimes", "sessions", "regions", "layouts", "secrets"],
)
def test_random_histories_take_the_expected_rare_paths(kind, shares, count):
    """A checker sees only what happens, so each of these paths must sometimes be taken."""
    met = Counter()
    for seed in range(_SEARCHED_SEEDS):
        met.update(count(random_history(kind, seed, **shares)))
        if all(met.values()):
            break
    assert [what for what, number in met.items() if not number] == []


@pytest.mark.long
def test_random_histories_veto_purges_and_complete_pending_repairs(monkeypatch):
    met = set()
    veto, repay = TombstonePurger._record_veto, Hints.complete_repair

    def vetoed(*arguments):
        met.add("vetoed")
        veto(*arguments)

    def complete_repair(self, debt):
        if paid := repay(self, debt):
            met.add("repaired")
        return paid

    monkeypatch.setattr(TombstonePurger, "_record_veto", vetoed)
    monkeypatch.setattr(Hints, "complete_repair", complete_repair)
    for seed in range(_SEARCHED_SEEDS):
        if len(met) < 2:
            random_history("lifetimes", seed)
    assert met == {"vetoed", "repaired"}


def test_simulation_is_deterministic_for_a_seed():
    """A seed takes the same steps in any process, whatever ran there before (I28).

    No order comes from hashing, which differs from one interpreter to the next.
    """
    digest = random_history(
        "histories", 7, erasures=1, backups=1, hints_alone=0
    ).loop.trace.digest()
    printed = subprocess.run(
        [sys.executable, "-c", _PRINT_DIGEST],
        cwd=ROOT,
        # A different hash seed than in this process, where it is random by default.
        env={**os.environ, "PYTHONHASHSEED": "17"},
        capture_output=True,
        check=True,
        text=True,
    )
    assert printed.stdout.strip() == digest


@pytest.mark.long
def test_large_cluster_survives_crash_partition_and_host_replacement():
    """Above the size at which every node gossips with every other, nodes get news in turns.

    ``make simulate KIND=many SEEDS=4`` plays histories of a hundred.
    """
    large_history(1, "ab", SMALL_CLUSTER_NODES_MAX // 2 + 1)
