"""``Jobs``: long work that an operator asked for, with its progress and a way to cancel it.

A node keeps them in memory, and the last ones that have ended. A restart may forget them, because
services also do this work without a job, or find that it is due.
"""

from collections.abc import Callable
from enum import Enum
from typing import Any, Final

import msgspec

from kvnode.errors import Refused
from kvnode.ports import Clock

_RETAINED_MAX: Final = 32


class JobState(Enum):
    RUNNING = "running"
    DONE = "done"
    CANCELLED = "cancelled"


class Job(msgspec.Struct):
    """One job. ``done`` and ``total`` count units of its kind of work, such as partitions."""

    id: str
    kind: str
    total: int
    started_s: float
    #: Called when an operator cancels it; a text: why that can't be done.
    cancel: Callable[[], None] | str
    done: int = 0
    ended_s: float | None = None
    state: JobState = JobState.RUNNING
    #: What the job waits for and has done, under names that depend on its kind.
    detail: dict[str, Any] = msgspec.field(default_factory=dict)


class Jobs:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: By id, the oldest first.
        self.known: dict[str, Job] = {}
        self._started_count = 0

    def begin(self, kind: str, total: int, cancel: Callable[[], None] | str) -> Job:
        self._started_count += 1
        job = Job(f"{kind}-{self._started_count}", kind, total, self._clock.monotonic_s(), cancel)
        self.known[job.id] = job
        ended = [one.id for one in self.known.values() if one.state is not JobState.RUNNING]
        for old in ended[: max(0, len(self.known) - _RETAINED_MAX)]:
            del self.known[old]
        return job

    def end(self, job: Job, state: JobState = JobState.DONE) -> None:
        job.state = state
        job.ended_s = self._clock.monotonic_s()

    def cancel(self, job: Job) -> None:
        """Cancel a job, if it runs. Raises Refused."""
        if job.state is JobState.RUNNING:
            if isinstance(job.cancel, str):
                raise Refused(job.cancel)
            job.cancel()
            self.end(job, JobState.CANCELLED)

    def view(self, job: Job) -> dict[str, Any]:
        """A job as operators see it. ``eta_s`` is None while nothing is done yet."""
        now_s = self._clock.monotonic_s() if job.ended_s is None else job.ended_s
        elapsed_s = now_s - job.started_s
        eta_s = elapsed_s * (job.total - job.done) / job.done if job.done else None
        return {
            "id": job.id,
            "kind": job.kind,
            "state": job.state.value,
            "done": job.done,
            "total": job.total,
            "elapsed_s": round(elapsed_s, 3),
            "eta_s": round(eta_s, 1) if eta_s is not None and job.ended_s is None else None,
            **job.detail,
        }
