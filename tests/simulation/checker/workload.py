"""Random requests of several clients at once.

Rules
-----
1. Clients do nothing to help the cluster. They use any machine and any level, repeat keys with the
   same and with other bodies, and read and delete ids whose create was never answered.
2. A key is used either in the strong mode or in the weak mode, because their guarantees differ.
3. Every content belongs to one create without a key, or to one body of one key.
4. Only ``KeyClients`` reuse keys. Other clients avoid those keys, and revisit their own documents.
5. Most puts and takes have a nonce, and some of those arrive twice (``_send_and_maybe_resend``).
   With the feature "safe", those takes are repeatable, as the clients' are.
6. With that feature, most puts that meet a deleted key are sent again with their predecessor.
"""

import asyncio
import contextlib
from functools import partial
from itertools import count
from math import inf

import msgspec

from docservice.consistency import DEFAULT_CONSISTENCY
from docservice.operations.keys import object_quorums, redis_quorums
from docservice.outcomes import DocumentDeleted, DocumentNotFound
from kvnode.errors import IdempotencyKeyDeleted, StoreError
from kvnode.key_rules import predecessor_in
from kvnode.topology.ids import DocumentId, is_secret_id
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import SAFE, SimSession, id_of_key, quorum_of_three
from tests.simulation.plan import Trouble
from tests.support.levels import quorums_at_level_one

#: How long a key is used. This is less than the tombstone retention, which frees the key again.
_KEY_LASTS_S = 4.0
_BODIES = 2
_KNOWN_MAX = 40
#: Relative frequencies. "ending" creates have a time to live, "revisit" reads any id ever heard of.
MIX = {"create": 6, "strong": 2, "race": 2, "weak": 2, "read": 9, "delete": 2, "stranger": 1}
MIX |= {"erase": 0.5, "takers": 1}
SHORT_LIVES = {**MIX, "create": 4, "ending": 3, "delete": 5, "revisit": 4}
_LIVES_S = [2, 4, 8, 16, 1000]
_QUORUM = 2
#: How many takes race for a document, and how much later than the first each one may start.
_TAKERS = 3
_TAKERS_LATE_S = (0.0, 0.002, 0.05, 1.0)
#: Keys of each mode that are in use at the same time.
_KEYS = 2
#: The pause between two requests of a client.
_PAUSE_S = (0.0, 0.25)
_TIMEOUTS_S = (0.3, 1.0, 2.0)
#: How often a put or a take has no nonce, is sent once, or is resent.
_SENDINGS = {"no nonce": 3, "once": 4, "resent at once": 1, "resent later": 2}


def level_in(cluster, level=1):
    """Return a client's quorum, or SAFE in a history whose clients name no level."""
    return SAFE if "safe" in cluster.features else level


def default_quorums_in(cluster, via):
    """Return the quorums of ``/objects``. Without the feature "safe", the default level is one."""
    quorums_of = object_quorums if "safe" in cluster.features else quorums_at_level_one
    return quorums_of(cluster.machines[via].settings_in_effect)


async def _send_and_maybe_resend(cluster, chance, send, *, session=None, meanwhile=None, **how):
    """Send a put or a take as a browser may, and return whether its first arrival succeeded.

    Args:
        send: Sends the request, given a machine and the options.
        meanwhile: Sends other requests before a later repeat.
    """
    (sending,) = chance.choices(list(_SENDINGS), list(_SENDINGS.values()))
    how["nonce"] = "" if sending == "no nonce" else f"nonce {chance.getrandbits(48):x}"
    via = how.pop("via")
    is_take = getattr(send, "func", None) in (cluster.take, cluster.take_key)
    if is_take and how["nonce"] and "safe" in cluster.features:
        how["repeatable"] = True
        sending = chance.choice(("once", "resent at once", "resent later"))

    async def resend():
        await asyncio.sleep(chance.uniform(0.0, chance.choice(_TAKERS_LATE_S[:-1])))
        await _succeeds(send(chance.choice(cluster.entrances), **how))

    if sending == "resent at once":
        return (await asyncio.gather(_succeeds(send(via, **how)), resend()))[0]
    has_succeeded = await _succeeds(send(via, session=session, **how))
    if sending == "resent later":
        if meanwhile is not None:
            await meanwhile()
        await resend()
    return has_succeeded


class Workload(Trouble):
    """Clients that send requests until they are told to stop.

    Args:
        mix: The kinds of requests, and how often each is sent.
    """

    stream = "workload"
    #: Clients at work at the same time.
    clients = 4
    #: Whether all requests use ``each_quorum``. They then have their own contents and keys.
    everywhere = False

    def __init__(self, cluster, mix=MIX):
        super().__init__(cluster)
        self._mix = mix
        self._contents = 0

    def vary(self):
        self._mix = self._reweighted(self._mix, "create", "ending", "read", "delete")
        self.clients = min(self.clients, self._chance.randint(1, 2))

    async def run(self):
        await asyncio.gather(*(self._client() for _ in range(self.clients)))

    async def _client(self):
        kinds, weights = list(self._mix), list(self._mix.values())
        while not self._stopped:
            (kind,) = self._chance.choices(kinds, weights)
            if kind == "race":
                await asyncio.gather(self._request("strong"), self._request("strong"))
            elif kind in ("takers", "late takers"):
                document_id = self._known(_KNOWN_MAX if kind == "takers" else 0)
                await asyncio.gather(*(self._take(document_id) for _ in range(_TAKERS)))
            else:
                await self._request(kind)
            await asyncio.sleep(self._chance.uniform(*_PAUSE_S))

    async def _request(self, kind):
        # The history has recorded the failure.
        with contextlib.suppress(StoreError, NoAnswer):
            await self._call(kind)

    async def _take(self, document_id):
        cluster, chance = self._cluster, self._chance
        via, timeout_s = chance.choice(cluster.entrances), chance.choice(_TIMEOUTS_S)
        await asyncio.sleep(chance.uniform(0.0, chance.choice(_TAKERS_LATE_S)))
        send = partial(cluster.take, document_id=document_id)
        await _send_and_maybe_resend(cluster, chance, send, via=via, timeout_s=timeout_s)

    async def _call(self, kind):
        cluster, chance = self._cluster, self._chance
        via = chance.choice(cluster.entrances)
        level, sloppy = chance.randint(1, 3), chance.random() < 0.6
        how, mark = {"sloppy": sloppy, "timeout_s": chance.choice(_TIMEOUTS_S)}, ""
        if self.everywhere:
            how |= {"sloppy": False, "each_region": True}
            level, mark = _QUORUM, " everywhere"
        else:
            level = level_in(cluster, level)
        match kind:
            case "create" | "ending":
                content = self._new_content(mark)
                ttl_s = chance.choice(_LIVES_S) if kind == "ending" else None
                await cluster.create(via, content, ttl_s=ttl_s, write=level, **how)
            case "strong" | "weak":
                era = int(cluster.now_s() / _KEY_LASTS_S)
                key = f"{kind} {era}.{chance.randrange(_KEYS)}"
                body = f"{key}, body {chance.randrange(_BODIES)}{mark}"
                if level == SAFE:
                    # A key that skips the election has only one body.
                    write, how["is_unique"] = SAFE, kind == "weak"
                    body = f"{key}, only body" if kind == "weak" else body
                else:
                    write = max(level, _QUORUM) if kind == "strong" else 1
                await cluster.create(
                    via, body, key=cluster.labels.key(key + mark), write=write, **how
                )
            case "delete" | "erase":
                await cluster.delete(via, self._known(), write=level, erase=kind == "erase", **how)
            case "read":
                await cluster.read(via, self._known(), read=level, **how)
            case "revisit":
                known = self._known(len(cluster.history))
                await cluster.read(via, known, read=level, **how)
            case "stranger":
                # A document's read rejects an id that has the shape of a secret's.
                if not is_secret_id(unknown := DocumentId(chance.randbytes(16))):
                    await cluster.read(via, unknown, read=level, **how)

    def _new_content(self, mark):
        self._contents += 1
        return f"document {self._contents}{mark}"

    def _known(self, among=_KNOWN_MAX):
        """An id that a client has learned from one of its recent requests, or for 0 from any."""
        return self._chance.choice(_ids_in(self._cluster.history[-among:], self._cluster))


class EachRegion(Workload):
    """A workload at level ``each_quorum``. It has one client, because these requests are slow."""

    stream = "each region"
    clients = 1
    everywhere = True

    def __init__(self, cluster):
        mix = {"create": 4, "strong": 2, "race": 3, "ending": 2, "read": 6, "delete": 3}
        super().__init__(cluster, mix)


class Takers(Workload):
    """A client that takes most documents, and tries again after a region may have been lost.

    It also takes keys, and at once sets them again through any machine.
    """

    stream = "takers"
    clients = 1

    def __init__(self, cluster):
        super().__init__(
            cluster, {"create": 4, "ending": 1, "takers": 3, "late takers": 3, "set again": 2}
        )

    def vary(self):
        """Keep the mix, because a second winner needs all of its kinds."""

    async def _call(self, kind):
        if kind != "set again":
            await super()._call(kind)
            return
        cluster, name = self._cluster, self._new_content("")
        key = cluster.labels.key(name)
        first, taker, second = self._chance.choices(cluster.entrances, k=3)

        def put(via, content):
            quorums = default_quorums_in(cluster, via)
            return cluster.put(via, key, f"{key}, {content}", quorums)

        await put(first, "first value")
        await cluster.take_key(taker, key)
        await put(second, "second value")

    def _new_content(self, mark):
        return f"{super()._new_content(mark)} to take"


_CLIENTS = 2
#: Requests of one session. Its token has room for more documents than that.
_SESSION_REQUESTS = 25
_THINK_S = (0.0, 0.2)
#: Clients read ids from this many of the latest that any client knows.
_STRANGERS = 10
_SHARED = 3
_SESSION_LIVES_S = [2, 4, 8, 1000]
_IN_SESSIONS = {"create": 4, "keyed": 2, "ending": 1, "again": 8, "known": 4}
_IN_SESSIONS |= {"other": 3, "delete": 2}


class Sessions(Trouble):
    """Clients that carry session tokens from machine to machine."""

    stream = "sessions"

    def __init__(self, cluster):
        super().__init__(cluster)
        self._contents = 0
        #: All sessions so far.
        self.all = []
        self._mix = _IN_SESSIONS

    def vary(self):
        self._mix = self._reweighted(self._mix, "create", "again", "known", "delete")

    async def run(self):
        await asyncio.gather(*(self._client() for _ in range(_CLIENTS)))

    async def reads_all(self):
        """Check that every session can read all documents that it knows, unless deleted."""
        for session in self.all:
            for document_id in dict.fromkeys(op.document_id for op in session.heard):
                if document_id is not None:
                    via = self._chance.choice(list(self._cluster.machines))
                    with contextlib.suppress(DocumentDeleted, DocumentNotFound):
                        await self._cluster.read(via, document_id, session=session)

    async def _client(self):
        session = SimSession()
        while not self._stopped:
            if len(session.heard) % _SESSION_REQUESTS == 0:
                session = SimSession(len(self.all) + 1)
                self.all.append(session)
            # The history has recorded the failure.
            with contextlib.suppress(StoreError, NoAnswer):
                await self._call(session)
            await asyncio.sleep(self._chance.uniform(*_THINK_S))

    async def _call(self, session):
        cluster, chance = self._cluster, self._chance
        (kind,) = chance.choices(list(self._mix), list(self._mix.values()))
        via = chance.choice(cluster.entrances)
        how, level = {"timeout_s": chance.choice([0.3, 1.0]), "session": session}, level_in(cluster)
        match kind:
            case "create" | "ending":
                self._contents += 1
                content = f"of a session, {self._contents}"
                ttl_s = chance.choice(_SESSION_LIVES_S) if kind == "ending" else None
                await cluster.create(via, content, ttl_s=ttl_s, write=level, **how)
            case "keyed":
                key = f"of sessions {int(cluster.loop.time() / 4)}.{chance.randrange(_SHARED)}"
                body = f"{key}, body {chance.randrange(_BODIES)}"
                await cluster.create(via, body, key=key, write=level, **how)
            case "delete":
                document_id = self._heard_of(session.heard)
                await cluster.delete(via, document_id, write=level, **how)
            case _:
                among = {
                    "again": session.heard[-1:],
                    "known": session.heard,
                    "other": cluster.history[-_STRANGERS:],
                }
                document_id = self._heard_of(among[kind])
                await cluster.read(via, document_id, read=level, **how)

    def _heard_of(self, operations):
        return self._chance.choice(_ids_in(operations, self._cluster))


def _ids_in(operations, cluster):
    """Return the ids that some operations have used, except those of ``KeyClients``."""
    ids = [op.document_id for op in operations if op.document_id is not None]
    return [known for known in ids if known not in cluster.reused_ids] or [id_of_key("never used")]


#: For how long a new key may get only puts with a short TTL, so that it reaches later generations.
_WARM_UP_S = (0.0, 4.0)
_BY_KEY = {"put": 4, "create only": 4, "post": 1, "racing puts": 1.5, "get": 3, "read by id": 1}
_BY_KEY |= {"delete": 0.5, "delete if": 0.5, "delete by id": 2, "take": 1, "handover": 0.7}
_RACES = {
    "racing puts": ("create only", "create only", "put"),
    "handover": ("take", "take", "create only", "get"),
}
_BEFORE_A_REPEAT = ((), ("take",), ("take",), ("take", "put"), ("put",), ("delete",))
_KEY_TTLS_S = (1, 1, 2, 2, 4, None)
#: How often a client sends a put that keeps failing.
_PUT_ATTEMPTS = 2
#: How often a put that meets a deleted key reuses it (rule 6).
_REUSING_SHARE = 0.7
#: Of this many keys, one is written with W=1, and one at the regional level ``quorum``.
_KEYS_PER_WEAK_KEY = 7


class _Key(msgspec.Struct):
    """A key that clients use at present."""

    index: int
    warm_s: float
    #: How many more requests it gets.
    requests_left: float = inf


class KeyClients(Trouble):
    """Clients of ``/objects`` and of the Redis port, which keep reusing a few keys.

    Each put has its own content. A client whose put fails reads the key, and may repeat the put.
    Some requests reach the same keys through ``/documents``. Every second client has a session.
    A key with a permanent value or a tombstone rejects most requests, so it may soon be dropped.
    """

    stream = "key clients"

    def __init__(self, cluster):
        super().__init__(cluster)
        self._clients, self._mix, self._ttls_s = 2, _BY_KEY, _KEY_TTLS_S
        self._key_count, self._redis_share, self._same_key_share = 6, 0.5, 0.0
        self._keys, self._indexes, self._drops_keys = {}, count(), False
        self._contents = 0
        #: The contents that were acknowledged, by key.
        self._seen = {}
        #: How many clients are between a request and its repeat. Such requests do not nest.
        self._interleaved = 0

    def vary(self):
        chance = self._chance
        self._mix = self._reweighted(self._mix, "put", "get", "delete by id")
        self._ttls_s = [1, None, None, *self._some(self._ttls_s)]
        self._key_count = chance.choice([3, 6, 10])
        self._same_key_share = chance.choice([0.0, 0.5])
        # Otherwise, keys stay in use until they are purged and set again.
        self._drops_keys = "purges" not in self._cluster.features or chance.random() < 0.5
        self._redis_share = chance.choice([0.3, 1.0]) * ("redis" in self._cluster.features)

    async def run(self):
        await asyncio.gather(*(self._client(number) for number in range(self._clients)))

    async def _client(self, number):
        cluster, chance, session, slot = self._cluster, self._chance, None, None
        while not self._stopped:
            if number % 2 and (session is None or len(session.heard) >= _SESSION_REQUESTS):
                session = SimSession(len(cluster.history))
            (kind,) = chance.choices(list(self._mix), list(self._mix.values()))
            if slot is None or chance.random() >= self._same_key_share:
                slot = chance.randrange(self._key_count)
            key = self._next_key(slot)
            if cluster.now_s() < key.warm_s and kind not in ("get", "racing puts"):
                kind = "put"
            if kind in _RACES:
                await asyncio.gather(*(self._racer(racing, key) for racing in _RACES[kind]))
            else:
                await _succeeds(self._call(kind, key, session))
            await asyncio.sleep(chance.uniform(*_PAUSE_S))

    def _next_key(self, slot):
        if slot not in self._keys or self._keys[slot].requests_left <= 0:
            warm_s = self._cluster.now_s() + self._chance.uniform(*_WARM_UP_S)
            self._keys[slot] = _Key(next(self._indexes), warm_s)
        self._keys[slot].requests_left -= 1
        return self._keys[slot]

    def _spend(self, used):
        if self._drops_keys:
            used.requests_left = min(used.requests_left, self._chance.randint(1, 4))

    async def _racer(self, kind, key):
        await asyncio.sleep(self._chance.uniform(0.0, self._chance.choice(_TAKERS_LATE_S[:-1])))
        await _succeeds(self._call(kind, key))

    def _quorums_of(self, index, via):
        settings = self._cluster.machines[via].settings_in_effect
        if "safe" in self._cluster.features:
            index = 0
        if index % _KEYS_PER_WEAK_KEY == _KEYS_PER_WEAK_KEY - 1:
            return object_quorums(settings, DEFAULT_CONSISTENCY._replace(w=1))
        if index % _KEYS_PER_WEAK_KEY == _KEYS_PER_WEAK_KEY // 2:
            return object_quorums(settings, DEFAULT_CONSISTENCY._replace(consistency="quorum"))
        is_redis = self._chance.random() < self._redis_share
        return redis_quorums(settings) if is_redis else default_quorums_in(self._cluster, via)

    async def _call(self, kind, used, session=None):
        cluster, chance = self._cluster, self._chance
        key = cluster.labels.key(f"reused {used.index}")
        via = chance.choice(cluster.entrances)
        quorums = self._quorums_of(used.index, via)
        how = {"timeout_s": chance.choice(_TIMEOUTS_S), "session": session}
        write, erase = quorums.write, chance.random() < 0.5
        by_id = {"write": quorum_of_three(write), "sloppy": write.sloppy, **how}
        by_id["each_region"] = write.quorum_in_each_region
        if write.is_safe:
            by_id["write"] = SAFE
        # The checks recognise a reused key by its first request.
        match kind if id_of_key(key) in cluster.reused_ids else "put":
            case "put" | "create only":
                await self._put(via, used, key, quorums, create_only=kind == "create only", **how)
            case "post":
                ttl_s = chance.choice(self._ttls_s)
                await cluster.create(via, self._new_content(key), key=key, ttl_s=ttl_s, **by_id)
            case "get":
                await cluster.get(via, key, quorums, **how)
            case "read by id":
                level, sloppy = level_in(cluster, chance.randint(1, 3)), chance.random() < 0.5
                await cluster.read(via, id_of_key(key), read=level, sloppy=sloppy, **how)
            case "delete":
                await cluster.delete_key(via, key, quorums, erase=erase, **how)
            case "delete if":
                seen = chance.choice(self._seen.get(key, ["never seen"])[-2:])
                await cluster.delete_key(via, key, quorums, if_match=seen, erase=erase, **how)
            case "delete by id":
                await cluster.delete(via, id_of_key(key), erase=erase, **by_id)
            case "take":
                if not await self._send(partial(cluster.take_key, key=key), via, used, **how):
                    return
        if kind.startswith(("delete", "take")):
            self._spend(used)

    async def _put(self, via, used, key, quorums, *, create_only, **how):
        cluster, chance, content = self._cluster, self._chance, self._new_content(key)
        ttl_s = 1 if cluster.now_s() < used.warm_s else chance.choice(self._ttls_s)
        options = {"ttl_s": ttl_s, "create_only": create_only, **how}
        for _ in range(chance.randint(1, _PUT_ATTEMPTS)):
            send = partial(cluster.put, key=key, content=content, quorums=quorums)
            since = len(cluster.history)
            is_stored = await self._send(send, via, used, **options)
            if not is_stored and (predecessor := self._predecessor_for(content, since)):
                options["predecessor"] = predecessor
                is_stored = await self._send(send, via, used, **options)
            if is_stored:
                self._seen.setdefault(key, []).append(content)
                if ttl_s is None:
                    self._spend(used)
                return
            await _succeeds(cluster.get(via, key, quorums, **how))
            via = chance.choice(cluster.entrances)

    def _predecessor_for(self, content, since):
        """Return the number with which a put that has just failed reuses its key, if it does."""
        first = next(op for op in self._cluster.history[since:] if op.content == content)
        if "safe" in self._cluster.features and isinstance(first.answer, IdempotencyKeyDeleted):
            return self._chance.random() < _REUSING_SHARE and predecessor_in(first.answer)
        return None

    async def _send(self, send, via, used, **how):
        """Send a put or a take. Before a repeat, its key may be taken, deleted and set again."""

        async def use_key():
            self._interleaved += 1
            for kind in self._chance.choice(_BEFORE_A_REPEAT):
                await _succeeds(self._call(kind, used))
            self._interleaved -= 1

        meanwhile = None if self._interleaved else use_key
        return await _send_and_maybe_resend(
            self._cluster, self._chance, send, via=via, meanwhile=meanwhile, **how
        )

    def _new_content(self, key):
        self._contents += 1
        return f"{key}, value {self._contents}"


async def _succeeds(request):
    """Send a request, and return whether it succeeded. The history records a failure."""
    try:
        await request
    except StoreError, NoAnswer:
        return False
    return True
