"""Injects the faults of a plan on schedule."""

import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Final

from scripts.chaos.plan import DESTRUCTIVE
from scripts.stage.faults import Fault, Faults
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.report import say
from scripts.stage.sickness import Sickness

#: A busy machine heals slowly, because background work yields to all other work.
RECOVERY_TIMEOUT_S: Final = 300.0
#: A fault is skipped if it would start more than this much later than planned.
_OVERDUE_S: Final = 1.0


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
        #: The faults that were injected and undone.
        self.finished: list[Fault] = []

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
                        say(f"{fault} is skipped: a destructive fault delayed it")
                    elif fault.stops_processes and any(
                        map(fault.shares_process, list(self._active))
                    ):
                        say(
                            f"{fault} is skipped: an earlier fault on the same node is still active"
                        )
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
        try:
            self._faults.inject_fault(fault)
            self.finished.append(fault)
        finally:
            del self._active[fault]

    def describe_active(self) -> str:
        return ", ".join(map(str, list(self._active)))
