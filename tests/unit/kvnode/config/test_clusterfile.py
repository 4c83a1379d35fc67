"""The cluster file: settings round-trip, and invalid ones get a one-sentence error."""

import errno
import os
import re
import stat
import tomllib
from contextlib import suppress

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.errors import UsageError
from cluster.planner import plan_cluster
from kvnode.config.clusterfile import apply_config_file, read_cluster_file, validate_settings
from kvnode.config.secret import read_secret
from kvnode.config.template import SETTING_DESCRIPTIONS, render_cluster_file
from kvnode.config.writing import create_secret
from kvnode.errors import ConfigError
from kvnode.storage.disk import replace_file
from kvnode.topology.settings import (
    NODES_MAX,
    REGIONS_MAX,
    ClusterSettings,
    GossipSettings,
    HttpSettings,
    ReplicationSettings,
    StorageSettings,
)

CLUSTER_ID = "0123456789abcdef" * 2

#: The settings of the release before this one.
KNOWN_BEFORE = {
    "replication": "copies read_quorum write_quorum sloppy partitions",
    "documents": "content_bytes_max object_ttl_s reuse_deleted_keys",
    "storage": "fsync ballast_bytes disk_low_bytes node_keys",
    "hints": "window_s target_bytes_max total_bytes_max rate_bytes_per_s",
    "antientropy": "interval_s rate_bytes_per_s",
    "lifecycle": "tombstone_retention_s erasure_deadline_s purge_bucket_s sweep_interval_s "
    "clock_skew_max_s close_when_behind_backup",
    "regions": "outbox_bytes_max batch_bytes_max ship_interval_s compare_interval_s",
    "gossip": "interval_s",
    "http": "request_timeout_ms header_timeout_s body_timeout_s idle_timeout_s connections_max "
    "requests_max memory_bytes_max allowed_hosts cors_origins trusted_proxies",
    "redis": "enabled port_offset read_consistency write_consistency",
    "trace": "sample_ratio per_s_max slow_ms otlp_endpoint otlp_queue_max",
    "log": "documents_per_s access",
    "edge": "host port admin_port drain_s",
    "tls": "certificate key",
    "auth": "jwks issuer audience scope_claim tenant_claim metrics_open",
}
TABLES = list(KNOWN_BEFORE)

quorums = st.sampled_from(["one", "quorum", "all"]) | st.integers(1, 3)
seconds = st.floats(0.001, 1e9)
texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
#: Valid, with values of every type.
clusters = st.builds(
    lambda nodes, port_base, **tables: msgspec.structs.replace(
        plan(nodes=nodes, port_base=port_base), **tables
    ),
    st.integers(3, 5),
    st.integers(1, 60_000),
    replication=st.builds(
        ReplicationSettings,
        read_quorum=quorums,
        write_quorum=quorums,
        sloppy=st.booleans(),
        partitions=st.integers(0, 12).map(lambda power: 1 << power),
    ),
    storage=st.builds(
        StorageSettings,
        fsync=st.sampled_from(["always", "interval", "os"]),
        ballast_bytes=st.integers(0, 2**62),
    ),
    gossip=st.builds(GossipSettings, interval_s=seconds),
    http=st.builds(
        HttpSettings,
        idle_timeout_s=seconds,
        cors_origins=st.sampled_from([(), ("*",), ("http://[::1]:3000", "app://x")]),
    ),
)
# TOML's own types, and values near the bounds of many settings.
wrong_values = (
    st.none()
    | st.booleans()
    | st.integers(-2, 10)
    | st.integers()
    | st.floats()
    | texts
    | st.lists(st.integers(), max_size=2)
    | st.dictionaries(st.sampled_from(["copies", "x"]), st.integers(), max_size=1)
)


def plan(*, nodes=3, regions=1, port_base=8000, config=None):
    return plan_cluster(
        cluster_id=CLUSTER_ID, nodes=nodes, regions=regions, port_base=port_base, config=config
    )


def file(directory, text, name="some.toml"):
    path = directory / name
    path.write_text(text, encoding="utf-8")
    return path


@pytest.mark.slow
@given(clusters)
def test_a_written_cluster_file_reads_back_as_the_same_settings(tmp_path_factory, settings):
    path = file(tmp_path_factory.mktemp("var"), render_cluster_file(settings))
    assert read_cluster_file(path) == settings


def test_cluster_file_documents_every_setting_and_its_default():
    text = render_cluster_file(msgspec.structs.replace(plan(), secure=True))
    parsed = tomllib.loads(re.sub(r"^# (?=[a-z_]+ = |\[[a-z]+\])", "", text, flags=re.MULTILINE))
    assert {f"{table}.{key}" for table in plan().values_by_section for key in parsed[table]} == set(
        SETTING_DESCRIPTIONS
    )
    assert len(re.findall(r"\bDefault\b", text)) == len(SETTING_DESCRIPTIONS)
    assert max(map(len, text.splitlines())) <= 100


def test_generated_cluster_file_omits_settings_unknown_to_the_previous_release():
    """Older nodes reject unknown keys, and upgrades and rollbacks go node by node."""
    secure = msgspec.structs.replace(plan(), secure=True, http=HttpSettings())
    written = tomllib.loads(render_cluster_file(secure))
    tables = {name: " ".join(table) for name, table in written.items() if isinstance(table, dict)}
    assert tables == KNOWN_BEFORE
    assert "\nallowed_hosts = []\n" in render_cluster_file(plan())


def test_new_key_is_commented_out_while_it_has_its_default(monkeypatch, tmp_path):
    keys = {"log.access", "gossip.interval_s"}
    monkeypatch.setattr("kvnode.config.template._KEYS_UNKNOWN_TO_OLDER_RELEASES", keys)
    settings = plan()
    written = tomllib.loads(text := render_cluster_file.__wrapped__(settings))
    assert ("access" in written["log"], "gossip" in written) == (False, False)
    assert read_cluster_file(file(tmp_path, text)) == settings


def test_each_commented_out_key_can_be_uncommented_alone(tmp_path):
    text = render_cluster_file(msgspec.structs.replace(plan(), http=HttpSettings()))
    keys = [key.split(".")[1] for key in SETTING_DESCRIPTIONS]
    commented = list(re.finditer(rf"^# (?=({'|'.join(keys)}) = )", text, re.MULTILINE))
    assert commented
    for match in commented:
        read_cluster_file(file(tmp_path, text[: match.start()] + text[match.end() :]))


@given(st.data())
def test_each_planned_node_has_a_name_a_zone_and_unique_ports(data):
    """Several clusters run side by side, so no port may lie outside what PORT_BASE promises."""
    regions = data.draw(st.integers(1, REGIONS_MAX))
    nodes = data.draw(st.integers(1, NODES_MAX // regions))
    base = data.draw(st.integers(1, 40_000))
    settings = plan(nodes=nodes, regions=regions, port_base=base)
    of_first = settings.region_nodes("a")
    assert len(settings.node) == nodes * regions
    assert settings.region_names == tuple("abcdefgh"[:regions])
    assert [node.id for node in of_first] == [f"a{n}" for n in range(1, nodes + 1)]
    assert [node.zone for node in of_first[:4]] == ["z1", "z2", "z3", "z1"][:nodes]
    assert [node.http_port for node in of_first] == [base + 100 + n for n in range(1, nodes + 1)]
    apart = settings.node[0].rpc_port - settings.node[0].http_port
    assert apart == 1000 or nodes * regions > 99
    assert all(node.ops_port - node.http_port == 2 * apart for node in settings.node)
    assert (settings.edge.port, settings.edge.admin_port) == (base + 80, base + 80 + 2 * apart)
    replication = settings.replication
    assert replication.copies == min(3, nodes)
    assert replication.partitions == 256 or nodes > 99
    assert replication.partitions * replication.copies >= 7 * nodes or nodes < 3


@given(st.sampled_from(TABLES), st.data())
def test_invalid_setting_value_is_rejected_with_an_error_that_names_the_key(
    tmp_path_factory, table, data
):
    """A bad value must never cause a traceback, a silent default or an obscure message."""
    key = data.draw(st.sampled_from(sorted(msgspec.to_builtins(plan())[table])))
    value = data.draw(wrong_values)
    config = file(tmp_path_factory.mktemp("config"), f"[{table}]\n{key} = {toml(value)}")
    try:
        settings = plan(config=config)
    except ConfigError as error:
        sentence = str(error)
        assert sentence.startswith(f"{config}: ")
        assert f"{table}.{key}" in sentence or (value is None and "TOML" in sentence)
        assert sentence.endswith(".")
        assert "\n" not in sentence
        assert " - at `" not in sentence  # the decoder's raw message
    else:
        taken = getattr(getattr(settings, table), key)
        value = tuple(value) if isinstance(taken, tuple) else value
        # Seconds are floats, so large integers are rounded to the nearest float.
        assert taken == (float(str(value)) if isinstance(taken, float) else value)


def toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {item}" for key, item in value.items()) + "}"
    if isinstance(value, str):
        return '"' + "".join(f"\\U{ord(character):08x}" for character in value) + '"'
    return str(value).lower()


#: The contents of a CONFIG file, and part of the expected error. A slash stands for a newline.
REFUSED = """
[replication]/copeis = 2            | line 2: replication has an unknown key copeis (did you mean
copies = 3                          | line 1: the top level has an unknown key copies (did you mea
[hint]                              | an unknown key hint (did you mean hints?)
[hints]/interval_s = 3              | did you mean antientropy.interval_s or gossip.interval_s?
[replication]/Write-Quorum = 2      | did you mean write_quorum?
[replication]/copies = 0            | line 2: replication.copies must be a whole number from 1 to
[replication]/# why/copies = "3"    | line 3: replication.copies must be a whole number
[replication]/read_quorum = 'most'  | "all" or "one" or "quorum" or a whole number of at least 1,
[replication]//write_quorum = 4     | line 3: replication.write_quorum = 4 can never be met
[replication]/partitions = 100      | partitions = 100 must be a power of two; use 64.
[replication]/copies = 4            | needs as many nodes in region a, which has 3; lower copies
[lifecycle]/tombstone_retention_s=4 | = 4 must be at least lifecycle.clock_skew_max_s = 5
[gossip]/interval_s = inf           | gossip.interval_s = inf must be a finite number
gossip = 5                          | gossip must be a table, not 5
[http]/cors_origins = ["*", "x"]    | http.cors_origins[1] must be an origin as browsers send it
[http]/trusted_proxies = ["x"]      | http.trusted_proxies has "x"; write an address or a network
[http]/# [redis]/enabled = true     | line 3: enabled belongs under [redis], which is commented out
[http]/allowed_hosts = "a"          | http.allowed_hosts must be a list, and each item a host name
[[node]]                            | node cannot be set here, because it is generated
cluster_id = "x"                    | cluster_id cannot be set here, because it is generated
[gossip                             | line 1: invalid TOML: Expected ']'
[storage]/fsync = “os”              | line 2: invalid TOML: Invalid value; replace the left do
"""


@pytest.mark.parametrize("line", REFUSED.strip().splitlines())
def test_config_error_mentions_the_key_and_the_expected_value(tmp_path, line):
    """An operator who edits the file once a year does not remember the keys."""
    config, said = line.split(" | ")
    path = file(tmp_path, config.strip().replace("/", "\n"))
    with pytest.raises(ConfigError, match=re.escape(said)) as caught:
        plan(config=path)
    assert re.fullmatch(rf"{path}: [^\n]*\.", str(caught.value))


#: Text in a cluster file, its replacement, and part of the expected error.
BROKEN = """
id = "a2"               | id = "a1"                       | two nodes have the id a1
http_port = 8102        | http_port = 8101                | http_port of node a1 and http_port of
rpc_port = 9102         | rpc_port = 8103                 | rpc_port of node a2 and http_port of n
1/host = "127.0.0.1"    | 1/host = "0.0.0.0"              | a1 has host = "0.0.0.0"
1/host = "127.0.0.1"    | 1/host = "example.org"          | such as 127.0.0.1
host = "127.0.0.1"/#    | host = "0.0.0.0"/#              | edge.host = "0.0.0.0", but only loopba
port = 8080             | port = 8100                     | http_port of node a1 and edge-a are both
port = 8080             | port = 10079                    | edge-a and edge.admin_port are both
admin_port = 10080      | admin_port = 0                  | edge.admin_port = 0 is not a valid port
port = 8080             | port = 65535                    | edge-a = 65536 is not a valid port
id = "a2"               | id = "edge"                     | "edge" is reserved for the load balan
zone = "z1"             | zone = ""                       | node[0].zone must be 1 to 32 lower-cas
zone = "z1"/            |                                 | node[0] has no zone; add it
id = "a2"/region = "a"  | id = "a2"/region = "b"          | as many nodes in region a, which has 2
cluster_id = "0123      | #                               | the top level has no cluster_id
copies = 3              | copies = 3/copies = 2           | invalid TOML
[edge]                  | [auth]/jwks = "http:x"/[edge]   | is not encrypted
[edge]                  | [auth]/jwks = "k.json"/[edge]   | auth.issuer = "" would reject all
[edge]                  | [tls]/key = "k"/[edge]          | only one of tls.certificate and tls.ke
"""


@pytest.mark.parametrize("line", BROKEN.strip().splitlines())
def test_rejects_invalid_edits_to_the_cluster_file(tmp_path, line):
    old, new, said = (one.strip().replace("/", "\n") for one in line.split(" | "))
    text = render_cluster_file(plan())
    assert old in text
    path = file(tmp_path, text.replace(old, new.replace("http:x", "http://x"), 1))
    with pytest.raises(ConfigError, match=re.escape(said)):
        read_cluster_file(path)


@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_config_file_is_read_with_any_common_encoding_and_line_ending(tmp_path, encoding, ends):
    """Regression: files from Windows editors and PowerShell failed with "Invalid statement"."""
    text = "# für Prüfungen\n[replication]\n\tcopies = 2\n\n[hints]\nwindow_s = 5\n"
    text += "[edge]\nport = 0\n"
    path = tmp_path / "config.toml"
    path.write_bytes(text.replace("\n", ends).encode(encoding))
    planned = plan(config=path)
    assert planned.replication == msgspec.structs.replace(plan().replication, copies=2)
    assert planned.hints == msgspec.structs.replace(plan().hints, window_s=5)
    assert planned.edge.port == 0, "a cluster can do without an edge"
    assert apply_config_file(planned, path) == planned
    assert apply_config_file(plan(), path) != plan()


@pytest.mark.parametrize(
    ("nodes", "regions", "complaint"),
    [(1001, 1, "there are 1001 nodes, but a cluster can have at most 1000"), (9, 9, "at most 8")],
)
def test_enforces_the_limits_on_node_and_region_counts(nodes, regions, complaint):
    one = plan(nodes=1).node[0]
    members = tuple(
        msgspec.structs.replace(one, id=f"n{n}", region=f"r{n % regions}") for n in range(nodes)
    )
    copies = ReplicationSettings(copies=1)
    whole = ClusterSettings(cluster_id=CLUSTER_ID, replication=copies, node=members)
    with pytest.raises(ConfigError, match=complaint):
        validate_settings(whole, "the file")
    with pytest.raises(ConfigError, match="add at least one"):
        validate_settings(msgspec.structs.replace(whole, node=()), "the file")


def test_rejects_a_missing_or_non_utf8_file(tmp_path):
    latin = tmp_path / "latin.toml"
    latin.write_bytes(b'cluster_id = "\xe9"')
    for path, complaint in (
        (tmp_path / "none.toml", "No such file"),
        (tmp_path, "directory"),
        (latin, "not valid utf-8"),
    ):
        with pytest.raises(ConfigError, match=complaint):
            read_cluster_file(path)


@pytest.mark.parametrize("host", ["127.8.8.8", "::1", "localhost"])
def test_nodes_on_different_loopback_addresses_may_use_the_same_port(tmp_path, host):
    text = render_cluster_file(plan())
    before, mark, second = text.partition('id = "a2"')
    second = second.replace("127.0.0.1", host, 1).replace("8102", "8101", 1)
    assert read_cluster_file(file(tmp_path, before + mark + second)).node[1].host == host


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ({"nodes": 0}, "1 to 1000 nodes, not 0. Change --nodes (NODES for `make up`)."),
        ({"nodes": 334, "regions": 3}, "1 to 333 nodes, not 334, because"),
        ({"regions": 0}, "1 to 8 regions, not 0."),
        ({"regions": 9}, "1 to 8 regions, not 9. Change --regions (REGIONS for `make up`)."),
        ({"port_base": 63_433}, "each, the port base must be from 1 to 63432, not 63433."),
        ({"port_base": 63_333, "regions": 2}, "port base must be from 1 to 63332, not 63333."),
        ({"port_base": 0}, "not 0. Change --port-base (PORT_BASE for `make up`)."),
    ],
)
def test_error_for_an_invalid_cluster_size_or_port_says_which_argument_is_wrong(
    arguments, complaint
):
    """The user typed either an option of ``stele up`` or a variable of ``make up``."""
    with pytest.raises(UsageError, match=re.escape(complaint)):
        plan(**arguments)


def test_new_secret_is_random_and_readable_only_by_its_owner(tmp_path):
    """Anyone who can read or write the secret can join the cluster."""
    paths = [tmp_path / "one", tmp_path / "two"]
    for path in paths:
        create_secret(path)
    assert [path.stat().st_mode & 0o777 for path in paths] == [0o600, 0o600]
    assert [len(secret) for secret in {read_secret(path) for path in paths}] == [32, 32]
    with pytest.raises(FileExistsError):
        create_secret(paths[0])
    for mode in (0o604, 0o640, 0o620):
        paths[0].chmod(mode)
        with pytest.raises(ConfigError, match=re.escape(f"run `chmod 600 {paths[0]}`.")):
            read_secret(paths[0])
    for content in (b"", b"00" * 31, b"zz" * 32, b"\xff" * 64, b"00" * 33):
        paths[1].write_bytes(content)
        with pytest.raises(ConfigError, match="must be 64 hexadecimal digits"):
            read_secret(paths[1])
    with pytest.raises(ConfigError, match="cannot read the cluster secret"):
        read_secret(tmp_path / "none")


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EOPNOTSUPP, errno.EIO])
def test_file_is_replaced_even_if_the_file_system_cannot_fsync_a_directory(
    tmp_path, monkeypatch, code
):
    """Some network shares do not support it. A real I/O error must still be raised."""
    sync = os.fsync

    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(code, os.strerror(code))
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
    with suppress(OSError) if code != errno.EIO else pytest.raises(OSError, match="Input/output"):
        replace_file(tmp_path / "file", "new")
    assert (tmp_path / "file").read_text() == "new"
