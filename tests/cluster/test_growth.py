"""The node of ``stele serve`` grows in place, and its host is later lost and replaced.

All nodes are on one loopback address, so they get consecutive ports. The tests share one story.
"""

import json
import re
import shutil
import signal
import socket
import sys
import time
from contextlib import closing
from functools import partial

import pytest

from cluster.admin import api, jobs
from cluster.admin.cluster import Cluster
from cluster.backup.restore import takeover
from cluster.directory import ClusterDirectory
from cluster.hosts import members, self_restart
from cluster.local import first_host
from cluster.local.preparation import is_running
from cluster.secure.files import ClusterFiles
from kvnode.security.authority import certificate_hosts, expires_at_s
from kvnode.views import routes
from scripts.stage.certificates import backdate
from scripts.stage.cluster import wait_until
from tests.cluster.first_host import HOST, NEW_HOST, SAVED, SERVE, Site, is_listening
from tests.cluster.served import WITHIN_S
from tests.support.clusters import typed

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.xdist_group("growth")]

ADD = ("add", f"a1={HOST}", f"a2={HOST}", f"a3={HOST}")


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("growth"))) as site:
        site.start(*SERVE)
        site.stele("renew", "--name", "store.example")
        site.token = site.stele("token", "new", "shop", "--tenant", "shop").strip()
        for name in ("recovery.key", "cluster.credentials/ca.key", "cluster.credentials/ca.crt"):
            shutil.copy(site.var.root / name, site.root)
        with site.client() as client:
            site.documents = {client.create(f"old {n}").id: f"old {n}" for n in range(20)}
            site.ticket = client.secrets.create("waiting", purpose="p", ttl_seconds=3600).ticket
        assert site.stop() == 0
        shutil.copytree(site.var.root, site.root / "snapshot")
        site.start(*SERVE)
        yield site


def test_nothing_is_converted_until_all_new_hosts_respond(single):
    before = single.var.node_file("a1").read_bytes()
    assert "keeps its region" in single.stele("add", f"a1={HOST},zone=z", "a2=x", exit_code=2)
    assert "is this host" in single.stele("add", f"a1={HOST}", exit_code=2)
    with socket.create_server((NEW_HOST, single.port)):
        assert f"uses {NEW_HOST} port {single.port}" in single.stele(*ADD, exit_code=1)
    assert "python3 stele.pyz install a3.stele" in single.stele(*ADD, "--no-wait")
    assert (single.var.site.has_grown, single.var.node_file("a1").read_bytes()) == (False, before)
    # The files of hosts that never come must not cost the certificate a name.
    single.stele("renew", "--name", "store.example", "--name", "late.example")
    single.stele("renew")
    assert "late.example" in certificate_hosts(single.certificate("a1"))


@pytest.fixture(scope="module")
def grown(single):
    """The command is killed after each of its steps, and a new host loses its disk on the way."""
    single.stele(*ADD, "--no-wait")
    for name in ("a2", "a3"):
        single.start_peer(name)
    for port in (single.port + 3, single.port + 6):
        wait_until(partial(is_listening, HOST, port), WITHIN_S)
    single.stele(*ADD, "--no-wait")
    assert not single.var.site.has_grown

    def kill_after(owner, name):
        step = getattr(owner, name)

        def step_and_die(*arguments, **options):
            step(*arguments, **options)
            raise SystemExit(137)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, name, step_and_die)
            single.stele(*ADD, exit_code=137)

    kill_after(ClusterDirectory, "mark_as_grown")
    assert single.stop() == 0
    single.start(*SERVE, "--config", "config.toml", "--port", str(single.port))
    assert "Repeat the interrupted `stele add`" in single.errors
    kill_after(self_restart, "restart_node")
    kill_after(ClusterFiles, "write_settings_to_all_files")
    kill_after(members, "stage_change")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jobs, "follow_layout_change", lambda *_: None)
        kill_after(members, "admit_nodes")
    wait_until(lambda: single.layout().copies > 1, WITHIN_S)
    single.kill_peer("a2")
    shutil.rmtree(single.root / "a2")
    single.start_peer("a2")
    assert "keeps 3 copies" in single.stele(*ADD)
    single.wait_until_healthy()
    return single


def require_all_documents(site):
    with site.client() as client:
        assert {name: client.get(name).content for name in site.documents} == site.documents


def test_the_application_keeps_its_url_token_ca_and_data(grown):
    require_all_documents(grown)
    with grown.client() as client:
        assert client.secrets.take(grown.ticket, purpose="p").content == "waiting"
    assert (grown.layout().ids, grown.layout().copies) == (["a1", "a2", "a3"], 3)
    assert "keeps 3 copies" in grown.stele(*ADD)
    assert "is the first host" in grown.stele("replace", f"a1={NEW_HOST}", exit_code=2)


def test_new_names_keep_the_loopback_address(grown):
    grown.stele("renew", "--name", "store.example")
    assert certificate_hosts(grown.certificate("a1")) == {HOST, "store.example"}
    require_all_documents(grown)


def test_a_peer_that_has_missed_a_renewal_gets_it_later(grown):
    grown.kill_peer("a3")
    file = grown.root / "a3.stele"
    backdate(grown.var, file, file, days_left=80)
    assert "a3 did not respond" in grown.stele("renew", "--if-due", exit_code=1)
    grown.start_peer("a3")
    wait_until(lambda: is_running(Cluster(grown.var).node_named("a3")), WITHIN_S)
    # The first host checks its peers once it has started, and then every hour.
    assert grown.stop() == 0
    grown.spawn(*SERVE)
    wait_until(lambda: expires_at_s(grown.certificate("a3")) > time.time() + 800 * 86_400, WITHIN_S)
    grown.wait_until_healthy()
    assert "no certificate is due" in grown.stele("renew", "--if-due")


def test_a_first_host_without_systemd_is_not_sent_to_systemd(grown):
    assert "node.started" in grown.stele("logs", "a1", "-n", "1000")
    assert "journalctl" in grown.stele("logs", "a2", exit_code=2)
    advice = grown.var.advice.rewrite_text("`stele logs a1` `stele restart a1` `stele stop a1`")
    assert "systemctl" not in advice
    assert "journalctl" not in advice
    assert "stopped a1" in grown.stele("stop", "a1")
    assert grown.process.wait(WITHIN_S) == 0
    assert "stele serve" in grown.stele("start", "a1", exit_code=1)
    grown.spawn()
    grown.wait_until_healthy()


def test_status_and_doctor_work_with_a_node_file_while_the_first_host_is_down(grown):
    assert grown.stop() == 0
    for file in ("a2.stele", "a3.stele"):
        before = (grown.root / file).read_bytes()
        nodes = json.loads(typed(["status", "-o", "json", "--cluster", file], grown.root)[1])[
            "nodes"
        ]
        assert {node["id"] for node in nodes if node["status"]} == {"a2", "a3"}
        doctor = grown.stele("doctor", "--cluster", file, exit_code=1)
        assert "[down]" in doctor
        assert not re.search("barred|-unread", doctor)
        assert "grants no operator access" in grown.stele("repair", "--cluster", file, exit_code=2)
        assert (grown.root / file).read_bytes() == before
    peer = Cluster(ClusterDirectory(grown.root / file, accepts_node_file=True)).node_named("a2")
    for request in (routes.CHANGE_SETTINGS(body={}), routes.ISSUE_TOKEN(body={}), routes.REPAIR()):
        with pytest.raises(api.AccessDenied):
            api.send(peer, request)
    grown.spawn()
    grown.wait_until_healthy()


def test_recover_works_where_the_doctor_suggests_it(grown):
    """A copy whose key files are newer than its tables is set aside, but can still be read."""
    data, torn = grown.var.node_directory("a1"), grown.root / "torn"
    refusal = grown.stele("recover", exit_code=2)
    assert "run on other hosts" in refusal
    assert f"--node a1 --directory {data}" in refusal
    grown.stele("put", "-c", "all", "--key", "gone", "--subject", "bob", content=b"text")
    assert grown.stop() == 0
    shutil.copytree(data, torn)
    grown.spawn(*SERVE)
    grown.wait_until_healthy()
    grown.stele("put", "-c", "all", "--key", "later", content=b"text")
    # The disk that a2 has lost keeps the receipt incomplete.
    assert "3 of 3 nodes confirmed" in typed(["erase", "--subject", "bob"], grown.root)[1]
    assert grown.stop() == 0
    for file in data.glob("KEYS.*"):
        shutil.copy(file, torn)
    shutil.rmtree(data)
    torn.rename(data)
    grown.spawn(*SERVE)
    wait_until(lambda: "[recoverable]" in typed(["doctor"], grown.root)[1], WITHIN_S)

    printed = grown.stele("recover", exit_code=1)
    assert "a1 has recovered its data" in printed
    assert "stele serve" in printed.partition("start it with")[2]
    assert grown.process.wait(WITHIN_S) == 0
    shutil.rmtree(next(data.glob("damaged-*")))
    grown.spawn(*SERVE)
    wait_until(lambda: typed(["get", "-c", "all", "--key", "later"], grown.root)[0] == 0, WITHIN_S)
    grown.stele("get", "-c", "all", "--key", "gone", exit_code=1)
    require_all_documents(grown)


def test_rollback_of_all_hosts_serves_no_erased_document(grown):
    directories = grown.var.node_directory("a1"), grown.root / "a2", grown.root / "a3"

    def restart_all(change_disk):
        grown.stop(signal.SIGKILL)
        for name in ("a2", "a3"):
            grown.kill_peer(name)
        for directory in directories:
            change_disk(directory, grown.root / "copies" / directory.name)
        for name in ("a2", "a3"):
            grown.start_peer(name)
        grown.spawn(*SERVE)

    def roll_back(directory, copy):
        shutil.rmtree(directory)
        copy.rename(directory)

    def is_closed():
        assert typed(["get", "-c", "one", "--key", "ann"], grown.root)[0] != 0
        return "[backup-closed]" in typed(["doctor"], grown.root)[1]

    grown.wait_until_healthy()
    grown.stele("put", "-c", "all", "--key", "ann", content=b"her address")
    restart_all(shutil.copytree)
    grown.wait_until_healthy()
    receipt = typed(["erase", "--key", "ann", "-o", "json"], grown.root)[1]
    assert json.loads(receipt)["backed_up"]
    restart_all(roll_back)
    wait_until(is_closed, WITHIN_S)
    grown.stele("restore", "backup")
    for name in ("a1", "a2", "a3"):
        grown.stele("trust", "--yes", name)
    grown.wait_until_healthy()
    assert "delete" in grown.stele("get", "--key", "ann", exit_code=1)


def test_the_saved_files_bring_a_lost_first_host_back(grown, monkeypatch):
    def prepare(*options, exit_code):
        words = "serve", *SERVE, "--prepare-only", "--advertise", NEW_HOST, *options
        return " ".join(grown.stele(*words, exit_code=exit_code).split())

    monkeypatch.setattr(takeover, "knock_wait_s", lambda _: 0)
    # The lock would belong to this process, which also runs the other commands.
    monkeypatch.setattr(first_host.foreground, "lock_until_exit", lambda _: None)
    assert "stop its service first" in prepare("second", *SAVED, exit_code=2)
    grown.stop(signal.SIGKILL)
    shutil.rmtree(grown.var.root)
    assert "before its cluster got more hosts" in grown.rejection("snapshot", *SERVE)
    assert "still runs on a2, a3" in prepare(*SAVED[:2], exit_code=2)
    assert "Stop them first" in prepare(*SAVED, "--alone", exit_code=2)
    assert not grown.var.has_cluster()
    with monkeypatch.context() as killing:
        killing.setattr(ClusterDirectory, "mark_as_grown", lambda _: sys.exit(137))
        prepare(*SAVED, exit_code=137)
    for _ in range(2):
        prepare(*SAVED, exit_code=0)
    grown.spawn(*SERVE)
    grown.wait_until_healthy()
    require_all_documents(grown)
    assert certificate_hosts(grown.certificate("a1")) == {NEW_HOST, "store.example"}
    for name in ("a1", "a2"):
        typed(["wiped", name], grown.root)
    with grown.client() as client:
        client.create("erased", subjects=["ann"])
        wait_until(lambda: client.erase_subject("ann", record_missing=True).backed_up, WITHIN_S)

    assert grown.stop() == 0
    for name in ("a2", "a3"):
        grown.kill_peer(name)
    assert "add --alone" in prepare("last", *SAVED, exit_code=2)
    assert "add --alone" in grown.stele("serve", "last", *SERVE, *SAVED, exit_code=2)
    assert "Omit --advertise" in prepare("last", *SAVED, "--alone", exit_code=2)
    port = "--port", str(grown.port)
    grown.stele("serve", "last", *SERVE, *SAVED, *port, "--alone", "--prepare-only")
    grown.start("last", *SERVE)
    require_all_documents(grown)
