"""Injects the faults of a plan on schedule."""

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Final, NamedTuple

from scripts.chaos.plan import DESTRUCTIVE
from scripts.stage.disruptions import Disruption
from scripts.stage.faults import Fault, Faults, Kind
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.report import say
from scripts.stage.sickness import Sickness
from scripts.stage.workload.history import Operation

#: A busy machine heals slowly, because background work yields to all other work.
RECOVERY_TIMEOUT_S: Final = 300.0
#: A fault is skipped if it would start more than this much later than planned.
_OVERDUE_S: Final = 1.0
#: Longer than any run. A saved history is JSON, which has no infinity.
_FOR_GOOD_S: Final = 1e9


class Injected(NamedTuple):
    """A fault that was injected and undone, with its times on the clock of the history."""

    fault: Fault
    from_s: float
    until_s: float

    @property
    def disruption(self) -> Disruption:
        nodes = self.fault.nodes if self.fault.stops_processes else ()
        # A node may find a flipped bit at any later time, and then restarts with an empty disk.
        until_s = self.until_s + _FOR_GOOD_S if self.fault.kind is Kind.DAMAGE else self.until_s
        return Disruption(self.from_s, until_s, nodes, self.fault.kind in (Kind.WIPE, Kind.DAMAGE))

    def overlaps(self, request: Operation) -> bool:
        return request.started_s < self.until_s and self.from_s < request.ended_s


class PlanRunner:
    """Injects the faults of a plan on schedule, and undoes each of them.

    Transient faults may overlap, but never on the same process. A destructive fault waits until no
    other fault is active and all hints are delivered, and the next fault waits for recovery.
    """

    def __init__(self, cluster: ProxiedCluster, sickness: Sickness | None = None) -> None:
        self._cluster = cluster
        self._faults = Faults(cluster, sickness)
        #: The faults that are currently active.
        self._active: dict[Fault, None] = {}
        self.finished: list[Injected] = []

    def run_plan(self, plan: Sequence[Fault], duration_s: float) -> None:
        """Run a plan for ``duration_s``, and undo every fault. Raises ClusterError."""
        started_s, finished = time.monotonic(), self._faults.stopped
        timer = threading.Timer(duration_s, finished.set)
        timer.start()
        transient: list[Future[None]] = []
        with ThreadPoolExecutor() as threads:
            try:
                for fault in plan:
                    if finished.wait(max(0.0, started_s + fault.at_s - time.monotonic())):
                        break
                    if fault.kind in DESTRUCTIVE:
                        wait(transient)
                        self._cluster.wait_settled(RECOVERY_TIMEOUT_S)
                        self._inject(fault)
                        self._cluster.wait_settled(RECOVERY_TIMEOUT_S)
                    elif time.monotonic() > started_s + fault.at_s + _OVERDUE_S:
                        say(f"skipped while the cluster was healing: {fault.describe()}")
                    elif fault.stops_processes and any(
                        map(fault.shares_process, list(self._active))
                    ):
                        say(f"skipped while the node had another fault: {fault.describe()}")
                    else:
                        self._active[fault] = None
                        transient.append(threads.submit(self._inject, fault))
                finished.wait()
            finally:
                timer.cancel()
                finished.set()
        for future in transient:
            future.result()

    def stop(self) -> None:
        """Make ``run_plan`` return before its duration is over."""
        self._faults.stopped.set()

    def _inject(self, fault: Fault) -> None:
        self._active[fault] = None
        from_s = time.time()
        try:
            self._faults.inject_fault(fault)
            self.finished.append(Injected(fault, from_s, time.time()))
        finally:
            del self._active[fault]

    def describe_active(self) -> str:
        return "; ".join(fault.describe() for fault in list(self._active))
