"""The node of ``stele serve``, and the hosts that it gains. All share one loopback address."""

import json
import shutil
import socket
import ssl
import subprocess
import sys

import stele

from cluster.admin import jobs
from cluster.admin.cluster import Cluster
from cluster.directory import ClusterDirectory
from scripts.stage.cluster import wait_until
from tests.cluster.served import WITHIN_S, Served
from tests.support.clusters import typed

HOST, NEW_HOST = "127.0.1.1", "127.0.1.9"
SERVE = ("--secure", "--no-token", "--backup", "backup", "--allow-same-disk")
SAVED = ("--backup-key", "recovery.key", "--ca-key", "ca.key")
#: Each phase of a rebalancing outlasts the request timeout.
QUICK = """
[http]
request_timeout_ms = 2000
[replication]
partitions = 8
[gossip]
interval_s = 0.2
[storage]
ballast_bytes = 0
"""


def is_listening(host, port):
    with socket.socket() as probe:
        return not probe.connect_ex((host, port))


class Site(Served):
    """The first host with its application, and the new hosts."""

    def __init__(self, root, regions=1):
        super().__init__(root, QUICK, regions)
        self.var, self.peers = ClusterDirectory(root / "var"), {}

    def start_peer(self, name):
        file = self.root / f"{name}.stele"
        if not file.exists():
            shutil.copy(self.var.node_file(name), file)
        command = [sys.executable, "-m", "cluster", "run", file, "--directory", self.root / name]
        with (self.root / f"{name}.log").open("ab") as log:
            self.peers[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill_peer(self, name):
        self.peers[name].kill()
        self.peers.pop(name).wait()

    def client(self):
        """Connect as the application did before the growth."""
        url = f"https://127.0.0.1:{self.port}"
        return stele.Client(
            url, token=self.token, ca=str(self.root / "ca.crt"), deadline_s=WITHIN_S
        )

    def layout(self):
        return jobs.fetch_current_layout(Cluster(self.var), "a").own_region_layout

    def certificate(self, name):
        node = Cluster(self.var).node_named(name)
        return ssl.get_server_certificate((node.host, node.ops_port), timeout=WITHIN_S)

    def wait_until_healthy(self):
        def is_healthy():
            code, out, _ = typed(["status", "-o", "json"], self.root)
            return code == 0 and json.loads(out)["followed_backup"]["lag_s"] < 10

        wait_until(is_healthy, WITHIN_S)

    def close(self):
        for name in [*self.peers]:
            self.kill_peer(name)
        super().close()
