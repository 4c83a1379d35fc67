"""The kinds of requests, and ``Requests``, which sends them to the real document service."""

import asyncio
from enum import Enum, auto
from functools import cache, partial
from typing import NamedTuple

from msgspec.structs import replace

from docservice.consistency import (
    DEFAULT_CONSISTENCY,
    Quorums,
    consistency_to_quorums,
    majority_if_safe,
)
from docservice.creation import NewDocument
from docservice.operations.deletes import Deletion
from docservice.operations.documents import DocumentService
from docservice.operations.keys import KeyNotFound, KeyService, object_quorums
from docservice.sessions.session import Session
from kvnode.errors import IdempotencyKeyDeleted, StoreError
from kvnode.key_rules import predecessor_in
from kvnode.model.attributes import Attributes
from kvnode.runtime.work import await_callback_result
from kvnode.store import ReadOptions, WriteOptions
from tests.model.replays import plan_replay
from tests.model.replicas import ID, KEY, SUBJECT, Node, encode
from tests.model.store import ENTROPY, ModelStore
from tests.model.timeline import AHEAD_MS, TTL_MS, Clock
from tests.support.handcranked import HandCrankedLoop

_DEADLINE_S = 2.0
_READ_ONE, _WRITE_ONE = ReadOptions(1, sloppy=True), WriteOptions(1, sloppy=True)
_REGIONAL_LEVEL = DEFAULT_CONSISTENCY._replace(consistency="quorum")
_LEVEL_ONE = DEFAULT_CONSISTENCY._replace(consistency="one")


class Action(Enum):
    PUT = auto()
    #: A create with a key on ``/documents``, which never reuses the key.
    CREATE = auto()
    #: The first request arrives again, as such a create.
    RESEND = auto()
    DELETE = auto()
    #: A delete that is limited to the document which its client has set.
    RELEASE = auto()
    TAKE = auto()
    READ = auto()
    #: An erasure of the subject. The order reaches each replica later.
    ERASE = auto()
    #: The first read of an old receipt's replay, and the rest of that replay (``replays``).
    START_REPLAY = auto()
    FINISH_REPLAY = auto()


class TakePath(Enum):
    """The path on which a take starts. The model tries both for every take."""

    FAST = "fast path"
    ORDINARY = "ordinary path"


class Reach(Enum):
    """The replicas that respond to a request's coordinator."""

    NONE = auto()
    ITSELF = auto()
    #: A majority in its own region.
    REGION = auto()
    #: A majority in every region.
    EVERYWHERE = auto()


class Kind(NamedTuple):
    """A request, with the faults that it meets."""

    name: str
    action: Action
    reach: Reach
    #: Whether it has chosen W=1. Any other write needs a majority.
    is_weak: bool = False
    #: Whether the coordinator is cut off after it has read, and before it writes.
    loses_writes: bool = False
    #: Whether a clock that is far ahead dates its document.
    is_misdated: bool = False
    #: Whether the cluster's default level is "one", so that a put elects only a reuse everywhere.
    has_default_of_one: bool = False
    #: Whether a put that meets a deleted key is sent again with its predecessor.
    reuses_deleted: bool = False

    @property
    def is_safe(self):
        """Whether it has the safe level."""
        return not (self.is_weak or self.has_default_of_one or self == REGIONAL_PUT)


PUT = Kind("put", Action.PUT, Reach.EVERYWHERE)
REUSING_PUT = PUT._replace(name="put that reuses a deleted key", reuses_deleted=True)
PUT_AT_ONE = PUT._replace(name="put with a default level of one", has_default_of_one=True)
#: Only for one region, because creates of one key may conflict between regions.
CREATE = Kind("create", Action.CREATE, Reach.EVERYWHERE)
REGIONAL_PUT = Kind("put at a regional level", Action.PUT, Reach.REGION)
WEAK_CREATE = Kind("create at W=1", Action.CREATE, Reach.ITSELF, is_weak=True)
MISDATED_CREATE = WEAK_CREATE._replace(name="create by a fast clock", is_misdated=True)
RESEND = Kind("resent create", Action.RESEND, Reach.ITSELF, is_weak=True)
DELETE = Kind("delete", Action.DELETE, Reach.REGION)
FAILING_DELETE = DELETE._replace(name="delete that loses its peers", loses_writes=True)
WEAK_DELETE = Kind("delete on one replica", Action.DELETE, Reach.ITSELF, is_weak=True)
UNREAD_DELETE = Kind("delete on no replica", Action.DELETE, Reach.NONE, is_weak=True)
RELEASE = Kind("delete of one generation", Action.RELEASE, Reach.REGION)
WEAK_RELEASE = Kind("delete of one generation at W=1", Action.RELEASE, Reach.ITSELF, is_weak=True)
TAKE = Kind("take", Action.TAKE, Reach.EVERYWHERE)
FAILING_TAKE = TAKE._replace(name="take that loses its peers", loses_writes=True)
HOME_TAKE = Kind("take in one region", Action.TAKE, Reach.REGION)
ERASE = Kind("erasure of the subject", Action.ERASE, Reach.NONE)
START_REPLAY = Kind("a replay reads the key", Action.START_REPLAY, Reach.EVERYWHERE)
FINISH_REPLAY = Kind("the replay finishes", Action.FINISH_REPLAY, Reach.EVERYWHERE)
#: These only observe a state (``checks``).
LONE_TAKE = Kind("take on one replica", Action.TAKE, Reach.ITSELF)
WEAK_PUT = Kind("put at level one", Action.PUT, Reach.REGION, is_weak=True)
READ = Kind("read", Action.READ, Reach.REGION)
WEAK_READ = READ._replace(name="read at level one", is_weak=True)


class Value(NamedTuple):
    """What a client wants to store."""

    name: str
    has_ttl: bool


class Result(Enum):
    SUCCESS = "success"
    NO_VALUE = "the key has no value"
    REJECTED = "rejected"
    UNKNOWN = "unknown outcome"


class Outcome(NamedTuple):
    result: Result
    #: The cells afterwards, in the order of the request's view.
    cells: tuple
    #: The row that the request has written, if any.
    written: bytes | None
    #: The ``Create`` that the client has stored or received, if any.
    document: object = None


class Requests:
    """Runs requests on cells."""

    def __init__(self, replicas, home):
        self._replicas, self._attributes = replicas, Attributes(home=home)
        settings, self._clock = replicas.settings, Clock()
        self._names = [node.id for node in settings.node]
        self._store = store = ModelStore(settings, replicas.clock)
        self._documents = DocumentService(
            store, settings, clock=self._clock, entropy=ENTROPY, region="", local_replica=store
        )
        self._keys = KeyService(self._documents)
        self._default = object_quorums(settings)
        self._safe = consistency_to_quorums(settings.replication)
        at_one = replace(settings.replication, default_level="one")
        self._default_of_one = object_quorums(replace(settings, replication=at_one))
        self._regional = object_quorums(settings, _REGIONAL_LEVEL)
        self._weak = object_quorums(settings, _LEVEL_ONE)
        self.run = cache(self.run)

    def run(self, kind, argument, view, via, now_ms):
        """Return the ``Outcome`` of a request.

        Args:
            argument: The ``Value`` to store, the ``Create`` to which a delete is limited, the
                ``TakePath``, or a replay's ``FirstRead``.
            view: Each replica's cell, or None if the coordinator can't reach it.
            via: The coordinator's position in the view.
        """
        replicas, loop = self._replicas, _Loop()
        self._clock.loop = replicas.clock.loop = loop
        self._clock.at_ms = now_ms + AHEAD_MS * kind.is_misdated
        # The coordinator is the nearest replica.
        positions = sorted((at for at, cell in enumerate(view) if cell is not None), key=via.__ne__)
        loaded = {self._names[at]: replicas.load(view[at], now_ms, at) for at in positions}
        local = loaded.get(self._names[via]) or replicas.load(replicas.cell(None, Node()), now_ms)
        self._store.connect(
            self._names[via],
            local,
            loaded,
            loses_writes=kind.loses_writes,
            is_batched=argument is TakePath.FAST,
        )
        rows = [view[at].row for at in positions]
        is_replay = kind.action is Action.FINISH_REPLAY
        request = self._replay(argument, rows) if is_replay else self._send(kind, argument)
        result, document = loop.run(request)
        cells = tuple(
            None if cell is None else replicas.cell(loaded[name].records.row, cell.node)
            for name, cell in zip(self._names, view, strict=True)
        )
        *repeated, written = map(encode, self._store.written) if self._store.written else [None]
        assert all(row in rows for row in repeated), "the request has written two new records"
        return Outcome(result, cells, written, document)

    async def _replay(self, first, rows):
        for pair in await plan_replay(self._replicas.settings, self._clock, first, rows):
            await await_callback_result(partial(self._store.delete, *pair, _WRITE_ONE, _DEADLINE_S))
        return Result.SUCCESS, None

    async def _send(self, kind, argument):
        try:
            answer = await self._call(kind, argument)
        except KeyNotFound:
            return Result.NO_VALUE, None
        except StoreError as error:
            return Result.REJECTED if error.outcome == "not_applied" else Result.UNKNOWN, None
        return Result.SUCCESS, getattr(answer, "stored_document", None)

    def _call(self, kind, argument):
        how = _DEADLINE_S, Session()
        match kind.action:
            case Action.PUT if kind.reuses_deleted:
                return self._put_reusing(self._new_document(argument))
            case Action.PUT if kind.is_weak:
                return self._keys.put(self._new_document(argument), self._weak, *how)
            case Action.PUT if kind.has_default_of_one:
                return self._keys.put(self._new_document(argument), self._default_of_one, *how)
            case Action.PUT:
                quorums = self._regional if kind.reach is Reach.REGION else self._default
                return self._keys.put(self._new_document(argument), quorums, *how)
            case Action.CREATE | Action.RESEND:
                new = self._new_document(argument)
                elected = majority_if_safe(self._safe.write, self._documents.copies)
                options = _WRITE_ONE if kind.is_weak else elected
                create = partial(self._documents.create, new, options, *how, dict)
                return await_callback_result(create)
            case Action.DELETE | Action.RELEASE:
                quorums = Quorums(_READ_ONE, _WRITE_ONE) if kind.is_weak else self._safe
                wanted = Deletion(ID, quorums, *how)
                if kind.action is Action.RELEASE:
                    wanted = replace(
                        wanted, generation=argument.generation, created_at_ms=argument.created_at_ms
                    )
                return self._documents.delete(wanted)
            case Action.TAKE:
                return self._keys.take(KEY, *how)
        return self._keys.get(KEY, self._weak if kind.is_weak else self._default, *how)

    async def _put_reusing(self, new):
        put = partial(self._keys.put, new, self._default, _DEADLINE_S, Session())
        try:
            return await put()
        except IdempotencyKeyDeleted as deleted:
            return await put(predecessor=predecessor_in(deleted))

    def _new_document(self, value):
        ttl_s = TTL_MS // 1000 if value.has_ttl else None
        return NewDocument(value.name, ttl_s, KEY, self._attributes, subject_hashes=(SUBJECT,))


class _Loop(HandCrankedLoop):
    """An event loop for one request. Its order of callbacks is fixed, and it starts at no cost."""

    def create_task(self, coroutine):
        return asyncio.Task(coroutine, loop=self)

    def run(self, coroutine):
        asyncio._set_running_loop(self)
        try:
            task = self.create_task(coroutine)
            while not task.done():
                assert self.run_one(), "the request waits for something that never happens"
            return task.result()
        finally:
            asyncio._set_running_loop(None)
