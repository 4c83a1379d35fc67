"""``WriteBatcher`` combines creates or deletes that arrive together into one write.

A write costs about as much for sixty documents as for one. The batching happens inside the
``kvnode.store.DocumentStore`` implementation, so all client protocols benefit from it. An *item* is
one queued create or delete.

Rules
-----
1. Items share a batch if they have the same write function and options, and nearly the same
   timeout. The batch gets the earliest of their deadlines.
2. A batch has at most BATCH_RECORDS_MAX items and BATCH_BYTES_MAX bytes, and its items have
   different document ids. An item that does not fit starts the next batch, however large it is.
3. A batch normally starts in the next iteration of the event loop. If a recent batch had several
   items, the next batch waits BATCH_DELAY_S for more. More items are likely to arrive, because
   clients that got their responses together tend to send their next requests together. The delay
   adds little latency overall, because the group commit on disk then skips its own wait for further
   writes (``kvnode.storage.commit``).
4. A batch is split into one write per replica set, so a slow node delays only the documents that it
   stores. These writes start together, so they still share RPC messages and disk commits.
5. An item is written alone if its request is traced or needs a quorum in each region, or if its key
   needs a full election (``kvnode.coordinator.election``).
"""

import asyncio
from collections.abc import Callable, Hashable
from typing import Any, Final, TypeVar

from kvnode.coordinator.backpressure import UNDELAYED_BYTES_MAX
from kvnode.runtime.ports import Clock
from kvnode.store import (
    BATCH_BYTES_MAX,
    BATCH_RECORDS_MAX,
    BatchWriteFunction,
    ResultCallback,
    WriteOptions,
    start_batch_write,
)
from kvnode.tracing import CURRENT_SPAN

T = TypeVar("T")
R = TypeVar("R")

#: How long a batch waits for more items under concurrent load. The event loop's timers have a
#: resolution of one millisecond.
BATCH_DELAY_S: Final = 0.002
#: A batch of this size indicates concurrent load, which is then expected to last for
#: _HIGH_LOAD_MODE_DURATION_S.
_HIGH_LOAD_BATCH_SIZE_MIN: Final = 3
_HIGH_LOAD_MODE_DURATION_S: Final = 0.02
#: Items share a batch only if their timeouts fall into the same 10 ms bucket.
_TIMEOUT_BUCKETS_PER_S: Final = 100
#: The limit on queues. There is one queue per combination of write function, options and timeout.
#: Beyond the limit, all queues are evicted, but their items are still written.
_QUEUES_MAX: Final = 256


class _BatchQueue:
    """Queued creates or deletes that share a write function, options and timeout."""

    __slots__ = (
        "callbacks",
        "deadline_s",
        "group_by_document_id",
        "items",
        "options",
        "size_bytes",
        "timer",
        "under_load_until_s",
        "write_function",
    )

    def __init__(self, write: BatchWriteFunction[Any, Any], options: WriteOptions) -> None:
        self.write_function, self.options = write, options
        self.items: list[Any] = []
        self.callbacks: list[ResultCallback[Any]] = []
        #: The replica set of each item, by document id and in the items' order. Empty if the items
        #: have no ids.
        self.group_by_document_id: dict[bytes, Hashable] = {}
        self.size_bytes = 0
        self.deadline_s = 0.0
        self.under_load_until_s = 0.0
        self.timer: asyncio.Handle | None = None


class WriteBatcher:
    """Queues the writes of one coordinator, and starts them in batches.

    Args:
        group_of: Returns a document's replica set (``WritePlan.replica_set_key``), or None if the
            document must be written alone.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        group_of: Callable[[bytes, WriteOptions], Hashable | None],
    ) -> None:
        self._loop = loop
        self._group_of = group_of
        self._now_s = clock.monotonic_s
        self._queues: dict[Hashable, _BatchQueue] = {}

    def add(
        self,
        write: BatchWriteFunction[T, R],
        item: T,
        document_id: bytes | None,
        size_bytes: int,
        options: WriteOptions,
        deadline_s: float,
        done: ResultCallback[R],
    ) -> None:
        """Queue one create or delete (``item``) for the next batch.

        The batch is stored by calling ``write``. ``done`` is then called with this item's result.
        """
        if (
            options.quorum_in_each_region
            or CURRENT_SPAN.get() is not None
            or (document_id is not None and (group := self._group_of(document_id, options)) is None)
        ):
            start_batch_write(write, [item], options, deadline_s, [done])
            return
        now_s = self._now_s()
        timeout = round((deadline_s - now_s) * _TIMEOUT_BUCKETS_PER_S)
        # Backpressure may delay a batch of large documents, so small ones must not join it.
        kind = write, options, timeout, size_bytes > UNDELAYED_BYTES_MAX
        queue = self._queues.get(kind)
        if queue is None:
            if len(self._queues) >= _QUEUES_MAX:
                self._queues.clear()
            queue = self._queues[kind] = _BatchQueue(write, options)
        queue.size_bytes += size_bytes
        if (
            not 0 < len(queue.items) < BATCH_RECORDS_MAX
            or queue.size_bytes > BATCH_BYTES_MAX
            or document_id in queue.group_by_document_id
        ):
            self._schedule_next_batch(queue, now_s, deadline_s)
            queue.size_bytes = size_bytes
        elif deadline_s < queue.deadline_s:
            queue.deadline_s = deadline_s
        queue.items.append(item)
        queue.callbacks.append(done)
        if document_id is not None:
            queue.group_by_document_id[document_id] = group

    def _schedule_next_batch(self, queue: _BatchQueue, now_s: float, deadline_s: float) -> None:
        """Start writing the creates or deletes in ``queue``, and schedule its next batch."""
        # A callback that is called at once may add another item.
        while queue.items:
            self._flush(queue)
        queue.deadline_s = deadline_s
        if now_s < queue.under_load_until_s:
            queue.timer = self._loop.call_later(BATCH_DELAY_S, self._flush, queue)
        else:
            queue.timer = self._loop.call_soon(self._flush, queue)

    def _flush(self, queue: _BatchQueue) -> None:
        assert queue.timer is not None, "a queue with waiting items must have a timer"
        queue.timer.cancel()
        items, callbacks, groups = queue.items, queue.callbacks, queue.group_by_document_id
        queue.items, queue.callbacks, queue.group_by_document_id = [], [], {}
        if len(items) >= _HIGH_LOAD_BATCH_SIZE_MIN:
            queue.under_load_until_s = self._now_s() + _HIGH_LOAD_MODE_DURATION_S
        write, options, deadline_s = queue.write_function, queue.options, queue.deadline_s
        if len(groups) <= 1 or len({*groups.values()}) == 1:
            start_batch_write(write, items, options, deadline_s, callbacks)
            return
        by_group: dict[Hashable, tuple[list[Any], list[ResultCallback[Any]]]] = {}
        for group, item, done in zip(groups.values(), items, callbacks, strict=True):
            group_items, group_callbacks = by_group.setdefault(group, ([], []))
            group_items.append(item)
            group_callbacks.append(done)
        for group_items, group_callbacks in by_group.values():
            start_batch_write(write, group_items, options, deadline_s, group_callbacks)
