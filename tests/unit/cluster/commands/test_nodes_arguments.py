"""Commands that take a NODE, when the argument is the load balancer or a host instead."""

import socket
import subprocess

import pytest

from cluster.commands import layout
from cluster.directory import ClusterDirectory
from cluster.hosts import members
from cluster.secure.files import create_cluster_directory
from cluster.secure.plan import HostSpec, plan_secure_cluster
from kvnode.config.template import render_cluster_file
from tests.support.admin import fake_admin_api
from tests.support.commands import SETTINGS, stele
from tests.support.plans import ID, SECRET, THREE


@pytest.fixture(autouse=True)
def no_nodes(monkeypatch):
    """Refuse every connection, and fail if a command starts a process."""

    def refuse(*_):
        raise ConnectionRefusedError

    monkeypatch.setattr(socket.socket, "connect", refuse)
    monkeypatch.setattr(subprocess, "Popen", lambda *_, **__: pytest.fail("started a process"))


@pytest.fixture
def local(tmp_path):
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    return str(tmp_path)


@pytest.fixture
def remote(tmp_path):
    """A cluster on the hosts a1 to a3, each with two nodes such as a1-1 and a1-2."""
    settings, hosts = plan_secure_cluster(ID, THREE, per_host=2)
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET)
    return str(tmp_path / "prod")


NODE_COMMANDS = [
    "trust edge",
    "leave edge",
    "forget edge",
    "drain edge",
    "drain --back a1 edge",
    "repair edge",
    "replace edge",
    "replace --in-place edge",
    "layout stage --remove edge",
    "layout stage --weight edge=2",
    "status --node edge",
    "top --once --node edge",
]


@pytest.mark.parametrize("command", NODE_COMMANDS)
def test_commands_that_expect_a_node_reject_the_load_balancer_as_an_argument(
    capsys, local, command
):
    error = stele(capsys, *command.split(), "--var", local, exit_code=2)[1]
    assert "edge is the load balancer, not a node" in error


@pytest.mark.parametrize(
    "command", ["replace edge", "renew edge", "start edge", "stop a1 edge", "logs edge"]
)
def test_load_balancer_is_rejected_as_a_node_argument_for_a_remote_cluster(capsys, remote, command):
    error = stele(capsys, *command.split(), "--var", remote, exit_code=2)[1]
    assert "edge is the load balancer, not a node" in error


def test_stop_command_and_logs_command_accept_the_load_balancer_of_a_local_cluster(capsys, local):
    assert "edge: not running" in stele(capsys, "stop", "edge", "--var", local)[0]
    assert "edge has no log" in stele(capsys, "logs", "edge", "--var", local, exit_code=1)[1]


@pytest.mark.parametrize("command", ["trust", "leave"])
def test_single_node_commands_reject_a_host_with_several_nodes(capsys, remote, command):
    """Regression: ``leave`` found no member named a1, and reported that a1 held no more data."""
    error = stele(capsys, command, "a1", "--var", remote, exit_code=2)[1]
    assert "a1 is a host with several nodes (a1-1, a1-2)" in error


def test_layout_stage_expands_a_host_name_to_all_nodes_on_that_host(capsys, remote, monkeypatch):
    sent = []
    monkeypatch.setattr(layout.jobs, "layout_change_initiator", lambda cluster, _: cluster.nodes[0])
    fake_admin_api(monkeypatch, lambda _, request: sent.append(request.body))
    stele(capsys, "layout", "stage", "--remove", "a1", "--weight", "a2=3", "--var", remote)
    assert sent == [layout.StagedChanges((), ("a1-1", "a1-2"), {"a2-1": 3, "a2-2": 3})]


def test_forget_removes_all_nodes_of_a_named_host(capsys, tmp_path, monkeypatch):
    settings, hosts = plan_secure_cluster(ID, [*THREE, HostSpec("a4", "10.0.0.4")], per_host=2)
    create_cluster_directory(tmp_path / "prod", settings, hosts, SECRET)
    monkeypatch.setattr(members, "_prepare_removal", lambda *_: set())
    stele(capsys, "forget", "a4", "--var", str(tmp_path / "prod"))
    remaining = ClusterDirectory(tmp_path / "prod").settings().node
    assert [node.id for node in remaining] == [node.id for node in settings.node[:6]]


def test_logs_command_expands_a_host_name_to_all_nodes_on_that_host(capsys, tmp_path):
    text = render_cluster_file(SETTINGS).replace('"a2"', '"a2-1"').replace('"a3"', '"a2-2"')
    (tmp_path / "cluster.toml").write_text(text)
    error = stele(capsys, "logs", "a2", "--var", str(tmp_path), exit_code=1)[1]
    assert "a2-1 has no log" in error
    assert "a2-2 has no log" in error
