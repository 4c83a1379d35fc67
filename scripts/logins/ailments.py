"""The ways in which the node a1 is sick in ``scripts.logins.sick``."""

import asyncio
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, Literal, NamedTuple

import aiohttp

from scripts.stage.cluster import LocalCluster
from scripts.stage.sickness import FULL_DISK, HUNG_DISK, READ_ONLY_DISK, SLOW_DISK, Disk, Sickness

SICK_NODE: Final = "a1"
HANG_S: Final = 8.0
FLOODED_DOCUMENTS: Final = 20
_FLOOD_S: Final = 4.0
_FLOOD_CONNECTIONS: Final = 200
_FLOOD_READS: Final = 100


class Stage(NamedTuple):
    """What a fault acts on."""

    cluster: LocalCluster
    sickness: Sickness
    #: The ids of some documents.
    documents: Sequence[str]
    #: Set once the last call has ended.
    over: threading.Event


class Burst(NamedTuple):
    """Takes that each application sends with a single client, in place of its usual calls."""

    route: Literal["direct", "Envoy", "a1"]
    takes: int
    seconds: float


class Case(NamedTuple):
    """A fault, which lasts until its function returns."""

    description: str
    cause: Callable[[Stage], object]
    #: "fsync" and "other" are the sicknesses that have latency targets. Under "overload", a login
    #: may be shed.
    group: Literal["control", "fsync", "other", "overload", "extra"] = "other"
    burst: Burst | None = None


def _nothing(_: Stage) -> None:
    """Leave the cluster healthy."""


def _disk(disk: Disk, stage: Stage, nodes: Sequence[str] = (SICK_NODE,)) -> None:
    with ExitStack() as stack:
        for node in nodes:
            stack.enter_context(stage.sickness.disk(node, disk))
        stage.over.wait()


def _loss(percent: int, stage: Stage, *, spares_clients: bool = False) -> None:
    node = next(node for node in stage.cluster.var.settings().node if node.id == SICK_NODE)
    ports = (node.rpc_port,) if spares_clients else node.ports
    with stage.sickness.packet_loss(SICK_NODE, ports, percent):
        stage.over.wait()


def _pauses(running_s: float, stopped_s: float, stage: Stage, node: str = SICK_NODE) -> None:
    while not stage.over.wait(running_s):
        _stop(stage, node, stopped_s)


def _hang(after_s: float, stage: Stage) -> None:
    if not stage.over.wait(after_s):
        _stop(stage, SICK_NODE, HANG_S)


def _stop(stage: Stage, node: str, seconds: float) -> None:
    stage.cluster.send_signal(node, signal.SIGSTOP)
    try:
        stage.over.wait(seconds)
    finally:
        stage.cluster.send_signal(node, signal.SIGCONT)


def _slow_and_down(stage: Stage) -> None:
    with stage.sickness.disk(SICK_NODE, SLOW_DISK):
        _pauses(4.0, threading.TIMEOUT_MAX, stage, "a3")


def _flood(stage: Stage) -> None:
    flood(stage.cluster.http_url(SICK_NODE), stage.documents)


def flood(node_url: str, documents: Sequence[str]) -> None:
    """Overload a node with bulk reads of these documents for some seconds."""
    reads = [{"op": "get", "id": each} for each in [*documents] * _FLOOD_READS]
    url = f"{node_url}/documents/_bulk"

    async def repeat(session: aiohttp.ClientSession) -> None:
        while True:
            # An overloaded node may close connections.
            with suppress(aiohttp.ClientError):
                async with session.post(url, json={"operations": reads[:_FLOOD_READS]}) as response:
                    await response.read()

    async def send_all() -> None:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            senders = asyncio.gather(*(repeat(session) for _ in range(_FLOOD_CONNECTIONS)))
            with suppress(TimeoutError):
                await asyncio.wait_for(senders, _FLOOD_S)

    asyncio.run(send_all())


CASES: Final[Mapping[str, Case]] = {
    "healthy": Case("no fault", _nothing, "control"),
    "fsync100": Case("each fsync takes 100 ms", partial(_disk, Disk(sync_ms=100)), "fsync"),
    "fsync300": Case("each fsync takes 300 ms", partial(_disk, SLOW_DISK), "fsync"),
    "fsync2s": Case("each fsync takes 2 s", partial(_disk, Disk(sync_ms=2000)), "fsync"),
    "fsynchang": Case("no fsync returns", partial(_disk, HUNG_DISK), "fsync"),
    "slowread": Case("each pread takes 50 ms", partial(_disk, Disk(read_ms=50))),
    "cpu10": Case("it runs for 10 ms of every 100", partial(_pauses, 0.01, 0.09)),
    "stutter": Case("it runs for 50 ms of every 500", partial(_pauses, 0.05, 0.45)),
    "hang8": Case("it is stopped for 8 s", partial(_hang, 0.0)),
    "loss5": Case("5 % of its packets are lost", partial(_loss, 5)),
    "loss20": Case("20 % of its packets are lost", partial(_loss, 20)),
    "blackhole": Case("all its packets are lost", partial(_loss, 100)),
    "peerhole": Case("only clients reach it", partial(_loss, 100, spares_clients=True)),
    "disklow": Case("100 MB are free on its disk", partial(_disk, Disk(free_bytes=100 << 20))),
    "diskfull": Case("its disk is full", partial(_disk, FULL_DISK)),
    "readonly": Case("its disk is read-only", partial(_disk, READ_ONLY_DISK)),
    "rush": Case(
        "150 takes a second go through Envoy, and it is stopped for 8 s",
        partial(_hang, 0.7),
        "extra",
        Burst("Envoy", 300, 2.0),
    ),
    "rush-direct": Case(
        "150 takes a second go to the nodes, and it is stopped for 8 s",
        partial(_hang, 0.7),
        "extra",
        Burst("direct", 300, 2.0),
    ),
    "overload": Case("200 connections flood it with bulk reads for 4 s", _flood, "overload"),
    "stampede": Case(
        "it is flooded, and gets 1,000 takes in 2 s", _flood, "overload", Burst("a1", 1000, 2.0)
    ),
    "allslow": Case(
        "each fsync of all nodes takes 300 ms",
        partial(_disk, SLOW_DISK, nodes=("a1", "a2", "a3")),
        "extra",
    ),
    "slowanddown": Case("its fsync takes 300 ms, and a3 stops", _slow_and_down, "extra"),
    "healthy2": Case("no fault, after all the others", _nothing, "control"),
}
