"""Injects faults into nodes and the network between them, and undoes each after its duration."""

import random
import shutil
import signal
import threading
import time
from contextlib import ExitStack, suppress
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from cluster.local.processes import last_log_message
from scripts.stage.cluster import ClusterError, LocalCluster, wait_until
from scripts.stage.disks import fill
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.proxy import Impairment
from scripts.stage.sickness import FULL_DISK, HUNG_DISK, SLOW_DISK, Sickness

_FLAP_S: Final = 0.7
_RESET_S: Final = 0.3
_BLOCKED: Final = Impairment(blocks=True)
_DATA_FILES: Final = ("*.ldb", "*.log", "KEYS.*")
#: The name of the file that fills a node's disk.
_FILLER: Final = "others"


class Kind(Enum):
    """The kinds of faults. The values are the names used in plans and on the command line."""

    KILL = "kill"
    RESTART = "restart"
    RESTART_ALL = "restart-all"
    PAUSE = "pause"
    ISOLATE = "isolate"
    HALVES = "halves"
    ONE_WAY = "one-way"
    FLAP = "flap"
    RESET = "reset"
    SLOW = "slow"
    CORRUPT = "corrupt"
    WIPE = "wipe"
    DAMAGE = "damage"
    AWAY = "away"
    FILL = "fill"
    CUT_REGION = "cut-region"
    KILL_REGION = "kill-region"
    LOSSY = "lossy"
    SLOW_DISK = "slow-disk"
    HUNG_DISK = "hung-disk"
    FULL_DISK = "full-disk"


#: The network faults and their link impairments. All other faults affect processes.
_IMPAIRMENTS: Final = {
    **dict.fromkeys(
        (Kind.ISOLATE, Kind.HALVES, Kind.ONE_WAY, Kind.FLAP, Kind.CUT_REGION), _BLOCKED
    ),
    Kind.RESET: Impairment(),
    Kind.SLOW: Impairment(delay_s=0.15),
    Kind.CORRUPT: Impairment(corrupt_share=0.05),
    Kind.LOSSY: Impairment(loss_share=0.2),
}
#: The faults that need ``Sickness``.
SICK_DISKS: Final = {
    Kind.SLOW_DISK: SLOW_DISK,
    Kind.HUNG_DISK: HUNG_DISK,
    Kind.FULL_DISK: FULL_DISK,
}


#: What each kind of fault does. A field is a node's position, or ``all`` for all its nodes.
_DESCRIPTIONS: Final = {
    Kind.KILL: "{all} is killed",
    Kind.RESTART: "{all} is restarted",
    Kind.RESTART_ALL: "all nodes are killed",
    Kind.PAUSE: "{all} is frozen",
    Kind.ISOLATE: "{all} is cut off",
    Kind.HALVES: "a partition cuts off {all}",
    Kind.ONE_WAY: "{0} cannot send to {1}",
    Kind.FLAP: "{all}'s links flap",
    Kind.RESET: "the link {0}-{1} keeps resetting",
    Kind.SLOW: "{all}'s links are slow",
    Kind.CORRUPT: "{all}'s links flip bits",
    Kind.WIPE: "{all} loses its disk",
    Kind.DAMAGE: "a bit flips on {all}'s disk",
    Kind.AWAY: "{all} misses a tombstone purge",
    Kind.FILL: "{all}'s disk fills up",
    Kind.CUT_REGION: "region {0[0]} is cut off",
    Kind.KILL_REGION: "region {0[0]} is killed",
    Kind.LOSSY: "{all}'s links lose packets",
    Kind.SLOW_DISK: "{all}'s disk is slow",
    Kind.HUNG_DISK: "{all}'s disk hangs",
    Kind.FULL_DISK: "{all}'s disk rejects writes",
}


class Fault(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A fault with its start time, its target nodes and its duration.

    For ``halves``, ``nodes`` is one side of the partition. For ``one-way``, it is the sender and
    the receiver of the blocked direction. For ``restart-all`` and for region faults, it is all
    nodes of the cluster or of the region.
    """

    at_s: float
    kind: Kind
    nodes: tuple[str, ...]
    lasts_s: float

    @property
    def stops_processes(self) -> bool:
        """Whether the fault affects processes rather than the network."""
        return self.kind not in _IMPAIRMENTS

    def shares_process(self, other: Fault) -> bool:
        """Whether ``other`` is a process fault on one of this fault's nodes."""
        return other.stops_processes and not {*self.nodes}.isdisjoint(other.nodes)

    def describe(self) -> str:
        """Return a clause that says what happens, such as "a2 is killed"."""
        return _DESCRIPTIONS[self.kind].format(*self.nodes, all=", ".join(self.nodes))

    def __str__(self) -> str:
        between = " > " if self.kind is Kind.ONE_WAY else " "
        return f"{self.kind.value} {between.join(self.nodes)}"


class Faults:
    """Injects faults into a cluster. Several threads may use it at once."""

    def __init__(self, cluster: LocalCluster, sickness: Sickness | None = None) -> None:
        self._cluster = cluster
        self._sickness = sickness
        #: Setting this event ends all active faults early.
        self.stopped = threading.Event()

    def inject_fault(self, fault: Fault) -> None:
        """Inject a fault, wait for its duration, and undo it. Raises ClusterError."""
        if fault.stops_processes:
            self._disrupt_processes(fault)
        else:
            self._impair_links(fault)

    def _disrupt_processes(self, fault: Fault) -> None:
        with ExitStack() as stack:
            stack.callback(self._undo, fault)
            if fault.kind in SICK_DISKS:
                assert self._sickness is not None
                stack.enter_context(self._sickness.disk(fault.nodes[0], SICK_DISKS[fault.kind]))
            else:
                self._apply(fault)
            self.stopped.wait(fault.lasts_s)
        for node in fault.nodes:
            wait_until(partial(self._is_responding, node))

    def _apply(self, fault: Fault) -> None:
        cluster, kind, running = self._cluster, fault.kind, self._cluster.running()
        if kind is Kind.RESTART:
            cluster.stop(*fault.nodes)
        elif kind not in (Kind.PAUSE, Kind.FILL):
            cluster.kill(*(node for node in fault.nodes if node in running))
        for node in fault.nodes:
            directory = cluster.var.node_directory(node)
            match kind:
                case Kind.PAUSE:
                    cluster.send_signal(node, signal.SIGSTOP)
                case Kind.FILL:
                    fill(directory / _FILLER)
                case Kind.DAMAGE:
                    _flip_a_bit(directory)
                case Kind.WIPE:
                    # If a disk is mounted there, the directory itself stays.
                    shutil.rmtree(directory, ignore_errors=True)
                    cluster.initialise(node)

    def _undo(self, fault: Fault) -> None:
        cluster = self._cluster
        for node in fault.nodes:
            if fault.kind is Kind.PAUSE:
                cluster.send_signal(node, signal.SIGCONT)
            (cluster.var.node_directory(node) / _FILLER).unlink(missing_ok=True)
        # This includes a node that exited because its disk was full.
        if down := [node for node in fault.nodes if node not in cluster.running()]:
            cluster.start_in_background(*down)

    def _is_responding(self, node: str) -> bool:
        with suppress(OSError, ValueError):
            return bool(self._cluster.status(node))
        if node not in self._cluster.running():
            reason = last_log_message(self._cluster.var.log_file(node), 0)
            raise ClusterError(f"{node} exited during start-up: {reason}")
        return False

    def _impair_links(self, fault: Fault) -> None:
        cluster, kind, impairment = self._cluster, fault.kind, _IMPAIRMENTS[fault.kind]
        assert isinstance(cluster, ProxiedCluster)
        links = cluster.network.links_crossing(fault.nodes)
        if kind is Kind.ONE_WAY:
            source, target = fault.nodes
            links = [cluster.network.links[source, target]]
        until_s = time.monotonic() + fault.lasts_s
        while (left_s := until_s - time.monotonic()) > 0 and not self.stopped.is_set():
            if kind is Kind.RESET:
                cluster.reset(*fault.nodes)
                self.stopped.wait(_RESET_S)
                continue
            for link in links:
                link.impairments.append(impairment)
            self.stopped.wait(min(left_s, _FLAP_S) if kind is Kind.FLAP else left_s)
            for link in links:
                link.impairments.remove(impairment)
            if kind is Kind.FLAP:
                self.stopped.wait(_FLAP_S)


def _flip_a_bit(directory: Path) -> None:
    path = random.choice([path for name in _DATA_FILES for path in directory.glob(name)])
    content = bytearray(path.read_bytes() or b"\0")
    content[random.randrange(len(content))] ^= 1 << random.randrange(8)
    path.write_bytes(content)
