"""Commands that add, replace, stop and forget nodes, and that follow jobs to completion."""

import json
import os
import signal
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer
from rich.console import Console

from cluster.admin import api
from cluster.admin.api import NoResponse
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.commands import layout, nodes, repair
from cluster.commands.options import Invocation, OutputFormat
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, Interrupted, UsageError
from cluster.hosts import members
from cluster.local import launch
from cluster.local.startup import StartingProcess
from cluster.planner import plan_cluster
from cluster.secure.plan import HostSpec
from kvnode.views import routes
from kvnode.views.former_disks import LEFT, FormerDisk
from kvnode.views.layout import MemberPartitionCounts, RegionLayout, StagedChanges
from kvnode.views.nodes import AdminJobProgress
from tests.support.admin import fake_admin_api

SETTINGS = plan_cluster(cluster_id="ab" * 16, nodes=4, regions=2, port_base=8000, config=None)


class Made(Exception):
    """Raised to stop the command where it would create databases for these nodes."""


@pytest.fixture
def idle(tmp_path, monkeypatch):
    var = ClusterDirectory(tmp_path / "var")
    var.root.mkdir()
    var.create(SETTINGS, lambda _: None)
    monkeypatch.setattr(members, "check_not_started_elsewhere", lambda *_: None)
    return var


@pytest.fixture
def var(idle, monkeypatch):
    """A cluster with no running processes. Region a has the members a1 to a3, but not a4."""

    def make(_, nodes, *__):
        raise Made([node.id for node in nodes])

    view = SimpleNamespace(
        own_region_layout=SimpleNamespace(ids=["a1", "a2", "a3"], epoch=1, members=[]),
        node="a1",
        change_initiator_node="",
    )
    fake_admin_api(monkeypatch)
    monkeypatch.setattr(members, "is_running", lambda _: False)
    monkeypatch.setattr(members, "fetch_current_layout", lambda *_, **__: view)
    monkeypatch.setattr(members, "fetch_layout_views", lambda *_: [view])
    monkeypatch.setattr(members.startup, "initialise_nodes", make)
    return idle


def test_adding_an_existing_member_does_not_create_an_empty_database(var):
    """Its disk may just be unmounted. Only ``replace`` may give it a new database."""
    with pytest.raises(CommandError, match="a2 is already a member of region a"):
        members.add_local_nodes(Cluster(var), [HostSpec("a2", "")], Console())


@pytest.mark.parametrize("prepare", [Path.mkdir, lambda _: None], ids=["empty", "missing"])
def test_new_node_gets_a_database_even_if_its_directory_exists(var, prepare):
    """An operator who mounts a disk for the node creates the directory first."""
    prepare(var.node_directory("a4"))
    with pytest.raises(Made, match="a4"):
        members.add_local_nodes(Cluster(var), [HostSpec("a4", "")], Console())


@pytest.fixture
def slow_start(var, monkeypatch):
    """New nodes respond after a minute of simulated time. They are busy if ``is_busy`` is set."""
    state = SimpleNamespace(now_s=0.0, is_busy=True)

    def probe(_):
        if state.now_s < 60:
            raise NoResponse
        return SimpleNamespace(is_active_member=False, ready=False, reasons=[])

    def sleep(_):
        state.now_s += 1

    @contextmanager
    def start(_, names, __):
        process = SimpleNamespace(
            is_alive=lambda: True, cpu_time_s=lambda: state.now_s * state.is_busy
        )
        yield [StartingProcess(name, process, var.log_file(name), 0, probe) for name in names]

    clock = SimpleNamespace(monotonic=lambda: state.now_s, sleep=sleep)
    monkeypatch.setattr(members.startup, "time", clock)
    monkeypatch.setattr(members.startup, "initialise_nodes", lambda *_: None)
    monkeypatch.setattr(members.processes, "check_ports_free", lambda *_: None)
    monkeypatch.setattr(launch, "start_with_rollback", start)
    return state


@pytest.mark.usefixtures("slow_start")
def test_new_node_is_awaited_for_as_long_as_it_makes_progress(var):
    (added,) = members.add_local_nodes(Cluster(var), [HostSpec("a5", "")], Console())
    assert added in var.settings().node


def test_new_nodes_that_do_not_start_are_removed_from_the_cluster_file(var, slow_start):
    before, slow_start.is_busy = var.cluster_file.read_text(), False
    with pytest.raises(CommandError):
        members.add_local_nodes(
            Cluster(var), [HostSpec(name, "") for name in ("a4", "a5", "a6")], Console()
        )
    assert var.cluster_file.read_text() == before


@pytest.mark.usefixtures("slow_start")
def test_rejected_staging_names_the_node_that_it_leaves_running(var, monkeypatch):
    def reject(*_):
        raise api.RequestRejected("a change is in progress")

    monkeypatch.setattr(layout.jobs, "layout_change_initiator", reject)
    with pytest.raises(CommandError, match=r"in progress\. .*`stele forget a5`"):
        layout.stage(Invocation(var.root), add=["a5"])


@pytest.mark.parametrize(
    ("add", "remove", "error"),
    [(["a5"], ["b1"], UsageError), (["a5", "x1"], [], UsageError)],
    ids=["two regions", "no region"],
)
def test_failed_staging_leaves_the_cluster_file_unchanged(var, add, remove, error):
    """Otherwise an unwanted node would keep running and stay in the cluster file."""
    before = var.cluster_file.read_text()
    with pytest.raises(error):
        layout.stage(Invocation(var.root), add=add, remove=remove)
    assert var.cluster_file.read_text() == before


def test_forget_command_removes_the_node_from_the_staged_change(var, monkeypatch):
    """Otherwise the next commit would ask the operator to start a node that does not exist."""
    a4 = var.settings().node[3]
    own = SimpleNamespace(ids=["a1", "a2", "a3"], epoch=1, members=[])
    views = [
        SimpleNamespace(
            own_region_layout=own,
            node="a1",
            change_initiator_node="a1",
            staged=StagedChanges(add=(a4,)),
        ),
        SimpleNamespace(
            own_region_layout=own, node="a2", change_initiator_node="a1", staged=StagedChanges()
        ),
    ]
    sent = []
    monkeypatch.setattr(members, "fetch_layout_views", lambda *_, **__: views)
    fake_admin_api(monkeypatch, lambda node, request: sent.append((node.id, request.body)))
    members.remove_local_nodes(Cluster(var), ["a4"], Console())
    assert sent == [("a1", StagedChanges(remove=(a4.node_id,)))]
    assert "a4" not in [node.id for node in var.settings().node]


def test_permanently_lost_region_can_be_removed_from_the_cluster_file(var, monkeypatch):
    """Regression: removal was always rejected, as no node of the region could list its members."""
    known = members.fetch_layout_views

    def all_views(settings, region):
        if region == "b":
            raise ClusterUnreachable("no node answers (asked b1).")
        return known(settings, region)

    monkeypatch.setattr(members, "fetch_layout_views", all_views)
    every = ["b1", "b2", "b3", "b4"]
    with pytest.raises(ClusterUnreachable, match="stele region gone b"):
        members.remove_local_nodes(Cluster(var), every, Console())
    fake_admin_api(monkeypatch, gone_regions=["b"])
    with pytest.raises(CommandError, match="stele forget b1 b2 b3 b4"):
        members.remove_local_nodes(Cluster(var), ["b1"], Console())
    members.remove_local_nodes(Cluster(var), every, Console())
    assert var.settings().region_names == ("a",)


@pytest.mark.parametrize(
    ("shares", "says"),
    [
        (
            [MemberPartitionCounts("a2", "z1", 1.0, 9, 0, leaving=True)],
            "a2 is already leaving region a",
        ),
        ([MemberPartitionCounts("a1", "z1", 1.0, 9, 9)], "a2 holds no more data"),
    ],
    ids=["leaving", "has left"],
)
def test_interrupted_leave_command_resumes_when_run_again(var, monkeypatch, capsys, shares, says):
    """Regression: the nodes continued after the interruption, and the second run was rejected."""
    own = RegionLayout("a", 5, "fill", "", 3, shares)
    followed = []
    monkeypatch.setattr(
        layout.jobs, "fetch_current_layout", lambda *_: SimpleNamespace(own_region_layout=own)
    )
    monkeypatch.setattr(
        layout, "_follow_layout_change", lambda _, __, epoch, **___: followed.append(epoch)
    )
    erased = FormerDisk("a2", "a", LEFT, 4, "", 1)
    monkeypatch.setattr(layout, "fetch_former_disks", lambda _: {"a1": [erased]})
    layout.leave(Invocation(var.root), "a2")
    assert says in capsys.readouterr().out
    assert followed == ([5] if "leaving" in says else [])


@pytest.mark.parametrize(
    ("disks", "says"),
    [
        ([], "no node knows that it has erased its files"),
        ([FormerDisk("a2", "a", LEFT, 4, "an old database is in /d")], "is in /d"),
    ],
)
def test_leave_does_not_claim_an_erasure_that_no_node_knows(var, monkeypatch, capsys, disks, says):
    own = RegionLayout("a", 5, "stable", "", 0, [])
    monkeypatch.setattr(
        layout.jobs, "fetch_current_layout", lambda *_: SimpleNamespace(own_region_layout=own)
    )
    monkeypatch.setattr(layout, "fetch_former_disks", lambda _: {"a1": disks})
    layout.leave(Invocation(var.root), "a2")
    printed = " ".join(capsys.readouterr().out.split())
    assert says in printed
    assert "no more data" not in printed


@pytest.fixture
def stopping(idle, monkeypatch):
    """A cluster whose operator presses Ctrl-C while a1 is stopping."""

    def stop(*_, **__):
        os.kill(os.getpid(), signal.SIGINT)
        return "a1"

    monkeypatch.setattr(launch, "stop_processes", stop)
    return idle


def test_interrupted_restart_command_lists_the_nodes_that_are_still_stopped(stopping):
    """Otherwise a node would stay down unnoticed."""
    with pytest.raises(Interrupted, match="`stele start a1` to start"):
        nodes.restart(Invocation(stopping.root), ["a1"])


def test_interrupted_clean_command_removes_nothing(stopping):
    """An operator may press Ctrl-C on noticing that it is the wrong cluster."""
    with pytest.raises(Interrupted, match="nothing was removed"):
        nodes.clean(Invocation(stopping.root))
    assert stopping.has_cluster()
    assert stopping.secret_file.exists()


def play(monkeypatch, answer):
    """Fake nodes that start a job and return these responses when it is polled."""
    begun = AdminJobProgress("1", "running", 0, 2)
    fake_admin_api(
        monkeypatch, lambda node, request: answer(node) if request.route is routes.JOB else begun
    )


def test_repair_finishes_when_each_node_is_done_or_unresponsive(idle, monkeypatch, capsys):
    """A node that dies during the repair must not block the command forever."""

    def answer(node):
        if node.id == "a2":
            raise NoResponse("refused")
        return AdminJobProgress("1", "done", 2, 2)

    play(monkeypatch, answer)
    with pytest.raises(typer.Exit):
        repair.repair(Invocation(idle.root, OutputFormat.JSON), ["a1", "a2", "a3"])
    repaired = json.loads(capsys.readouterr().out)
    assert repaired["silent"] == ["a2"]
    assert [repaired["nodes"][name]["state"] for name in ("a1", "a3")] == ["done", "done"]


def test_interrupted_repair_command_says_that_repair_continues_in_the_background(idle, monkeypatch):
    """Ctrl-C ends the command, not the repair."""

    def answer(_):
        os.kill(os.getpid(), signal.SIGINT)
        return AdminJobProgress("1", "running", 1, 2)

    play(monkeypatch, answer)
    with pytest.raises(Interrupted) as caught:
        repair.repair(Invocation(idle.root), ["a1", "a2"])
    # The command adds the full stop.
    assert (
        str(caught.value)
        == "the nodes continue in the background; `stele doctor` shows what is left"
    )
