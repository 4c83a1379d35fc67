"""Document stores for tests of the layers above the store."""

from functools import partial

from msgspec.structs import replace

from docservice.standin import server as standin
from kvnode.errors import StoreError
from kvnode.runtime.work import await_callback_result, start_and_report
from kvnode.store import WriteOptions


class MemoryStore(standin.MemoryStore):
    """An in-memory store that tests can block, break and inspect.

    Tests read ``records`` and ``writes``, and set ``failure`` and ``gate``.
    """

    def __init__(self, *, copies=3, partition=None):
        super().__init__(copies=copies)
        self.partition = partition
        #: Calls that changed something, or might have: (operation, id, deadline_s).
        self.writes = []
        #: Raised by every call, after it was counted.
        self.failure = None
        #: Every call waits for this event.
        self.gate = None
        #: How many reads, deletes and documents to create have reached the gate.
        self.arrived = 0
        #: How many more replicas respond than required, and how many of them store a write as a
        #: hint.
        self.more = self.hints = 0
        #: The options of the last call.
        self.asked = None
        #: Whether a node may have writes that no replica has, so that none counts as lost.
        self.may_be_hinted = False

    def delay_all_writes(self):
        """Act as if only hints had the records, and were not delivered."""
        self.records.clear()
        self.may_be_hinted = True

    async def find_subject(self, query, deadline_s):
        candidates = await super().find_subject(query, deadline_s)
        return replace(candidates, may_be_hinted=self.may_be_hinted)

    def partition_for_new_id(self):
        """Choose a partition for a new id."""
        return self.partition

    async def create(self, records, options, deadline_s):
        assert len(dict(records)) == len(records)
        for document_id, _ in records:
            assert options.has_idempotency_key or document_id not in self.records
            self.writes.append(("create", document_id, deadline_s))
        try:
            await self._reached(options, len(records))
        except StoreError as error:
            return [error] * len(records)
        return await super().create(records, options, deadline_s)

    async def read(self, document_id, options, deadline_s):
        await self._reached(options)
        fetched = await super().read(document_id, options, deadline_s)
        return replace(fetched, response_count=fetched.response_count + self.more)

    def delete(self, document_id, record, options, deadline_s, done, wait=None):
        assert record.create is None
        self.writes.append(("delete", document_id, deadline_s))
        delete = partial(super().delete, document_id, record, options, deadline_s)
        start_and_report(self._after_gate(options, delete, wait), done)

    def take(self, document_id, record, deadline_s, done, wait=None, claim=b""):
        self.writes.append(("take", document_id, deadline_s))
        options = WriteOptions(self.copies // 2 + 1, sloppy=False, quorum_in_each_region=True)
        take = partial(super().take, document_id, record, deadline_s, claim=claim)
        start_and_report(self._after_gate(options, take, wait), done)

    async def _after_gate(self, options, call, wait):
        await self._reached(options)
        if wait is not None:
            wait.require_waiting()
        return await await_callback_result(call)

    def _merge(self, document_id, record, options):
        stored = super()._merge(document_id, record, options)
        return replace(stored, acked=stored.acked + self.more, hints=self.hints)

    async def _reached(self, options, count=1):
        assert 1 <= options.quorum <= self.copies
        self.asked = options
        self.arrived += count
        if self.gate is not None:
            await self.gate.wait()
        if self.failure is not None:
            raise self.failure
