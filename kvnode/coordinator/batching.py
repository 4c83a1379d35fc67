"""``WriteBatcher`` combines the requests that arrive together into one write.

A write costs about as much for sixty documents as for one. Creates, deletes and takes all pass
through here, whether they come from a client, a document service or another node. An *item* is one
queued request. ``kvnode.rpc.peer_batches`` then combines the batches' messages by peer.

Rules
-----
1. Items share a batch if they have the same write function and options, and nearly the same
   timeout. The batch gets the earliest of their deadlines.
2. A batch has at most BATCH_RECORDS_MAX items and BATCH_BYTES_MAX bytes, and its items have
   different document ids. An item that does not fit starts the next batch, however large it is.
3. All waiting batches start together, so that they share messages and disk commits. They normally
   start in the next iteration of the event loop. Under concurrent load they wait for more items,
   which are likely to arrive: clients that got their responses together tend to send their next
   requests together. The delay adds little latency overall, because the group commit on disk then
   skips its own wait for further writes (``kvnode.storage.commit``).
4. The delay is a fraction of the time that the quicker writes have recently taken. Those are slow
   when the nodes are saturated, which is when larger batches raise the throughput.
5. Each *group* of a batch gets its results on its own, so a slow node delays only the documents
   that it stores. A group has the same replicas, or else goes to the same peer in one request.
6. An item is written alone if its request is traced or needs a quorum in each region, or if its key
   needs a full election (``kvnode.coordinator.election``).
"""

import asyncio
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from math import log2
from typing import Any, Final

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

#: The least and the most that a batch waits for more items under concurrent load. The event loop's
#: timers have a resolution of one millisecond.
BATCH_DELAY_S: Final = 0.002
BATCH_DELAY_MAX_S: Final = 0.016
_DELAY_PER_WRITE_DURATION: Final = 0.25
#: The weights of a write in the moving average of durations. A quicker write counts for more, so
#: that a slow peer or another region does not delay the writes that don't involve it.
_QUICKER_WRITE_WEIGHT: Final = 0.5
_SLOWER_WRITE_WEIGHT: Final = 0.05
#: This many items in flight indicate concurrent load.
_HIGH_LOAD_ITEMS_IN_FLIGHT_MIN: Final = 12
#: So does a batch of this size. The load is then expected to last for _HIGH_LOAD_MODE_DURATION_S.
_HIGH_LOAD_BATCH_SIZE_MIN: Final = 3
_HIGH_LOAD_MODE_DURATION_S: Final = 0.02
#: Items share a batch only if their timeouts are within 3 % of each other. A fixed tolerance would
#: either shorten small timeouts by much, or separate the requests that other nodes have forwarded.
_TIMEOUT_CLASSES_PER_DOUBLING: Final = 24
_TIMEOUT_MIN_S: Final = 0.001


class _Batch:
    """Queued items that share a write function, options and timeout."""

    __slots__ = (
        "callbacks",
        "deadline_s",
        "group_by_document_id",
        "items",
        "options",
        "size_bytes",
        "write_function",
    )

    def __init__(
        self, write: BatchWriteFunction[Any, Any], options: WriteOptions, deadline_s: float
    ) -> None:
        self.write_function, self.options, self.deadline_s = write, options, deadline_s
        self.items: list[Any] = []
        self.callbacks: list[ResultCallback[Any]] = []
        #: The group of each item, by document id and in the items' order. Empty if the items have
        #: no ids.
        self.group_by_document_id: dict[bytes, Hashable] = {}
        self.size_bytes = 0

    def groups(self) -> Iterable[tuple[list[Any], list[ResultCallback[Any]]]]:
        """Return the items and the callbacks of each group."""
        groups = self.group_by_document_id.values()
        if len(groups) <= 1 or len({*groups}) == 1:
            return [(self.items, self.callbacks)]
        by_group: dict[Hashable, tuple[list[Any], list[ResultCallback[Any]]]] = {}
        for group, item, done in zip(groups, self.items, self.callbacks, strict=True):
            items, callbacks = by_group.setdefault(group, ([], []))
            items.append(item)
            callbacks.append(done)
        return by_group.values()


class WriteBatcher:
    """Queues the writes of one coordinator, and starts them in batches.

    Args:
        group_of: Returns a document's group (rule 5), or None if it must be written alone.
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
        self._batches: dict[Hashable, _Batch] = {}
        self._is_flush_scheduled = False
        self._under_load_until_s = 0.0
        self._items_in_flight = 0
        self._write_duration_s = 0.0

    def add[T, R](
        self,
        write: BatchWriteFunction[T, R],
        item: T,
        document_id: bytes | None,
        size_bytes: int,
        options: WriteOptions,
        deadline_s: float,
        done: ResultCallback[R],
        group: Hashable = None,
    ) -> None:
        """Queue one request (``item``) for the next batch.

        The batch is stored by calling ``write``. ``done`` is then called with this item's result.

        Args:
            group: The item's group, if that is not the one of its document.
        """
        if (
            options.quorum_in_each_region
            or CURRENT_SPAN.get() is not None
            or (
                document_id is not None
                and (group := group or self._group_of(document_id, options)) is None
            )
        ):
            start_batch_write(write, [item], options, deadline_s, [done])
            return
        now_s = self._now_s()
        timeout_s = deadline_s - now_s
        timeout = timeout_s > _TIMEOUT_MIN_S and round(
            _TIMEOUT_CLASSES_PER_DOUBLING * log2(timeout_s / _TIMEOUT_MIN_S)
        )
        # Backpressure may delay a batch of large documents, so small ones must not join it.
        kind = write, options, timeout, size_bytes > UNDELAYED_BYTES_MAX
        batch = self._batches.get(kind)
        full: _Batch | None = None
        if batch is not None and (
            len(batch.items) >= BATCH_RECORDS_MAX
            or batch.size_bytes + size_bytes > BATCH_BYTES_MAX
            or document_id in batch.group_by_document_id
        ):
            batch, full = None, batch
        if batch is None:
            batch = self._batches[kind] = _Batch(write, options, deadline_s)
            self._schedule_flush(now_s)
        elif deadline_s < batch.deadline_s:
            batch.deadline_s = deadline_s
        batch.size_bytes += size_bytes
        batch.items.append(item)
        batch.callbacks.append(done)
        if document_id is not None:
            batch.group_by_document_id[document_id] = group
        # This comes last, because a callback that is called at once may add another item.
        if full is not None:
            self._start([full])

    def _schedule_flush(self, now_s: float) -> None:
        if self._is_flush_scheduled:
            return
        self._is_flush_scheduled = True
        if (
            now_s < self._under_load_until_s
            or self._items_in_flight >= _HIGH_LOAD_ITEMS_IN_FLIGHT_MIN
        ):
            delay_s = _DELAY_PER_WRITE_DURATION * self._write_duration_s
            self._loop.call_later(min(max(delay_s, BATCH_DELAY_S), BATCH_DELAY_MAX_S), self._flush)
        else:
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        batches, self._batches, self._is_flush_scheduled = self._batches, {}, False
        self._start(batches.values())

    def _start(self, batches: Iterable[_Batch]) -> None:
        now_s, item_count = self._now_s(), 0
        for batch in batches:
            item_count += len(batch.items)
            if item_count >= _HIGH_LOAD_BATCH_SIZE_MIN:
                self._under_load_until_s = now_s + _HIGH_LOAD_MODE_DURATION_S
            write, options, deadline_s = batch.write_function, batch.options, batch.deadline_s
            for items, callbacks in batch.groups():
                self._items_in_flight += len(items)
                on_written = partial(self._on_written, len(items), now_s)
                start_batch_write(write, items, options, deadline_s, callbacks, on_written)

    def _on_written(self, item_count: int, started_s: float, _: None) -> None:
        self._items_in_flight -= item_count
        change_s = self._now_s() - started_s - self._write_duration_s
        weight = _QUICKER_WRITE_WEIGHT if change_s < 0 else _SLOWER_WRITE_WEIGHT
        self._write_duration_s += weight * change_s
