"""Programs that use the Python client over HTTP while faults are injected.

Rules
-----
1. The client is the shipped one, with its retries, deadlines, keys and bulk calls. Only its
   connections are simulated, and its randomness comes from the seed.
2. Each document of a call is an operation of the history. The client does not tell which node has
   answered, or how many replicas. So an operation belongs to the machine of the test, and counts
   as many replicas as its level requires; of a sloppy write, none.
3. A program's connections fail as well: they are reset, break off or are cut for a while.
4. One create makes one document, however often the client has repeated it.
"""

import asyncio
import hashlib
from uuid import UUID

import pytest

from docservice.client import AsyncClient, How, NewDocument, SteleError, errors, transport, wire
from docservice.client.model import CreatedDocument, Document
from docservice.outcomes import CreateSuccess, DocumentDeleted, DocumentNotFound, FoundDocument
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused, Unavailable, WriteTimeout
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record
from kvnode.store import ReadOptions, ReadResult, WriteOptions, WriteResult
from kvnode.topology.ids import DocumentId, creation_time_ms, format_document_id
from tests.simulation.checker.checks import Violation
from tests.simulation.checker.history import Kind, Operation
from tests.simulation.clients import MAJORITY, id_of_key
from tests.simulation.loop import TEST
from tests.simulation.plan import Trouble
from tests.simulation.ports import START_MS

_PROGRAMS = 2
#: No simulation lasts this long.
_FAR_FUTURE_MS = 10**8
_THINK_S = (0.0, 0.3)
_DEADLINES_S = (0.5, 3.0)
_BULK_MAX = 7
_KNOWN_MAX = 30
_LEVELS = {"one": 1, "quorum": 2, "all": 3}
_MIX = {Kind.CREATE: 4, Kind.READ: 3, Kind.DELETE: 1, Kind.TAKE: 1}
#: How many creates at a strong level have a key that others use, and how long it is used.
_KEYED = 0.3
_KEY_LASTS_S = 4.0
#: The prefix of the contents of all other creates.
_ONCE = "of a program,"
_QUIET_S = (0.05, 1.5)
_CUT_S = (0.1, 2.0)


class _Transport(transport.HttpTransport):
    """Opens connections to machines of the simulated network, by their names."""

    async def _open_connection(self, server, _deadline_s):
        connect = self._loop.create_connection
        return (await connect(transport._Connection, server.host, server.port))[1]


class Programs(Trouble):
    """Programs that call the client until they are told to stop. Nodes must serve HTTP."""

    stream = "programs"

    def __init__(self, cluster):
        super().__init__(cluster)
        self._contents = 0
        #: How often clients have repeated requests.
        self.retry_count = 0

    async def run(self):
        self._stopped = False
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(wire, "token_hex", lambda size: self._chance.randbytes(size).hex())
            await asyncio.gather(self._trouble(), *(self._program() for _ in range(_PROGRAMS)))
        self._cluster.watch.violations += self._doubled()

    def client(self, deadline_s, names=None, **options):
        """Return a client of some or all nodes, whose requests are determined by the seed."""
        nodes = [self._cluster.nodes[name].own for name in names or self._cluster.nodes]
        urls = [f"http://{node.host}:{node.http_port}" for node in nodes]
        client = AsyncClient(urls, deadline_s=deadline_s, **options)
        client._create_transport = lambda: _Transport(4)
        client._random.seed(self._chance.random())
        return client

    async def _program(self):
        while not self._stopped:
            deadline_s = self._chance.choice(_DEADLINES_S)
            async with self.client(deadline_s) as client:
                for _ in range(self._chance.randint(1, 20)):
                    if self._stopped:
                        break
                    await self._call(client, deadline_s)
                    await asyncio.sleep(self._chance.uniform(*_THINK_S))
            self.retry_count += client.retry_count

    async def _trouble(self):
        """Disturb the programs' own connections."""
        chance, network = self._chance, self._cluster.loop.network
        while not self._stopped:
            await asyncio.sleep(chance.uniform(*_QUIET_S))
            name = chance.choice(list(self._cluster.nodes))
            what = chance.choice(["reset", "break off", "cut"])
            self._cluster.note(f"{what} {name} for programs")
            if what == "reset":
                network.reset(TEST, name)
            elif what == "break off":
                network.break_off(TEST, name)
            else:
                link = chance.choice([(TEST, name), (name, TEST)])
                network.cut(*link)
                await asyncio.sleep(chance.uniform(*_CUT_S))
                network.heal(*link)

    async def _call(self, client, deadline_s):
        """Create, read, delete or take one document, or except for takes several in bulk."""
        chance = self._chance
        (what,) = chance.choices(list(_MIX), list(_MIX.values()))
        level = chance.choice(list(_LEVELS))
        how = How(level, sloppy=chance.random() < 0.5)
        in_bulk = chance.random() < 0.5 and what is not Kind.TAKE
        count = chance.randint(1, _BULK_MAX) if in_bulk else 1
        if what is Kind.CREATE:
            documents = [self._new(keyed=level != "one") for _ in range(count)]
            operations = [self._invoke(what, how, deadline_s) for _ in documents]
            for operation, document in zip(operations, documents, strict=True):
                operation.content, operation.key = document.content, document.key
                if document.key is not None:
                    operation.document_id = id_of_key(document.key)
            results = await _created(client, documents, how, in_bulk=in_bulk)
        else:
            ids = self._known(count)
            operations = [self._invoke(what, how, deadline_s) for _ in ids]
            for operation, document_id in zip(operations, ids, strict=True):
                operation.document_id = document_id
            results = await _asked(client, what, ids, how, in_bulk=in_bulk)
        self._end(operations, results)

    def _new(self, *, keyed):
        """Return a unique document, or one of two bodies under a key shared with other programs."""
        chance = self._chance
        if keyed and chance.random() < _KEYED:
            key = f"of programs {int(self._cluster.now_s() / _KEY_LASTS_S)}.{chance.randrange(2)}"
            return NewDocument(f"{key}, body {chance.randrange(2)}", key=key)
        self._contents += 1
        return NewDocument(f"{_ONCE} {self._contents}")

    def _known(self, count):
        history, reused = self._cluster.history, self._cluster.reused_ids
        recent = [op for op in history[-_KNOWN_MAX:] if op.document_id not in reused]
        known = list(dict.fromkeys(op.document_id for op in recent if op.document_id is not None))
        known = known or [id_of_key("never used")]
        return self._chance.sample(known, min(count, len(known)))

    def _invoke(self, kind, how, deadline_s):
        level = _LEVELS[how.consistency or "one"]
        options_of = ReadOptions if kind is Kind.READ else WriteOptions
        options, now_s = options_of(level, sloppy=bool(how.sloppy)), self._cluster.now_s()
        if kind is Kind.TAKE:
            options = WriteOptions(MAJORITY, sloppy=False, quorum_in_each_region=True)
        number = len(self._cluster.history) + 1
        operation = Operation(
            number, kind, TEST, options, now_s, now_s + deadline_s, may_be_retried=True
        )
        operation.erases, operation.is_by_level = kind is Kind.TAKE, self._cluster.sends_levels
        self._cluster.history.append(operation)
        return operation

    def _end(self, operations, results):
        copies = self._cluster.settings.replication.copies
        for operation, result in zip(operations, results, strict=True):
            operation.answered_s = self._cluster.now_s()
            operation.answer = _answer(operation, result, copies)
            if operation.won:
                operation.answer = self._with_stored_document(operation)
            if isinstance(result, CreatedDocument):
                document_id = DocumentId(UUID(result.id).bytes)
                assert operation.document_id in (None, document_id)
                operation.document_id = document_id
            if operation.acknowledged:
                self._cluster.watch.acknowledged(operation)

    def _with_stored_document(self, take):
        """Return a take's result with the fields that HTTP omits, which the checks of keys need."""
        shown = take.answer.stored_document
        stored = self._cluster.watch.stored_s[take.document_id]
        create = next(
            part
            for part in stored
            if isinstance(part, Create)
            and (part.content, part.created_at_ms) == (shown.content, shown.created_at_ms)
        )
        return FoundDocument(create, take.answer.read_result)

    def _doubled(self):
        """Creates that have made more than one document; see rule 4."""
        return [
            Violation("I9", f"{content!r} was created twice", next(iter(ids)))
            for content, ids in self._cluster.watch.ids_of.items()
            if content.startswith(_ONCE.encode()) and len(ids) > 1
        ]


async def _created(client, documents, how, *, in_bulk):
    if in_bulk:
        # Start all requests at once, because each gets the whole deadline.
        return await client.create_many(documents, how=how, concurrency=_BULK_MAX)
    (document,) = documents
    return [await _result(client.create(document.content, key=document.key, how=how))]


async def _asked(client, what, ids, how, *, in_bulk):
    texts = [format_document_id(document_id) for document_id in ids]
    if what is Kind.TAKE:
        return [await _result(client.take(texts[0]))]
    if in_bulk:
        many = client.get_many if what is Kind.READ else client.delete_many
        return await many(texts, how=how, concurrency=_BULK_MAX)
    one = client.get if what is Kind.READ else client.delete
    return [await _result(one(texts[0], how=how))]


async def _result(call):
    try:
        return await call
    except SteleError as error:
        return error


def _answer(operation, result, copies):
    """Convert a client's result to the response that the history records; see rule 2."""
    required = {1: 1, MAJORITY: copies // 2 + 1, 3: copies}[operation.options.quorum]
    hints = required if operation.options.sloppy else 0
    if isinstance(result, SteleError):
        return _refusal(operation, result)
    if isinstance(result, Document):
        record = Record(_create_of(result, result.content))
        return FoundDocument(record.create, ReadResult(record, required, required, copies))
    if isinstance(result, CreatedDocument):
        create = _create_of(result, operation.content or "")
        stored = WriteResult(Record(create), required, required, copies, hints)
        return CreateSuccess(DocumentId(UUID(result.id).bytes), create, stored, result.replayed)
    # The client does not show that no tombstone is stored for an id from the far future.
    is_made_up = creation_time_ms(operation.document_id) > START_MS + _FAR_FUTURE_MS
    return WriteResult(
        Record(), 0 if is_made_up else required, required, copies, 0 if is_made_up else hints
    )


def _create_of(document, content):
    checksum = hashlib.sha256(content.encode()).digest()
    assert document.checksum == checksum.hex()
    expires_at_ms = NEVER_EXPIRES_MS if document.delete_at is None else _ms(document.delete_at)
    return Create(content.encode(), _ms(document.created_at), expires_at_ms, checksum)


def _refusal(operation, error):
    problem = error.problem if isinstance(error, errors.ProblemError) else None
    acks = {
        "acked": (problem and problem.acks) or 0,
        "required": (problem and problem.required) or 0,
    }
    if operation.kind in (Kind.CREATE, Kind.TAKE) and error.outcome != "not_applied":
        # A retry may have lost the key to the first attempt's document.
        return WriteTimeout(str(error), **acks)
    if isinstance(error, errors.NotFound):
        return DocumentNotFound(**acks)
    if isinstance(error, errors.Deleted):
        gone = DocumentDeleted(**acks)
        return IdempotencyKeyDeleted(str(error)) if operation.kind is Kind.CREATE else gone
    if isinstance(error, errors.KeyReused):
        return IdempotencyKeyReused(str(error))
    assert error.is_transient, f"{operation}: {error!r}"
    kind = Unavailable if error.outcome == "not_applied" else WriteTimeout
    return kind(str(error), **acks)


def _ms(at):
    return round(at.timestamp() * 1000)
