"""Random histories of random clusters, judged by what clients saw and what disks hold.

``STELE_SEEDS=1000 pytest tests/simulation/test_random_histories.py`` plays more of them.
"""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from kvnode.replica.hints import Hints
from kvnode.services.removal.purge import Purge
from kvnode.topology.watching import SMALL_CLUSTER_NODES_MAX
from tests.simulation.histories import (
    large_history,
    random_history,
    random_layouts,
    random_lifetimes,
    random_regions,
    random_returns,
)
from tests.simulation.plan import FAULTS, Plan
from tests.simulation.run import each_seed
from tests.simulation.sometimes import (
    met_in_changes,
    met_in_history,
    met_in_lifetimes,
    met_with_tokens,
    met_with_words,
)

ROOT = Path(__file__).parents[2]
_PRINT_DIGEST = (
    "from tests.simulation.histories import random_history;"
    "print(random_history(7).loop.trace.digest())"
)


@each_seed(8)
def test_invariants_hold_under_random_faults(seed):
    """I1-I5, I8-I12, I15, I18 and I27 hold, and all replicas agree in the end (I16)."""
    random_history(seed)


@each_seed(3)
def test_no_document_is_resurrected_under_random_disk_faults(seed):
    """I1-I6, I8-I12, I15-I18 and I27 hold while documents end and disks are lost in turn."""
    random_lifetimes(seed)


@each_seed(2)
def test_regions_converge_under_random_faults(seed):
    """The same and I20 hold while regions are cut off or without power, and outboxes overflow."""
    random_regions(seed)


@each_seed(4)
def test_invariants_hold_when_replaced_hosts_return(seed):
    """The same hold as for any cluster, and nothing is lost that a former host acknowledged."""
    random_returns(seed)


@pytest.mark.long
@each_seed(2)
def test_replicas_converge_under_random_layout_changes(seed):
    """The same and I13, I14, I19, I23 hold while nodes join and leave, also with old disks."""
    random_layouts(seed)


@pytest.mark.long
def test_random_layout_changes_exercise_the_expected_rare_events():
    """The histories must meet the rare paths of a change of owners, and of clients with tokens."""
    met = Counter()
    for seed in (9, 10, 33):
        cluster = random_layouts(seed, Plan(FAULTS))
        met.update(met_in_changes(cluster))
        met.update(met_with_tokens(cluster))
    seldom = ("crash in RETIRE", "session answered from another region")
    assert [what for what, number in met.items() if not number and what not in seldom] == []


@pytest.mark.long
def test_random_region_faults_exercise_declaring_a_region_gone_and_readmitting_it():
    """The histories must meet regions that are given up, also wrongly, and come back."""
    met = met_with_words(random_regions(17))
    assert [what for what, number in met.items() if not number] == []


@pytest.mark.long
def test_random_disk_faults_and_purges_exercise_the_expected_rare_events(monkeypatch):
    """The histories must meet what makes documents end and what makes nodes doubt their disks."""
    met = Counter({"vetoed": 0, "debt paid by comparing": 0})
    veto, repay = Purge._record_veto, Hints.complete_repair

    def vetoed(*arguments):
        met["vetoed"] += 1
        veto(*arguments)

    def complete_repair(self, debt):
        paid = repay(self, debt)
        met["debt paid by comparing"] += paid
        return paid

    monkeypatch.setattr(Purge, "_record_veto", vetoed)
    monkeypatch.setattr(Hints, "complete_repair", complete_repair)
    for seed in (16, 20, 116):
        cluster = random_lifetimes(seed)
        of_any_history = met_in_history(cluster)
        for what, number in met_in_lifetimes(cluster).items():
            met[what] += number if what not in of_any_history else 1
    assert [what for what, number in met.items() if not number] == []


@pytest.mark.long
def test_random_faults_exercise_the_expected_rare_events():
    """A checker sees only what happens, so each of these paths must be met now and then."""
    met = Counter()
    for seed in range(100, 106):
        met.update(met_in_history(random_history(seed)))
    seldom = ("process stopped", "power cut of a zone")
    assert [what for what, number in met.items() if not number and what not in seldom] == []


def test_simulation_is_deterministic_for_a_seed():
    """A seed takes the same steps in any process, whatever ran there before (I28).

    No order comes from hashing, which differs from one interpreter to the next.
    """
    digest = random_history(7).loop.trace.digest()
    printed = subprocess.run(
        [sys.executable, "-c", _PRINT_DIGEST],
        cwd=ROOT,
        # Another one than here, where it is random unless somebody has set it.
        env={**os.environ, "PYTHONHASHSEED": "17"},
        capture_output=True,
        check=True,
        text=True,
    )
    assert printed.stdout.strip() == digest


@pytest.mark.long
def test_large_cluster_survives_crash_partition_and_host_replacement():
    """With more nodes than all tell each other everything, nodes take turns in hearing news.

    ``make simulate KIND=many SEEDS=4`` plays histories of a hundred.
    """
    large_history(1, "ab", SMALL_CLUSTER_NODES_MAX // 2 + 1)
