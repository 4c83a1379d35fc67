"""Carries out the operations of a bulk request.

Rules
-----
1. Operations run concurrently, so that their writes can share a group commit. They take effect in
   any order. Their results are in the order of the request.
2. Each operation succeeds or fails on its own. There is no transaction.
3. All operations share the session of the request. Each respects what the session had seen before,
   and the session keeps the latest of their results.
4. The number of operations under way is bounded. Creates that stand together are one call to the
   service, and have one task. Consecutive gets share a task too.
5. Memory is limited in bytes. The larger documents may be, the fewer operations are in flight. A
   response has at most RESPONSE_BYTES_MAX of documents, and further gets fail as ``response-full``.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from itertools import takewhile
from typing import Any, Final

import msgspec
from msgspec import UNSET

from docservice.consistency import Quorums
from docservice.documents import DocumentService, Found
from docservice.events import Origin
from docservice.http.bodies import (
    OPERATIONS_MAX,
    BulkResult,
    CreateOperation,
    DeleteOperation,
    GetOperation,
    Operation,
    encoded,
    fields_of,
    new_document,
)
from docservice.http.problems import explained, quoted
from docservice.http.replies import ReplyWriter
from docservice.http.server.messages import Headers, RequestRefused
from docservice.service import Caller, Service
from docservice.session import Session
from kvnode.errors import StoreError
from kvnode.security.tokens import Scope
from kvnode.store import TOGETHER_MAX
from kvnode.topology.ids import DocumentId, format_document_id, parse_document_id
from kvnode.work import all_of

#: Most operations under way at once. All bulk requests share this number. Otherwise several large
#: ones could keep the event loop busy for seconds, while other clients wait.
CONCURRENT_MAX: Final = 256
#: The most content that operations in flight may be fetching, at ``documents.content_bytes_max``.
IN_FLIGHT_BYTES_MAX: Final = 8 * 1024 * 1024
#: Holds OPERATIONS_MAX documents of the default size, whatever their content.
RESPONSE_BYTES_MAX: Final = 16 * 1024 * 1024
#: Results up to this size are covered by the memory reserved for the request. Only the content of
#: documents makes them larger.
RESULT_BYTES_SMALL: Final = 512
#: The length of a short operation, and the memory needed to carry one out.
_OPERATION_BYTES_MIN: Final = 50
_OPERATION_BYTES: Final = 2 * 1024

_SCOPES: Final = {
    CreateOperation: Scope.CREATE,
    GetOperation: Scope.READ,
    DeleteOperation: Scope.DELETE,
}

_Result = BulkResult | bytes | Exception
#: Holds the place of a result that is not known yet.
_PENDING: Final = b"pending"


class BulkRequest(msgspec.Struct):
    """What all operations of a request share."""

    caller: Caller
    session: Session
    quorums: Quorums
    deadline_s: float
    headers: Headers
    origin: Origin
    #: Reserves memory. If there is none for a document, its result is a refusal.
    take_room: Callable[[int], bool]
    has_errors: bool = False
    #: The size of the documents in the results so far.
    document_bytes: int = 0
    #: Whether any operation was more than a create, or a read from this node's database.
    needed_python: bool = False


class BulkRunner:
    def __init__(self, service: Service, replies: ReplyWriter) -> None:
        self._service = service
        self._replies = replies
        #: How many requests are being carried out.
        self._running = 0
        by_size = IN_FLIGHT_BYTES_MAX // service.documents.content_bytes_max
        self._concurrent_max = min(CONCURRENT_MAX, by_size)

    async def run(
        self, operations: Sequence[Operation | RequestRefused], request: BulkRequest
    ) -> bytes:
        """Carry out operations, and return a ``BulkResponse`` with one result for each.

        An invalid operation is given as its refusal.
        """
        loop = asyncio.get_running_loop()
        under_way: deque[tuple[int, asyncio.Task[list[bytes]]]] = deque()
        results: list[bytes] = []
        at = count = 0
        self._running += 1
        try:
            while under_way or at < len(operations):
                room = max(1, self._concurrent_max // self._running) - count
                # If the client has left, the rest is not begun.
                if room > 0 and at < len(operations) and request.take_room(0):
                    together = _together(operations[at : at + min(room, TOGETHER_MAX)])
                    carrying_out = self._carry_out(together, request)
                    under_way.append((len(together), loop.create_task(carrying_out)))
                    at += len(together)
                    count += len(together)
                elif under_way:
                    size, oldest = under_way.popleft()
                    results += await oldest
                    count -= size
                else:
                    break
        finally:
            self._running -= 1
            for _, task in under_way:
                task.cancel()
        has_errors = b"true" if request.has_errors else b"false"
        return b'{"errors":%b,"results":[%b]}' % (has_errors, b",".join(results))

    async def _carry_out(
        self, operations: Sequence[Operation | RequestRefused], request: BulkRequest
    ) -> list[bytes]:
        """Carry out operations that stand together, and return their results."""
        results: Sequence[_Result]
        try:
            results = await self._results(operations, request)
        except Exception as error:  # noqa: BLE001 (see rule 2)
            results = [error] * len(operations)
        return [self._written(result, request) for result in results]

    async def _results(
        self, operations: Sequence[Operation | RequestRefused], request: BulkRequest
    ) -> Sequence[_Result]:
        first = operations[0]
        if isinstance(first, RequestRefused):
            raise first
        self._service.require(request.caller, _SCOPES[type(first)])
        if isinstance(first, CreateOperation):
            return await self._create(operations, request)
        if isinstance(first, GetOperation):
            return await self._read(operations, request)
        request.needed_python = True
        documents = request.caller.documents
        document_id = _id_of(first, documents)
        await documents.delete(
            document_id,
            request.quorums,
            request.deadline_s,
            request.session,
            origin=request.origin,
            erase=first.erase is True,
        )
        return [BulkResult(status=204, id=format_document_id(document_id) if first.key else UNSET)]

    async def _read(self, operations: Sequence[Any], request: BulkRequest) -> Sequence[_Result]:
        documents, session, options = (
            request.caller.documents,
            request.session,
            request.quorums.read,
        )
        encode = self._replies.bodies.document

        def result_of(document_id: DocumentId, found: Found) -> bytes:
            result = b'{"status":200,"document":%b}' % encode(document_id, found.create)
            request.document_bytes += len(result)
            _require_room(request)
            return result

        async def read(document_id: DocumentId) -> _Result:
            try:
                found = await documents.read(document_id, options, request.deadline_s, session)
                return result_of(document_id, found)
            except Exception as error:  # noqa: BLE001 (see rule 2)
                return error

        results: list[_Result] = []

        def others() -> Iterator[Coroutine[Any, Any, _Result]]:
            """Do the local reads, and yield the others.

            Each of those starts at once, so the session lists documents in the same order with and
            without the native core.
            """
            for operation in operations:
                try:
                    document_id = _id_of(operation, documents)
                    _require_room(request)
                    found = documents.read_local(document_id, options, session)
                    results.append(_PENDING if found is None else result_of(document_id, found))
                except Exception as error:  # noqa: BLE001 (see rule 2)
                    results.append(error)
                    continue
                if found is None:
                    request.needed_python = True
                    yield read(document_id)

        awaited = iter(await all_of(others()))
        return [next(awaited) if result is _PENDING else result for result in results]

    async def _create(self, operations: Sequence[Any], request: BulkRequest) -> Sequence[_Result]:
        wanted, invalid = [], []
        for at, operation in enumerate(operations):
            try:
                wanted.append(new_document(operation, operation.idempotency_key or None))
            except RequestRefused as refused:
                invalid.append((at, refused))
        encode = self._replies.bodies.create_result
        results: list[_Result] = []
        for created in await request.caller.documents.create_all(
            wanted, request.quorums.write, request.deadline_s, request.session, request.origin
        ):
            if isinstance(created, StoreError):
                results.append(created)
            elif created.replayed:
                fields = fields_of(created.document_id, created.create)
                results.append(BulkResult(status=201, replayed=True, **fields))
            else:
                results.append(encode(created.document_id, created.create))
        for at, error in invalid:
            results.insert(at, error)
        return results

    def _written(self, result: _Result, request: BulkRequest) -> bytes:
        """Return a result as it is answered: an error is written as a problem."""
        if isinstance(result, BulkResult | bytes):
            written = encoded(result) if isinstance(result, BulkResult) else result
            if len(written) <= RESULT_BYTES_SMALL or request.take_room(len(written)):
                return written
            result = RequestRefused("short-of-memory")
        request.has_errors = request.needed_python = True
        problem = self._replies.problem(result, request.headers)
        return encoded(BulkResult(status=problem.status, problem=problem))


def _require_room(request: BulkRequest) -> None:
    if request.document_bytes > RESPONSE_BYTES_MAX:
        raise RequestRefused("response-full")


def _together(
    operations: Sequence[Operation | RequestRefused],
) -> Sequence[Operation | RequestRefused]:
    """Return the creates or gets at the beginning, as far as they go together, or one delete."""
    if isinstance(operations[0], GetOperation):
        return list(takewhile(lambda one: isinstance(one, GetOperation), operations))
    keys: set[str] = set()
    count = 0
    for operation in operations:
        if not isinstance(operation, CreateOperation):
            break
        key = operation.idempotency_key or ""
        # All have keys, or none has. The first one under a key is stored before others are judged.
        if count and (bool(key) != bool(keys) or key in keys):
            break
        if key:
            keys.add(key)
        count += 1
    return operations[: count or 1]


def _id_of(operation: GetOperation | DeleteOperation, documents: DocumentService) -> DocumentId:
    """Return an operation's id, or the id of its key. Raises RequestRefused."""
    if operation.key:
        return documents.id_of_key(operation.key)
    return require_document_id(operation.id or "")


def cost_of_bulk(length: int) -> int:
    """Estimate the memory that a request with a body of this length needs until it is answered.

    This includes its body, the decoded operations, and for each operation the work and a short
    result. Memory for the content of documents is reserved when they have been read.
    """
    return 3 * length + min(OPERATIONS_MAX, length // _OPERATION_BYTES_MIN) * _OPERATION_BYTES


def require_document_id(text: str) -> DocumentId:
    """Parse an id from a client. Raises RequestRefused."""
    document_id = parse_document_id(text)
    if document_id is None:
        raise explained("invalid-id", f"The id is {quoted(text)}")
    return document_id
