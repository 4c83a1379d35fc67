"""The clients of the workload, which decide what to request. They judge nothing.

Each client repeats one *round*, a short sequence of requests. Every region has its own clients for
each round, so a round that waits for a fault does not hold up the others. Rounds pick a random kind
for each request and share their documents, so that all protocols and features meet.
"""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from scripts.stage.workload import kinds
from scripts.stage.workload.history import FAILED, Document, Effect, Quorum, Result
from scripts.stage.workload.kinds import KINDS, Call, Content, Kind, Trait
from scripts.stage.workload.requests import Requests, new_content, new_document, new_secret

_SIZES: Final = (40, 40, 300, 2048)
_LONG_TTL_S: Final = 86_400
_SHORT_TTL_S: Final = 1
#: How many recent documents are shared, and how many keys with a short TTL.
_RECENT_MAX: Final = 500
_EXPIRING_MAX: Final = 4
#: A key with a short TTL is replaced with a new key after about this many creates.
_CREATES_PER_EXPIRING_KEY: Final = 50
#: The TTL of a secret that is not meant to expire, unless the tombstone retention is shorter.
_SECRET_TTL_S: Final = 3600
#: How many recent secrets are revisited. Fewer would leave no time for a short TTL to pass.
_RECENT_SECRETS_MAX: Final = 100
#: A witness removes a document once this many newer ones exist, so that a slow replica has it too.
_WITNESS_BACKLOG: Final = 8
#: How many reads of each level follow each of its removals. Each goes to a random node.
_WITNESS_READS: Final = 3
_BULK_SIZE: Final = 4
_DOCUMENTS_PER_PERSON: Final = 3
#: The longest delay between the requests of a race.
_RACE_SPREADS_S: Final = (0.0, 0.005, 0.03)


class Clients:
    """Runs all rounds concurrently, from ``run`` until ``stop``."""

    def __init__(self, requests: Requests) -> None:
        self._requests, self._target = requests, requests.target
        self._regions = list(self._target.http)
        self._kinds: list[Kind] = []
        self._recent_by_key: deque[Document] = deque(maxlen=_RECENT_MAX)
        self._recent_by_id: deque[Document] = deque(maxlen=_RECENT_MAX)
        self._expiring: deque[Document] = deque()
        self._recent_secrets: deque[Document] = deque(maxlen=_RECENT_SECRETS_MAX)
        self._witnessed = {region: deque[Document]() for region in self._regions}
        self._is_stopping = False

    async def run(self) -> None:
        self._kinds = [kind for kind in KINDS if self._requests.supports(kind)]
        rounds = [self._use_session, self._create, self._revisit, self._reuse_expiring_key] * 2
        rounds += [self._use_bulk, self._use_secret, self._forget_person, self._witness_removal]
        async with asyncio.TaskGroup() as tasks:
            for region in self._regions:
                for play in rounds:
                    tasks.create_task(self._repeat(play, region))
        self._is_stopping = False

    def stop(self) -> None:
        """End each client after its round. Cancelling would leave outcomes unknown."""
        self._is_stopping = True

    async def _repeat(self, play: Callable[[str], Awaitable[None]], region: str) -> None:
        while not self._is_stopping:
            await play(region)
            await asyncio.sleep(2 * random.random() * self._target.pause_s)

    # Rounds -------------------------------------------------------------------------------------

    async def _use_session(self, region: str) -> None:
        """Create or delete a document, and read it in the next region without and with a token."""
        requests = self._requests
        remote = self._regions[self._regions.index(region) - 1]
        document = self._new_document(region, has_key=False)
        writer, reader = (
            requests.connections[document.tenant, name].client for name in (region, remote)
        )
        kind, content = kinds.CLIENT_CREATE, self._new_content()
        if random.random() < 0.2 and (known := self._recent_with_id(document.tenant)):
            kind, content, document = kinds.CLIENT_DELETE, Content(), random.choice(known)
        name, calls = f"{random.getrandbits(32):08x}", [Call(document)]
        with writer.session() as session:
            (write,) = await requests.send(kind, [Call(document, content)], region, session=name)
        if write.result is not Result.OK:
            return
        if remote != region:
            (read,) = await requests.send(kinds.CLIENT_GET, calls, remote)
            stale = Result.NOT_FOUND if kind is kinds.CLIENT_CREATE else Result.OK
            read.is_stale = read.result is stale
        with reader.session(session.token):
            await requests.send(kinds.CLIENT_GET, calls, remote, session=name)
        self._recent_by_id.append(document)

    async def _witness_removal(self, region: str) -> None:
        """Remove a document, and at once read it at the default level and at level one."""
        requests, backlog = self._requests, self._witnessed[region]
        document = self._new_document(region, has_key=False)
        await requests.send(kinds.CLIENT_CREATE, [Call(document, self._new_content())], region)
        if document.id:
            backlog.append(document)
        if len(backlog) > _WITNESS_BACKLOG:
            calls = [Call(backlog.popleft())]
            effect = random.choice((Effect.DELETE, Effect.ERASE, Effect.TAKE))
            await requests.send(self._choose_kind(calls[0].document, effect), calls, region)
            reads = (kinds.GET_BY_ID, kinds.GET_AT_ONE) * _WITNESS_READS
            await asyncio.gather(*(requests.send(kind, calls, region) for kind in reads))

    async def _create(self, region: str) -> None:
        """Create a document, possibly in a race, and let another tenant try to reach it."""
        document = self._new_document(region, has_key=random.random() < 0.8)
        kind = self._choose_kind(document, Effect.CREATE)
        call = Call(document, self._new_content())
        if document.has_key and random.random() < 0.5:
            await self._race(document, [Effect.CREATE] * random.choice((2, 3)) + [Effect.READ])
        else:
            await self._requests.send(kind, [call], region)
            if document.has_key and not kind.is_exclusive and random.random() < 0.5:
                await self._requests.send(kind, [call], region)
        if not (document.has_key or document.id):
            return
        await self._send(document, Effect.READ)
        if self._requests.supports(kinds.OTHER_TENANT) and random.random() < 0.3:
            await self._use_as_other_tenant(document)
        (self._recent_by_key if document.has_key else self._recent_by_id).append(document)

    async def _use_as_other_tenant(self, document: Document) -> None:
        """Use a document's key or id as another tenant, for whom it names another document."""
        tenant = random.choice([name for name in self._target.tenants if name != document.tenant])
        effects = [Effect.READ, random.choice((Effect.TAKE, Effect.DELETE, Effect.ERASE))]
        if document.has_key and (not document.id or random.random() < 0.7):
            other = Document(tenant, document.name, True, document.region)
            effects.insert(random.choice((1, 2)), Effect.CREATE)
        else:
            other = Document(tenant, document.id, False, document.region, document.id)
        for effect in effects:
            await self._send(other, effect, kinds.OTHER_TENANT)

    async def _revisit(self, _: str) -> None:
        """Do anything to a recent document, possibly reuse its key, and read it afterwards."""
        recent = self._recent_by_key if random.random() < 0.7 else self._recent_by_id
        if not recent:
            return
        # Most revisits remove their document, so the newest ones are the likeliest to be live.
        document = recent[-1] if random.random() < 0.5 else random.choice(recent)
        effect = random.choice([*Effect, Effect.TAKE])
        if effect is Effect.TAKE:
            await self._race(document, [effect] * random.choice((1, 2, 4)) + [Effect.READ])
        elif effect is not Effect.CREATE or document.has_key:
            await self._send(document, effect)
        if document.has_key and self._target.reuses_deleted_keys and random.random() < 0.5:
            await self._race(document, [Effect.CREATE] * random.choice((1, 2)) + [Effect.READ])
        await self._send(document, Effect.READ)

    async def _reuse_expiring_key(self, region: str) -> None:
        """Set a key with a short TTL again and again, as the client of a cache does."""
        if len(self._expiring) < _EXPIRING_MAX:
            document = self._new_document(region, has_key=True)
        else:
            document = self._expiring.popleft()
        call = Call(document, self._new_content(_SHORT_TTL_S))
        kind = self._choose_kind(document, Effect.CREATE)
        (create,) = await self._requests.send(kind, [call], document.region)
        await self._send(document, Effect.READ)
        if create.result not in FAILED and random.randrange(_CREATES_PER_EXPIRING_KEY):
            self._expiring.append(document)

    async def _use_bulk(self, region: str) -> None:
        """Create several documents, delete one, and read them together with some older ones."""
        requests, tenant = self._requests, random.choice(self._target.tenants)
        new = [new_document(tenant, region, has_key=False) for _ in range(_BULK_SIZE)]
        creates = [Call(document, self._new_content()) for document in new]
        await requests.send(kinds.BULK_CREATE, creates, region)
        if created := [document for document in new if document.id]:
            await requests.send(kinds.BULK_DELETE, [Call(created[0])], region)
            documents = created + self._recent_with_id(tenant)[-_BULK_SIZE:]
            await requests.send(kinds.BULK_GET, [*map(Call, documents)], region)
            self._recent_by_id.append(created[-1])
        await asyncio.sleep(_BULK_SIZE * self._target.pause_s)

    async def _use_secret(self, region: str) -> None:
        """Create a secret, and race for it or leave it. Then do the same with an earlier one."""
        document = await self._create_secret(random.choice(self._target.tenants), region)
        earlier = random.sample(self._recent_secrets, min(1, len(self._recent_secrets)))
        for secret in (*document, *earlier):
            # A take or a withdrawal has the effect TAKE, and a query has the effect READ.
            await self._race(secret, [Effect.TAKE] * random.choice((0, 0, 1, 3)) + [Effect.READ])
            await self._send(secret, Effect.READ)

    async def _create_secret(self, tenant: str, region: str, *subjects: str) -> list[Document]:
        """Return a list with a new secret, which is empty if its create has failed."""
        requests, document = self._requests, new_secret(tenant, region)
        kind = self._choose_kind(document, Effect.CREATE)
        ttl_s = random.choice((_SHORT_TTL_S, *[min(_SECRET_TTL_S, self._target.retention_s)] * 2))
        content = Content(self._new_content().data, ttl_s=int(ttl_s), subjects=subjects)
        (create,) = await requests.send(kind, [Call(document, content)], region)
        if create.result is not Result.OK:
            return []
        self._recent_secrets.append(document)
        return [document]

    async def _forget_person(self, region: str) -> None:
        """Create a person's documents and erase them by their subject, while others use them.

        Another tenant's document with the same subject must survive, and so must a later one.
        """
        requests, tenants = self._requests, self._target.tenants
        tenant, *others = random.sample(tenants, len(tenants))
        person, friend = (f"user:{random.getrandbits(64):016x}" for _ in range(2))
        documents = [
            await self._create_with_subjects(tenant, person, *[friend] * (number % 2))
            for number in range(random.randint(1, _DOCUMENTS_PER_PERSON))
        ]
        if random.random() < 0.5:
            documents += await self._create_secret(tenant, random.choice(self._regions), person)
        for other in others[:1]:
            await self._create_with_subjects(other, person)
        calls = [Call(document, Content(subjects=(person,))) for document in documents]
        erasure, *_ = await requests.send(random.choice(kinds.SUBJECT_ERASURES), calls, region)
        if erasure.result is Result.OK:
            await self._create_with_subjects(tenant, person)
        for document in documents:
            if document.has_key or document.id or document.secret:
                await self._send(document, Effect.READ)
        await asyncio.sleep(_DOCUMENTS_PER_PERSON * self._target.pause_s)

    async def _create_with_subjects(self, tenant: str, *subjects: str) -> Document:
        """Create a document in any region, and let the other rounds revisit it."""
        kind = random.choice([kind for kind in self._kinds if kind.can_send_subjects])
        if random.random() < 0.3:
            kind = kinds.CLIENT_CREATE
        document = new_document(tenant, random.choice(self._regions), has_key=kind.by_key)
        content = msgspec.structs.replace(self._new_content(), subjects=subjects)
        await self._requests.send(kind, [Call(document, content)], document.region)
        if document.has_key or document.id:
            (self._recent_by_key if document.has_key else self._recent_by_id).append(document)
        return document

    # Choices ------------------------------------------------------------------------------------

    async def _race(self, document: Document, effects: Sequence[Effect]) -> None:
        spread_s = random.choice(_RACE_SPREADS_S)

        async def send(effect: Effect) -> None:
            await asyncio.sleep(random.random() * spread_s)
            await self._send(document, effect, *[kinds.RACING] * (effects.count(effect) > 1))

        await asyncio.gather(*map(send, effects))

    async def _send(self, document: Document, effect: Effect, *traits: Trait) -> None:
        """Send a random kind of request with this effect. Without such a kind, send a read."""
        kind, region = self._choose_kind(document, effect), random.choice(self._regions)
        content = self._new_content() if effect is Effect.CREATE else Content()
        # Creates of one key in different regions may both succeed, unless one reaches all regions.
        if effect is Effect.CREATE and kind.quorum_on(self._target) is not Quorum.EVERY_REGION:
            region = document.region
        await self._requests.send(kind, [Call(document, content)], region, *traits)

    def _choose_kind(self, document: Document, effect: Effect) -> Kind:
        usable = [kind for kind in self._kinds if kind.can_address(document)]
        matching = [kind for kind in usable if kind.effect is effect]
        return random.choice(matching or [kind for kind in usable if kind.effect is Effect.READ])

    def _new_document(self, region: str, *, has_key: bool) -> Document:
        return new_document(random.choice(self._target.tenants), region, has_key=has_key)

    def _new_content(self, ttl_s: int | None = None) -> Content:
        is_binary, has_media_type = (
            self._requests.supports(trait) and random.random() < 0.3
            for trait in (kinds.BINARY, kinds.MEDIA_TYPE)
        )
        return Content(
            new_content(random.choice(_SIZES), is_binary=is_binary),
            random.choice(kinds.MEDIA_TYPES) if has_media_type else "",
            ttl_s or (_LONG_TTL_S if random.random() < 0.2 else None),
        )

    def _recent_with_id(self, tenant: str) -> list[Document]:
        recent = (*self._recent_by_key, *self._recent_by_id)
        return [document for document in recent if document.id and document.tenant == tenant]
