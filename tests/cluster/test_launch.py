"""Starting and stopping. Each failure prints one sentence, and leaves nothing running."""

import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from cluster.local import balancer, processes
from kvnode.native import NO_CORE_WARNING
from scripts.stage.cluster import call, wait_until
from tests.support.clusters import QUICK, typed

pytestmark = [pytest.mark.cluster, pytest.mark.real_starts]


@pytest.fixture
def new(make_cluster):
    """One node, not started."""
    return make_cluster(nodes=1, config=QUICK)


def _refusal(done):
    """Return the command's error message, which must be a single sentence."""
    assert re.fullmatch(r"stele: [^\n]+\n", done.stderr), done.stderr
    return done.stderr


def _curl(line):
    done = subprocess.run([*shlex.split(line), "-s"], capture_output=True, text=True, check=True)
    return done.stdout


def test_stele_up_waits_until_nodes_are_ready_and_prints_working_examples(new):
    """This is every new user's first minute. The test ends with `clean`."""
    printed = new.up().stdout
    assert new.http_url("a1") in printed
    assert f"{0 if NO_CORE_WARNING else 1} of 1 node runs the native core" in printed
    assert call("GET", f"{new.ops_url('a1')}/readyz").status == 200
    create, read = (line for line in printed.splitlines() if line.strip().startswith("curl"))
    created = _curl(create)
    assert created.startswith("HTTP/1.1 201")
    document_id = json.loads(created.splitlines()[-1])["id"]
    assert '"content":"Hello, Stele"' in _curl(read.replace("ID", document_id))
    new.stele("clean")
    assert not new.var.root.exists()
    assert "nothing to remove" in new.stele("clean").stdout


def test_new_cluster_defaults_to_two_regions(make_cluster):
    """Each region has its own ring."""
    cluster = make_cluster(nodes=1, regions=2, config=QUICK)
    options = cluster.up_options
    at = options.index("--regions")
    del options[at : at + 2]
    printed = cluster.stele("up", *options).stdout
    assert all(cluster.http_url(node) in printed for node in ("a1", "b1"))
    rings = cluster.stele("ring").stdout
    assert "region a, ring 1" in rings
    assert "region b, ring 1" in rings
    assert "different ring" not in rings
    cluster.stele("stop", "a1", "b1")
    refused = cluster.stele("replace", "a1", "b1", exit_code=1)
    assert "cannot replace a1 b1, because no other node" in _refusal(refused)


def test_second_stele_up_reports_the_running_cluster_and_changes_nothing(single):
    """Closing a terminal, or Ctrl-C in it, stops commands and not the cluster."""
    before = single.running()
    assert "already running in var: a1" in single.up().stdout
    assert single.running() == before
    assert os.getsid(before["a1"]) == before["a1"] != os.getsid(0)
    (node,) = json.loads(single.stele("status", "-o", "json").stdout)["nodes"]
    assert (node["id"], node["state"], node["http_url"]) == ("a1", "ready", single.http_url("a1"))
    assert (node["pid"], node["status"]["ring"]["owned"]) == (before["a1"], 256)


def test_documents_survive_stele_down_and_stele_up(single):
    """After a reboot a pid file may name an unrelated process, which must be left alone."""
    created = call("POST", f"{single.http_url('a1')}/documents?w=all", {"content": "kept"})
    single.stele("down")
    assert (single.running(), single.var.process_names_with_pid_file()) == ({}, [])
    assert "no node is running" in single.stele("down").stdout
    single.var.pid_file("a1").write_text(f"{os.getpid()}\n")
    single.up()
    assert single.running()["a1"] != os.getpid()
    read = call("GET", f"{single.http_url('a1')}/documents/{created.json['id']}")
    assert (read.status, read.json["content"]) == (200, "kept")


def test_status_prints_a_working_command_to_start_a_down_node(cluster):
    """Scripts get exit code 0, 1 or 3, and people get the command to type."""
    assert "ok: 3 of 3 nodes are ready" in cluster.stele("status").stdout
    cluster.kill("a2")
    wait_until(lambda: "a2" in cluster.stele("status", exit_code=1).stdout.split("degraded")[1])
    degraded = cluster.stele("status", exit_code=1).stdout
    assert "a2 is down; start it with `stele start a2`" in degraded
    cluster.stele("stop", "a3")
    degraded = cluster.stele("status", exit_code=1).stdout
    assert "a2, a3 are down; start it with `stele start a2 a3`" in degraded
    # On a busy machine, the command may return before the nodes are ready.
    cluster.stele("start", "a2", "a3", exit_code=None)
    wait_until(lambda: cluster.stele("status", exit_code=None).returncode == 0)
    cluster.stele("down")
    cluster.stele("status", exit_code=3)


def test_stele_up_reports_a_busy_port_before_creating_any_file(make_cluster):
    """The same command then works with another PORT_BASE."""
    cluster = make_cluster(nodes=2)
    for listener in (100, 1100, 2100):
        port = cluster.port_base + listener + 2
        with socket.create_server(("127.0.0.1", port)):
            sentence = _refusal(cluster.up(exit_code=1))
        assert f"port {port} (" in sentence
        assert "of node a2): Address already in use" in sentence
    assert not any(cluster.var.root.iterdir())


def test_stele_up_shows_a_nodes_startup_error_and_stops_the_other_nodes(make_cluster):
    """First the node's disk is missing, then it has another node's disk. Neither may start."""
    cluster = make_cluster(nodes=2, config=QUICK)
    cluster.up()
    cluster.stele("down")
    directory = cluster.var.node_directory("a2")
    directory.rename(cluster.directory / "lost")
    refused = _refusal(cluster.up(exit_code=1))
    assert "a2 has no database in var/nodes/a2" in refused
    assert "`stele replace a2`" in refused
    assert _refusal(cluster.stele("start", "a2", exit_code=1)) == refused
    assert "a2 is down" not in cluster.stele("doctor", exit_code=1).stdout
    assert not directory.exists(), "a lost disk must not come back as an empty one"
    shutil.copytree(cluster.var.node_directory("a1"), directory)
    refused = _refusal(cluster.up(exit_code=1))
    assert "a2 exited during startup: the database has node 'a1'" in refused
    # If the whole disk is lost, the only remedy is a new cluster and a backup.
    directory.parent.rename(cluster.directory / "all")
    assert "stele up --cluster NEW --like var`" in _refusal(cluster.up(exit_code=1))
    assert cluster.running() == {}


def test_invalid_cluster_file_starts_no_node(single):
    """``down`` still stops the nodes that are running."""
    text = single.var.cluster_file.read_text()
    single.var.cluster_file.write_text(text.replace("copies = 1", "copies = 0"))
    refused = _refusal(single.stele("status", exit_code=2))
    assert "replication.copies must be a whole number from 1 to 9, not 0." in refused
    checked = typed(["config", "check", "var/cluster.toml"], single.directory)
    assert checked == (2, "", refused)
    single.stele("down")
    single.up(exit_code=2)
    assert single.running() == {}
    single.var.cluster_file.write_text(text)


def test_stele_up_rejects_a_different_topology_for_an_existing_cluster(single):
    """NODES=5 must not silently start one node. An existing cluster's topology is fixed."""
    single.stele("down")
    (single.directory / "other.toml").write_text("[gossip]\ninterval_s = 9\n")
    for words in ("--nodes 5", "--port-base 9000", "--regions 2", "--config other.toml"):
        refused = single.stele("up", *words.split(), exit_code=1)
        assert "var/cluster.toml exists and has " in _refusal(refused)
    refused = single.stele("start", "a7", exit_code=2)
    assert "has no node a7; its nodes are a1." in _refusal(refused)
    assert single.running() == {}


def test_commands_run_from_a_copy_of_the_cluster_directory_do_not_stop_or_start_nodes(single):
    """An operator's copy of the cluster directory has no processes to stop."""
    other = single.directory / "other dir"
    other.mkdir()
    for file in (single.var.cluster_file, single.var.secret_file):
        shutil.copy2(file, other)
    before = (other / "cluster.toml").read_text()
    for words in ("stop a1", "start a1", "down", "layout stage --add a2"):
        code, _, said = typed([*words.split(), "--var", str(other)], single.directory)
        assert code == 1
        assert f"a1 runs, but was not started from {other}" in said
    assert len(single.running()) == 1
    assert (other / "cluster.toml").read_text() == before
    assert len(list(other.iterdir())) == 2


def test_commands_reject_another_cluster_that_listens_on_the_same_ports(make_cluster, new):
    """Only one of the two clusters runs. The error names both cluster ids."""
    other = make_cluster(nodes=1, config=QUICK)
    other.port_base = new.port_base
    other.up()
    other.stele("down")
    new.up()
    ids = [cluster.var.settings().cluster_id for cluster in (new, other)]
    (other.directory / "text.txt").write_text("meant for the other one")
    for words in (
        "put text.txt",
        "load --format text text.txt",
        "status",
        "drain a1",
        "layout stage --weight a1=2",
    ):
        refused = other.stele(*words.split(), exit_code=3)
        assert all(cluster_id in refused.stderr for cluster_id in ids), refused.stderr
    assert ids[0] in _refusal(other.up(exit_code=3))
    status = new.status("a1")
    assert (status["documents_estimate"], status["stage"]) == (0, "serving")


def test_interrupted_first_stele_up_stops_all_nodes_and_can_be_repeated(
    make_cluster,
):
    """The interrupt comes while databases are created, or while nodes start."""
    cluster = make_cluster(nodes=2, config=QUICK)
    for moment in (cluster.var.root / "nodes", cluster.var.pid_file("a1")):
        with subprocess.Popen(
            cluster.command("up", *cluster.up_options),
            cwd=cluster.directory,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        ) as command:
            wait_until(moment.exists)
            command.send_signal(signal.SIGINT)
            _, said = command.communicate(timeout=30)
        assert command.returncode == 130, said
        assert (
            said
            == "stele: interrupted; the processes that this command had started were stopped.\n"
        )
        # A node that had just been started exits at once.
        wait_until(lambda: cluster.running() == {})
    cluster.up()
    assert len(cluster.running()) == 2


def _kill_supervisor(cluster):
    supervisor = processes.file_lock_holder_pid(cluster.var.supervisor_lock_file)
    assert supervisor
    os.kill(supervisor, signal.SIGKILL)
    wait_until(lambda: not processes.file_lock_holder_pid(cluster.var.supervisor_lock_file))


def test_second_stele_up_prints_the_urls_and_does_not_call_a_drained_node_ready(
    single, monkeypatch
):
    assert single.http_url("a1") in single.up().stdout
    single.stele("drain", "a1", "--no-wait")
    monkeypatch.setattr("cluster.local.launch.START_TIMEOUT_S", 0)
    printed = single.up(exit_code=None)
    single.stele("drain", "a1", "--back")
    assert (printed.returncode, "a1 is running, but is not ready" in printed.stdout) == (1, True)


@pytest.mark.needs("envoy")
def test_nodes_keep_running_if_only_the_load_balancer_fails(make_cluster, monkeypatch):
    cluster = make_cluster(nodes=1, config=QUICK, edge=True)
    with monkeypatch.context() as patch:
        patch.setattr(balancer, "split_reloadable_resources", lambda *_: ({"invalid": 1}, {}))
        assert "The nodes keep running" in " ".join(cluster.up(exit_code=1).stderr.split())
    assert cluster.var.process_names_with_pid_file() == ["a1"]
    cluster.stele("config", "unset", "http.idle_timeout_s")
    assert "one URL for clients" in cluster.up().stdout


def test_supervisor_restarts_a_crashed_node(single):
    """If the supervisor itself dies, the node keeps running, and the next command adopts it."""
    crashed = single.running()["a1"]
    os.kill(crashed, signal.SIGKILL)
    wait_until(lambda: single.running().get("a1", crashed) != crashed)
    wait_until(lambda: single.stele("status", exit_code=None).returncode == 0)
    assert "), and is being restarted" in single.stele("logs", "a1").stdout
    _kill_supervisor(single)
    single.stele("status")
    assert "already running in var: a1" in single.up().stdout
    crashed = single.running()["a1"]
    os.kill(crashed, signal.SIGKILL)
    wait_until(lambda: single.running().get("a1", crashed) != crashed)
    _kill_supervisor(single)
    os.kill(single.running()["a1"], signal.SIGKILL)
    wait_until(lambda: not single.running())
    assert "no node is running" in single.stele("status", exit_code=3).stdout
    single.start("a1")
    _kill_supervisor(single)
    assert "stopped a1" in single.stele("stop", "a1").stdout
    assert single.running() == {}


def test_cluster_runs_in_foreground_and_stops_on_sigterm(single):
    """All commands work meanwhile. A signal stops the foreground process and its nodes."""
    single.stele("down")
    command = [sys.executable, "-m", "cluster", "run", "var"]
    with subprocess.Popen(command, cwd=single.directory) as running, ExitStack() as cleanup:
        # After a failed assertion, Popen would wait for the process forever.
        cleanup.callback(running.terminate)
        wait_until(lambda: single.stele("status", exit_code=None).returncode == 0)
        code, _, said = typed(["run", "var"], single.directory)
        assert (code, "the nodes of var are already running" in said) == (1, True)
        single.stele("restart", "a1")
        running.send_signal(signal.SIGTERM)
        assert running.wait(60) == 0
    assert single.running() == {}, single.logs()
