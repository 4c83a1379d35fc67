"""``PeerBatcher`` combines the records of many writes into one request for each peer.

Under load, most of a request's cost is per message: the pending request, its deadline, a header
and a response. A batch pays for each of these once, and its receiver commits it with one fsync.
Every step of a write that involves a peer is sent from here, whatever the document's replica set
is. So the number of messages depends on the number of peers.

Rules
-----
1. The last field of a batched request alternates document ids and records. Requests are combined if
   their peer, operation, deadline and all other fields are equal.
2. The response lists the exceptions by their positions. Each sender gets those of its own records,
   and the other fields unchanged.
3. All batches leave together, at the earliest time that any sender has asked for. That is the end
   of the event loop iteration, unless only merges are waiting (``kvnode.rpc.merges``).
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from math import inf
from typing import Any, Final

import msgspec

from kvnode.rpc.connection import ResponseCallback, RpcFailure
from kvnode.rpc.operations import MERGE_RECORDS_MAX
from kvnode.rpc.response_types import CreateAllResponse, Objections
from kvnode.rpc.schema import Operation
from kvnode.rpc.transport import Transport
from kvnode.topology.ids import NodeId

#: The size limit of a batch. A full batch is sent without waiting for the scheduled flush.
BATCH_BYTES_MAX: Final = 192 * 1024
_RECORD_OVERHEAD_BYTES: Final = 32


class PeerBatch(ABC):
    """The records of one request that has not been sent yet."""

    __slots__ = ("flat", "size_bytes")

    def __init__(self) -> None:
        self.flat: list[bytes] = []
        self.size_bytes = 0

    @abstractmethod
    def send(self, transport: Transport) -> None:
        """Send the request. This is called once."""


def size_in_message(flat: Sequence[bytes]) -> int:
    """Estimate the size of alternating ids and records in a message."""
    return sum(map(len, flat[1::2])) + len(flat) // 2 * _RECORD_OVERHEAD_BYTES


class PeerBatcher:
    """Collects records in batches by peer, and sends the batches."""

    def __init__(self, loop: asyncio.AbstractEventLoop, transport: Transport) -> None:
        self._loop = loop
        self._transport = transport
        self._batches: dict[Hashable, PeerBatch] = {}
        self._last_flush_s = -inf
        #: The next flush, or None if none is scheduled, and the pause that it was scheduled with.
        self._flush_handle: asyncio.Handle | None = None
        self._pause_s = inf

    def request[Request: msgspec.Struct, BatchResponse: (Objections, CreateAllResponse)](
        self,
        peer: NodeId,
        op: Operation[Request, BatchResponse],
        deadline_s: float,
        request: Request,
        done: ResponseCallback[BatchResponse],
    ) -> None:
        """Send a request of at most MERGE_RECORDS_MAX records. ``done`` gets its outcome."""
        *fields, flat = op.flatten(request)
        batch = self.add(
            _RequestBatch, (peer, op, deadline_s, *fields), flat, size_in_message(flat)
        )
        batch.senders.append((done, len(flat) // 2))
        self.schedule_flush(0.0)

    def add[Batch: PeerBatch](
        self,
        kind: Callable[..., Batch],
        key: tuple[Hashable, ...],
        flat: Sequence[bytes],
        size_bytes: int,
    ) -> Batch:
        """Add records to the batch ``kind(*key)``, and return it. Then call ``schedule_flush``."""
        batch = self._batches.get(key)
        if batch is not None and (
            batch.size_bytes + size_bytes > BATCH_BYTES_MAX
            or len(batch.flat) + len(flat) > 2 * MERGE_RECORDS_MAX
        ):
            batch.send(self._transport)
            batch = None
        if batch is None:
            batch = self._batches[key] = kind(*key)
        batch.flat += flat
        batch.size_bytes += size_bytes
        return batch  # type: ignore[return-value]

    def schedule_flush(self, pause_s: float) -> None:
        """Send all batches soon, or after ``pause_s`` if the last flush was that recent."""
        if pause_s >= self._pause_s:
            return
        if self._flush_handle is not None:
            self._flush_handle.cancel()
        self._pause_s = pause_s
        if pause_s and self._loop.time() - self._last_flush_s <= pause_s:
            self._flush_handle = self._loop.call_later(pause_s, self._send_all_batches)
        else:
            self._flush_handle = self._loop.call_soon(self._send_all_batches)

    def flush(self) -> None:
        """Send all batches now.

        Call this before acknowledging a write. Every acknowledged record has then been sent to all
        its replicas, even if this process is killed immediately afterwards.
        """
        if self._flush_handle is not None:
            self._flush_handle.cancel()
            self._send_all_batches()

    def _send_all_batches(self) -> None:
        self._flush_handle, self._pause_s = None, inf
        self._last_flush_s = self._loop.time()
        batches, self._batches = self._batches, {}
        for batch in batches.values():
            batch.send(self._transport)


class _RequestBatch(PeerBatch):
    """Requests that differ only in their records (rule 1)."""

    __slots__ = ("_deadline_s", "_fields", "_op", "_peer", "senders")

    def __init__(
        self, peer: NodeId, op: Operation[Any, Any], deadline_s: float, *fields: object
    ) -> None:
        super().__init__()
        self._peer, self._op, self._deadline_s, self._fields = peer, op, deadline_s, fields
        #: Each sender's callback and its number of records, in the records' order.
        self.senders: list[tuple[ResponseCallback[Any], int]] = []

    def send(self, transport: Transport) -> None:
        request, senders = self._op.request(*self._fields, self.flat), self.senders
        done = senders[0][0] if len(senders) == 1 else partial(_split_response, senders)
        transport.request(self._peer, self._op, self._deadline_s, request, self.size_bytes, done)


def _split_response(
    senders: Sequence[tuple[ResponseCallback[Any], int]],
    outcome: Objections | CreateAllResponse | RpcFailure,
) -> None:
    """Pass each sender its part of a validated response (rule 2)."""
    first = 0
    for done, count in senders:
        done(outcome if isinstance(outcome, RpcFailure) else outcome.part(first, count))
        first += count
