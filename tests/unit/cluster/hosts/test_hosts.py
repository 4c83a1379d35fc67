"""Multi-host clusters: the commands, the files that they generate, and what each host runs."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.admin import api
from cluster.admin.api import NoResponse
from cluster.admin.cluster import Cluster
from cluster.directory import ClusterDirectory, nodes_by_name
from cluster.errors import UsageError
from cluster.hosts import members
from cluster.install.units import systemd_unit_text
from cluster.local import supervisor
from cluster.planner import plan_cluster
from cluster.secure.files import (
    ClusterFiles,
    create_cluster_directory,
    read_cluster_id_and_secret,
)
from cluster.secure.plan import (
    NODES_PER_HOST_MAX,
    HostSpec,
    parse_certificate_names,
    parse_host_spec,
    plan_new_host,
    plan_secure_cluster,
    plan_secure_cluster_from_local,
)
from cluster.terminal import create_console
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.key_list import key_list_path
from kvnode.config.nodefile import read_trust_bundle
from kvnode.config.secret import read_secret
from kvnode.config.template import render_cluster_file
from kvnode.config.writing import create_secret
from kvnode.errors import ConfigError
from kvnode.security.authority import certificate_hosts, certificate_subject
from kvnode.security.identity import ANY_IPV4
from kvnode.topology.settings import NodeSettings, StorageSettings
from kvnode.views import routes
from kvnode.views.members import ClusterView, RegionMembers
from kvnode.views.nodes import TokensAndQuotasView
from kvnode.views.settings import SettingsView
from tests.support.admin import fake_admin_api
from tests.support.commands import stele
from tests.support.mounts import small_disk
from tests.support.plans import ID, SECRET, THREE
from tests.support.project import ROOT


@pytest.mark.parametrize(
    ("typed", "place"),
    [
        ("a1=10.0.0.1", HostSpec("a1", "10.0.0.1")),
        # On its own host, such a name often resolves to 127.0.1.1.
        ("a1=node1.example", HostSpec("a1", "node1.example", "0.0.0.0")),
        ("a1=[fd00::1],zone=z2,region=eu", HostSpec("a1", "fd00::1", "", "eu", "z2")),
        ("a1=0.0.0.0,advertise=203.0.113.7", HostSpec("a1", "203.0.113.7", "0.0.0.0")),
        ("a1=10.0.0.1,weight=2", HostSpec("a1", "10.0.0.1", weight=2.0)),
        ("a1=localhost", HostSpec("a1", "localhost")),
        ("a1=stele_a1", HostSpec("a1", "stele_a1", "0.0.0.0")),
        ("a1=node1.example.", HostSpec("a1", "node1.example", "0.0.0.0")),
    ],
)
def test_valid_host_specs_are_parsed(typed, place):
    assert parse_host_spec(typed) == place


@pytest.mark.parametrize(
    ("typed", "why"),
    [
        ("10.0.0.1", "such as a1=10.0.0.1"),
        ("a1=10.0.0.1:8000", "set with --port-base"),
        ("a1=10.0.0.1,rack=7", "unknown option 'rack=7'"),
        ("a1=0.0.0.0", "peers cannot connect to 0.0.0.0"),
        ("a1=10.0.0.1,weight=much", "'much' is not a number"),
        ("operator=10.0.0.1", "Choose another node name"),
        ("a1=10.0.0.300", "is not an IP address or a host name"),
        ("a1=node1..example", "is not an IP address or a host name"),
    ],
)
def test_invalid_host_spec_is_rejected_with_a_fix(typed, why):
    with pytest.raises(UsageError, match=why):
        parse_host_spec(typed)


@given(
    hosts=st.integers(1, 5),
    per_host=st.integers(1, 5),
    regions=st.sampled_from([("",), ("a", "b")]),
)
def test_every_host_has_the_same_ports(hosts, per_host, regions):
    """So one firewall rule covers all hosts. Nodes on the same host never share a port."""
    places = [
        HostSpec(f"n{number}{region}", f"10.{far}.0.{number}", region=region)
        for number in range(hosts)
        for far, region in enumerate(regions)
    ]
    settings, planned = plan_secure_cluster(ID, places, per_host=per_host)
    assert settings.secure
    assert {tuple(node.ports for node in host.nodes) for host in planned} == {
        tuple((8000 + n, 9000 + n, 10000 + n) for n in range(per_host))
    }
    assert settings.replication.copies == min(3, hosts * per_host)
    assert len({node.id for node in settings.node}) == len(places) * per_host


def test_plan_rejects_invalid_names_and_out_of_range_numbers():
    """No files are created for a mistyped number or an invalid node name."""
    with pytest.raises(ConfigError, match="id must be 1 to 32 lower-case letters"):
        plan_secure_cluster(ID, [parse_host_spec("A1=10.0.0.1")])
    for wrong in ({"per_host": 0}, {"per_host": NODES_PER_HOST_MAX + 1}, {"port_base": 65_000}):
        with pytest.raises((ConfigError, UsageError), match=r"must be|runs 1 to"):
            plan_secure_cluster(ID, THREE, **wrong)


@pytest.fixture
def prod(tmp_path):
    settings, hosts = plan_secure_cluster(ID, THREE)
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET)
    return ClusterDirectory(tmp_path / "prod")


def test_each_host_gets_its_own_node_file(prod):
    """The file holds the settings, the secret and one certificate. Only its owner may read it."""
    for name in ("a1", "a2", "a3"):
        path = prod.root / f"{name}.stele"
        trust = read_trust_bundle(path)
        assert (trust.secret, path.stat().st_mode & 0o777) == (SECRET, 0o600)
        (own,) = trust.credentials
        assert certificate_subject(own.certificate) == ("node", ID, name)
        assert read_cluster_file(path) == prod.settings()


def test_operator_file_grants_access_without_the_cluster_secret(prod):
    """So a leaked operator file does not expose the documents.

    The directory and the file identify the same cluster.
    """
    trust = read_trust_bundle(prod.cluster_file)
    assert (trust.secret, trust.credentials[0].kind) == ("", "operator")
    assert all(map(api.uses_tls, prod.settings().node))
    assert ClusterDirectory(prod.cluster_file).settings() == prod.settings()
    with pytest.raises(
        UsageError, match=r"grants no operator access\. Use the cluster's operator\.stele"
    ):
        ClusterDirectory(prod.root / "a1.stele").settings()


def test_existing_cluster_is_not_overwritten_and_issuing_a_certificate_fails_without_the_ca_key(
    prod,
):
    """Creating a second cluster with the same name would destroy the first one's key."""
    before = (prod.root / "ca.key").read_text()
    with pytest.raises(UsageError, match="already exists"):
        create_cluster_directory(prod.root, prod.settings(), [], SECRET)
    assert (prod.root / "ca.key").read_text() == before
    (prod.root / "ca.key").unlink()
    with pytest.raises(UsageError, match=r"ca\.key is missing"):
        ClusterFiles(prod).create_operator_credentials("ann")


def test_node_certificates_include_the_cluster_hostnames(tmp_path):
    """An example is a load balancer's name. Later certificates keep the names until they change."""
    settings, hosts = plan_secure_cluster(ID, THREE)
    names = parse_certificate_names(["stele.example.", "*.stele.svc", "[fd00::9]"])
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET, names)
    files = ClusterFiles(ClusterDirectory(tmp_path / "prod"))
    a4 = plan_new_host(settings, parse_host_spec(f"a4={ANY_IPV4},advertise=10.0.0.4"))
    files.write_node_file(settings, a4)
    given = {"stele.example", "*.stele.svc", "fd00::9"}
    (new,) = read_trust_bundle(files.root / "a4.stele").credentials
    assert certificate_hosts(new.certificate) == {"10.0.0.4", *given}
    for names, expected in (
        (None, given),
        (["other.example"], {"other.example"}),
        (None, {"other.example"}),
    ):
        for renewed in files.renew_node_certificates([*settings.node, *a4.nodes], names).values():
            assert certificate_hosts(renewed.certificate) - expected == {
                f"10.0.0.{renewed.name[1:]}"
            }
            assert renewed.listen == (ANY_IPV4 if renewed.name == "a4" else "")


def test_shared_settings_are_copied_into_every_node_file(prod, monkeypatch, capsys):
    """A new host must accept the same tokens. Host-specific settings are preserved."""
    a3 = prod.root / "a3.stele"
    a3.write_text(a3.read_text().replace("ballast_bytes = 167772160", "ballast_bytes = 7"))
    tables = json.loads(json.dumps(prod.settings().values_by_section))
    auth = tables["auth"] | {"jwks": "keys.json", "issuer": "https://id.example/", "audience": "s"}
    auth["scope_claim"] = ["scp", "roles"]
    told = {"a1": tables | {"auth": auth}, "a2": tables | {"auth": auth, "new": {"key": 1}}}
    told["a3"] = tables | {"storage": tables["storage"] | {"ballast_bytes": 7}}
    fake_admin_api(monkeypatch, lambda node, _: SettingsView(told[node.id]))
    members.sync_config_files_from_nodes(Cluster(prod), create_console())
    assert "auth.jwks, auth.issuer, auth.audience" in " ".join(capsys.readouterr().out.split())
    files = {path.stem: read_cluster_file(path) for path in prod.root.glob("*.stele")}
    assert {one.auth.jwks for one in files.values()} == {"keys.json"}
    ballast = {name: one.storage.ballast_bytes for name, one in files.items()}
    assert ballast.pop("a3") == 7
    assert set(ballast.values()) == {167772160}
    members.sync_config_files_from_nodes(Cluster(prod), create_console())
    assert capsys.readouterr().out == ""


def test_a_file_that_is_issued_again_keeps_the_paths_that_only_its_host_has(prod, monkeypatch):
    tables = json.loads(json.dumps(prod.settings().values_by_section))
    own = tables | {"storage": {"node_keys": "/keys/a3"}, "log": {"access": "/log/a3"}}
    fake_admin_api(monkeypatch, lambda node, _: SettingsView(own if node.id == "a3" else tables))

    def paths():
        files = [read_cluster_file(path) for path in sorted(prod.root.glob("*.stele"))]
        return [(file.storage.node_keys, file.log.access) for file in files]

    expected = [("", ""), ("", ""), ("/keys/a3", "/log/a3"), ("", "")]
    members.sync_config_files_from_nodes(Cluster(prod), create_console())
    assert paths() == expected
    monkeypatch.setattr(members, "is_running", lambda _: False)
    members.replace_host(Cluster(prod), parse_host_spec("a3=10.0.0.3"), create_console())
    assert paths() == expected


def test_new_host_is_added_to_every_node_file(prod):
    """A host that is reinstalled later must know all the others."""
    files, host = ClusterFiles(prod), plan_new_host(prod.settings(), parse_host_spec("a4=10.0.0.4"))
    (node,) = host.nodes
    assert (node.joins, node.region, node.ports) == (True, "a", (8000, 9000, 10000))
    wanted = msgspec.structs.replace(prod.settings(), node=(*prod.settings().node, node))
    files.write_node_file(wanted, host)
    files.write_settings_to_all_files(wanted)
    assert len(list(files.node_files())) == 4
    assert all(read_cluster_file(path) == wanted for path, _ in files.node_files())
    with pytest.raises(UsageError, match=r"`stele replace a4=10\.0\.0\.5`"):
        plan_new_host(prod.settings(), parse_host_spec("a4=10.0.0.5"))


def test_local_cluster_converts_to_a_secure_cluster(tmp_path):
    """It keeps its id, secret, settings and node names, or its databases would be rejected."""
    old = plan_cluster(cluster_id=ID, nodes=3, regions=2, port_base=8000, config=None)
    there, _ = plan_secure_cluster_from_local(old)
    assert (there.cluster_id, there.replication, there.node) == (ID, old.replication, old.node)


def test_cluster_new_command_creates_the_files_and_prints_next_steps(tmp_path, capsys, monkeypatch):
    """The output fits 80 columns and lists the commands to run next."""
    monkeypatch.chdir(tmp_path)
    hosts = [word for n in (1, 2, 3) for word in ("--node", f"a{n}=10.0.0.{n}")]
    out, _ = stele(capsys, "cluster", "new", "prod", *hosts)
    assert "stele.pyz prod/a2.stele root@10.0.0.2:\n" in out
    assert "ssh root@10.0.0.2 python3 stele.pyz install a2.stele\n" in out
    assert max(map(len, out.splitlines())) <= 80
    out, _ = stele(capsys, "cluster", "new", "big", *hosts, "--per-host", "8", "-o", "json")
    assert [len(file["nodes"]) for file in json.loads(out)["files"]] == [8, 8, 8]
    var = tmp_path / "var"
    var.mkdir()
    old = plan_cluster(cluster_id=ID, nodes=3, regions=1, port_base=8000, config=None)
    (var / "cluster.toml").write_text(render_cluster_file(old))
    create_secret(var / "cluster.secret")
    moved = "cluster", "new", "moved", "--from", "var", *hosts
    assert "pass --like instead" in stele(capsys, *moved, exit_code=2)[1]
    out, _ = stele(capsys, "cluster", "new", "same", "--from", "var")
    assert "run same/a2.stele --directory var/nodes\n" in out
    found = read_trust_bundle(tmp_path / "same" / "a2.stele")
    assert found.secret_bytes == read_secret(var / "cluster.secret")
    # A backup can be restored into a chain of differently shaped clusters made with --like.
    for name, old_one in (("next", "var"), ("last", "next")):
        out, _ = stele(capsys, "cluster", "new", name, "--node", "x1=10.0.0.9", "--like", old_one)
        assert out.endswith(f"let clients in:\n\n  stele --cluster {name} restore BACKUP\n")
        identity = read_cluster_id_and_secret(ClusterDirectory(tmp_path / name))
        assert identity == read_cluster_id_and_secret(ClusterDirectory(var))
        assert identity.cluster_id == ID


@pytest.mark.parametrize(
    ("typed", "says"),
    [
        (("stop", "a2"), "use `ssh root@10.0.0.2 systemctl stop stele`."),
        (("up",), "`ssh root@HOST systemctl start stele`."),
        (("logs", "a1"), "`ssh root@10.0.0.1 journalctl -u stele -n 20`, or"),
        (("layout", "stage", "--add", "a4"), "add a4=HOST`."),
    ],
)
def test_process_management_commands_suggest_systemd_if_the_cluster_is_remote(
    prod, capsys, typed, says
):
    """A command that cannot work remotely says what to run. ``--cluster`` may appear anywhere."""
    for words in ((*typed, "--cluster", str(prod.root)), ("--cluster", str(prod.root), *typed)):
        assert says in stele(capsys, *words, exit_code=2)[1]


def test_run_command_rejects_an_operator_file(prod, tmp_path, capsys):
    """The file is rejected before any directory is created."""
    disk = tmp_path / "disk"
    run = ("run", str(prod.cluster_file), "--directory", str(disk))
    assert "is not a node file" in stele(capsys, *run, exit_code=2)[1]
    assert not disk.exists()


def test_generated_systemd_unit_matches_the_one_in_deploy(capsys):
    """People read that file before they install anything."""
    assert (ROOT / "deploy" / "stele.service").read_text() == systemd_unit_text(
        "/opt/stele/bin/stele"
    )
    assert "ExecStart=" in stele(capsys, "unit")[0]
    assert "takes ownership of the" in stele(capsys, "unit", "/home/ann/a1.stele", exit_code=2)[1]


def test_systemd_unit_requires_the_data_disks_to_be_mounted(tmp_path, monkeypatch, capsys):
    """Otherwise the node would fill the system disk with data from other nodes."""
    monkeypatch.setattr("cluster.install.units.DATA_DIRECTORY", tmp_path)
    for name in ("a1-1", "a1-2"):
        (tmp_path / name).mkdir()
    assert "mountpoint" not in stele(capsys, "unit")[0]
    with small_disk(tmp_path / "a1-2", 1 << 20):
        out = stele(capsys, "unit")[0]
    assert out.count(f"ExecStartPre=+mountpoint {tmp_path}/a1-2\n") == out.count("mountpoint") == 1


def test_systemd_unit_changes_the_owner_of_no_link_target(capsys):
    """The service owns the directory, and could put a link to any file there."""
    lines = [line for line in stele(capsys, "unit")[0].splitlines() if "=+chown" in line]
    assert lines == ["ExecStartPre=+chown -h stele: /etc/stele /etc/stele/node.stele"]


def test_systemd_unit_loads_the_credential_that_the_node_file_names(prod, tmp_path, capsys):
    file = tmp_path / "stele" / "node.stele"
    file.parent.mkdir()
    file.touch(0o600)
    file.write_text(text := (prod.root / "a1.stele").read_text())
    assert "Credential" not in stele(capsys, "unit", str(file))[0]
    setting = 'node_keys = "/run/credentials/stele.service/{node}.keys"'
    file.write_text(text.replace('node_keys = ""', setting))
    assert (
        "\nLoadCredential=a1.keys:/etc/credstore/a1.keys\n" in stele(capsys, "unit", str(file))[0]
    )
    file.write_text(text.replace('node_keys = ""', f'node_keys = "{"ab" * 32}"'))
    error = stele(capsys, "unit", str(file), exit_code=2)[1]
    assert ("must have the path" in error, "abab" in error) == (True, False)


def test_host_name_selects_all_of_its_nodes(tmp_path):
    """An operator who services a host drains all of its nodes."""
    settings, hosts = plan_secure_cluster(ID, THREE, per_host=2)
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET)
    var = ClusterDirectory(tmp_path / "prod")
    assert [node.id for node in nodes_by_name(var, ["a1", "a2-1", "a1-2"])] == [
        "a1-1",
        "a1-2",
        "a2-1",
    ]
    assert var.advice.rewrite_command("stele stop a1") == "`ssh root@10.0.0.1 systemctl stop stele`"
    assert (
        var.advice.rewrite_command("stele logs a1")
        == "`ssh root@10.0.0.1 journalctl -u stele -n 20`"
    )
    with pytest.raises(UsageError, match="has no node a9"):
        nodes_by_name(var, ["a9"])


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("up --var", "`ssh root@HOST systemctl start stele`"),
        ("down --var", "`ssh root@HOST systemctl stop stele`"),
        ("clean --var", "`ssh root@HOST systemctl stop stele`, then delete its data directory"),
        ("run", "Pass a host's node file"),
        ("recover --var", "--take-back"),
        ("restart a2 --at-once --var", "`ssh root@10.0.0.2 systemctl restart stele`"),
    ],
)
def test_commands_that_only_work_locally_explain_what_to_do_for_a_remote_cluster(
    tmp_path, capsys, command, advice
):
    settings, hosts = plan_secure_cluster(ID, THREE)
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET)
    error = stele(capsys, *command.split(), str(tmp_path / "prod"), exit_code=2)[1]
    assert "run on other hosts" in error
    assert advice in error


@pytest.mark.parametrize("verb", ["stop", "restart", "replace"])
def test_advice_warns_if_a_command_also_stops_the_other_nodes_of_a_host(tmp_path, verb):
    """One service runs all nodes of a host."""
    settings, hosts = plan_secure_cluster(ID, THREE, per_host=2)
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET)
    var = ClusterDirectory(tmp_path / "prod")
    assert var.advice.rewrite_command(f"stele {verb} a1-2").endswith(
        " stele` (this also affects a1-1)"
    )
    for whole_host in ("a1", "a1-1 a1-2"):
        assert var.advice.rewrite_command(f"stele {verb} {whole_host}").endswith(" stele`")


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("up", "apply its values again"),
        ("down", "`kubectl --namespace corp scale statefulset my-shop --replicas=0`"),
        ("clean", '"Uninstall" in docs/kubernetes.md'),
        ("stop my-shop-1", "`kubectl --namespace corp delete pod my-shop-1` (Kubernetes then rest"),
    ],
)
def test_commands_that_only_work_locally_explain_what_to_do_on_kubernetes(
    tmp_path, capsys, command, advice
):
    pods = [parse_host_spec(f"my-shop-{n}=my-shop-{n}.my-shop-nodes.corp.svc") for n in range(3)]
    settings, hosts = plan_secure_cluster(ID, pods)
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET)
    error = stele(capsys, *command.split(), "--var", str(tmp_path / "prod"), exit_code=2)[1]
    assert advice in " ".join(error.split())
    assert "systemctl" not in error


def test_certificate_renewal_keeps_the_listen_addresses(tmp_path):
    """Behind NAT they differ from the advertised addresses, and a host may have several."""
    settings, hosts = plan_secure_cluster(
        ID, [parse_host_spec(f"a1={ANY_IPV4},advertise=10.0.0.1")], per_host=2
    )
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET)
    renewed = ClusterFiles(ClusterDirectory(tmp_path / "prod")).renew_node_certificates(
        settings.node
    )
    assert {name: one.listen for name, one in renewed.items()} == {
        "a1-1": ANY_IPV4,
        "a1-2": ANY_IPV4,
    }


def test_rewriting_node_files_skips_those_of_other_clusters(prod, tmp_path):
    """An operator of two clusters may keep the files of both in one directory."""
    settings, hosts = plan_secure_cluster("cd" * 16, THREE)
    create_cluster_directory(tmp_path / "test", settings, hosts, SECRET)
    other = prod.root / "test.stele"
    (tmp_path / "test" / "operator.stele").rename(other)
    before = other.read_text()
    (tmp_path / "test" / "a2.stele").rename(prod.root / "a2-of-test.stele")
    files = ClusterFiles(prod)
    files.write_settings_to_all_files(prod.settings())
    assert other.read_text() == before
    assert len(list(files.node_files())) == 3


def test_operator_file_picks_up_added_and_moved_hosts(prod, monkeypatch, capsys):
    """``stele status`` learns the changes from a node, and a second run changes nothing."""
    ports = {"http_port": 8000, "rpc_port": 9000, "ops_port": 10000}
    hosts = {"a2": "10.0.0.9", "a4": "10.0.0.4", "b4": "10.0.0.4"}
    told = [
        NodeSettings(id=name, region=name[0], zone="z1", host=host, **ports)
        for name, host in hosts.items()
    ]
    regions = {"a": RegionMembers(2, ["a1", "a2", "a3", "a4"]), "b": RegionMembers(2, ["b4"])}

    def send(node, *_):
        if node.id != "a1":
            raise NoResponse("Connection refused")
        # Region b was declared gone and removed from the file.
        return ClusterView("a1", True, regions, told, [*hosts], gone_regions=["b"])

    monkeypatch.setattr(api, "send", send)
    monkeypatch.setattr(members, "_fetch_settings", lambda *_: {})
    members.sync_config_files_from_nodes(Cluster(prod), create_console())
    assert "a2 is at 10.0.0.9, a4 is at 10.0.0.4" in " ".join(capsys.readouterr().out.split())
    hosts = {node.id: node.host for node in ClusterDirectory(prod.root).settings().node}
    assert hosts == {"a1": "10.0.0.1", "a2": "10.0.0.9", "a3": "10.0.0.3", "a4": "10.0.0.4"}
    members.sync_config_files_from_nodes(Cluster(prod), create_console())
    assert capsys.readouterr().out == ""


def test_operator_commands_create_and_revoke_credentials_and_reject_invalid_names(
    prod, monkeypatch, capsys
):
    """The name goes into a certificate, where it must not be mistaken for another identity."""
    there = ("--cluster", str(prod.root))
    for wrong in ("jörg", "../ann", "ann lee", ""):
        assert "is not a valid operator name" in stele(
            capsys, *there, "operator", "new", wrong, exit_code=2
        )[1].replace("\n", " ")
    assert "operator-ann.stele" in stele(capsys, *there, "operator", "new", "ann")[0]
    revoked = []
    fake_admin_api(monkeypatch, lambda _, request: revoked.append(request) or TokensAndQuotasView())
    stele(capsys, *there, "operator", "revoke", "ann")
    assert revoked == [routes.REVOKE_TOKENS("operator:ann")]


def test_run_command_writes_settings_to_the_node_file_before_starting(prod, tmp_path, monkeypatch):
    """The rest of the file is preserved, and invalid settings change nothing."""
    file, settings = prod.root / "a1.stele", prod.settings()
    trust, config = read_trust_bundle(file), tmp_path / "config.toml"
    monkeypatch.setattr(supervisor.subprocess, "call", lambda _: 7)
    config.write_text('[http]\ntrusted_proxies = ["10.0.0.9"]\n')
    assert supervisor.supervise_host_nodes(file, tmp_path / "data", config) == 7
    now = read_cluster_file(file)
    assert now.http.trusted_proxies == ("10.0.0.9",)
    assert (now.node, read_trust_bundle(file)) == (settings.node, trust)
    config.write_text("[http]\ntrusted_proxies = 9\n")
    with pytest.raises(ConfigError, match="trusted_proxies"):
        supervisor.supervise_host_nodes(file, tmp_path / "data", config)
    assert read_cluster_file(file) == now


def test_a_converted_cluster_finds_its_list_of_node_keys_where_it_is(tmp_path, capsys):
    (var := tmp_path / "var").mkdir()
    old = plan_cluster(cluster_id=ID, nodes=3, regions=1, port_base=8000, config=None)
    old = replace(old, storage=StorageSettings(node_keys="{node}.keys"))
    (var / "cluster.toml").write_text(render_cluster_file(old))
    create_secret(var / "cluster.secret")
    stele(capsys, "cluster", "new", str(tmp_path / "prod"), "--from", str(var))
    file = tmp_path / "prod/a1.stele"
    assert key_list_path(read_cluster_file(file).storage, file, "a1") == var / "a1.keys"
