"""Every numeric setting, at both ends of its working range and of its limits."""

import json
import subprocess
from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from cluster.directory import ClusterDirectory
from cluster.edge.envoy import envoy_configuration
from cluster.edge.haproxy import haproxy_configuration
from cluster.edge.policy import LOAD_BALANCER_KEYS, connections_per_node_max
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.overrides import DEFAULT_BY_KEY, KIND_BY_KEY, values_by_key, with_values
from kvnode.config.running import RunningSettings
from kvnode.config.template import render_cluster_file
from kvnode.errors import ConfigError
from kvnode.topology.ranges import RANGES_BY_KEY, with_http_limits
from kvnode.topology.settings import COPIES_KEY, COPIES_MAX, NODES_MAX, EdgeSettings, GossipSettings
from kvnode.views.settings import settings_findings
from scripts.stage import balancers
from tests.support.commands import stele
from tests.support.plans import planned
from tests.support.tools import require

#: The rules that relate two settings allow every value here.
FILE = with_values(
    replace(planned({"a": COPIES_MAX}), edge=EdgeSettings()),
    {
        COPIES_KEY: COPIES_MAX,
        "lifecycle.clock_skew_max_s": 0,
        "lifecycle.tombstone_retention_s": 1e10,
    },
)
SETTABLE = [k for k in RANGES_BY_KEY if KIND_BY_KEY[k] in ("live", "restart") and k != COPIES_KEY]


def around_the_ends(key):
    """Yield values at and beside the ends, and whether each works and is within the limits."""
    working, limits = RANGES_BY_KEY[key]
    step = 0.0005 if isinstance(DEFAULT_BY_KEY[key], float) else 1
    for low, high, _ in {working, limits}:
        for value in (low - step, low, high, high + step):
            works = working.low <= value <= working.high or (working.or_zero and not value)
            yield value, works, limits.low <= value <= limits.high


def test_every_number_has_nested_ranges_around_its_default():
    for key, default in DEFAULT_BY_KEY.items():
        if type(default) in (int, float):
            working, limits = RANGES_BY_KEY[key]
            assert limits.low <= working.low <= default <= working.high <= limits.high, key


@pytest.mark.slow
@pytest.mark.parametrize("key", SETTABLE)
def test_command_and_node_accept_exactly_the_ranges(key, capsys, monkeypatch):
    sent = []
    monkeypatch.setattr("cluster.commands.settings._change", lambda *call: sent.append(call[2]))
    for value, works, is_valid in around_the_ends(key):
        for options, is_accepted in (((), works), (("--force",), is_valid)):
            sent.clear()
            _, errors = stele(capsys, "config", "set", key, str(value), *options, exit_code=ANY)
            assert [change.values for change in sent] == [{key: value}] * is_accepted
            assert ("--force" in errors) == (is_valid and not is_accepted)
        if is_valid:
            assert values_by_key(RunningSettings(FILE).preview({key: value}, ()))[key] == value
        else:
            with pytest.raises(ConfigError, match="must be from"):
                RunningSettings(FILE).preview({key: value}, ())


def test_doctor_warns_exactly_outside_the_working_range():
    for key in RANGES_BY_KEY:
        table, name = key.split(".")
        for value, works, _ in around_the_ends(key):
            file = replace(FILE, **{table: replace(getattr(FILE, table), **{name: value})})
            findings = settings_findings({"a1": RunningSettings(file).report()})
            assert any(f"{key} = " in str(finding) for finding in findings) != works, (key, value)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["envoy", "haproxy"])
@pytest.mark.parametrize("end", ["low", "high", "below", "above", "fraction"])
def test_load_balancer_accepts_the_limits_and_values_stored_beyond_them(name, end, tmp_path):
    require(name)
    keys = LOAD_BALANCER_KEYS & RANGES_BY_KEY.keys()
    timeouts = [key for key in keys if key.endswith("timeout_s")]
    values = {
        "low": {key: RANGES_BY_KEY[key].limits.low for key in keys},
        "high": {key: RANGES_BY_KEY[key].limits.high for key in keys},
        "below": dict.fromkeys(timeouts, 1e-9),
        "above": dict.fromkeys(timeouts, 2**31 - 1) | {"http.connections_max": 10**15},
        "fraction": dict.fromkeys(timeouts, 1 / 300),
    }[end]
    node = RunningSettings(planned({"a": 3}))
    node.set_overrides(values)
    assert values.items() <= values_by_key(node.settings).items()
    assert NODES_MAX * connections_per_node_max(with_http_limits(node.settings)) < 2**32
    if name == "envoy":
        text, options = json.dumps(envoy_configuration(node.settings)), ["--mode", "validate", "-c"]
    else:
        text, options = haproxy_configuration(node.settings), ["-c", "-f"]
    (file := tmp_path / "configuration.json").write_text(text)
    command = [balancers._find_program(name), *options, file]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr[-2000:]


def test_files_beyond_the_limits_fail_the_check_and_create_no_cluster_but_still_load(
    capsys, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "new.toml").write_text("[gossip]\ninterval_s = 5000\n")
    old = replace(planned({"a": 3}), gossip=GossipSettings(interval_s=5000))
    (tmp_path / "old.toml").write_text(render_cluster_file(old))
    for words in (
        "config check new.toml",
        "config check old.toml",
        "cluster new prod --node a1=127.0.0.1 --config new.toml",
        "serve prod --config new.toml --prepare-only",
    ):
        _, errors = stele(capsys, *words.split(), exit_code=2)
        assert "gossip.interval_s = 5000 is invalid" in errors
    assert not ClusterDirectory(tmp_path / "prod").has_cluster()
    assert read_cluster_file(tmp_path / "old.toml") == old
