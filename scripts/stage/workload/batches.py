"""Requests for a given set of documents: to fill a cluster, to race takes, and the final checks."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Final, TypeVar

from scripts.stage.workload import kinds
from scripts.stage.workload.history import FAILED, Document, Result
from scripts.stage.workload.kinds import Call, Content, Kind
from scripts.stage.workload.requests import Requests, new_content

_CONTENT_BYTES: Final = 500
_BATCH_SIZE: Final = 20_000
_CONCURRENCY: Final = 8
#: A failing request is repeated for this long, and at least _ATTEMPTS_MIN times, so that a slow
#: machine is not mistaken for a cluster that makes no progress.
PATIENCE_S: Final = 120.0
_ATTEMPTS_MIN: Final = 5
_RETRY_S: Final = 1.0
T = TypeVar("T")
U = TypeVar("U")


async def fill(requests: Requests, total: int) -> None:
    """Create documents in bulk, spread over all tenants and regions."""
    for index, (tenant, region) in enumerate(requests.connections):
        new = partial(requests.new_document, region, has_key=False, tenant=tenant)
        share = range(index, total, len(requests.connections))
        if calls := [Call(new(), Content(new_content(_CONTENT_BYTES))) for _ in share]:
            await requests.send(kinds.BULK_CREATE, calls, region)


async def delete(requests: Requests, documents: Sequence[Document]) -> None:
    """Delete documents in bulk."""
    for tenant, region in requests.connections:
        own = [found for found in documents if (found.tenant, found.region) == (tenant, region)]
        if own:
            await requests.send(kinds.BULK_DELETE, [*map(Call, own)], region)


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


async def read_back(requests: Requests, documents: Sequence[Document]) -> None:
    """Read every document from all its replicas, in each region."""
    for tenant, region in requests.connections:
        for batch in _batches([document for document in documents if document.tenant == tenant]):
            calls, started_s = [*map(Call, batch)], time.monotonic()
            for attempt in count(1):
                reads = await requests.send(kinds.BULK_GET_ALL, calls, region, is_final=True)
                calls = [Call(read.document) for read in reads if read.result in FAILED]
                if not calls or _is_hopeless(attempt, started_s):
                    break
                await asyncio.sleep(_RETRY_S)


async def probe(requests: Requests, documents: Sequence[Document]) -> None:
    """Take every document, and set every key that has no record.

    Deleted documents are taken too, which would reveal a late second winner.
    """
    regions, can_take = list(requests.target.http), requests.supports(kinds.TAKE_BY_ID)

    async def send(kind: Kind, call: Call) -> Result:
        return (await requests.send(kind, [call], random.choice(regions), is_final=True))[0].result

    async def attempt_once(document: Document) -> Result:
        take = kinds.TAKE_BY_KEY if document.has_key else kinds.TAKE_BY_ID
        result = await send(take if can_take else kinds.GET_BY_KEY, Call(document))
        if result is Result.NOT_FOUND and document.has_key:
            content = Content(new_content(_CONTENT_BYTES))
            return await send(kinds.POST_EVERYWHERE, Call(document, content))
        return result

    pending = [document for document in documents if can_take or document.has_key]
    started_s = time.monotonic()
    for attempt in count(1):
        # A rejection is no sign of slowness, so a key in use gets only the minimum of attempts.
        repeated = FAILED | ({Result.KEY_IN_USE} if attempt < _ATTEMPTS_MIN else set())
        results = await _map_concurrently(attempt_once, pending)
        pending = [
            left for left, result in zip(pending, results, strict=True) if result in repeated
        ]
        if not pending or _is_hopeless(attempt, started_s):
            return
        await asyncio.sleep(_RETRY_S)


def _is_hopeless(attempts: int, started_s: float) -> bool:
    return attempts >= _ATTEMPTS_MIN and time.monotonic() > started_s + PATIENCE_S


def _batches(documents: Sequence[Document]) -> Iterator[Sequence[Document]]:
    return (documents[at : at + _BATCH_SIZE] for at in range(0, len(documents), _BATCH_SIZE))


async def _map_concurrently(function: Callable[[T], Awaitable[U]], items: Iterable[T]) -> list[U]:
    limit = asyncio.Semaphore(_CONCURRENCY)

    async def limited(item: T) -> U:
        async with limit:
            return await function(item)

    return await asyncio.gather(*map(limited, items))
