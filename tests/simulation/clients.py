"""Sends requests to the machines of a cluster, and records each in the history.

A request runs as the production use case (``DocumentService`` or ``KeyService``) in the process
that gets it. Its client waits in the test's own process, so the result is known even if the machine
dies.
"""

import asyncio
from functools import partial

import msgspec
from msgspec.structs import replace

from docservice.consistency import Quorums, consistency_to_quorums, majority_if_safe
from docservice.creation import NewDocument, content_as_bytes
from docservice.operations.deletes import Deletion
from docservice.operations.keys import KeyNotFound, KeyService
from docservice.operations.takes import Taking
from docservice.outcomes import CreateSuccess, FoundDocument, TakeRepeated
from docservice.sessions.session import Session, SessionTokenCodec
from docservice.tenants import DEFAULT_TENANT
from kvnode.errors import StoreError, Unavailable, WriteTimeout
from kvnode.model.attributes import Attributes
from kvnode.model.repeats import tag_of_take
from kvnode.runtime.waits import ClientWait
from kvnode.runtime.work import await_callback_result
from kvnode.store import ReadOptions, WriteOptions, fit_quorum
from kvnode.topology.ids import id_from_idempotency_key
from kvnode.topology.settings import ReplicationSettings
from tests.simulation.checker.history import Kind, NoAnswer, Operation, Refused
from tests.simulation.labels import CLUSTER_ID, Labels, masked, tenant_of_key
from tests.simulation.machine import SECRET

TIMEOUT_S = 2.0
MAJORITY = 2
#: In place of a quorum: the request names no level.
SAFE = "safe"
#: How long after its deadline a client waits for an answer: deadlines are checked late, and clocks
#: drift.
PATIENCE_S = 0.5

_LEVELS = {1: "", 2: "quorum", 3: "all"}
_TOKENS = SessionTokenCodec(SECRET)


class SimSession:
    """The token of a client that sends one request after the other."""

    def __init__(self, number=1):
        self.number = number
        self._token = _TOKENS.write(Session())
        #: The answers while the token was carried along, oldest first.
        self.heard = []

    def begin(self, operation):
        operation.session, operation.heard_before = self.number, tuple(self.heard)
        return _TOKENS.read(self._token)

    def end(self, operation, seen):
        self._token = _TOKENS.write(seen)
        self.heard.append(operation)


class Clients:
    """All clients of a cluster.

    Args:
        loop: The world.
        machines: The machines that take requests, by name.
        on_success: Called at the moment when a client learns that its operation succeeded.
    """

    def __init__(self, loop, machines, on_success):
        self.loop = loop
        self.machines = machines
        #: The machines to which the load balancer sends the random clients.
        self.entrances = list(machines)
        self.history = []
        #: The ids of the keys that have had a request by key, and so may be reused.
        self.reused_ids = set()
        self.labels = Labels()
        #: Whether the quorums 1, 2 and 3 stand for "one", "quorum" and "all"
        #: (``Operation.is_by_level``).
        self.sends_levels = False
        #: Whether a read of a key's id looks in other regions, as over HTTP (``lookups``).
        self.looks_up_ids = False
        #: The tenants of the stored ids that clients know. The history has only stored ids.
        self._tenant_by_id = {}
        self._on_success = on_success

    def now_s(self):
        return self.loop.time()

    def tenant_of(self, document_id):
        return self._tenant_by_id.get(document_id, DEFAULT_TENANT)

    def _visible(self, document_id):
        return masked(document_id, self.tenant_of(document_id))

    def _new_document(self, content, ttl_s, key, home, **fields):
        text = content_as_bytes(content).decode()
        hashes, home = self.labels.of(text, key).subject_hashes, home or self.labels.home_of(text)
        attributes = Attributes(home=home)
        return NewDocument(content, ttl_s, key, attributes, subject_hashes=hashes, **fields)

    async def create(self, via, content, *, key=None, ttl_s=None, write=1, home=None, **how):
        """Create a document through a machine. ``how`` is passed on to ``_request``."""
        how.setdefault("is_unique", key is None)
        document_id = id_of_key(key) if key is not None else None
        new = self._new_document(content, ttl_s, key, home)

        async def call(documents, options, deadline_s, seen):
            return await await_callback_result(
                partial(documents.create, new, options, deadline_s, seen, dict)
            )

        return await self._request(call, Kind.CREATE, via, document_id, write, new, **how)

    async def read(self, via, document_id, *, read=1, **how):
        def call(documents, *how):
            return documents.read(self._visible(document_id), *how, by_id=self.looks_up_ids)

        return await self._request(call, Kind.READ, via, document_id, read, **how)

    async def delete(self, via, document_id, *, write=1, erase=False, **how):
        def call(documents, options, *how):
            nearest = ReadOptions(
                1, options.sloppy, options.quorum_in_each_region, is_safe=options.is_safe
            )
            quorums = Quorums(nearest, options)
            return documents.delete(
                Deletion(self._visible(document_id), quorums, *how, erase=erase, wait=wait)
            )

        wait = self.client_wait(via, how.get("timeout_s", TIMEOUT_S))
        return await self._request(call, Kind.DELETE, via, document_id, write, erases=erase, **how)

    async def take(self, via, document_id, *, repeatable=False, by_key=False, **how):
        """Take a document. That needs a majority of the owners in each region, or in its home."""

        def call(documents, _, *how):
            wanted = Taking(self._visible(document_id), *how, by_key=by_key, tag=tag, wait=wait)
            return documents.take(replace(wanted, is_repeatable=repeatable))

        tag, wait = _tag_in(how), self.client_wait(via, how.get("timeout_s", TIMEOUT_S))
        how |= {"sloppy": False, "each_region": True, "erases": True}
        return await self._request(call, Kind.TAKE, via, document_id, MAJORITY, **how)

    async def put(
        self, via, key, content, quorums, *, ttl_s=None, create_only=False, home=None, **how
    ):
        """Set a key, as ``PUT /objects/KEY`` and ``SET`` do, with that protocol's ``quorums``."""
        new = self._new_document(content.encode(), ttl_s, key, home, fail_if_key_exists=create_only)
        new = replace(new, request_nonce=how.get("nonce", ""))

        def call(keys, *how):
            return keys.put(new, quorums, *how, predecessor=predecessor)

        predecessor = how.get("predecessor", 0)
        options = quorums.create_only if create_only else quorums.write
        how["reuses_everywhere"] = options.reuses_key_in_each_region
        return await self._request_by_key(call, Kind.CREATE, via, key, options, new=new, **how)

    async def get(self, via, key, quorums, **how):
        def call(keys, *how):
            return keys.get(key, quorums, *how)

        return await self._request_by_key(call, Kind.READ, via, key, quorums.read, **how)

    async def delete_key(self, via, key, quorums, *, if_match=None, erase=False, **how):
        """Delete a key. With ``if_match``, only if it has that content."""

        def matches(create):
            return create is not None and create.content.decode() == if_match

        def call(keys, *how):
            return keys.delete(key, quorums, *how, if_match and matches, erase=erase, wait=wait)

        wait = self.client_wait(via, how.get("timeout_s", TIMEOUT_S))
        how |= {"erases": erase, "if_match": if_match}
        number, options = len(self.history), majority_if_safe(quorums.delete, 3)
        try:
            return await self._request_by_key(call, Kind.DELETE, via, key, options, **how)
        except KeyNotFound:
            # The read before the delete has decided this, so its level counts.
            self.history[number].options = replace(
                quorums.read, quorum=quorum_of_three(quorums.read)
            )
            raise

    async def take_key(self, via, key, *, repeatable=False, **how):
        if repeatable:
            # Only HTTP has such takes, and those do not go through ``KeyService``.
            self.reused_ids.add(id_of_key(key))
            self._tenant_by_id[id_of_key(key)] = tenant_of_key(key)
            return await self.take(
                via, id_of_key(key), repeatable=True, by_key=True, key=key, **how
            )

        def call(keys, *how):
            return keys.take(key, *how, tag=tag, wait=wait)

        tag, wait = _tag_in(how), self.client_wait(via, how.get("timeout_s", TIMEOUT_S))
        options = WriteOptions(MAJORITY, sloppy=False, quorum_in_each_region=True)
        return await self._request_by_key(call, Kind.TAKE, via, key, options, erases=True, **how)

    def client_wait(self, via, timeout_s):
        """Return the wait of a request that arrives now, and whose client stays to its deadline."""
        now_s = self.machines[via].clock.monotonic_with_suspend_s
        return ClientWait(now_s, now_s(), timeout_s, lambda: False)

    def requests(self):
        """Return the requests of all clients."""
        return self.history

    def disturb(self, name):
        """Mark all requests in flight at a machine as disturbed by a fault."""
        for operation in self.requests():
            if operation.answered_s is None and operation.via == name:
                operation.disturbed = True

    def _invoke(self, kind, via, options, timeout_s):
        now_s = self.loop.time()
        operation = Operation(len(self.history) + 1, kind, via, options, now_s, now_s + timeout_s)
        operation.is_by_level = self.sends_levels
        self.history.append(operation)
        return operation

    async def _request_by_key(self, call, kind, via, key, options, **how):
        def with_keys(documents, _, *rest):
            return call(KeyService(documents), *rest)

        self.reused_ids.add(id_of_key(key))
        how |= {"key": key, "sloppy": options.sloppy, "each_region": options.quorum_in_each_region}
        how["is_safe"] = options.is_safe
        return await self._request(
            with_keys, kind, via, id_of_key(key), quorum_of_three(options), **how
        )

    async def _request(
        self,
        call,
        kind,
        via,
        document_id,
        level,
        new=None,
        *,
        sloppy=True,
        each_region=False,
        timeout_s=TIMEOUT_S,
        session=None,
        erases=False,
        key=None,
        if_match=None,
        reuses_everywhere=False,
        nonce="",
        predecessor=0,
        is_unique=False,
        is_safe=False,
    ):
        """Send a request, and record it with its answer. Raises StoreError or NoAnswer."""
        options_of = ReadOptions if kind is Kind.READ else WriteOptions
        options = options_of(level, sloppy, each_region, is_safe=is_safe)
        if level == SAFE:
            options = _safe_options(kind, is_unique=is_unique)
        operation = self._invoke(kind, via, options, timeout_s)
        operation.document_id, operation.erases = document_id, erases
        operation.key, operation.by_key, operation.if_match = key, key is not None, if_match
        operation.reuses_everywhere, operation.nonce = reuses_everywhere, nonce
        operation.predecessor = predecessor
        if new is not None:
            operation.content, operation.key = content_as_bytes(new.content).decode(), new.key
            operation.ttl_s, operation.create_only = new.ttl_s, new.fail_if_key_exists
        if operation.key is not None:
            self._tenant_by_id[document_id] = tenant_of_key(operation.key)
        tenant = self.tenant_of(document_id)
        if document_id is None:
            tenant = self.labels.by_content[operation.content].tenant
        seen = session.begin(operation) if session is not None else Session()
        try:
            answer = await self._ask(operation, call, seen, tenant)
        except (StoreError, NoAnswer) as error:
            operation.answer = error
            if isinstance(error, TakeRepeated):
                operation.first_result = error
                operation.answer = Unavailable("it was told that another arrival has taken it")
            if session is not None and isinstance(error, StoreError):
                session.end(operation, seen)
            raise
        else:
            if session is not None:
                session.end(operation, seen)
            if isinstance(answer, CreateSuccess):
                operation.document_id = masked(answer.document_id, tenant)
                answer = msgspec.structs.replace(answer, document_id=operation.document_id)
                self._tenant_by_id[operation.document_id] = tenant
            if isinstance(answer, CreateSuccess) and any(
                answer.replayed or _has_created(twin, answer.stored_document, before=operation)
                for twin in operation.twins_among(self.history)
            ):
                operation.first_result = answer
                operation.answer = WriteTimeout("it got the result of another arrival")
                return answer
            if kind is Kind.TAKE and not self._is_first_win(operation, answer):
                operation.answer = WriteTimeout("it got the document of another arrival")
                return answer
            if reuses_everywhere and answer.stored_document.generation:
                operation.options = replace(options, sloppy=False, quorum_in_each_region=True)
            operation.answer = answer
            self._on_success(operation)
            return answer
        finally:
            operation.answered_s = self.loop.time()

    def _is_first_win(self, take, found):
        """Count the arrivals of a repeatable take as one call, from the first to the first win."""
        twins = take.twins_among(self.history)
        won = [twin.answer for twin in twins if isinstance(twin.answer, FoundDocument)]
        if any(each.stored_document == found.stored_document for each in won):
            # Without the mark, the checker reports two winners.
            return not (found.is_repeat or any(each.is_repeat for each in won))
        if found.is_repeat:
            take.invoked_s = min(op.invoked_s for op in (take, *twins))
        return True

    async def _ask(self, operation, call, seen, tenant):
        return await self.serve(operation, call, seen, tenant)

    async def serve(self, operation, call, seen, tenant):
        """Run a request in its machine's process, and return the result. Raises NoAnswer."""
        machine = self.machines[operation.via]
        if machine.documents is None or machine.process.dead:
            raise Refused(f"{operation.via} does not listen")
        operation.disturbed = not machine.process.running
        timeout_s = operation.deadline_s - operation.invoked_s
        deadline_s = machine.clock.monotonic_s() + timeout_s
        process, documents = machine.process, machine.documents.for_tenant(tenant)
        options = operation.options
        if operation.is_by_level:
            # As from a document service that has never learned of more than one copy.
            options = msgspec.structs.replace(options, quorum=1, level=_LEVELS[options.quorum])

        async def serve_after_pause():
            # As in the listeners, only the client's wait knows how long the request has waited.
            return await call(documents, options, machine.clock.monotonic_s() + timeout_s, seen)

        has_wait = operation.kind in (Kind.TAKE, Kind.DELETE)
        is_late = has_wait and not process.running
        serving = serve_after_pause() if is_late else call(documents, options, deadline_s, seen)
        task = self.loop.spawn(process, serving)
        await asyncio.wait(
            [task, machine.gone],
            timeout=timeout_s + PATIENCE_S,
            return_when=asyncio.FIRST_COMPLETED,
        )
        if task.done():
            return task.result()
        if process.dead:
            # The process may also have ended by itself, because its disk failed.
            operation.disturbed = True
        task.add_done_callback(ignore_late_answer)
        raise NoAnswer(f"{operation.via} did not answer")


def _safe_options(kind, *, is_unique):
    """Return the options that the document API gives a request without a level."""
    quorums = consistency_to_quorums(ReplicationSettings())
    if kind is Kind.READ:
        return quorums.read
    return quorums.write if is_unique else majority_if_safe(quorums.write, 3)


def _has_created(put, create, *, before):
    """Whether an earlier put has created a document. Within one clock tick, no replay is marked."""
    if not (isinstance(put.answer, CreateSuccess) and before.follows(put)):
        return False
    own = put.answer.stored_document
    return (own.generation, own.created_at_ms) == (create.generation, create.created_at_ms)


def _tag_in(how):
    return tag_of_take(how["nonce"]) if how.get("nonce") else b""


def quorum_of_three(options):
    """Return the quorum that the options have at a replication factor of three."""
    return fit_quorum(options, 3).quorum


def id_of_key(key):
    """Return the id under which a key's document is stored."""
    tenant = tenant_of_key(key)
    return masked(id_from_idempotency_key(bytes.fromhex(CLUSTER_ID), tenant, key), tenant)


def ignore_late_answer(task):
    """Ignore an answer that arrives after its client has left."""
    if not task.cancelled():
        task.exception()
