"""Passes each request from another node to the handler of its operation.

Each mechanism has its own handlers, beside the code that sends the same operations. ``kvnode.node``
joins them into one table.

Rules
-----
1. A request with the wrong number or types of fields ends the connection (``ProtocolError``),
   because the sender has a bug or is no peer. Nothing is allocated or stored for such a request.
2. An error of the store is an answer: [FAILED, request id, code, detail, acked, required].
3. A request that needs only this node has no task. It is answered before its handler returns, or
   when the disk has what the answer says. One that must wait for other nodes runs in a task, and
   such tasks are limited in number and in bytes (``OpenRequests``).
"""

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, Final

from kvnode.errors import NotMember, StoreError, Unavailable
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.frames import Message, ProtocolError
from kvnode.rpc.operations import Fields, Op
from kvnode.tracing import OpenSpan, Tracer, spans_for, spans_to_wire, use_span

#: How many requests may wait for other nodes at the same time.
OPEN_REQUESTS_MAX: Final = 10_000
#: How many bytes of records they may hold.
OPEN_BYTES_MAX: Final = 64 * 1024 * 1024

#: The handlers of these operations get the sender's name as their first field. The handshake has
#: proved it.
_SIGNED: Final = (
    *(Op.CHECKIN, Op.WATERMARK, Op.REPORT, Op.STANDING, Op.LAYOUT, Op.ACCESS),
    *(Op.FOLLOW, Op.SEEN, Op.FORMAT),
)

#: Operations that ask further nodes, which become a part of the trace.
_COORDINATED: Final = (Op.CREATE, Op.READ, Op.READ_HERE, Op.DELETE, Op.WRITE_HERE, Op.TAKE)
#: Operations that may belong to traces: those that clients wait for, and the one that ships writes
#: to other regions.
_TRACEABLE: Final = (
    *(*_COORDINATED, Op.MERGE, Op.FETCH, Op.VOTE, Op.SHIP),
    *(Op.RESERVE, Op.CONSUME, Op.RELEASE),
)

#: The fields of an answer, and their approximate size.
Answer = tuple[Fields, int]


class OpenRequests:
    """The requests that wait for other nodes."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        #: The size of each task's request.
        self._tasks: dict[asyncio.Task[None], int] = {}
        self._size_bytes = 0

    def start(
        self,
        connection: Responder,
        request_id: int,
        operation: Coroutine[Any, Any, Answer],
        size_bytes: int = 0,
    ) -> None:
        """Run an operation in a task, and answer the request when it has ended."""
        if len(self._tasks) >= OPEN_REQUESTS_MAX or self._size_bytes + size_bytes > OPEN_BYTES_MAX:
            operation.close()
            detail = f"{len(self._tasks)} requests with {self._size_bytes} bytes are in flight"
            connection.fail(request_id, "overloaded", detail)
            return
        task = self._loop.create_task(_answer(connection, request_id, operation))
        self._tasks[task] = size_bytes
        self._size_bytes += size_bytes
        task.add_done_callback(self._forget)

    def _forget(self, task: "asyncio.Task[None]") -> None:
        self._size_bytes -= self._tasks.pop(task)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


class Dispatch:
    """The handlers of all operations that a node serves."""

    def __init__(self, handlers: Mapping[int, Handler], tracer: Tracer) -> None:
        self._tracer = tracer
        self._handlers: dict[int, Handler] = {
            **handlers,
            Op.TRACED: self._traced,
            Op.TRACES: self._traces,
        }

    def __call__(self, connection: Responder, peer: str, message: Message) -> None:
        """Serve one request: [operation, request id, timeout_ms, *fields]."""
        if message[0] in _SIGNED:
            message = [*message[:3], peer, *message[3:]]
        handler = self._handlers.get(message[0])
        if handler is None or len(message) < 3:
            raise ProtocolError(f"unknown operation {message[0]} from {peer}")
        request_id, timeout_ms = message[1], message[2]
        if not (isinstance(request_id, int) and isinstance(timeout_ms, int)):
            raise ProtocolError(f"bad request header from {peer}")
        try:
            handler(connection, request_id, timeout_ms / 1000, message[3:])
        except (ValueError, TypeError) as error:
            raise ProtocolError(
                f"bad fields of operation {message[0]} from {peer}: {error}"
            ) from error
        except StoreError as error:
            _fail(connection, request_id, error)

    def _traced(
        self, connection: Responder, request_id: int, timeout_s: float, fields: Fields
    ) -> None:
        """Carry out the operation that TRACED contains, with a span for each of its traces."""
        contexts, op, *fields = fields
        if op not in _TRACEABLE:
            raise ValueError("not an operation that is traced")
        spans = self._tracer.received(contexts, f"rpc.{Op(op).name.lower()}")
        answers = _TracedAnswers(connection, spans)
        try:
            with use_span(spans[0] if op in _COORDINATED else None):
                self._handlers[op](answers, request_id, timeout_s, fields)
        except StoreError as error:
            _fail(answers, request_id, error)

    def _traces(self, connection: Responder, request_id: int, _: float, fields: Fields) -> None:
        spans = spans_for(self._tracer, fields)
        connection.reply(request_id, spans_to_wire(spans), 512 * len(spans))


class _TracedAnswers:
    """``kvnode.rpc.connection.Responder``, which ends spans when the request is answered."""

    def __init__(self, connection: Responder, spans: Sequence[OpenSpan]) -> None:
        self._connection = connection
        self._spans = spans

    def reply(self, request_id: int, fields: Fields, size_bytes: int) -> None:
        self._end("")
        self._connection.reply(request_id, fields, size_bytes)

    def fail(self, request_id: int, code: str, detail: str, *extra: object) -> None:
        self._end(code)
        self._connection.fail(request_id, code, detail, *extra)

    def abort(self, reason: str) -> None:
        self._end("aborted")
        self._connection.abort(reason)

    def _end(self, error: str) -> None:
        for span in self._spans:
            span.end(error)


async def _answer(
    connection: Responder, request_id: int, operation: Coroutine[Any, Any, Answer]
) -> None:
    try:
        fields, size_bytes = await operation
    except StoreError as error:
        _fail(connection, request_id, error)
    except (ValueError, TypeError) as error:
        connection.abort(f"protocol error: bad fields: {error}")
    else:
        connection.reply(request_id, fields, size_bytes)


def _fail(connection: Responder, request_id: int, error: StoreError) -> None:
    counts = (error.acked, error.required) if isinstance(error, Unavailable) else (0, 0)
    code = error.rpc_code if isinstance(error, NotMember) else error.code
    connection.fail(request_id, code, str(error), *counts)
