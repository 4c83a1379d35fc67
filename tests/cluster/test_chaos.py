"""Short runs of ``make chaos``, ``keys``, ``scenarios`` and ``hosts``, which break clusters."""

import re
from contextlib import closing

import pytest
import typer

from scripts.chaos.__main__ import chaos
from scripts.chaos.keys import main as reuse_keys
from scripts.chaos.plan import as_text
from scripts.hosts.__main__ import main as break_hosts
from scripts.hosts.network import missing
from scripts.scenarios.catalogue import SCENARIOS
from scripts.scenarios.stage import Stage
from scripts.stage.faults import Fault, Kind

pytestmark = pytest.mark.cluster
long = pytest.mark.long

ONE_REGION = (
    Fault(1.0, Kind.KILL, ("a2",), 1.0),
    Fault(3.0, Kind.HALVES, ("a3",), 1.5),
    Fault(3.5, Kind.CORRUPT, ("a1",), 1.0),
    Fault(6.0, Kind.RESTART_ALL, ("a1", "a2", "a3"), 0.2),
)
STRIKES = (Fault(1.0, Kind.WIPE, ("a2",), 0.5), Fault(2.0, Kind.DAMAGE, ("a3",), 0.5))
TWO_REGIONS = (
    Fault(0.5, Kind.KILL_REGION, ("b1", "b2", "b3"), 0.5),
    # On a busy machine three nodes take seconds to start.
    Fault(15.0, Kind.CUT_REGION, ("a1", "a2", "a3"), 1.5),
)


@pytest.mark.parametrize(
    ("regions", "plan"),
    [
        (1, ONE_REGION),
        pytest.param(1, STRIKES, marks=long),
        pytest.param(2, TWO_REGIONS, marks=long),
    ],
)
def test_chaos_run_loses_and_resurrects_no_document(tmp_path, monkeypatch, capfd, regions, plan):
    """Real processes run behind proxies, and clients verify every acknowledged operation."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "faults.toml").write_text(as_text(plan))
    duration_s = 1.0 + max(fault.at_s + fault.lasts_s for fault in plan)
    chaos(duration_s, 3, regions, 7, None, tmp_path / "faults.toml")
    told = capfd.readouterr().out
    assert "PASSED: seed 7" in told
    assert "erased documents are gone from the files" in told
    assert "NOT CHECKED" not in told
    assert re.search(rf"\d+-\d+ +{plan[0].describe()} +[\d,]+ ", told)
    assert re.search(r"An acknowledged create is not lost +[1-9][\d,]* +held", told)
    assert (tmp_path / "chaos" / "seed-7.toml").read_text() == as_text(plan)


_NEVER_STEP_ASIDE = """
import sys
if "kvnode" in sys.orig_argv:
    from kvnode.replica.partition_states import PartitionStates
    assert PartitionStates.step_aside
    PartitionStates.step_aside = lambda self, **_: None
"""


@long
@pytest.mark.real_starts
@pytest.mark.needs("cc")
def test_chaos_run_fails_if_a_slow_replica_keeps_answering_alone(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    (tmp_path / "sitecustomize.py").write_text(_NEVER_STEP_ASIDE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    try:
        chaos(20.0, 3, 1, 0, "slow-disk", None)
    except typer.Exit:
        assert re.search(r"A delete is visible at any level.* BROKEN", capfd.readouterr().out)
    else:
        told = capfd.readouterr().out
        assert "stalled the proxies" in told, told
        pytest.skip("not checked: this machine's stalls excused the stale reads")


@long
@pytest.mark.needs("envoy")
def test_keys_are_set_and_taken_again_and_again_under_faults(capfd):
    reuse_keys(keys=8, rounds=20, seed=0)
    assert "values taken twice: 0" in capfd.readouterr().out


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[long] * (name != "hints-delivered")) for name in SCENARIOS]
)
def test_each_scripted_failure_scenario_has_its_expected_result(name, tmp_path):
    """Each scenario's docstring has its steps and expected result. It raises on any deviation."""
    scenario, config = SCENARIOS[name]
    with closing(Stage(tmp_path, config=config)) as stage:
        stage.up()
        scenario(stage)


@long
def test_host_failures_and_upgrades_cause_no_client_errors(capfd):
    """A secure cluster is deployed on separate hosts, broken and upgraded, as by an operator."""
    if reason := missing():
        pytest.skip(f"no test hosts: {reason}")
    assert break_hosts() == 0, capfd.readouterr().out
