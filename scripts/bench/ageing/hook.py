"""Counts the CPU time of each background service in a node, and its longest step.

The benchmark copies this file to ``sitecustomize.py`` on the nodes' PYTHONPATH. On REPORT_SIGNAL, a
node writes its counts to a file beside that copy, named after the process id.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

REPORT_SIGNAL: Final = signal.SIGRTMIN + 1
#: If this file lies beside the copy, a node only shrinks the buffers and caches that fill slowly.
SMALL_BUFFERS_FILE: Final = "small-buffers"
SMALL_BUFFER_BYTES: Final = 512 * 1024
_SMALL_PROMISE_GROUP: Final = 256
_SMALL_HISTORY_SAMPLES: Final = 6
#: By service, its CPU seconds and those of its longest step.
_COUNTS: Final[dict[str, tuple[float, float]]] = {}


def _timed_step(service: str, step: Callable[[Any], object], argument: object) -> object:
    started_s = time.thread_time()
    try:
        return step(argument)
    finally:
        used_s = time.thread_time() - started_s
        total_s, longest_s = _COUNTS.get(service, (0.0, 0.0))
        _COUNTS[service] = total_s + used_s, max(longest_s, used_s)


def _report(*_: object) -> None:
    unfinished = Path(__file__).with_name(f"{os.getpid()}.new")
    unfinished.write_text(json.dumps(_COUNTS), encoding="utf-8")
    unfinished.rename(unfinished.with_suffix(""))


def _install() -> None:
    from kvnode.runtime.system import SystemClock  # noqa: PLC0415 (only in a node)
    from kvnode.services import background_throttle, runner  # noqa: PLC0415
    from kvnode.services.removal.order_sync import OrderSync  # noqa: PLC0415

    timed_run = vars(runner)["_TimedRun"]

    def counted_run(coroutine: Any, clock: object) -> Any:  # noqa: ANN401 (has a frame)
        timed = partial(partial, _timed_step, coroutine.cr_frame.f_locals["self"].name)
        steps = SimpleNamespace(send=timed(coroutine.send), throw=timed(coroutine.throw))
        return timed_run(steps, clock)

    vars(runner)["_TimedRun"] = counted_run
    # Orders are offered by tasks of their own, and looked up by a peer's handler.
    offer, lacking = vars(OrderSync)["_offer_next_page"], OrderSync.lacking_orders

    async def counted_offer(self: OrderSync, peer: str) -> None:
        await counted_run(offer(self, peer), SystemClock())

    def counted_lacking(self: OrderSync, offered: object) -> object:
        return _timed_step(self.name, partial(lacking, self), offered)

    for name, method in (("_offer_next_page", counted_offer), ("lacking_orders", counted_lacking)):
        setattr(OrderSync, name, method)
    # Background work finishes sooner, but takes the same CPU time.
    vars(background_throttle).update(EVENT_LOOP_TIME_SHARE=0.9, BACKGROUND_SPEED_FRACTION_MIN=1.0)
    signal.signal(REPORT_SIGNAL, _report)


def _shrink_buffers() -> None:
    from kvnode.admin.console import history  # noqa: PLC0415 (only in a node)
    from kvnode.replica import votes  # noqa: PLC0415 (only in a node)
    from kvnode.storage import commit, database  # noqa: PLC0415 (only in a node)

    for module, name, size in (
        (commit, "WRITE_BUFFER_BYTES", SMALL_BUFFER_BYTES),
        (database, "_BLOCK_CACHE_BYTES", SMALL_BUFFER_BYTES),
        (votes, "_PROMISES_PER_GROUP", _SMALL_PROMISE_GROUP),
        (history, "HISTORY_SAMPLES_KEPT", _SMALL_HISTORY_SAMPLES),
    ):
        assert hasattr(module, name), name
        setattr(module, name, size)


if __name__ == "sitecustomize" and "kvnode" in sys.orig_argv:
    if Path(__file__).with_name(SMALL_BUFFERS_FILE).exists():
        _shrink_buffers()
    else:
        _install()
