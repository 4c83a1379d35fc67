"""Compares the cost of a keyed create on six nodes with its cost on three, at saturation.

With three nodes, every node owns every document. With six, a request goes either to an owner, as
Stele's clients send it, or to any node, as a load balancer sends it. All clusters get the same
number of connections in total.
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, closing
from itertools import count, islice
from pathlib import Path
from random import Random
from statistics import median
from typing import Final, NamedTuple

from kvnode.topology.ids import NodeId, id_from_idempotency_key, partition_of
from kvnode.topology.rings import build_initial_rings
from scripts.bench.clusters import Stele
from scripts.bench.load import Load, connected
from scripts.bench.requests import Request, contents, http, succeeds
from scripts.bench.results import Line, Table, machine
from scripts.bench.rounds import measure_idle, ratio
from scripts.bench.servers import Servers

_CONNECTIONS: Final = 36
_REQUESTS: Final = 1200
_TEXTS: Final = 256
_QUORUMS: Final = (1, 2)


class _Lane(NamedTuple):
    """One way of sending creates to one cluster, and its CPU time per create in each round."""

    servers: Servers
    #: The connections to each node, and the requests for that node.
    streams: Sequence[tuple[Load, Iterator[Request]]]
    cpu_us: list[float]

    async def burst(self) -> None:
        """Send one burst to all nodes at once, and record its cost."""
        servers, each = self.servers, _REQUESTS // len(self.streams)
        bursts = [(load, list(islice(requests, each))) for load, requests in self.streams]
        started_s, before_s = time.monotonic(), servers.cpu_s()
        for responses in await asyncio.gather(*(load.send(iter(sent)) for load, sent in bursts)):
            responses.require_success()
        await servers.settle(0.05, 5.0)
        idle_s = servers.idle_cores * (time.monotonic() - started_s)
        self.cpu_us.append((servers.cpu_s() - before_s - idle_s) * 1e6 / _REQUESTS)


def _creates(cluster: Stele, node: str, quorum: int, *, routed: bool) -> Iterator[Request]:
    """Yield creates with new keys. If ``routed``, the node owns all of their documents."""
    settings, texts = cluster.var.settings(), list(contents(_TEXTS, Random(1)))
    rings, cluster_id = build_initial_rings(settings), bytes.fromhex(settings.cluster_id)
    owned = set(rings.partitions_of(NodeId(node)))
    for number in count():
        key = f"{node}-{quorum}-{routed}-{number}"
        if (
            not routed
            or partition_of(id_from_idempotency_key(cluster_id, "", key), rings.partitions) in owned
        ):
            body = {"content": texts[number % _TEXTS]}
            yield Request(http("POST", f"/documents?w={quorum}", body, key=key), succeeds)


async def measure_scaling(
    directory: Path, _documents: int | None, *, versions: Mapping[str, Path], rounds: int
) -> Table:
    """Start a cluster of three nodes and one of six for each version. Raises ClusterError."""
    notes = list(machine(directory))
    lanes: dict[tuple[str, int, int, bool], _Lane] = {}
    async with AsyncExitStack() as running:
        for number, (version, source) in enumerate(versions.items()):
            for size in (3, 6):
                cluster = Stele(directory / f"cluster-{number}-{size}", source, nodes=size)
                running.enter_context(closing(cluster)).up()
                servers, endpoints = cluster.serving()
                await measure_idle([[servers]])
                loads = [
                    await running.enter_async_context(connected([endpoint], _CONNECTIONS // size))
                    for endpoint in endpoints
                ]
                for quorum in _QUORUMS:
                    for routed in {True, size == 3}:
                        requests = (
                            _creates(cluster, node, quorum, routed=routed) for node in cluster.nodes
                        )
                        streams = list(zip(loads, requests, strict=True))
                        lanes[version, quorum, size, routed] = _Lane(servers, streams, [])
        random = Random(1)
        for _ in range(1 + rounds):
            for lane in random.sample(list(lanes.values()), len(lanes)):
                await lane.burst()
    # The first round only warms up.
    cpu_us = {key: lane.cpu_us[1:] for key, lane in lanes.items()}
    lines = [_line(cpu_us, name, quorum, len(versions)) for name in versions for quorum in _QUORUMS]
    method = (
        f"Microseconds of CPU time per create, summed over all nodes; the median of {rounds} "
        f"rounds of {_REQUESTS:,} requests over {_CONNECTIONS} connections. x three: the median of "
        "the ratios within a round, ± its standard error."
    )
    return Table("scaling", lines, [method, *notes])


def _line(
    cpu_us: Mapping[tuple[str, int, int, bool], list[float]],
    version: str,
    quorum: int,
    version_count: int,
) -> Line:
    three = cpu_us[version, quorum, 3, True]
    to_owner, to_any = cpu_us[version, quorum, 6, True], cpu_us[version, quorum, 6, False]
    return {
        "create with key": f"W={quorum}" + (f", {version}" if version_count > 1 else ""),
        "three nodes": round(median(three)),
        "six, to an owner": round(median(to_owner)),
        "x three": str(ratio(to_owner, three)),
        "six, to any node": round(median(to_any)),
        "any x three": str(ratio(to_any, three)),
    }
