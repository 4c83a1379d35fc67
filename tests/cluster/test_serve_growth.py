"""The node of ``stele serve`` grows into three hosts under load, by the manual's own commands.

Loopback addresses stand in for the hosts, and directories for their disks.
"""

import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import count

import pytest
import stele

from cluster.directory import ClusterDirectory
from cluster.local.preparation import is_running
from kvnode.config.clusterfile import read_cluster_file
from kvnode.topology.settings import StorageSettings
from scripts.stage.cluster import wait_until
from tests.cluster.served import WITHIN_S, Served
from tests.support.project import ROOT

pytestmark = pytest.mark.cluster

#: Replaces the start of the manual's addresses.
NETWORK = "127.0.1."
#: Each phase of a rebalancing outlasts the request timeout.
QUICK = """
[http]
request_timeout_ms = 2000
[replication]
partitions = 16
[gossip]
interval_s = 0.2
"""


def steps_of_manual():
    """Return the commands of each step."""
    page = (ROOT / "docs/reference/clusters.md").read_text("utf-8")
    section = page.partition("## Moving a served node\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"```sh\n(.*?) *```", section.replace("10.0.0.", NETWORK), re.DOTALL)
    steps = [[line.strip() for line in block.splitlines()] for block in blocks]
    # A secure node's application keeps its token, but this node is not secure.
    assert not any("token new" in line for step in steps for line in step)
    steps[2] += re.findall(r"`(stele token new .*)`", section)
    return steps


class Site(Served):
    """The operator's machine with the served node, and the hosts."""

    def __init__(self, root):
        super().__init__(root, QUICK)
        self.hosts = {}

    def on_host(self, place):
        """Return the stand-in for a path such as root@HOST:/etc/stele."""
        host, _, path = place.removeprefix("root@").partition(":")
        return self.root / host / path.lstrip("/")

    def run(self, line):
        """Run a line of the manual, and return its output."""
        match shlex.split(line):
            case ["stele", "cluster", "new", *rest]:
                return self.stele("cluster", "new", *rest, "--port-base", str(self.port))
            case ["stele", "add", *rest]:
                self._add(rest)
            case ["stele", *rest]:
                return self.stele(*rest)
            case ["scp", "-rp", source, target]:
                subprocess.run(["cp", "-rp", self.root / source, self.on_host(target)], check=True)
            case ["scp", source, target]:
                self.on_host(target).parent.mkdir(parents=True)
                shutil.copy(self.root / source, self.on_host(target))
            case ["ssh", host, "mkdir", "-p", path]:
                self.on_host(f"{host}:{path}").mkdir(parents=True)
            case ["ssh", host, "chown", "-R", "stele:", path]:
                assert self.on_host(f"{host}:{path}").is_dir()
            case ["ssh", host, "systemctl enable stele; systemctl restart stele"]:
                self._start_service(host)
            case _:
                pytest.fail(f"unknown command: {line}")
        return ""

    def _start_service(self, host):
        file, data = (self.on_host(f"{host}:{path}") for path in ("etc/stele", "var/lib/stele"))
        command = [sys.executable, "-m", "cluster", "run", file / "node.stele", "--directory", data]
        with (self.root / f"{host}.log").open("ab") as log:
            self.hosts[host] = subprocess.Popen(command, stdout=log, stderr=log)

    def _add(self, arguments):
        """Run ``stele add``, and the commands that it prints while it waits."""
        command = [sys.executable, "-m", "cluster", "add", *arguments]
        with subprocess.Popen(command, cwd=self.root, stdout=subprocess.PIPE, text=True) as add:
            try:
                for line in add.stdout:
                    if line.startswith(("  scp ", "  ssh ")):
                        self.run(line)
                assert add.wait(WITHIN_S) == 0
            finally:
                add.kill()

    def close(self):
        for process in self.hosts.values():
            process.kill()
            process.wait()
        super().close()


class Application:
    """Keeps creating documents and secrets and taking earlier ones, and notes each outcome."""

    def __init__(self, url):
        self.store, self.stopped = stele.Client([url], deadline_s=2), threading.Event()
        self.documents, self.waiting, self.used, self.failures = {}, [], [], []

    def run(self):
        for number in count():
            if self.stopped.wait(0.1):
                return
            store, content = self.store, f"content {number}"
            try:
                self.documents[store.create(content).id] = content
                made = store.secrets.create(content, purpose="login", ttl_seconds=3600)
                self.waiting.append((made.ticket, content))
                if number % 2:
                    # The older half of the tickets stays for the end of the test.
                    ticket, content = self.waiting.pop(len(self.waiting) // 2)
                    assert store.secrets.take(ticket, purpose="login").content == content
                    self.used.append(ticket)
            except stele.SteleError as error:
                self.failures.append((store, error))

    def wait_for_takes(self):
        wanted = len(self.used) + 5
        wait_until(lambda: len(self.used) >= wanted, WITHIN_S)


def test_served_node_grows_into_three_hosts_under_load(tmp_path):
    prepare, move, switch, clean, grow = steps_of_manual()
    with closing(Site(tmp_path)) as site, ThreadPoolExecutor(1) as pool:
        site.start()
        site.stele("put", "--subject", "ann", content=b"Lives in Oslo")
        app = Application(site.url)
        old_store, load = app.store, pool.submit(app.run)
        try:
            app.wait_for_takes()
            printed = "".join(map(site.run, prepare))
            assert all(line in printed for line in move[1:]), printed
            for line in move:
                site.run(line)
            assert site.process.wait(WITHIN_S) == 0
            (first,) = ClusterDirectory(tmp_path / "prod").settings().node
            wait_until(partial(is_running, first), WITHIN_S)
            _, token = map(site.run, switch)
            urls = [f"https://{NETWORK}{number}:{site.port}" for number in (1, 2, 3)]
            access = {"token": token.strip(), "ca": tmp_path / "prod/ca.crt", "deadline_s": 60}
            app.store = stele.Client(urls[:1], **access)
            for line in (*clean, *grow):
                app.wait_for_takes()
                site.run(line)
            app.wait_for_takes()
        finally:
            app.stopped.set()
            load.result()
            old_store.close()
            app.store.close()
        assert [error for store, error in app.failures if store is not old_store] == []
        site.stele("config", "set", "lifecycle.backup_required", "false", "--cluster", "prod")
        site.stele("doctor", "--cluster", "prod")
        assert "complete      yes" in site.stele("erase", "--subject", "ann", "--cluster", "prod")
        storage = read_cluster_file(tmp_path / "prod/a1.stele").storage
        assert storage == StorageSettings()
        ballast = site.on_host(f"root@{NETWORK}1:var/lib/stele/a1/ballast")
        assert ballast.stat().st_size == storage.ballast_bytes

        # The first host is lost, so everything must come from the other two.
        site.hosts[f"root@{NETWORK}1"].send_signal(signal.SIGKILL)
        with stele.Client(urls[1:], how=stele.How("quorum"), **access) as store:
            found = {one: store.get(one).content for one in app.documents}
            assert found == app.documents
            for ticket, content in app.waiting:
                assert store.secrets.take(ticket, purpose="login").content == content
            for ticket in app.used:
                with pytest.raises(stele.Deleted) as used:
                    store.secrets.take(ticket, purpose="login")
                assert used.value.cause == "taken"
