"""``Batcher`` combines creates or deletes that arrive together into one write.

A write costs about as much for sixty documents as for one. Every protocol gets this batching,
because it lies behind ``kvnode.store.DocumentStore``.

Rules
-----
1. Records share a batch if they have the same options and nearly the same timeout. The batch gets
   the earliest of their deadlines.
2. A batch has at most TOGETHER_MAX records, and no id twice. A repeated id starts the next batch.
3. A batch starts in the next iteration of the event loop. It waits PAUSE_S only under recent
   concurrent load, because clients that got their responses together return together. That time is
   regained later: the commit of a batch need not wait for more (``kvnode.storage.commit``).
4. Each caller has its own future, so one that is cancelled does not affect the others.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from kvnode.ports import Clock
from kvnode.store import TOGETHER_MAX, EncodedRecords, Result, StoredAlike, WriteOptions

#: The event loop's timers have a resolution of one millisecond.
PAUSE_S: Final = 0.002
#: A batch of this size indicates concurrent load, which is then expected to last for _RECENT_S.
_CONCURRENT: Final = 3
_RECENT_S: Final = 0.02
#: Timeouts are compared in steps of 10 ms.
_STEPS_PER_S: Final = 100
#: Clients use few combinations of options and timeouts. Beyond this many, all queues are evicted.
_QUEUES_MAX: Final = 256

Results = asyncio.Future[Sequence[Result]]
#: Starts to store records, given their options and their deadline.
Write = Callable[[EncodedRecords, WriteOptions, float], Results]


class _Queue:
    """The records that wait for the next batch with one kind of options and timeout."""

    __slots__ = ("busy_until_s", "deadline_s", "options", "timer", "waiting")

    def __init__(self, options: WriteOptions) -> None:
        self.options = options
        #: By id: each record alone, and the future of its result.
        self.waiting: dict[bytes, tuple[EncodedRecords, Results]] = {}
        self.deadline_s = 0.0
        self.busy_until_s = 0.0
        self.timer: asyncio.Handle | None = None


class Batcher:
    """Batches single records for one kind of write.

    Args:
        split: Divides ids into groups that have the same owners. Each group is one write.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        write: Write,
        split: Callable[[list[bytes]], list[list[bytes]]],
    ) -> None:
        self._loop = loop
        self._now_s = clock.monotonic_s
        self._write, self._split = write, split
        self._queues: dict[tuple[WriteOptions, int], _Queue] = {}

    def add(self, record: EncodedRecords, options: WriteOptions, deadline_s: float) -> Results:
        """Queue one record. The future gets what a write of this record alone would return."""
        now_s = self._now_s()
        kind = options, round((deadline_s - now_s) * _STEPS_PER_S)
        queue = self._queues.get(kind)
        if queue is None:
            if len(self._queues) >= _QUEUES_MAX:
                self._queues.clear()
            queue = self._queues[kind] = _Queue(options)
        document_id = record.flat[0]
        if len(queue.waiting) == TOGETHER_MAX or document_id in queue.waiting:
            self._flush(queue)
        if not queue.waiting:
            queue.deadline_s = deadline_s
            if now_s < queue.busy_until_s:
                queue.timer = self._loop.call_later(PAUSE_S, self._flush, queue)
            else:
                queue.timer = self._loop.call_soon(self._flush, queue)
        elif deadline_s < queue.deadline_s:
            queue.deadline_s = deadline_s
        results: Results = self._loop.create_future()
        queue.waiting[document_id] = record, results
        return results

    def _flush(self, queue: _Queue) -> None:
        assert queue.timer is not None, "a record is waiting"
        queue.timer.cancel()
        waiting, queue.waiting = queue.waiting, {}
        if len(waiting) >= _CONCURRENT:
            queue.busy_until_s = self._now_s() + _RECENT_S
        for ids in self._split(list(waiting)):
            callers = [waiting[document_id] for document_id in ids]
            records = EncodedRecords([part for record, _ in callers for part in record.flat])
            try:
                written = self._write(records, queue.options, queue.deadline_s)
            except Exception as error:  # noqa: BLE001 (it is raised in every caller)
                for _, results in callers:
                    if not results.done():
                        results.set_exception(error)
            else:
                written.add_done_callback(partial(_distribute, callers))


def _distribute(callers: list[tuple[EncodedRecords, Results]], written: Results) -> None:
    """Give each caller its part of a batch's results, unless it was cancelled."""
    every = written.result()
    for at, (record, results) in enumerate(callers):
        if results.done():
            continue
        if isinstance(every, StoredAlike):
            results.set_result(StoredAlike(record, every.acked, every.required, every.copies))
        else:
            results.set_result([every[at]])
