"""Opens a process's access log (``kvnode.access_log``), follows rotation, and reports losses."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Final

from prometheus_client.core import Metric

from kvnode.access_log import AccessLog
from kvnode.admin.access_trails import hash_for_search
from kvnode.admin.listener import Route
from kvnode.admin.metrics.families import counter
from kvnode.config.running import RunningSettings
from kvnode.model.access_hashes import AccessHasher
from kvnode.process import LogAndSignals
from kvnode.runtime.appending import STDOUT, LineAppender
from kvnode.runtime.log import Log
from kvnode.topology.settings import ACCESS_LOG_KEY
from kvnode.tracing import Tracer
from kvnode.views import routes
from kvnode.views.access_log import AccessHashRequest, AccessLogState
from kvnode.views.formatting import format_count

_CHECK_INTERVAL_S: Final = 1.0
#: A loss is reported for this long, so that an operator also learns of a short one.
LOSS_REPORTED_FOR_S: Final = 3600.0


class LossReporter:
    """Reports an access log's lost lines in the process's log, and to ``stele doctor``."""

    def __init__(self, destination: str, failures: dict[str, str], log: Log) -> None:
        self._destination, self._failures, self._log = destination, failures, log
        self._lost_count = 0
        self._reported_until_s = 0.0

    def update(self, lost_count: int, reason: str, now_s: float) -> None:
        """Take note of the number of lines that have been lost since the process started."""
        if lost_count > self._lost_count:
            self._lost_count, self._reported_until_s = lost_count, now_s + LOSS_REPORTED_FOR_S
            lost = format_count(lost_count, "line")
            problem = f"{lost} could not be written to {self._destination} ({reason})"
            if ACCESS_LOG_KEY not in self._failures:
                self._log.error("access_log.failed", detail=problem)
            self._failures[ACCESS_LOG_KEY] = problem
        elif now_s >= self._reported_until_s and ACCESS_LOG_KEY in self._failures:
            del self._failures[ACCESS_LOG_KEY]
            self._log.info("access_log.recovered", lost=lost_count)


@asynccontextmanager
async def open_access_log(
    config: RunningSettings,
    hasher: AccessHasher,
    tracer: Tracer,
    program: LogAndSignals,
    incarnation: int,
) -> AsyncIterator[AccessLog | None]:
    """Yield the access log, or None if it is off."""
    setting = config.settings.log.access
    if not setting:
        yield None
        return
    target = STDOUT if setting == "-" else Path(setting)
    destination = "standard output" if target == STDOUT else str(target)
    reporter = LossReporter(destination, config.failures, program.log)
    with closing(LineAppender(target)) as appender:
        log = AccessLog(appender, hasher, tracer.node, tracer.clock, tracer.entropy)

        async def check_periodically() -> None:
            while True:
                reporter.update(log.lost_count, appender.failure, tracer.clock.monotonic_s())
                await asyncio.sleep(_CHECK_INTERVAL_S)
                appender.follow_rotation()

        log.mark("start", incarnation)
        checking = asyncio.create_task(check_periodically(), name="access log")
        try:
            yield log
        finally:
            checking.cancel()
            log.mark("stop", incarnation)


def access_log_routes(log: AccessLog | None, hasher: AccessHasher) -> list[Route]:
    """Return the admin routes that ``stele access-log`` uses. They also work if the log is off."""
    return [
        Route(routes.ACCESS_LOG, log.state if log else lambda: AccessLogState(hasher.key_id)),
        Route(routes.HASH_FOR_ACCESS_LOG, partial(hash_for_search, hasher), AccessHashRequest),
    ]


def access_log_metrics(log: AccessLog | None) -> Iterator[Metric]:
    """Yield the counts of the access log's lines, which stay 0 if it is off."""
    yield counter(
        "stele_access_log_lines",
        "Lines of the access log, including lost ones.",
        log.line_count if log else 0,
    )
    yield counter(
        "stele_access_log_lost_lines",
        "Lines that could not be written to the access log.",
        log.lost_count if log else 0,
    )
