"""Runs a cluster whose nodes have different releases, or different clocks."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from urllib.error import URLError

from cluster.local import processes
from scripts.stage.cluster import call, wait_until

#: Every process reads its two offsets from a file, so that a test can change them at any time.
SITECUSTOMIZE = """
import os, time

def offsets_s(path=os.environ["SHIFTS"]):
    with open(path) as file:
        return [int(word) for word in file.read().split()]

time_ns, gettime = time.time_ns, time.clock_gettime
time.time_ns = lambda: time_ns() + offsets_s()[0] * 10**9
time.clock_gettime = lambda id: gettime(id) + offsets_s()[1] * (id == time.CLOCK_BOOTTIME)
"""


class MixedNodes:
    """Runs each node of a cluster from a release of its own, and with clocks of its own."""

    def __init__(self, cluster, trees, founder=None):
        self.cluster, self.trees, self._processes = cluster, trees, {}
        (cluster.directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
        # The oldest release creates the cluster, as before an upgrade.
        self._run_in(founder or trees["a3"], "-m", "cluster", "up", *cluster.up_options)
        self._commands = {
            name: Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1]
            for name, pid in cluster.running().items()
        }
        os.kill(processes.supervisor_pid(cluster.var), signal.SIGKILL)
        wait_until(lambda: processes.supervisor_pid(cluster.var) is None)
        cluster.stop(*cluster.nodes)
        self.shift(*cluster.nodes)

    def _run_in(self, tree, *arguments):
        command = [sys.executable, *arguments, "--var", self.cluster.var.root]
        environment = os.environ | {"PYTHONPATH": str(tree)}
        subprocess.run(command, cwd=tree, env=environment, timeout=120, check=True)

    def shift(self, *names, wall_s=0, monotonic_s=0):
        for name in names:
            new = self.cluster.directory / "shifts.new"
            new.write_text(f"{wall_s} {monotonic_s}")
            new.replace(self.cluster.directory / f"{name}.shifts")

    def start(self, *names):
        directory = self.cluster.directory
        for name in names:
            environment = os.environ | {
                "PYTHONPATH": f"{directory}{os.pathsep}{self.trees[name]}",
                "SHIFTS": str(directory / f"{name}.shifts"),
            }
            self._processes[name] = subprocess.Popen(self._commands[name], env=environment)
        wait_until(lambda: all(map(self.is_ready, names)))

    def send(self, number, *names):
        for name in names:
            self._processes[name].send_signal(number)

    def kill(self, *names):
        for name in names or [*self._processes]:
            process = self._processes.pop(name)
            process.kill()
            process.wait()

    def wipe(self, *names):
        for name in names:
            shutil.rmtree(self.cluster.var.node_directory(name))
            command = processes.storage_tool_command_line(
                self.cluster.var, [name], self.cluster.var.cluster_file
            )
            environment = os.environ | {"PYTHONPATH": str(self.trees["a3"])}
            subprocess.run(command, env=environment, timeout=60, check=True)

    def is_ready(self, name):
        try:
            return call("GET", f"{self.cluster.ops_url(name)}/readyz").status == 200
        except URLError, ConnectionError:
            return False
