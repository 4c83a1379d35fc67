"""Overrides take precedence over a file, never stop a node, and are reported truthfully."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.admin.settings import judge_change
from cluster.commands.settings import parse_value
from cluster.edge.envoy import envoy_configuration
from cluster.edge.haproxy import haproxy_configuration
from cluster.edge.policy import LOAD_BALANCER_KEYS
from cluster.planner import plan_cluster
from docservice.redis.parser import CommandTooLarge, Parser
from kvnode.config.clusterfile import validate_settings
from kvnode.config.overrides import DEFAULT_BY_KEY, KIND_BY_KEY, values_by_key, with_values
from kvnode.config.running import RunningSettings
from kvnode.errors import ConfigError
from kvnode.model.record import size_limit_remedy
from kvnode.state.registry import ClusterRegistry
from kvnode.views.settings import SettingsChange, settings_findings

FILE = plan_cluster(cluster_id="0" * 32, nodes=3, regions=1, port_base=8000, config=None)
SIZE, GOSSIP = "documents.content_bytes_max", "gossip.interval_s"
VALUES = (
    st.sampled_from([None, True, "all", "x", [], ["*"], 0, 1, 2, 4, 4096, 1000])
    | st.integers()
    | st.floats()
)
OVERRIDES = st.dictionaries(st.sampled_from([*KIND_BY_KEY, "later.key"]), VALUES, max_size=5)


def started(overrides=(), file=(), pinned=()):
    config = RunningSettings(with_values(FILE, dict(file)), pinned)
    config.freeze_restart_settings()
    config.set_overrides(dict(overrides))
    return config


@pytest.mark.slow
@given(st.lists(OVERRIDES, min_size=1, max_size=3))
def test_any_overrides_give_valid_settings_that_depend_only_on_the_last(history):
    config, seen = started(), [FILE]
    config.watch(seen.append)
    for overrides in history:
        config.set_overrides(overrides)
    assert validate_settings(config.settings, "") == started(history[-1]).settings == seen[-1]
    for key, value in values_by_key(config.settings).items():
        if value != values_by_key(FILE)[key]:
            assert KIND_BY_KEY[key] == "live"
        elif history[-1].get(key, value) != value:
            assert key in (*config.problems, *config.keys_awaiting_restart)


@pytest.mark.parametrize(
    ("arguments", "value", "source"),
    [
        ({}, 2048, "default"),
        ({"file": {SIZE: 3000}}, 3000, "file"),
        ({"file": {SIZE: 3000}, "overrides": {SIZE: 4000}}, 4000, "cluster"),
        ({"file": {SIZE: 3000}, "overrides": {SIZE: 4000}, "pinned": [SIZE]}, 3000, "pinned"),
    ],
)
def test_order_of_precedence(arguments, value, source):
    setting = started(**arguments).report().settings[SIZE]
    assert (setting.value, setting.source) == (value, source)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({SIZE: 1}, "from 2,?048"),
        ({"content_bytes_max": 4096}, f"did you mean {SIZE}"),
        ({"replication.partitions": 8}, "is fixed"),
        ({"replication.copies": 5}, "can only be raised"),
        ({"auth.jwks": "https://id.example/keys"}, "is set for each node"),
        ({"replication.read_quorum": 4}, "can never be met"),
        ({"redis.enabled": True, "redis.port_offset": 1000}, "which is also"),
        ({"lifecycle.tombstone_retention_s": 1e300}, "to 3162240000"),
        ({"http.requests_max": 10**30}, "must be from 1 to"),
        ({GOSSIP: 2}, "helm upgrade"),
    ],
)
def test_invalid_change_is_rejected_with_its_reason(values, message):
    with pytest.raises(ConfigError, match=message):
        started(pinned=[GOSSIP]).preview(values, ())


def test_override_that_needs_more_copies_applies_once_they_exist():
    config = started({"replication.write_quorum": 4})
    assert list(config.problems) == ["replication.write_quorum"]
    config.set_copies(4)
    assert (config.problems, config.settings.replication.write_quorum) == ({}, 4)


def test_lowered_timeout_does_not_shorten_the_margin_for_requests_in_flight():
    config = started({"http.request_timeout_ms": 30_000})
    config.set_overrides({})
    assert config.request_timeout_ms_max == 30_000


def test_change_is_confirmed_only_where_it_is_in_effect():
    change = SettingsChange({SIZE: 4000, GOSSIP: 2})
    configs = {
        "applied": started(change.values, file={GOSSIP: 2}),
        "waiting": started(change.values),
        "behind": started(file=change.values),
        "pinned": started(change.values, pinned=[SIZE]),
        "failed": started(change.values),
    }
    configs["failed"].failures[SIZE] = "a reason"
    views = {name: config.report() for name, config in configs.items()}
    outcome = judge_change([*views, "down"], views, change)
    expected = [["applied"], ["waiting"], ["behind", "pinned", "failed"], ["down"]]
    assert list(map(list, outcome)) == expected
    assert judge_change(views, views, SettingsChange(unset=[SIZE])).applied == ["behind", "pinned"]


def test_doctor_reports_a_missing_override_and_an_overridden_file():
    key = "http.requests_max"
    configs = {"a1": started({key: 70}), "a2": started({key: 70}, file={key: 80}), "a3": started()}
    findings = settings_findings({name: config.report() for name, config in configs.items()})
    assert [(finding.code, finding.nodes) for finding in findings] == [
        ("settings", ["a3"]),
        ("settings-overridden", ["a2"]),
    ]


@pytest.mark.parametrize(
    ("paths", "reported"), [(["", ""], []), (["-", "/log"], []), (["/log", ""], [["a2"]])]
)
def test_doctor_reports_a_node_without_the_access_log_that_others_have(paths, reported):
    views = [started(file={"log.access": path}).report() for path in paths]
    findings = settings_findings(dict(zip(("a1", "a2"), views, strict=True)))
    assert [finding.nodes for finding in findings if finding.code == "access-log-off"] == reported


def test_unset_outlives_an_old_value_and_settings_stay_out_of_backups():
    registry = ClusterRegistry()
    old = registry.override_settings({SIZE: b"4000", GOSSIP: b"2"}, 100)
    registry.override_settings({SIZE: b""}, 50)
    registry.merge(old, 1 << 39)
    assert registry.setting_overrides == {GOSSIP: 2}
    assert registry.token_and_quota_entries() == []
    with pytest.raises(ValueError, match="Expected"):
        registry.override_settings({SIZE: b"[[]]"}, 200)


def test_load_balancer_keys_are_those_that_its_configuration_uses():
    def configurations(values):
        settings = with_values(FILE, values)
        return envoy_configuration(settings), haproxy_configuration(settings, None)

    others = {"http.cors_origins": ["*"], "http.allowed_hosts": ["x"], "trace.sample_ratio": 1}
    for key, value in DEFAULT_BY_KEY.items():
        if isinstance(value, int | float) and KIND_BY_KEY[key] in ("live", "restart"):
            others.setdefault(key, not value if isinstance(value, bool) else value + 20)
    del others["replication.copies"]
    unchanged = configurations({})
    used = {key for key, value in others.items() if configurations({key: value}) != unchanged}
    assert used == LOAD_BALANCER_KEYS


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        (SIZE, "100_000", 100_000),
        ("redis.enabled", "true", True),
        ("replication.read_quorum", "all", "all"),
        ("http.cors_origins", "https://a.example,*", ["https://a.example", "*"]),
        ("http.cors_origins", '["*"]', ["*"]),
        ("http.cors_origins", "", []),
        ("lifecycle.recovery_window_s", "inf", "inf"),
        (SIZE, "1\nother = 2", "1\nother = 2"),
        (SIZE, "\udcff", "?"),
    ],
)
def test_values_are_parsed_as_people_type_them(key, text, value):
    assert msgspec.json.decode(msgspec.json.encode(parse_value(key, text))) == value


@given(st.integers(2049, 1_000_000))
def test_advice_on_the_size_limit_admits_the_document(size):
    *_, key, value = size_limit_remedy(size, 2048).strip("`").split()
    assert with_values(FILE, {key: int(value)}).documents.content_bytes_max >= size


def test_redis_command_stays_rejected_if_the_limit_rises_while_it_arrives():
    parser = Parser(8)
    parser.feed(b"*4\r\n$3\r\nSET\r\n$1\r\nk\r\n$9\r\n123456789\r\n")
    assert parser.next() is None
    parser.bytes_max = 100
    parser.feed(b"$2\r\nNX\r\n")
    with pytest.raises(CommandTooLarge):
        parser.next()
