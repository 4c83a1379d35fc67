"""The Secret with the cluster's files: its ownership, and how settings get into it."""

import base64
import tomllib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.directory import ClusterDirectory
from cluster.secure.files import ClusterFiles, create_cluster_directory
from cluster.secure.plan import parse_host_spec, plan_secure_cluster
from deploy.helm.stele_chart import cli
from deploy.helm.stele_chart.errors import Blocked
from deploy.helm.stele_chart.packing import unpack
from deploy.helm.stele_chart.release import Release, ordinal_of, zone_name
from deploy.helm.stele_chart.settings import to_toml
from deploy.helm.stele_chart.startup import write_node_file
from deploy.helm.stele_chart.state import Cluster, State, check_can_create, has_key
from deploy.helm.stele_chart.store import Store
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.errors import ConfigError

PROD = Release("docs", "prod", instance="docs")
DRILL = replace(PROD, namespace="drill")
IDLE = {"http": {"idle_timeout_s": 80}}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """The Secret of PROD, as the first chart version wrote it."""
    root = tmp_path_factory.mktemp("chart") / "docs"
    settings, hosts = plan_secure_cluster(
        "ab" * 16, [parse_host_spec(PROD.place(n, "z")) for n in range(3)]
    )
    create_cluster_directory(root, settings, hosts, "cd" * 32)
    return {path.name: path.read_text() for path in root.iterdir()}


class Secrets:
    """The part of the Kubernetes API that a Store reads."""

    def __init__(self, secrets):
        self._secrets = secrets

    def get(self, _, name):
        if name not in self._secrets:
            return None
        data = {k: base64.b64encode(v.encode()).decode() for k, v in self._secrets[name].items()}
        return {"metadata": {"name": name}, "data": data}


@pytest.mark.parametrize("name", ["docs", "docs-cluster"])
def test_a_secret_copied_from_another_namespace_is_never_used(files, name):
    """Regression: a restore drill renewed production's certificates and removed a node."""
    assert Store(Secrets({name: files}), PROD).load().files == files
    with pytest.raises(Blocked, match=r"is at docs-0\.docs-nodes\.prod\.svc, so nothing was"):
        Store(Secrets({name: files}), DRILL).load()


def test_rejects_secret_of_another_release_even_if_host_names_match(files):
    data = Cluster(files, State(owner="elsewhere/docs")).to_secret()
    with pytest.raises(Blocked, match="belongs to the release elsewhere/docs"):
        Store(Secrets({"docs-cluster": data}), PROD).load()


def test_secret_of_another_release_is_accepted_as_restore_identity_but_not_as_existing_secret(
    files,
):
    secrets = Secrets({"docs": files})
    store = Store(secrets, replace(DRILL, identity_secret="docs"))
    assert store.load() is None
    assert store.identity()[0] == "ab" * 16
    with pytest.raises(Blocked, match=r"set restore\.identitySecret=docs instead"):
        Store(secrets, replace(DRILL, existing_secret="docs")).identity()
    with pytest.raises(Blocked, match="absent is missing or invalid"):
        Store(secrets, replace(DRILL, existing_secret="absent")).identity()


def test_an_unrelated_secret_with_the_release_name_is_ignored():
    assert Store(Secrets({"docs": {"password": "x"}}), PROD).load() is None


def test_a_renamed_release_does_not_start_an_empty_cluster(files):
    with pytest.raises(Blocked, match="Set fullnameOverride=docs"):
        Store(Secrets({"docs": files}), replace(PROD, name="docs-stele")).load()


def test_chart_does_not_create_a_new_cluster_when_its_secret_is_lost():
    check_can_create(PROD, set(), running=False, stamp="")
    check_can_create(PROD, {"id/derived"}, running=True, stamp="id/derived")
    for stamps, running, stamp in (
        (set(), True, ""),
        ({"id"}, False, ""),
        ({"id"}, True, "id/derived"),
    ):
        with pytest.raises(Blocked, match="docs-cluster is missing"):
            check_can_create(PROD, stamps, running=running, stamp=stamp)


def test_pods_do_not_get_the_ca_private_key(files):
    key = tomllib.loads(files["ca.key"])["key"].splitlines()[1]
    published = unpack(Cluster(files, State()).for_pods(PROD))
    assert "docs-2.stele" in published
    assert not any(key in text for text in published.values())


@pytest.fixture
def start(files, tmp_path, monkeypatch):
    """Start a node whose last accepted settings are IDLE. Returns the problem and its settings."""

    def config_check(words, _):
        try:
            read_cluster_file(tmp_path / words[-1])
        except ConfigError as error:
            return "", str(error)
        return "", ""

    monkeypatch.setattr(cli, "stele", config_check)
    base = Cluster(files, State()).accepting(IDLE).files["docs-0.stele"]

    def start(config, accepted=("http.idle_timeout_s",)):
        path = tmp_path / "node.stele"
        problem = write_node_file(replace(PROD, config=config), base, accepted, path)
        assert read_trust_bundle(path).credentials[0].name == "docs-0"
        return problem, read_cluster_file(path)

    return start


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ("[http]\nidle_timeout = 5", "idle_timeout"),
        ("[http", "Expected"),
        ("http = 5", "http"),
        ("secure = false", "managed by the chart"),
        ("[replication]\npartitions = 64", "cannot change from 256 to 64"),
        ("[tls]\ncertificate = 'absent'\nkey = 'absent'", "does not mount"),
    ],
)
def test_node_with_invalid_config_falls_back_to_the_last_valid_config(start, config, reason):
    """Regression: a typo in config crashed every pod that restarted."""
    problem, settings = start(config)
    assert reason in problem
    assert (settings.http.idle_timeout_s, settings.replication.partitions) == (80, 256)
    with pytest.raises(SystemExit, match="is invalid"):
        start(config, accepted=None)


def test_a_removed_setting_reverts_to_its_default(start):
    problem, settings = start("[log]\ndocuments_per_s = 3")
    assert (problem, settings.log.documents_per_s, settings.http.idle_timeout_s) == ("", 3, 75)


def test_the_settings_that_a_node_takes_from_the_values_are_pinned(start, tmp_path):
    for config, key, other in (
        ("log.documents_per_s = 3", "log.documents_per_s", "http.idle_timeout_s"),
        ("log.documents_per_s = 'x'", "http.idle_timeout_s", "log.documents_per_s"),
    ):
        start(config)
        pinned = set((tmp_path / "pinned").read_text().split(","))
        assert {key, "redis.enabled", "replication.copies"} <= pinned
        assert other not in pinned


def test_renewal_completes_the_file_of_a_member_that_an_older_secret_lacks(files, tmp_path):
    """Regression: the controller tried to replace the running node, and stalled."""
    blank = Cluster(files, State()).with_blank_files(PROD, {3: "y"})
    assert not has_key(blank["docs-3.stele"])
    cli._write(tmp_path, blank)
    node = read_cluster_file(tmp_path / "docs-0.stele").node[-1]
    assert (node.id, node.host, node.zone, node.joins) == ("docs-3", PROD.host(3), "y", True)
    issued = ClusterFiles(ClusterDirectory(tmp_path)).renew_node_certificates([node])
    assert read_trust_bundle(tmp_path / "docs-3.stele").credentials == (issued["docs-3"],)
    assert has_key((tmp_path / "docs-3.stele").read_text())


def test_node_file_keeps_its_first_replication_factor(start):
    problem, settings = start("replication = {copies = 5}")
    assert (problem, settings.replication.copies) == ("", 3)


def test_a_secret_from_before_a_rotation_is_never_used(files):
    published = Cluster(files, State()).for_pods(PROD)
    store = Store(Secrets({"docs-cluster": files, "docs-nodes": published}), PROD)
    assert store.load().files == files
    table = "\n[trust]\n"
    published["operator.stele"] = files["operator.stele"].replace(table, f"{table}generation = 1\n")
    with pytest.raises(Blocked, match="docs-cluster predates the last step of rotation 1"):
        store.load()


def test_a_rotation_does_not_adopt_gossiped_addresses(files):
    cluster = Cluster(files, State())
    moved = {name: text.replace(PROD.host(1), "other.example") for name, text in files.items()}
    assert cluster.rotated(moved) == cluster.edited(files)


def test_a_corrupt_secret_blocks_the_controller(files):
    data = Cluster(files, State()).to_secret() | {"node-files": "AAAA"}
    with pytest.raises(Blocked, match="docs-cluster is corrupt: the key node-files"):
        Store(Secrets({"docs-cluster": data}), PROD).load()


def test_removed_config_table_is_omitted_from_the_operator_file(files):
    cluster = Cluster(files, State()).accepting({"novel": {"enabled": True}})
    assert "novel" not in cluster.accepting({}).operator


def test_editing_node_files_leaves_the_operator_file_unchanged(files):
    cluster = Cluster(files, State())
    assert cluster.edited(cluster.accepting(IDLE).files).operator == cluster.operator


TEXT = st.text(st.characters(codec="utf-8"), max_size=8)


@given(st.dictionaries(TEXT, TEXT | st.booleans() | st.integers() | st.lists(TEXT, max_size=2)))
def test_config_round_trips_through_toml(table):
    file = {"secure": True, "http": table, "node": [table, table]}
    assert tomllib.loads(to_toml(file)) == file


@pytest.mark.parametrize("name", ["docs", "operator", "operator-db", "x" * 40])
@pytest.mark.parametrize("machine", ["eu-west-1a", "ip-10-0-0-1.ec2.internal", "M" * 63])
def test_any_release_name_and_kubernetes_node_name_give_valid_node_settings(name, machine):
    release = replace(PROD, name=name)
    settings, _ = plan_secure_cluster(
        "ab" * 16, [parse_host_spec(release.place(12, zone_name(machine)))]
    )
    assert ordinal_of(settings.node[0].id) == 12
    assert zone_name("eu-west-1a") == "eu-west-1a"
    assert zone_name("a.b") != zone_name("a_b")
