"""``TenantStore``: the way from the document service to the store, for the documents of one tenant.

Reads, deletes and takes bring the tenant's ids, and it makes those of the store from them
(``kvnode.topology.ids``, rule 4). New documents have them already. It counts each call by its
duration and outcome, and leaves a span of each document if the request is traced.
"""

from collections.abc import Awaitable, Coroutine, Sequence
from itertools import zip_longest
from typing import Any, TypeVar

from kvnode.admin.metrics.requests import CoordinatorMetrics, DurationHistogram
from kvnode.errors import StoreError, Unavailable
from kvnode.ports import Clock
from kvnode.record import Record
from kvnode.store import (
    DocumentStore,
    EncodedRecords,
    Fetched,
    ReadOptions,
    Result,
    Stored,
    Taken,
    UniformResults,
    WriteOptions,
)
from kvnode.topology.ids import format_document_id, masked
from kvnode.tracing import CURRENT, OpenSpan, use_span

T = TypeVar("T")
#: None for a take, which has no options.
_Options = ReadOptions | WriteOptions | None


class TenantStore:
    """A ``DocumentStore`` for the ids of one tenant, which keeps its documents in ``store``.

    ``mask`` is that of ``mask_of_tenant``, and 0 for the default tenant.
    """

    def __init__(
        self,
        store: DocumentStore,
        clock: Clock,
        counts: CoordinatorMetrics | None = None,
        tenant: str = "",
        mask: int = 0,
    ) -> None:
        self._store = store
        self._clock = clock
        self._now_s = clock.monotonic_s
        self._counts = counts
        self._tenant = tenant
        self._mask = mask
        self.mint_partition, self.batch = store.mint_partition, store.batch

    def of(self, tenant: str, mask: int) -> "TenantStore":
        return TenantStore(self._store, self._clock, self._counts, tenant, mask)

    def stored_id(self, document_id: bytes) -> bytes:
        """Return the id under which one of this tenant's documents is stored."""
        return masked(document_id, self._mask) if self._mask else document_id

    async def create(
        self, records: EncodedRecords, options: WriteOptions, deadline_s: float
    ) -> Sequence[Result]:
        """Create documents whose ids are those of the store already."""
        begun_s = self._now_s()
        creating: Awaitable[Sequence[Result]] = self._store.create(records, options, deadline_s)
        if CURRENT.get() is not None:
            ids = [masked(one, self._mask) for one in records.ids]
            creating = self._traced("create", ids, options, creating)
        results = await creating
        if self._counts is not None:
            count, seconds = self._count_of("create", options), self._now_s() - begun_s
            if isinstance(results, UniformResults):
                count.add_all([seconds] * len(results))
            else:
                for result in results:
                    _add(count, seconds, result)
        return results

    def read(
        self, document_id: bytes, options: ReadOptions, deadline_s: float
    ) -> Coroutine[Any, Any, Fetched]:
        stored_id = self.stored_id(document_id)
        reading = self._store.read(stored_id, options, deadline_s)
        return self._observed("read", document_id, options, reading)

    def delete(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> Coroutine[Any, Any, Stored]:
        stored_id = self.stored_id(document_id)
        deleting = self._store.delete(stored_id, record, options, deadline_s)
        return self._observed("delete", document_id, options, deleting)

    def take(
        self, document_id: bytes, record: Record, deadline_s: float
    ) -> Coroutine[Any, Any, Taken]:
        stored_id = self.stored_id(document_id)
        taking = self._store.take(stored_id, record, deadline_s)
        return self._observed("take", document_id, None, taking)

    async def _observed(
        self, name: str, document_id: bytes, options: _Options, call: Awaitable[T]
    ) -> T:
        begun_s = self._now_s()
        if CURRENT.get() is not None:
            call = self._traced(name, [document_id], options, call)
        try:
            answer = await call
        except StoreError as error:
            self._count(name, options, begun_s, error)
            raise
        self._count(name, options, begun_s, None)
        return answer

    def _count(self, name: str, options: _Options, begun_s: float, result: object) -> None:
        if self._counts is not None:
            _add(self._count_of(name, options), self._now_s() - begun_s, result)

    def _count_of(self, name: str, options: _Options) -> DurationHistogram:
        counts = self._counts
        assert counts is not None
        if options is None or options.each_region:
            return counts.each_region[name]
        return counts.own_region[name][options.quorum]

    async def _traced(
        self, name: str, ids: Sequence[bytes], options: _Options, call: Awaitable[T]
    ) -> T:
        """Await a call, and leave a span of each document. What it does is a part of the first."""
        spans = [self._span(name, one, options) for one in ids]
        results: Sequence[object] = ()
        try:
            with use_span(spans[0]):
                answer = await call
            results = answer if isinstance(answer, Sequence) else (answer,)
        except StoreError as error:
            results = (error,)
            raise
        finally:
            for span, result in zip_longest(spans, results):
                _end(span, result)
        return answer

    def _span(self, name: str, document_id: bytes, options: _Options) -> OpenSpan:
        request = CURRENT.get()
        assert request is not None, "the request is traced"
        span = request.child(f"coordinator.{name}", document=format_document_id(document_id))
        if self._tenant:
            span.note(tenant=self._tenant)
        if options is None:
            return span
        if isinstance(options, ReadOptions):
            span.note(read_quorum=options.quorum, session=options.seen is not None)
        else:
            span.note(write_quorum=options.quorum)
            if name == "create":
                span.note(keyed=options.keyed)
        span.note(sloppy=options.sloppy, each_region=options.each_region)
        return span


def _add(count: DurationHistogram, seconds: float, result: object) -> None:
    if isinstance(result, StoreError):
        count.add_failure(seconds, result.code)
    else:
        count.add(seconds)


def _end(span: OpenSpan, result: object) -> None:
    """End a span. It has failed only if a retry may succeed, or if nobody waited for its end."""
    failed = ""
    match result:
        case Stored():
            span.note(acked=result.acked, required=result.required)
            span.note(copies=result.copies, hints=result.hints)
        case Fetched():
            span.note(answered=result.answered, required=result.required)
            span.note(copies=result.copies, found=result.record is not None)
        case Taken():
            span.note(acked=result.acked, required=result.required)
            span.note(copies=result.copies, won=result.create is not None)
        case StoreError():
            span.note(code=result.code, outcome=result.outcome)
            if isinstance(result, Unavailable):
                span.note(acked=result.acked, required=result.required)
            failed = result.code if result.retryable else ""
        case _:
            failed = "abandoned"
    span.end(failed)
