"""A cluster whose nodes reach each other through the proxies of ``proxy``.

Each node reads its own cluster file, in which the ports of its peers are replaced with proxy ports.
Everything else is the same, so all nodes compute the same ring. ``stele`` and clients use the
shared cluster file and reach the nodes directly. The proxies run in a separate thread.
"""

import asyncio
import secrets
import threading
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, Final

import msgspec

from cluster.local import processes, startup
from cluster.planner import plan_cluster
from cluster.secure.files import (
    create_cluster_directory,
)
from cluster.secure.plan import plan_secure_cluster_from_local
from kvnode.config.template import render_cluster_file
from kvnode.config.writing import write_credentials_file
from kvnode.topology.settings import ClusterSettings
from scripts.stage.cluster import LocalCluster
from scripts.stage.disruptions import Disruption
from scripts.stage.proxy import Network

_CALL_TIMEOUT_S: Final = 30.0
_HEARTBEAT_S: Final = 0.1
#: A link that delivers nothing for 0.6 s counts as cut. A request and its response can each stall.
_STALL_S: Final = 0.3


class ProxiedCluster(LocalCluster):
    """A ``LocalCluster`` whose ``network`` can be impaired. The constructor creates its files.

    Args:
        seed: The seed for the network's random choices.
        edge: Reserves ports for a load balancer, which ``balancers`` starts.
        secure: Use TLS and tokens, which tenants need.
    """

    def __init__(
        self,
        directory: Path,
        seed: int,
        *,
        nodes: int = 3,
        regions: int = 1,
        config: str = "",
        edge: bool = False,
        secure: bool = False,
    ) -> None:
        super().__init__(directory, nodes=nodes, regions=regions, config=config, edge=edge)
        self.settings = plan_cluster(
            cluster_id=secrets.token_hex(16),
            nodes=len(self.regions["a"]),
            regions=len(self.regions),
            port_base=self.port_base,
            config=self._config,
        )
        secret = secrets.token_hex(32)
        if secure:
            self.settings, hosts = plan_secure_cluster_from_local(self.settings)
            create_cluster_directory(self.credentials, self.settings, hosts, secret)
            self.use_credentials()
        with self.var.lock_local_cluster(create=True):
            self.var.create(
                self.settings,
                lambda file: startup.initialise_nodes(self.var, self.settings.node, file),
                secret,
            )
        addresses = {node.id: (node.host, node.rpc_port) for node in self.settings.node}
        self.network = Network(addresses, f"{seed}")
        #: The times at which a busy machine has kept the proxies from forwarding anything.
        self.stalls: list[Disruption] = []
        self._loop = asyncio.new_event_loop()
        self._loop.call_soon(self._watch_for_stalls, time.time())
        self._proxy_thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._proxy_thread.start()

    def start_all(self) -> None:
        """Start all nodes, and return when they are connected through the proxies."""
        self._run_on_loop(self.network.open())
        for node in self.nodes:
            file, settings = self._cluster_file_of(node), self._settings_for(node)
            if settings.secure:
                write_credentials_file(file, settings, self.trust_bundle_of(node))
            else:
                file.write_text(render_cluster_file(settings), encoding="utf-8")
        self.start_in_background(*self.nodes)
        self.wait_connected()

    def start_in_background(self, *nodes: str) -> None:
        """Start nodes, each with its own cluster file."""
        shared = str(self.var.cluster_file.resolve())
        for node in nodes:
            command = processes.node_command(self.var, node)
            node_command = [
                str(self._cluster_file_of(node)) if argument == shared else argument
                for argument in command
            ]
            process = processes.spawn(node_command, self.var.log_file(node))
            self.var.pid_file(node).write_text(f"{process.pid}\n", encoding="ascii")
            # The node is tracked by its pid file. Without a return code, Popen would warn that it
            # still runs.
            process.returncode = 0

    def reset(self, first: str, second: str) -> None:
        self._run_on_loop(self.network.reset(first, second))

    def close(self) -> None:
        super().close()
        self._run_on_loop(self.network.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._proxy_thread.join()
        self._loop.close()

    def _watch_for_stalls(self, previous_s: float) -> None:
        now_s = time.time()
        if now_s - previous_s > _HEARTBEAT_S + _STALL_S:
            self.stalls.append(Disruption(previous_s, now_s))
        self._loop.call_later(_HEARTBEAT_S, self._watch_for_stalls, now_s)

    def _run_on_loop(self, coroutine: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(_CALL_TIMEOUT_S)

    def _settings_for(self, node: str) -> ClusterSettings:
        replace = msgspec.structs.replace
        peers = tuple(
            peer if peer.id == node else replace(peer, rpc_port=self.network.ports[node, peer.id])
            for peer in self.settings.node
        )
        return replace(self.settings, node=peers)

    def _cluster_file_of(self, node: str) -> Path:
        return (self.directory / f"cluster-of-{node}.toml").resolve()
