"""Requests for a given set of documents: to fill a cluster, to race, and the final checks."""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Final

from scripts.stage.workload import kinds
from scripts.stage.workload.history import FAILED, Document, Effect, Operation, Quorum, Result
from scripts.stage.workload.kinds import KINDS, Call, Content, Kind
from scripts.stage.workload.requests import Requests, new_content, new_document

_CONTENT_BYTES: Final = 500
_READ_BATCH: Final = 20_000
_CONCURRENCY: Final = 8
#: A failing request is repeated for this long, and at least _ATTEMPTS_MIN times, so that a slow
#: machine is not mistaken for a cluster that makes no progress.
PATIENCE_S: Final = 120.0
_ATTEMPTS_MIN: Final = 5
_RETRY_S: Final = 1.0


async def fill(requests: Requests, total: int) -> None:
    """Create documents in bulk, spread over all tenants and regions."""
    for index, (tenant, region) in enumerate(requests.connections):
        new = partial(new_document, tenant, region, has_key=False)
        share = range(index, total, len(requests.connections))
        if calls := [Call(new(), _new_content()) for _ in share]:
            await requests.send(kinds.BULK_CREATE, calls, region)


async def send_each(
    requests: Requests, kind: Kind, documents: Sequence[Document], *, once: bool
) -> None:
    """Send a request of one kind for each document. Unless ``once``, repeat those that fail."""

    async def is_done(document: Document) -> bool:
        call = Call(document, _new_content() if kind.effect is Effect.CREATE else Content())
        (sent,) = await requests.send(kind, [call], document.region)
        return once or sent.result not in FAILED

    await _repeat_for_each(is_done, documents)


async def race_takes(
    requests: Requests, documents: Sequence[Document], racers: int, lasts_s: float
) -> None:
    """Race several takes for each document, and spread the races over at least ``lasts_s``."""
    started_s, regions = time.monotonic(), list(requests.target.http)

    async def race(index: int) -> None:
        await asyncio.sleep(started_s + lasts_s * index / len(documents) - time.monotonic())
        take = partial(requests.send, kinds.TAKE_BY_ID, [Call(documents[index])])
        await asyncio.gather(*(take(random.choice(regions), kinds.RACING) for _ in range(racers)))

    await _map_concurrently(race, range(len(documents)))


async def cycle_keys(
    requests: Requests, documents: Sequence[Document], racers: int, *, overlap: bool
) -> None:
    """Race puts and then takes for each key, until a take has won or the patience is exhausted.

    A read joins each race. The kinds of request rotate instead of being random, so that the costs
    of two calls can be compared.

    Args:
        overlap: Whether a put also joins the takes. It may leave a value for the next call.
    """
    regions = list(requests.target.http)
    usable = [kind for kind in KINDS if kind.by_key and requests.supports(kind)]
    puts = [kind for kind in usable if kind.is_put]
    takes = [kind for kind in usable if kind.effect is Effect.TAKE]
    reads = [kind for kind in usable if kind.effect is Effect.READ]
    first = random.randrange(len(documents))

    async def send(choices: list[Kind], document: Document, turn: int) -> Operation:
        kind, region = choices[turn % len(choices)], regions[turn // len(choices) % len(regions)]
        # Puts of one key in different regions may both succeed, unless one reaches all regions.
        if kind.is_put and kind.quorum_on(requests.target) is not Quorum.EVERY_REGION:
            region = document.region
        call = Call(document, _new_content() if kind.is_put else Content())
        return (await requests.send(kind, [call], region, kinds.RACING))[0]

    async def race(index: int, racing: list[list[Kind]]) -> list[Operation]:
        turns = enumerate([*racing, reads], first + index)
        return await asyncio.gather(*(send(each, documents[index], turn) for turn, each in turns))

    async def is_done(index: int) -> bool:
        await race(index, [puts] * racers)
        sent = await race(index, [takes] * racers + [puts] * overlap)
        return any(take.result is Result.OK for take in sent[:racers])

    await _repeat_for_each(is_done, range(len(documents)))


async def read_back(requests: Requests, documents: Sequence[Document]) -> None:
    """Read every document from all its replicas, in each region."""

    async def read(region: str, calls: list[Call]) -> list[Call]:
        reads = await requests.send(kinds.BULK_GET_ALL, calls, region, is_final=True)
        return [Call(read.document) for read in reads if read.result in FAILED]

    for tenant, region in requests.connections:
        own = [document for document in documents if document.tenant == tenant]
        for start in range(0, len(own), _READ_BATCH):
            await _repeat(partial(read, region), [*map(Call, own[start : start + _READ_BATCH])])


async def probe(requests: Requests, documents: Sequence[Document]) -> None:
    """Take every document, and set every key that has no record or may be reused.

    Deleted documents are taken too, which would reveal a late second winner.
    """
    regions = list(requests.target.http)
    rejections = Counter[tuple[str, str]]()

    async def send(kind: Kind, call: Call) -> Result:
        return (await requests.send(kind, [call], random.choice(regions), is_final=True))[0].result

    async def is_done(document: Document) -> bool:
        take = kinds.TAKE_BY_KEY if document.has_key else kinds.TAKE_BY_ID
        result = await send(take, Call(document))
        if result is Result.NOT_FOUND and document.has_key:
            result = await send(kinds.POST_WITH_KEY, Call(document, _new_content()))
        elif result not in FAILED and document.has_key and requests.target.reuses_deleted_keys:
            result = await send(kinds.PUT, Call(document, _new_content()))
        if result is not Result.KEY_IN_USE:
            return result not in FAILED
        # A rejection is no sign of slowness, so it gets only the minimum of attempts.
        rejections[document.tenant, document.name] += 1
        return rejections[document.tenant, document.name] == _ATTEMPTS_MIN

    await _repeat_for_each(is_done, documents)


async def probe_secrets(requests: Requests, secrets: Sequence[Document]) -> None:
    """Take every secret, and query it until its status is known or its tombstone may be purged."""
    regions, retention_s = list(requests.target.http), requests.target.retention_s

    async def send(kind: Kind, document: Document) -> Operation:
        region = random.choice(regions)
        return (await requests.send(kind, [Call(document)], region, is_final=True))[0]

    async def is_taken(document: Document) -> bool:
        return (await send(kinds.TAKE_SECRET, document)).result not in FAILED

    async def is_settled(document: Document) -> bool:
        assert document.secret is not None
        query = await send(kinds.SECRET_STATUS, document)
        if query.result is Result.NO_VALUE:
            return query.ended_s > document.secret.created_s + retention_s
        return query.result is Result.GONE

    await _repeat_for_each(is_taken, secrets)
    await _repeat_for_each(is_settled, secrets)


def _new_content() -> Content:
    return Content(new_content(_CONTENT_BYTES))


async def _repeat[T](attempt: Callable[[list[T]], Awaitable[list[T]]], pending: list[T]) -> None:
    """Call ``attempt``, which returns the items that are still pending, until none is left."""
    deadline_s = time.monotonic() + PATIENCE_S
    for attempts in count(1):
        pending = await attempt(pending)
        if not pending or (attempts >= _ATTEMPTS_MIN and time.monotonic() > deadline_s):
            return
        await asyncio.sleep(_RETRY_S)


async def _repeat_for_each[T](is_done: Callable[[T], Awaitable[bool]], items: Iterable[T]) -> None:
    async def attempt(pending: list[T]) -> list[T]:
        done = await _map_concurrently(is_done, pending)
        return [item for item, item_is_done in zip(pending, done, strict=True) if not item_is_done]

    await _repeat(attempt, list(items))


async def _map_concurrently[T, U](
    function: Callable[[T], Awaitable[U]], items: Iterable[T]
) -> list[U]:
    limit = asyncio.Semaphore(_CONCURRENCY)

    async def limited(item: T) -> U:
        async with limit:
            return await function(item)

    return await asyncio.gather(*map(limited, items))
