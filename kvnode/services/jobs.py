"""``Jobs`` tracks long operations that an operator started, with progress and cancellation.

A node keeps its running and most recently finished jobs in memory only. Losing them in a restart is
safe, because a job only reports progress: the services resume or repeat the work by themselves.
"""

from collections.abc import Callable
from enum import Enum
from typing import Any, Final

import msgspec

from kvnode.errors import AdminRequestRefused
from kvnode.runtime.ports import Clock

_RETAINED_JOBS_MAX: Final = 32


class JobState(Enum):
    """The state of a job. The values appear in the admin API."""

    RUNNING = "running"
    DONE = "done"
    CANCELLED = "cancelled"


class Job(msgspec.Struct):
    """The progress of a long operation, counted in units of work such as partitions."""

    id: str
    kind: str
    items_total: int
    started_at_s: float
    #: The function that cancels the job, or an error message if the job can't be cancelled.
    on_cancel: Callable[[], None] | str
    items_done: int = 0
    ended_at_s: float | None = None
    state: JobState = JobState.RUNNING
    #: Additional progress fields, whose names depend on the kind of job.
    extra_progress_fields: dict[str, Any] = msgspec.field(default_factory=dict)


class Jobs:
    """The running and recently finished jobs of one process."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: The jobs by id, oldest first.
        self.by_id: dict[str, Job] = {}
        self._started_count = 0

    def begin(self, kind: str, total: int, cancel: Callable[[], None] | str) -> Job:
        """Register and return a new running job.

        ``cancel`` is the function that cancels the job. For a job that can't be cancelled, pass the
        error message instead. If there are now too many jobs, the oldest finished jobs are
        discarded.
        """
        self._started_count += 1
        job = Job(f"{kind}-{self._started_count}", kind, total, self._clock.monotonic_s(), cancel)
        self.by_id[job.id] = job
        ended = [other.id for other in self.by_id.values() if other.state is not JobState.RUNNING]
        for old in ended[: max(0, len(self.by_id) - _RETAINED_JOBS_MAX)]:
            del self.by_id[old]
        return job

    def end(self, job: Job, state: JobState = JobState.DONE) -> None:
        job.state = state
        job.ended_at_s = self._clock.monotonic_s()

    def cancel(self, job: Job) -> None:
        """Cancel a job if it is running. Raises AdminRequestRefused if it can't be cancelled."""
        if job.state is JobState.RUNNING:
            if isinstance(job.on_cancel, str):
                raise AdminRequestRefused(job.on_cancel)
            job.on_cancel()
            self.end(job, JobState.CANCELLED)

    def admin_api_view(self, job: Job) -> dict[str, Any]:
        """Return a job as the admin API shows it. ``eta_s`` is None until there is progress."""
        now_s = self._clock.monotonic_s() if job.ended_at_s is None else job.ended_at_s
        elapsed_s = now_s - job.started_at_s
        eta_s = (
            elapsed_s * (job.items_total - job.items_done) / job.items_done
            if job.items_done
            else None
        )
        return {
            "id": job.id,
            "kind": job.kind,
            "state": job.state.value,
            "done": job.items_done,
            "total": job.items_total,
            "elapsed_s": round(elapsed_s, 3),
            "eta_s": round(eta_s, 1) if eta_s is not None and job.ended_at_s is None else None,
            **job.extra_progress_fields,
        }
