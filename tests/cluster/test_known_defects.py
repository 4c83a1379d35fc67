"""The workload finds the known defects on a healthy cluster, without a scenario for them."""

import time
from contextlib import closing

import pytest

from scripts.stage import checker
from scripts.stage.cluster import redis_config
from scripts.stage.defects import known_defect_of
from scripts.stage.load import running_load
from scripts.stage.play import LoadMonitor
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.workload.process import Poll
from tests.cluster.conftest import QUICK

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.xdist_group("known defects")]

#: Keys are purged soon after they expire, and by each replica at a different time.
CONFIG = f"""{QUICK}{redis_config(3)}
[lifecycle]
purge_bucket_s = 1
sweep_interval_s = 2
clock_skew_max_s = 0.5
"""
#: The workload runs for this many requests, unless it has found enough earlier.
OPERATIONS_MAX = 40_000
ENOUGH = 3


def breaking(rule, violations):
    return [str(violation) for violation in violations if violation.rule == rule.__name__]


@pytest.fixture(scope="module")
def violations(tmp_path_factory):
    directory = tmp_path_factory.mktemp("workload")
    with closing(ProxiedCluster(directory, 0, config=CONFIG)) as cluster:
        cluster.start_all()
        with running_load(cluster.target()) as load:
            found = []
            while len(load.history) < OPERATIONS_MAX and len(found) < ENOUGH:
                time.sleep(2.0)
                load.run(Poll())
                so_far = checker.check(load.history, load.target)
                found = breaking(checker.rejected_creates_have_no_effect, so_far)
            monitor = LoadMonitor({"clients": load})
            monitor.end(cluster.wait_converged)
            return monitor.violations


@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="nothing withdraws the vote for a failed create"
)
def test_no_key_is_blocked(violations):
    assert breaking(checker.free_keys_can_be_set, violations) == []


@pytest.mark.xfail(
    strict=True,
    raises=AssertionError,
    reason="a create is rejected after replicas that have purged its key have stored it",
)
def test_no_rejected_create_takes_effect(violations):
    assert breaking(checker.rejected_creates_have_no_effect, violations) == []


def test_known_defects_explain_every_violation(violations):
    assert [str(found) for found in violations if not known_defect_of(found)] == []
