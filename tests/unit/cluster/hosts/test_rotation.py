"""The guards of a rotation, with real files and endpoints but no network."""

import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import structlog
from msgspec.structs import replace

from cluster.admin import api
from cluster.admin.cluster import Cluster
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, UsageError
from cluster.hosts import members, rotation
from cluster.secure.files import ClusterFiles, create_cluster_directory
from cluster.secure.plan import parse_host_spec, plan_secure_cluster
from kvnode.admin.credentials import CredentialsEndpoints
from kvnode.admin.token_usage import TRACKED_TOKENS_MAX, TokenUsage
from kvnode.config.credentials import read_credentials
from kvnode.errors import AdminRequestRefused, MalformedAdminRequest
from kvnode.rpc.reopening import LaggingPeers
from kvnode.security.tokens import Grant, Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.formats import UpgradeView
from kvnode.views import routes
from kvnode.views.credentials import TOKEN_IN_USE_S, CredentialsUpdate, tokens_in_use
from kvnode.views.members import RegionMembers
from tests.support.admin import fake_admin_api
from tests.support.commands import stele

CLUSTER, DAY_S = "ab" * 16, 86_400
KEY_HOLDER = Grant("shop", "", frozenset(Scope), 0, 90 * DAY_S, holds_ca_key=True)


class Hosts:
    """Two hosts with two nodes each. Requests call the nodes' endpoints directly."""

    def __init__(self, root, monkeypatch):
        specs = map(parse_host_spec, ("a1=127.0.1.1", "a2=127.0.1.2"))
        settings, hosts = plan_secure_cluster(
            CLUSTER, list(specs), per_host=2, port_base=8000, config=None
        )
        create_cluster_directory(root / "prod", settings, hosts, "cd" * 32)
        self.deployed = shutil.copytree(root / "prod", root / "deployed")
        self.var = ClusterDirectory(root / "prod")
        self.files = ClusterFiles(self.var)
        self.nodes = {node.id: self.start(node.id) for node in settings.node}
        monkeypatch.setattr(rotation, "_POLL_INTERVAL_S", 0)
        fake_admin_api(monkeypatch, self.respond)

    def start(self, name):
        file = self.deployed / f"{name[:2]}.stele"
        certificates = read_credentials(file, name, None, structlog.get_logger()).certificates
        usage = TokenUsage(ClusterRegistry(), SimpleNamespace(now_ms=int), Mock())
        return CredentialsEndpoints(certificates, usage, LaggingPeers)

    def respond(self, node, request):
        if request.route is routes.UPGRADE:
            return UpgradeView(6, 6, True, [])
        endpoints = self.nodes[node.id]
        if request.route is routes.CREDENTIALS:
            return endpoints.report()
        return endpoints.update(
            request.body, replace(KEY_HOLDER, generation=endpoints.report().stage.generation)
        )

    def stages(self):
        return [node.report().stage.number for node in self.nodes.values()]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return Hosts(tmp_path, monkeypatch)


@pytest.mark.slow
def test_single_steps_change_the_files_first_and_survive_restarts(cluster):
    seen = []
    for step in ("start", "start", "finish", "finish", "finish"):
        done = getattr(rotation.Rotation(cluster.var, one_step=True), step)().done
        cluster.nodes = {name: cluster.start(name) for name in cluster.nodes}
        seen.append((cluster.files.read_ca_key_file().stage.number, *set(cluster.stages()), done))
    assert seen == [(1, 0, False), (1, 1, True), (2, 1, False), (3, 2, False), (3, 3, True)]
    assert "signing_secret" not in cluster.var.cluster_file.read_text()


def test_no_secret_goes_to_an_address_that_the_node_file_does_not_name(cluster):
    settings = cluster.var.settings()
    moved = [replace(node, host="127.0.1.9") for node in settings.node[:2]]
    cluster.files.write_settings_to_all_files(replace(settings, node=(*moved, *settings.node[2:])))
    assert (
        "issued for 127.0.1.1" in rotation.Rotation(cluster.var, force=True).start().lagging["a1-1"]
    )
    assert cluster.stages() == [0, 0, 1, 1]
    with pytest.raises(UsageError, match="issued for"):
        cluster.files.renew_node_certificates(moved)


def test_no_settings_are_copied_from_such_an_address(cluster, monkeypatch):
    settings, asked = cluster.var.settings(), []
    first, *others = settings.node
    cluster.files.write_settings_to_all_files(
        replace(settings, node=(replace(first, host="127.0.1.9"), *others))
    )
    monkeypatch.setattr(members, "_fetch_settings", lambda _, sources: asked.extend(sources) or {})
    members.sync_config_files_from_nodes(Cluster(cluster.var), None)
    assert asked == others


def test_renew_names_a_newly_registered_address_before_it_sends_a_key(cluster, monkeypatch, capsys):
    first, *others = nodes = cluster.var.settings().node
    layouts, hosts = {"a": RegionMembers(1, [node.id for node in nodes])}, []
    monkeypatch.setattr(members, "_fetch_settings", lambda *_: {})
    fake_admin_api(
        monkeypatch,
        lambda node, _: hosts.append(node.host),
        ready=False,
        regions=layouts,
        nodes=[replace(first, host="127.0.1.9"), *others],
        registered=[first.id],
    )
    out, _ = stele(capsys, "renew", "--cluster", str(cluster.var.root), exit_code=1)
    assert "has moved to 127.0.1.9" in " ".join(out.split())
    assert set(hosts) == {node.host for node in others}


def test_a_node_may_reload_its_file_just_before_it_is_updated(cluster, monkeypatch):
    def respond(node, request):
        response = cluster.respond(node, request)
        if request.route is routes.UPDATE_CREDENTIALS:
            raise api.RequestRejected("changing the credentials needs the CA key of generation 1")
        return response

    fake_admin_api(monkeypatch, respond)
    assert rotation.Rotation(cluster.var).start().done


@pytest.mark.slow
def test_force_names_the_processes_that_it_leaves_behind(cluster):
    messages = []
    forced = rotation.Rotation(
        cluster.var, skipped={"a2-1", "a2-2"}, force=True, report=messages.append
    )
    assert forced.start().done
    assert forced.finish().done
    assert "continuing without a2-1, which was skipped" in messages
    assert cluster.stages() == [3, 3, 0, 0]


@pytest.mark.slow
def test_two_directories_share_one_rotation(cluster, tmp_path):
    other = ClusterDirectory(shutil.copytree(cluster.var.root, tmp_path / "other"))
    (other.root / "a1.stele").unlink()
    (cluster.var.root / "a2.stele").unlink()
    assert not rotation.Rotation(cluster.var).start().done
    with pytest.raises(CommandError, match="--from"):
        rotation.Rotation(other).start()
    assert rotation.Rotation(other).start(cluster.var.root / "ca.key").done
    assert [rotation.Rotation(var).finish().done for var in (other, cluster.var, other)] == [
        False,
        False,
        True,
    ]


def test_old_keys_and_files_cannot_undo_a_rotation(cluster):
    old, file = cluster.files.read_ca_key_file(), cluster.deployed / "a1.stele"
    text, node = file.read_text(), cluster.nodes["a1-1"]
    rotation.Rotation(cluster.var).start()
    rival = old.overlapping_with(old.generate_successor(CLUSTER, "rival"))
    for keys in (old, rival):
        with pytest.raises(AdminRequestRefused):
            node.update(CredentialsUpdate(keys.trust), KEY_HOLDER)
        with pytest.raises(MalformedAdminRequest):
            node.update(CredentialsUpdate(keys.trust), replace(KEY_HOLDER, generation=1))
    file.write_text(text)
    node.certificates.reload()
    assert cluster.stages() == [1] * 4
    old.write(cluster.var.root / "ca.key")
    with pytest.raises(UsageError, match="obsolete"):
        rotation.Rotation(cluster.var)


def test_token_is_in_use_until_it_is_replaced_revoked_or_idle_for_a_day():
    now_s, access = 80 * DAY_S, ClusterRegistry()
    usage = TokenUsage(access, SimpleNamespace(now_ms=lambda: now_s * 1000), Mock())

    def expiring():
        return [use.name for use in tokens_in_use(usage.report(range(1))) if use.expires_soon]

    for name in ("daily", "revoked", "shop", "stele"):
        usage.record(replace(KEY_HOLDER, name=name), "")
    usage.record(replace(KEY_HOLDER, name="console", is_self_renewing=True), "")
    usage.record(replace(KEY_HOLDER, expires_at_s=170 * DAY_S), "")
    assert expiring() == ["daily", "revoked", "shop"]
    now_s += 10
    access.revoke("revoked", now_s, 0)
    assert expiring() == ["daily"]
    now_s += TOKEN_IN_USE_S
    assert expiring() == []
    for number in range(TRACKED_TOKENS_MAX + 1):
        usage.record(replace(KEY_HOLDER, name=str(number)), "")
    assert len(usage.report(range(1))) == TRACKED_TOKENS_MAX


@pytest.mark.slow
def test_operator_file_is_in_use_until_it_is_replaced_on_its_host_revoked_or_idle_for_a_day():
    now_s, access = 80 * DAY_S, ClusterRegistry()
    usage = TokenUsage(access, SimpleNamespace(now_ms=lambda: now_s * 1000), Mock())

    def use(name, host, generation):
        grant = Grant(name, "", frozenset(Scope), 0, 0, generation, is_from_certificate=True)
        usage.record(grant, host)

    def old():
        return {
            (use.name, use.client) for use in usage.report_operator_files() if not use.generation
        }

    for name, host in [("operator", "laptop"), ("operator", "backup"), ("ann", "laptop")]:
        use(name, host, 0)
    use("operator", "laptop", 1)
    assert old() == {("operator", "backup"), ("ann", "laptop")}
    access.revoke("operator:ann", now_s, 0)
    assert old() == {("operator", "backup")}
    now_s += TOKEN_IN_USE_S
    assert not old()
    for host in range(TRACKED_TOKENS_MAX + 1):
        use("operator", str(host), 0)
    assert len(old()) == TRACKED_TOKENS_MAX
