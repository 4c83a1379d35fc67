"""A command's view of the cluster: its members, their addresses, and the choice of a node."""

import time
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.admin import api
from cluster.admin.cluster import ClusterDenied, ClusterUnreachable
from cluster.admin.settings import fetch_settings
from cluster.commands.wiped import fetch_former_disks
from cluster.deployment.sites import OtherHosts
from cluster.directory import ClusterDirectory
from cluster.planner import plan_cluster
from cluster.runners.rolling import find_needed_peers
from kvnode.config.overrides import with_values
from kvnode.config.running import RunningSettings
from kvnode.views import routes
from kvnode.views.cluster import NodeState, NodeView
from kvnode.views.doctor import diagnose
from kvnode.views.members import ClusterView, RegionMembers, build_roster
from tests.support.admin import cluster_of_file

SETTINGS = plan_cluster(cluster_id="ab" * 16, nodes=6, regions=1, port_base=8000, config=None)
NODES = {node.id: node for node in SETTINGS.node}
NAMES = st.sets(st.sampled_from(list(NODES)), min_size=1).map(sorted)


def view_of(name, members, epoch=5, **fields):
    layouts, nodes = {"a": RegionMembers(epoch, members)}, [NODES[member] for member in members]
    return replace(ClusterView(name, name in members, layouts, nodes), **fields)


def connect(patch, in_file, views, respond=lambda node, _: node.id):
    """Return a cluster in which only the nodes of ``views`` are running."""

    def send(node, request, *_):
        assert node.cluster_id == SETTINGS.cluster_id
        for view in views:
            if view.node == node.id:
                return view if request.route is routes.CLUSTER else respond(node, request)
        raise api.NoResponse("Connection refused")

    patch.setattr(api, "send", send)
    return cluster_of_file(replace(SETTINGS, node=tuple(NODES[name] for name in in_file)))


def ids(nodes):
    return [node.id for node in nodes]


@given(in_file=NAMES, members=NAMES, running=NAMES)
def test_any_running_contact_leads_to_exactly_the_members(in_file, members, running):
    up = set(running) & set(members)
    with pytest.MonkeyPatch.context() as patch:
        cluster = connect(patch, in_file, [view_of(name, members) for name in sorted(up)])
        if up.isdisjoint(in_file):
            assert ids(cluster.roster.nodes) == in_file
            with pytest.raises(ClusterUnreachable):
                cluster.send_to_all(routes.HINTS())
            return
        received, errors = cluster.send_to_all(routes.HINTS())
        assert (set(received), set(errors)) == (up, set(members) - up)
        assert set(ids(cluster.serving_nodes())) == up


def test_a_contact_that_has_left_leads_to_the_members_and_is_not_chosen(monkeypatch):
    views = [view_of("a1", ["a2"]), view_of("a2", ["a2", "a3"], epoch=9)]
    cluster = connect(monkeypatch, ["a1"], views)
    assert ids(cluster.nodes) == ["a1", "a2", "a3"]
    assert cluster.send_to_any(routes.REVOKE_TOKENS("shop")) == "a2"


def test_a_founder_on_an_empty_disk_hides_no_member(monkeypatch):
    views = [view_of("a1", ["a1"], epoch=1)]
    assert ids(connect(monkeypatch, ["a1", "a2"], views).nodes) == ["a1", "a2"]
    views.append(view_of("a2", ["a1", "a2", "a3"]))
    assert ids(connect(monkeypatch, ["a1", "a2"], views).nodes) == ["a1", "a2", "a3"]


def test_only_a_registered_address_replaces_the_files_and_not_that_of_a_ready_node():
    moved = replace(NODES["a2"], host="127.0.0.9")
    peer = view_of("a1", ["a1", "a2"], nodes=[NODES["a1"], moved])
    registering = replace(peer, registered=["a2"])
    hosts = [
        build_roster(SETTINGS.node[:2], views).nodes[1].host
        for views in ([peer], [registering], [registering, replace(registering, node="a2")])
    ]
    assert hosts == ["127.0.0.1", "127.0.0.9", "127.0.0.1"]


def test_a_live_display_follows_the_members_after_its_first_contact_has_gone(monkeypatch):
    views = [view_of("a1", ["a1", "a2"])]
    cluster = connect(monkeypatch, ["a1"], views)
    assert ids(cluster.nodes) == ["a1", "a2"]
    views[:] = [view_of("a2", ["a2", "a3"], epoch=9)]
    later_s = time.monotonic() + 60
    monkeypatch.setattr("cluster.admin.cluster.time", SimpleNamespace(monotonic=lambda: later_s))
    cluster.refresh_periodically()
    assert ids(cluster.nodes) == ["a2", "a3"]


def test_only_an_erasure_fails_over_after_a_rejection_and_then_stays_with_its_node(monkeypatch):
    asked, names = [], ["a1", "a2"]

    def respond(node, _):
        asked.append(node.id)
        if node.id == "a1":
            raise api.RequestRejected("its clock is wrong")

    cluster = connect(monkeypatch, names, [view_of(name, names) for name in names], respond)
    with pytest.raises(api.RequestRejected):
        cluster.send_to_any(routes.CHANGE_SETTINGS())
    cluster.send_to_any(routes.ERASE_SUBJECT())
    cluster.send_to_any(routes.ERASURE_STATUS())
    assert asked == ["a1", "a1", "a2", "a2"]


def test_a_rejected_operator_is_not_taken_for_an_older_release(monkeypatch):
    def respond(node, request):
        if request.route is not routes.READINESS:
            raise api.AccessDenied(node, "it does not accept this operator")

    with pytest.raises(ClusterDenied):
        fetch_former_disks(connect(monkeypatch, ["a1"], [view_of("a1", ["a1"])], respond))


def test_settings_come_from_the_cluster_and_from_the_hosts_files(monkeypatch):
    running = RunningSettings(with_values(SETTINGS, {"documents.reuse_deleted_keys": True}))
    running.set_overrides({"http.request_timeout_ms": 1234})
    running.set_copies(5)
    monkeypatch.setattr(ClusterDirectory, "site", property(OtherHosts))
    views = [view_of("a1", list(NODES))]
    found = fetch_settings(connect(monkeypatch, ["a1"], views, lambda *_: running.report()))
    assert ids(found.node) == list(NODES)
    assert found.values_by_section == running.settings.values_by_section


def test_doctor_does_not_report_the_files_replication_factor_while_all_nodes_are_down():
    nodes = [replace(node, host=f"127.0.0.{n + 1}") for n, node in enumerate(SETTINGS.node)]
    views = [NodeView(node, NodeState.DOWN) for node in nodes]
    assert "few-copies" not in {found.code for found in diagnose(SETTINGS.with_copies(1), views)}


@given(owners=st.lists(NAMES, max_size=4), down=NAMES)
def test_a_restart_waits_exactly_if_an_outage_would_cost_a_majority(owners, down):
    down = set(down) - {"a1"}
    is_unsafe = any(
        len(set(replicas) - down - {"a1"}) < len(replicas) // 2 + 1
        for replicas in owners
        if "a1" in replicas and down & set(replicas)
    )
    assert bool(find_needed_peers("a1", down, owners)) == is_unsafe
