"""Random histories of random clusters, checked against client responses and disk contents.

``STELE_SEEDS=1000 pytest tests/simulation/test_random_histories.py`` plays more of them.
"""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from kvnode.replica.hints import Hints
from kvnode.services.removal.purge import TombstonePurger
from kvnode.topology.watching import SMALL_CLUSTER_NODES_MAX
from tests.simulation.histories import (
    large_history,
    random_copies,
    random_erasures,
    random_history,
    random_keys,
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
    """I1-I6, I8-I12, I15-I18 and I27 hold under deletes, expiry, and one disk loss at a time."""
    random_lifetimes(seed)


@each_seed(2)
def test_regions_converge_under_random_faults(seed):
    """The single-region invariants and I20 hold during partitions, outages and outbox overflows."""
    random_regions(seed)


@each_seed(8)
def test_reused_keys_keep_their_guarantees_under_random_faults(seed):
    """The rules of ``checker.generations`` and ``checker.outcomes`` hold, and no key is blocked."""
    random_keys(seed)


@each_seed(5)
def test_receipts_are_true_under_random_faults(seed):
    """I43-I46 hold, and so do the usual invariants for all other documents."""
    random_erasures(seed)


@each_seed(4)
def test_invariants_hold_when_replaced_hosts_return(seed):
    """The usual invariants hold, and no write that a former host acknowledged is lost."""
    random_returns(seed)


@pytest.mark.long
@each_seed(2)
def test_replicas_converge_under_random_layout_changes(seed):
    """The usual invariants and I13, I14, I19 and I23 hold as nodes join and leave.

    Some nodes start on old disks.
    """
    random_layouts(seed)


@pytest.mark.long
@each_seed(2)
def test_levels_keep_their_guarantees_while_the_replication_factor_is_raised(seed):
    """The usual invariants hold for "one", "quorum" and "all", and every region gets its copies."""
    random_copies(seed)


@pytest.mark.long
def test_random_layout_changes_exercise_the_expected_rare_events():
    """The histories must take the rare paths of layout changes and of session tokens."""
    met = Counter()
    for seed in (9, 10, 33):
        cluster = random_layouts(seed, Plan(FAULTS))
        met.update(met_in_changes(cluster))
        met.update(met_with_tokens(cluster))
    seldom = ("crash in RETIRE", "session answered from another region")
    assert [what for what, number in met.items() if not number and what not in seldom] == []


@pytest.mark.long
def test_random_region_faults_exercise_declaring_a_region_gone_and_readmitting_it():
    """The histories must include regions that are declared gone, even wrongly, and come back."""
    met = met_with_words(random_regions(17))
    assert [what for what, number in met.items() if not number] == []


@pytest.mark.long
def test_random_disk_faults_and_purges_exercise_the_expected_rare_events(monkeypatch):
    """The histories must take the paths that remove documents and that fence nodes."""
    met = Counter({"vetoed": 0, "debt paid by comparing": 0})
    veto, repay = TombstonePurger._record_veto, Hints.complete_repair

    def vetoed(*arguments):
        met["vetoed"] += 1
        veto(*arguments)

    def complete_repair(self, debt):
        paid = repay(self, debt)
        met["debt paid by comparing"] += paid
        return paid

    monkeypatch.setattr(TombstonePurger, "_record_veto", vetoed)
    monkeypatch.setattr(Hints, "complete_repair", complete_repair)
    for seed in (16, 20, 116):
        cluster = random_lifetimes(seed)
        of_any_history = met_in_history(cluster)
        for what, number in met_in_lifetimes(cluster).items():
            met[what] += number if what not in of_any_history else 1
    assert [what for what, number in met.items() if not number] == []


@pytest.mark.long
def test_random_faults_exercise_the_expected_rare_events():
    """A checker sees only what happens, so each of these paths must sometimes be taken."""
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
