"""Stele's login, on three nodes with TLS on all links and a tenant's token."""

import asyncio
import ssl
import time
from contextlib import ExitStack, closing
from math import ceil
from pathlib import Path
from secrets import token_hex
from typing import Final, NamedTuple

from scripts.bench.clusters import node_path
from scripts.bench.load import Endpoint
from scripts.bench.requests import Request, http, json_body, succeeds
from scripts.bench.results import ROOT
from scripts.bench.secrets.clients import CODE_TTL_S, Clients, CodeRecipe, code_of
from scripts.bench.servers import Servers, endpoints
from scripts.stage.cluster import ClusterError
from scripts.stage.mixed import MixedCluster

#: One login a second puts this many tombstones into the buckets of an hour.
HOUR_OF_LOGINS: Final = 3_600
_PURPOSE: Final = "login"
_TENANT: Final = "bench"
_KEYS_DESTROYED_WITHIN_S: Final = 1.1
#: Also the retention, so the takes of one bucket are purged at the end of the next.
_BUCKET_S: Final = 15
_IDLE_WINDOW_S: Final = 10
_SWEEP_INTERVAL_S: Final = 2
_PURGE_CONFIG: Final = f"""\
[lifecycle]
tombstone_retention_s = {_BUCKET_S}
purge_bucket_s = {_BUCKET_S}
sweep_interval_s = {_SWEEP_INTERVAL_S}
clock_skew_max_s = 1
"""
_FILLING_CLIENTS: Final = 64
_FILLING_S_MAX: Final = _BUCKET_S - 1
_PURGED_WITHIN_S: Final = 120
_POLL_S: Final = 0.25


def store_secret(user: str, ttl_s: int, token: str) -> Request:
    body = {"content": code_of(user), "ttl_seconds": ttl_s, "subjects": [user], "purpose": _PURPOSE}
    return Request(http("POST", "/secrets", body, token=token), succeeds)


def take_secret(stored: bytes, token: str) -> Request:
    """Build a take with the clients' headers. Releases up to 0.6 ignore the preference."""
    body = {"ticket": json_body(stored)["ticket"], "purpose": _PURPOSE}
    headers = [f"Request-Nonce: {token_hex(16)}", "Prefer: repeatable"]
    return Request(http("POST", "/secrets/take", body, token=token, headers=headers), succeeds)


class SecureNodes(NamedTuple):
    """A running cluster, and what its clients need."""

    cluster: MixedCluster
    servers: Servers
    endpoints: list[Endpoint]
    token: str

    def recipe(self, ttl_s: int = CODE_TTL_S) -> CodeRecipe:
        return CodeRecipe(
            self.endpoints,
            store=lambda user: store_secret(user, ttl_s, self.token),
            take=lambda _, stored: take_secret(stored, self.token),
            is_gone=lambda response: response[9:12] in {b"404", b"410"},
        )


def start(directory: Path, source: Path, running: ExitStack, config: str = "") -> SecureNodes:
    """Start a source tree's cluster without a supervisor, so that a killed node stays down."""
    directory.mkdir()
    cluster = running.enter_context(closing(MixedCluster(directory, regions=1, config=config)))
    cluster.create({"PYTHONPATH": node_path([source])}, secure=True)
    target, pids = cluster.target([_TENANT]), cluster.running()
    tls = ssl.create_default_context(cafile=target.ca)
    servers = Servers(pids[node] for node in cluster.nodes)
    servers.deferred_s = _KEYS_DESTROYED_WITHIN_S
    secured = [endpoint._replace(tls=tls) for endpoint in endpoints(cluster)]
    token = Path(target.tokens[_TENANT]).read_text("ascii").strip()
    return SecureNodes(cluster, servers, secured, token)


async def measure_purge(directory: Path, logins: int) -> tuple[int, float]:
    """Fill one bucket of each partition, and return its logins and the CPU seconds of its purge.

    Much of a purge's cost is per bucket, so the short buckets must be as full as an hour's. A
    slow machine sends fewer logins, because all takes must fall into one bucket.

    Raises:
        ClusterError: A login or the purge failed.
    """
    with ExitStack() as running:
        nodes = start(directory, ROOT, running, _PURGE_CONFIG)
        servers, opens_s = nodes.servers, _BUCKET_S * ceil(time.time() / _BUCKET_S)
        filled_s, due_s = opens_s + _FILLING_S_MAX, opens_s + 2 * _BUCKET_S
        await asyncio.sleep(opens_s - time.time())
        with closing(Clients(nodes.recipe(_BUCKET_S), waiting_codes=0)) as clients:
            await clients.run(
                _FILLING_CLIENTS,
                lambda: len(clients.logins) + _FILLING_CLIENTS > logins or time.time() > filled_s,
            )
        await asyncio.sleep(due_s - _IDLE_WINDOW_S - time.time())
        started_s, before_s = time.monotonic(), servers.cpu_s()
        await asyncio.sleep(due_s - time.time())
        servers.idle_cores = (servers.cpu_s() - before_s) / (time.monotonic() - started_s)
        before_s = servers.busy_s()
        while (purged := _purged_count(nodes.cluster)) < len(clients.logins):
            if time.time() > due_s + _PURGED_WITHIN_S:
                raise ClusterError(f"a node purged {purged} of {len(clients.logins)} tombstones.")
            await asyncio.sleep(_POLL_S)
        # The compaction follows the sweep.
        await asyncio.sleep(_SWEEP_INTERVAL_S)
        await servers.settle()
        return len(clients.logins), servers.busy_s() - before_s


def _purged_count(cluster: MixedCluster) -> int:
    """Return the fewest tombstones that a node has purged. Reading logs costs the nodes nothing."""
    events = (cluster.events(node, "document.purged") for node in cluster.nodes)
    return min(sum(int(event["documents"]) for event in of_node) for of_node in events)
