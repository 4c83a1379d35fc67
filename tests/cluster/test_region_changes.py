"""A running cluster gains a region, and loses its first one.

The tests of each kind of cluster share one story, because a change of regions takes many seconds.
"""

import json
import re
import shlex
import shutil
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from threading import Event

import pytest
import stele

from cluster.admin.cluster import Cluster
from cluster.backup.restore import takeover
from cluster.local import first_host
from cluster.serving.rejoin import describe_region
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from scripts.guide.setting import blocks_of
from scripts.stage.cluster import wait_until
from scripts.stage.mixed import MixedCluster
from scripts.stage.releases import LAST_RELEASE
from tests.cluster.first_host import HOST, NEW_HOST, SAVED, SERVE, Site, is_listening
from tests.cluster.following import NEW
from tests.cluster.hosts import Hosts
from tests.cluster.served import WITHIN_S
from tests.support import clusters
from tests.support.clusters import typed
from tests.support.project import ROOT
from tests.support.released_tree import ReleasedStele

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.xdist_group("region changes")]

#: Each stage of a change outlasts the request timeout.
BRIEF_STAGES = "[replication]\npartitions = 8\n[http]\nrequest_timeout_ms = 2000\n"
ROUNDS_MAX = 3000
ROUND_PAUSE_S = 0.1


def local_region(name, count=3):
    return [f"{name}{number}=127.0.0.1,region={name}" for number in range(1, count + 1)]


def error_of(place, *words):
    """Run a command that must fail, and return its message on one line."""
    code, out, err = typed(words, place)
    assert code in (1, 2), out + err
    return " ".join(err.split())


@contextmanager
def changing_nothing(var):
    """Require that the members, the format and the operator's files stay as they are."""

    def observe():
        cluster = Cluster(var)
        views = cluster.send_to_all(routes.CLUSTER()).received
        files = [*var.root.glob("*.toml"), *var.credentials.root.glob("*.stele")]
        return (
            {name: (view.regions, view.registered) for name, view in views.items()},
            cluster.send_to_any(routes.BACKUP_INFO(query=routes.BRIEF)).cluster_format,
            {file: file.read_bytes() for file in files},
            {*var.root.glob("run/*.pid")},
        )

    before = observe()
    yield
    assert observe() == before


@contextmanager
def load(url):
    """Keep calling with a client's defaults. No call may fail. Yields the written documents."""
    written, stop = {}, Event()

    def call_until_stopped():
        with stele.Client(url) as client:
            for number in map(str, range(ROUNDS_MAX)):
                written[document_id := client.create(number).id] = number
                assert client.get(document_id).content == number
                client.delete(client.create("brief").id)
                ticket = client.secrets.create("code", purpose="p", ttl_seconds=600).ticket
                assert client.secrets.take(ticket, purpose="p").content == "code"
                if stop.wait(ROUND_PAUSE_S):
                    return

    with ThreadPoolExecutor(1) as pool:
        calls = pool.submit(call_until_stopped)
        try:
            yield written
        finally:
            stop.set()
        calls.result()


class Past:
    """Something of every kind that a new region must take over."""

    def __init__(self, client):
        client.put("first", key="name")
        self.expiring = client.get(client.create("expiring", ttl_seconds=3600).id)
        self.removed = [client.create("deleted").id, client.create("erased", subjects=["ann"]).id]
        client.delete(self.removed[0])
        client.erase_subject("ann")
        self.ticket = client.secrets.create("waiting", purpose="p", ttl_seconds=3600).ticket

    def require_documents(self, client):
        assert client.get(key="name").content == "first"
        with pytest.raises(stele.PreconditionFailed):
            client.put("second", key="name", create_only=True)
        assert client.get(self.expiring.id).delete_at == self.expiring.delete_at
        for document_id in self.removed:
            with pytest.raises(stele.Deleted):
                client.get(document_id)

    def require_one_take(self, client):
        assert client.secrets.take(self.ticket, purpose="p").content == "waiting"
        with pytest.raises(stele.Deleted):
            client.secrets.take(self.ticket, purpose="p")


# A local cluster


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    """Region a behind its load balancer. The ports of region b are reserved."""
    root, config = tmp_path_factory.mktemp("local"), clusters.QUICK + BRIEF_STAGES
    with closing(clusters.Cluster(root, regions=2, config=config, edge=True)) as cluster:
        cluster.stele("up", *cluster.up_options, "--regions", "1")
        yield cluster


@pytest.mark.needs("envoy")
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["add", *local_region("b", 2)], "name 3 or more"),
        (["add", *local_region("b", 2), "b3=127.0.0.1,region=c"], "every host needs region=b"),
        (["add", *(f"b{n}=127.0.0.1,region=b/" for n in "123")], "b/"),
        (["add", *local_region("b", 2), "a3=127.0.0.1,region=b"], "a3 already exists"),
        (["add", *local_region("b", 2), "b3=b3.invalid,region=b"], "Pass b3=127.0.0.1,region=b"),
        (["region", "retire", "a", "--yes"], "only region"),
        (["region", "retire", "b", "--yes"], "regions: a"),
        (["up", "--regions", "2"], f"add {' '.join(local_region('b'))}"),
    ],
)
def test_a_rejected_command_changes_nothing(local, words, message):
    with changing_nothing(local.var):
        assert message in error_of(local.directory, *words)


@pytest.mark.needs("envoy")
def test_a_used_port_changes_nothing(local):
    port = int(local.http_url("b2").rpartition(":")[2])
    with changing_nothing(local.var), socket.create_server(("127.0.0.1", port)):
        assert str(port) in error_of(local.directory, "add", *local_region("b"))


@pytest.mark.needs("envoy")
def test_no_call_fails_while_a_cluster_moves_to_another_region(local):
    def kill_once(condition, *words):
        with local.start_command(*words) as command:
            try:
                wait_until(lambda: condition() or command.poll() is not None, WITHIN_S)
            finally:
                command.kill()
        assert command.returncode == -signal.SIGKILL

    def stage():
        return Cluster(local.var).send_to_any(routes.REGIONS()).retiring_regions.get("a")

    with stele.Client(local.edge_url) as client:
        past = Past(client)
    add, retire = ("add", *local_region("b")), ("region", "retire", "a")
    with load(local.edge_url) as written:
        kill_once(lambda: "b3" in local.running(), *add)
        assert "has everything, and serves clients" in local.stele(*add).stdout
        assert json.loads(local.stele(*add, "-o", "json").stdout)["region"] == "b"
        local.wait_settled()

        assert "--yes a" in error_of(local.directory, *retire)
        started = local.stele(*retire, "--yes", "--no-wait", "-o", "json").stdout
        assert json.loads(started) == {"region": "a", "state": "retiring"}
        assert "cancelled the retirement" in local.stele("region", "back", "a").stdout
        assert stage() is None

        kill_once(
            lambda: local.events("a1", "region.retiring")[-1]["stage"] == "closed", *retire, "--yes"
        )
        printed = local.stele(*retire, "--yes").stdout
        assert "wipe" not in printed
        for command in re.findall(r"`\S*stele ([^`]*)`", printed):
            local.stele(*shlex.split(command))
    assert local.var.settings().region_names == ("b",)
    assert {*local.running()} == {"b1", "b2", "b3", "edge"}
    with stele.Client(local.http_urls["b"]) as client:
        past.require_documents(client)
        past.require_one_take(client)
        assert {name: client.get(name).content for name in written} == written
    with changing_nothing(local.var):
        assert "choose a new name" in error_of(local.directory, "add", *local_region("a"))
    wait_until(lambda: not local.stele("doctor", exit_code=None).returncode, WITHIN_S)


def test_a_node_of_the_last_release_prevents_a_change(tmp_path):
    with closing(MixedCluster(tmp_path, nodes=1, regions=2, config=clusters.QUICK)) as cluster:
        old = {"PYTHONPATH": str(ReleasedStele(LAST_RELEASE, cluster, tmp_path).tree)}
        cluster.create(old, secure=False)
        cluster.roll(NEW, "a1")
        with changing_nothing(cluster.var):
            for words in (("add", *local_region("c", 1)), ("region", "retire", "a", "--yes")):
                assert "an earlier release runs on b1" in error_of(tmp_path, *words)


# Hosts from `stele cluster new`


def test_hosts_gain_a_region_and_forget_it_after_its_loss(tmp_path):
    with closing(Hosts(tmp_path, BRIEF_STAGES, {"a1": HOST})) as hosts:
        hosts.start("a1")
        hosts.wait_ready()
        hosts.stele("put", "--key", "name", content=b"first")
        add = "--cluster", "prod", "add", f"b1={NEW_HOST},region=b"
        planned = json.loads(hosts.stele(*add[2:], "--no-wait", "-o", "json"))
        assert (planned["nodes"], planned["state"]) == (["b1"], "planned")

        # The node responds to the operator, but its peers' port is closed to them.
        file = hosts.prod / "b1.stele"
        text, port = file.read_text(), hosts.nodes[0].rpc_port
        head, _, tail = text.rpartition(f"rpc_port = {port}")
        blocked = tmp_path / "blocked.stele"
        blocked.touch(0o600)
        blocked.write_text(f"{head}rpc_port = {port + 1}{tail}")
        hosts.run("b1", "cluster", "run", blocked, "--directory", hosts.disk("b1"))
        wait_until(partial(is_listening, NEW_HOST, hosts.nodes[0].ops_port), WITHIN_S)
        with changing_nothing(hosts.var):
            assert f"cannot reach b1 at {NEW_HOST}:{port}" in error_of(tmp_path, *add)
        hosts.lose("b1")

        hosts.start("b1")
        wait_until(partial(is_listening, NEW_HOST, hosts.nodes[0].ops_port), WITHIN_S)
        # The files then follow the nodes, which removes that of a node that is no member.
        hosts.stele("config", "set", "documents.content_bytes_max", "4096")
        printed = hosts.stele(*add[2:])
        assert (f"https://{NEW_HOST}:" in printed, file.exists()) == (True, True)
        hosts.wait_ready()
        assert NEW_HOST in hosts.stele(
            "edge", "config", "--listen", "127.0.0.1:8080", "--certificate", "edge.pem"
        )

        hosts.lose("b1")
        hosts.stele("region", "gone", "b", "--yes")
        hosts.stele("forget", "b1")
        assert (hosts.var.settings().region_names, file.exists()) == (("a",), False)
        hosts.wait_ready()
        hosts.stele("put", "--key", "other", content=b"a put needs every region")
        with changing_nothing(hosts.var):
            assert "choose a new name" in error_of(tmp_path, *add)


# The node of `stele serve`


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The single node has gained region b, which has one node too."""
    with closing(Site(tmp_path_factory.mktemp("served"), regions=2)) as site:
        site.start(*SERVE)
        allow = "--allow", "create,read,delete,take,read-subjects"
        site.token = site.stele("token", "new", "shop", "--tenant", "shop", *allow).strip()
        for name in ("recovery.key", "cluster.credentials/ca.key", "cluster.credentials/ca.crt"):
            shutil.copy(site.var.root / name, site.root)
        with site.client() as client:
            site.past = Past(client)
        add = "add", f"a1={HOST}", f"b1={HOST},region=b"
        printed = site.stele(*add, "--no-wait")
        assert "install b1.stele" in printed
        site.start_peer("b1")
        # The second command repeats one that has finished.
        for _ in range(2):
            assert "you need a copy of its keys" in site.stele(*add)
        site.wait_until_healthy()
        yield site


def client_of_b(site):
    url, ca = f"https://{HOST}:{Cluster(site.var).node_named('b1').http_port}", site.root / "ca.crt"
    return stele.Client(url, token=site.token, ca=str(ca), deadline_s=WITHIN_S)


def require_backed_up_erasure(client, subject):
    client.create("erased", subjects=[subject])
    wait_until(lambda: client.erase_subject(subject).backed_up, WITHIN_S)


def test_a_single_node_gains_a_region(site):
    with client_of_b(site) as client:
        site.past.require_documents(client)
        site.past.require_one_take(client)
        require_backed_up_erasure(client, "bob")


def test_a_lost_first_host_is_rebuilt_from_the_other_region(site, monkeypatch):
    monkeypatch.setattr(takeover, "knock_wait_s", lambda _: 0)
    # The lock would belong to this process, which also runs the other commands.
    monkeypatch.setattr(first_host.foreground, "lock_until_exit", lambda _: None)
    with site.client() as client:
        ticket = client.secrets.create("void", purpose="p", ttl_seconds=3600).ticket
    site.stop(signal.SIGKILL)
    shutil.rmtree(site.var.root)
    code, _, err = typed(
        ["serve", *SERVE, *SAVED, "--prepare-only", "--advertise", NEW_HOST], site.root
    )
    assert (code, "its waiting secrets are void" in " ".join(err.split())) == (0, True), err
    site.spawn(*SERVE)
    site.wait_until_healthy()
    with site.client() as client:
        site.past.require_documents(client)
        with pytest.raises(stele.Deleted):
            client.secrets.take(ticket, purpose="p")
        require_backed_up_erasure(client, "eve")
    site.stele("wiped", "a1")


def test_the_replacement_of_a_first_host_warns_if_its_whole_region_may_be_lost():
    a2, b1 = [
        NodeSettings(
            id=name, region=name[0], zone="z1", host=HOST, http_port=1, rpc_port=2, ops_port=3
        )
        for name in ("a2", "b1")
    ]
    assert "`stele region gone a --yes`" in describe_region("a", [b1], is_lost=False)
    assert not describe_region("a", [a2, b1], is_lost=False)


def test_the_first_host_keeps_its_duties_after_its_region_has_retired(site):
    printed = site.stele("region", "retire", "a", "--yes")
    assert "still runs the backup and the renewals" in printed
    assert "stele stop" not in printed
    assert site.stop() == 0
    site.spawn(*SERVE)
    with client_of_b(site) as client:
        site.past.require_documents(client)
        require_backed_up_erasure(client, "joe")
    assert "b1 uses a new certificate" in site.stele("renew")

    subprocess.run(["bash", "-ec", commands_that_save_keys(site.var)], cwd=site.root, check=True)
    assert site.stop() == 0
    shutil.rmtree(site.var.root)
    for command in ("forget a1", "backup --unfollow", "backup ./new --allow-same-disk", "renew"):
        site.stele("--cluster", "prod", *command.split())
    wait_until(lambda: not typed(["--cluster", "prod", "doctor"], site.root)[0], WITHIN_S)


def commands_that_save_keys(var):
    (block,) = blocks_of((ROOT / "docs/regions.md").read_text("utf-8"), "The first host's region")
    return block.replace("/var/lib/stele", str(var.root))
