"""Injects a test's fault between the real document service and the store of ``stele.testing``.

The wrappers report what a cluster's store would, so the service builds the real error responses.
"""

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from docservice.standin.control import Controls
from kvnode.errors import HomeUnavailable, StoreError, Unavailable, WriteTimeout
from kvnode.model.attributes import Home
from kvnode.model.endings import Cause, decode_traces
from kvnode.model.record import Record
from kvnode.model.secrets import SecretStatus
from kvnode.model.subject_lookup import Coverage, SubjectCandidates, SubjectQuery
from kvnode.runtime.waits import ClientWait
from kvnode.store import (
    BatchWriteFunction,
    DocumentStore,
    ReadOptions,
    ReadResult,
    ResultCallback,
    SubjectEraser,
    SubjectErasure,
    TakeResult,
    WriteOptions,
    WriteResultOrError,
)
from kvnode.topology.ids import is_secret_id

_TIMED_OUT_TAGS_MAX: Final = 1024
_UNAVAILABLE_MESSAGE: Final = "no replica is reachable (a fault that the test has injected)"
_HOME_MESSAGE: Final = "the secret's home is unreachable (a fault that the test has injected)"
_TAKE_TIMEOUT_MESSAGE: Final = "the replicas did not respond (a fault that the test has injected)"


def _raise_if_unavailable(controls: Controls) -> None:
    if controls.fault == "unavailable":
        raise Unavailable(_UNAVAILABLE_MESSAGE)


class FailingStore:
    """A ``DocumentStore`` that fails as ``controls.fault`` specifies."""

    def __init__(self, store: DocumentStore, controls: Controls) -> None:
        self._store, self._controls = store, controls
        #: The tags of the latest takes of secrets that have met "take-outcome-unknown".
        self._timed_out_tags: deque[bytes] = deque(maxlen=_TIMED_OUT_TAGS_MAX)

    @property
    def allows_hedged_takes(self) -> bool:
        return self._store.allows_hedged_takes

    def require_ready(self) -> None:
        self._store.require_ready()

    def partition_for_new_id(self) -> int | None:
        return self._store.partition_for_new_id()

    def batch[T, R](
        self,
        write: BatchWriteFunction[T, R],
        item: T,
        document_id: bytes | None,
        size_bytes: int,
        options: WriteOptions,
        deadline_s: float,
        done: ResultCallback[R],
    ) -> None:
        self._store.batch(write, item, document_id, size_bytes, options, deadline_s, done)

    async def create(
        self, records: Sequence[tuple[bytes, Record]], options: WriteOptions, deadline_s: float
    ) -> Sequence[WriteResultOrError]:
        if self._controls.fault == "unavailable":
            return [Unavailable(_UNAVAILABLE_MESSAGE) for _ in records]
        self._controls.secrets.update(filter(is_secret_id, (name for name, _ in records)))
        return await self._store.create(records, options, deadline_s)

    async def read(self, document_id: bytes, options: ReadOptions, deadline_s: float) -> ReadResult:
        _raise_if_unavailable(self._controls)
        return await self._store.read(document_id, options, deadline_s)

    def delete(
        self,
        document_id: bytes,
        record: Record,
        options: WriteOptions,
        deadline_s: float,
        done: ResultCallback[WriteResultOrError],
        wait: ClientWait | None = None,
    ) -> None:
        if self._controls.fault == "unavailable":
            done(Unavailable(_UNAVAILABLE_MESSAGE))
        else:
            self._store.delete(document_id, record, options, deadline_s, done, wait)

    def take(
        self,
        document_id: bytes,
        record: Record,
        deadline_s: float,
        done: ResultCallback[TakeResult | StoreError],
        wait: ClientWait | None = None,
        claim: bytes = b"",
    ) -> None:
        if self._controls.fault == "unavailable":
            done(Unavailable(_UNAVAILABLE_MESSAGE))
        else:
            done, claim = self._with_timeout_if_due(record, done, claim)
            self._store.take(document_id, record, deadline_s, done, wait, claim)

    def take_secret(
        self,
        document_id: bytes,
        home: Home,
        record: Record,
        deadline_s: float,
        done: ResultCallback[TakeResult | StoreError],
        wait: ClientWait | None = None,
        claim: bytes = b"",
    ) -> None:
        assert record.tombstone is not None
        ending = record.tombstone.ending
        if (error := self._error_for_secret(document_id)) is not None:
            done(error)
        elif document_id in self._controls.lost_secrets:
            done(TakeResult(None, None, acked=1, required=1, copies=1))
        else:
            # A withdrawal is retried, so it would meet this fault until its deadline.
            is_take = ending is not None and ending.cause is Cause.TAKEN
            if is_take:
                done, claim = self._with_timeout_if_due(record, done, claim)
            self._store.take_secret(document_id, home, record, deadline_s, done, wait, claim)

    def _with_timeout_if_due(
        self, record: Record, done: ResultCallback[TakeResult | StoreError], claim: bytes
    ) -> tuple[ResultCallback[TakeResult | StoreError], bytes]:
        """Return a take's callback and claim under the fault "take-outcome-unknown", if set."""
        if self._controls.fault != "take-outcome-unknown":
            return done, claim
        # A resent take would meet this fault until its deadline, so only its first arrival does.
        tags = [trace.tag for trace in decode_traces(record.traces)]
        if any(tag in self._timed_out_tags for tag in tags):
            # A successful repeat would hide the error that the test wants to see.
            return done, b""
        self._timed_out_tags += tags
        return partial(_report_timeout, done), claim

    async def secret_status(
        self, document_id: bytes, home: Home, deadline_s: float
    ) -> SecretStatus:
        if (error := self._error_for_secret(document_id)) is not None:
            raise error
        if document_id in self._controls.lost_secrets:
            return SecretStatus.UNKNOWN
        return await self._store.secret_status(document_id, home, deadline_s)

    def _error_for_secret(self, document_id: bytes) -> Unavailable | None:
        controls = self._controls
        if controls.fault == "unavailable":
            return Unavailable(_UNAVAILABLE_MESSAGE)
        is_stranded = (
            controls.fault == "home-unavailable"
            and document_id in controls.secrets_before_fault
            and document_id not in controls.lost_secrets
        )
        return HomeUnavailable(_HOME_MESSAGE) if is_stranded else None

    async def find_subject(self, query: SubjectQuery, deadline_s: float) -> SubjectCandidates:
        _raise_if_unavailable(self._controls)
        found = await self._store.find_subject(query, deadline_s)
        if self._controls.fault == "incomplete":
            return replace(found, coverage=bytes([Coverage.MAJORITY]))
        return found


def _report_timeout(done: ResultCallback[TakeResult | StoreError], _result: object) -> None:
    done(WriteTimeout(_TAKE_TIMEOUT_MESSAGE))


class FailingEraser:
    """A ``SubjectEraser`` that fails as ``controls.fault`` specifies."""

    def __init__(self, eraser: SubjectEraser, controls: Controls) -> None:
        self._eraser, self._controls = eraser, controls

    async def erase_subject(
        self, tenant: str, subject_hash: bytes, deadline_s: float, *, record_missing: bool = False
    ) -> SubjectErasure | None:
        _raise_if_unavailable(self._controls)
        erasure = await self._eraser.erase_subject(
            tenant, subject_hash, deadline_s, record_missing=record_missing
        )
        return self._as_reported(erasure)

    async def subject_erasure(
        self, tenant: str, erasure_id: bytes, deadline_s: float
    ) -> SubjectErasure | None:
        _raise_if_unavailable(self._controls)
        return self._as_reported(await self._eraser.subject_erasure(tenant, erasure_id, deadline_s))

    def _as_reported(self, erasure: SubjectErasure | None) -> SubjectErasure | None:
        if erasure is None or self._controls.fault != "incomplete":
            return erasure
        responding = erasure.node_count - 1
        return replace(
            erasure,
            dropped_node_count=responding,
            confirmed_node_count=min(erasure.confirmed_node_count, responding),
            remaining_count=None,
            is_backed_up=False,
        )
