"""Deploys a secure cluster on test hosts, injects faults under load, and verifies the results.

Exit codes: 0 if no retryable request failed and the checker found no violation; 1 otherwise; 2
if this machine cannot create network namespaces. In every case, all started processes are stopped.
"""

import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from scripts.hosts.deployment import Hosts, run_on_hosts, target_at
from scripts.hosts.network import Network
from scripts.stage.final import Files
from scripts.stage.load import running_load
from scripts.stage.play import LoadMonitor
from scripts.stage.releases import LAST_RELEASE, Environment, install_release, install_tree

_INITIAL_NODES: Final = {"a1": "10.0.0.1", "a2": "10.0.0.2", "a3": "10.0.0.3"}
_CUT_S: Final = 6.0
_DOWN_S: Final = 3.0
_ERASURE_DEADLINE_S: Final = 5
_CONFIG: Final = f"""
[redis]
enabled = true
[lifecycle]
erasure_deadline_s = {_ERASURE_DEADLINE_S}
"""


def _run_under_load(net: Network, directory: Path) -> bool:
    """Deploy a cluster, inject faults and upgrade it. Returns True if no client saw an error."""
    released = install_release(LAST_RELEASE, directory / "releases")
    upgraded = install_tree(directory / "releases")
    with closing(Hosts(net, directory, released)) as hosts:
        for host, address in _INITIAL_NODES.items():
            hosts.add(host, address)
        nodes = " ".join(f"--node {host}={address}" for host, address in _INITIAL_NODES.items())
        (hosts.office / "settings.toml").write_text(_CONFIG)
        hosts.run_as_operator(f"stele cluster new prod --config settings.toml {nodes}")
        for host in _INITIAL_NODES:
            hosts.deploy(host)
        hosts.wait_until_ready()
        hosts.issue_tokens()
        target = target_at(list(_INITIAL_NODES.values()))
        with running_load(target, hosts.launcher) as load:
            monitor = LoadMonitor({"clients": load})
            for name, action in _steps(hosts, net, upgraded):
                monitor.run_step(name, action)
            hosts.run_as_operator("stele --cluster prod status")
            # The final checks send thousands of requests. An empty host at the lost address rejects
            # their connections at once, so that they do not each wait for a timeout.
            hosts.add("vacant", _INITIAL_NODES["a2"])
            files = Files(hosts.data_directories, _ERASURE_DEADLINE_S, keys=[hosts.office / "prod"])
            return monitor.end(files=files) and not monitor.failures


def _steps(
    hosts: Hosts, net: Network, upgraded: Environment
) -> list[tuple[str, Callable[[], None]]]:
    """Return the name and the action of each step, in order."""

    def kill() -> None:
        hosts.stop("a2", signal.SIGKILL)
        time.sleep(_DOWN_S)
        hosts.run("a2")
        hosts.wait_until_ready()

    def cut() -> None:
        net.cut("a3")
        time.sleep(_CUT_S)
        net.reconnect("a3")
        hosts.wait_until_ready()

    def add() -> None:
        hosts.add("a4", "10.0.0.4")
        hosts.run_as_operator("stele --cluster prod add a4=10.0.0.4", partial(hosts.deploy, "a4"))

    def replace() -> None:
        hosts.lose("a2")
        hosts.add("a2", "10.0.0.9")
        hosts.run_as_operator(
            "stele --cluster prod replace a2=10.0.0.9", partial(hosts.deploy, "a2")
        )
        hosts.wait_until_ready()

    def upgrade() -> None:
        hosts.release = upgraded
        for node in (*_INITIAL_NODES, "a4"):
            hosts.stop(node, signal.SIGTERM)
            hosts.run(node)
            hosts.wait_until_ready()
        hosts.run_as_operator("stele --cluster prod upgrade finalize")

    return [
        ("a node is killed", kill),
        ("a host is cut off", cut),
        ("a host is added", add),
        ("a host is lost and replaced", replace),
        ("a rolling upgrade is run and finalized", upgrade),
    ]


def main() -> int:
    return run_on_hosts("hosts", _run_under_load)


if __name__ == "__main__":
    sys.exit(main())
