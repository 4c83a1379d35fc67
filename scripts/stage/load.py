"""Clients at work while things break, and what they were told: ``python load.py URL...``.

Each client creates a document in its region and reads it at once in the next one, with its
session's token and without. The read without it shows what asynchronous replication gives by
itself. Now and then the client deletes a document, and reads again. All use the package's own
client, so what that repeats by itself does not count as a failure.

The program gets a URL for each node or edge, as ``b=URL`` where there are several regions. For each
line on standard input it prints what the clients saw since the one before. After the line STOP they
rest. When the input ends the program reads all documents, and prints how many are not as the
clients were told. It runs on other hosts and in containers, so it imports nothing but the package's
client.
"""

import asyncio
import logging
import sys
import time
from argparse import ArgumentParser, Namespace
from collections import Counter, deque
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from itertools import cycle, islice
from pathlib import Path
from typing import Final, TypeVar, Unpack

import msgspec

from docservice.client import (
    AsyncClient,
    Deleted,
    Document,
    How,
    NotFound,
    Options,
    Session,
    SteleError,
)

STOP: Final = "stop"
#: Of the program: its clients, their pauses, and longer than the others need to notice a failure.
_AT_ONCE: Final = 4
_PAUSE_S: Final = 0.02
_DEADLINE_S: Final = 10.0
_READ_AT_ONCE: Final = 20_000
#: Every so many rounds, a client deletes the oldest document.
_DELETES: Final = 5
T = TypeVar("T")


class Tally(msgspec.Struct):
    """What clients saw in some time."""

    requests: int = 0
    #: Errors in words. "Not found" and "deleted" are answers, not errors.
    failed: dict[str, int] = msgspec.field(default_factory=Counter[str])
    slowest_s: float = 0.0
    #: What the clients have sent again by themselves.
    retried: int = 0
    #: Reads in the other region that showed less than this client had been told: without its
    #: session's token, and with it.
    stale: int = 0
    broken: int = 0

    def add(self, other: "Tally") -> None:
        self.requests += other.requests
        self.failed = Counter(self.failed) + Counter(other.failed)
        self.slowest_s = max(self.slowest_s, other.slowest_s)
        self.retried += other.retried
        self.stale += other.stale
        self.broken += other.broken


class Found(msgspec.Struct):
    """The documents that clients know of, and how many are not as they were told."""

    documents: int
    wrong: int


class LoadClients:
    """Some clients in each region. ``async with`` opens and closes their connections.

    Args:
        urls: By region, where its clients connect.
        contents: The texts that they create.
        at_once: How many there are in each region.
        pause_s: How long each rests between two documents.
        options: Of ``AsyncClient``.
    """

    def __init__(
        self,
        urls: Mapping[str, Sequence[str]],
        contents: Sequence[str],
        *,
        at_once: int,
        pause_s: float,
        **options: Unpack[Options],
    ) -> None:
        self.clients: dict[str, AsyncClient] = {}
        for region in urls:
            own: Options = {**options, "region": region}
            self.clients[region] = AsyncClient(urls, **own)
        self._at_once = at_once
        self._pause_s = pause_s
        self._ending = False
        self._contents = cycle(contents)
        self._connected = AsyncExitStack()
        self._tally = Tally()
        self._retries_taken = 0
        #: By id, the hash of each content; None once the deletion was acknowledged.
        self.told: dict[str, int | None] = {}
        #: What is deleted next.
        self._oldest: deque[str] = deque()

    async def __aenter__(self) -> "LoadClients":
        for client in self.clients.values():
            await self._connected.enter_async_context(client)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._connected.aclose()

    def take(self) -> Tally:
        taken, self._tally = self._tally, Tally()
        retries = sum(client.retry_count for client in self.clients.values())
        taken.retried, self._retries_taken = retries - self._retries_taken, retries
        return taken

    async def load(self, contents: Iterable[str]) -> None:
        """Create many documents in the first region. Raises SteleError."""
        contents = list(contents)
        client = next(iter(self.clients.values()))
        for content, created in zip(contents, await client.create_many(contents), strict=True):
            if isinstance(created, SteleError):
                raise created
            self._note(created.id, content)

    async def delete_oldest(self, count: int) -> None:
        """Delete documents in the first region. Raises SteleError."""
        doomed = [self._oldest.popleft() for _ in range(count)]
        client = next(iter(self.clients.values()))
        for document_id, error in zip(doomed, await client.delete_many(doomed), strict=True):
            if error is not None:
                raise error
            self.told[document_id] = None

    def _note(self, document_id: str, content: str) -> None:
        self.told[document_id] = hash(content)
        self._oldest.append(document_id)

    def end(self) -> None:
        """Let each client end with the document that it is at.

        A request that is cut short may have been carried out, and nobody is told.
        """
        self._ending = True

    async def found(self, clients: Iterable[AsyncClient] = ()) -> Found:
        """Whether the documents are as the clients were told, in each region.

        All copies are asked, because one alone may not know of the last deletions yet.

        Args:
            clients: Of another cluster, which has what this one had.
        """
        wrong: Counter[str] = Counter()
        for client in clients or self.clients.values():
            left = iter(self.told.items())
            while batch := dict(islice(left, _READ_AT_ONCE)):
                found = await client.get_many(batch, how=How("all"))
                for now, content in zip(found, batch.values(), strict=True):
                    if content is None:
                        matches = isinstance(now, Deleted | NotFound)
                    else:
                        matches = isinstance(now, Document) and hash(now.content) == content
                    if not matches:
                        wrong[type(now).__name__] += 1
        for result, count in wrong.items():
            # A timeout and a lost document both count, and must be told apart.
            print(f"{count} reads unexpectedly returned {result}", file=sys.stderr)
        return Found(len(self.told), wrong.total())

    async def work(self) -> None:
        clients = list(self.clients.values())
        async with asyncio.TaskGroup() as tasks:
            for home, away in zip(clients, [*clients[1:], clients[0]], strict=True):
                for _ in range(self._at_once):
                    tasks.create_task(self._work(home, away))

    async def _work(self, home: AsyncClient, away: AsyncClient) -> None:
        with home.session() as session:
            for number in cycle(range(_DELETES)):
                if self._ending:
                    return
                content = next(self._contents)
                created = await self._ask(home.create(content))
                if not isinstance(created, SteleError):
                    self._note(created.id, content)
                    await self._look(away, session, created.id, NotFound)
                if number == _DELETES - 1 and self._oldest:
                    doomed = self._oldest.popleft()
                    # Unless it is acknowledged, the document may be there or not.
                    del self.told[doomed]
                    if not isinstance(await self._ask(home.delete(doomed)), SteleError):
                        self.told[doomed] = None
                        await self._look(away, session, doomed, None)
                await asyncio.sleep(self._pause_s)

    async def _look(
        self, away: AsyncClient, session: Session, document_id: str, stale: type[SteleError] | None
    ) -> None:
        """Read in the next region. ``stale`` is the outdated answer; None: a document is."""

        def is_stale(found: object) -> bool:
            return not isinstance(found, SteleError) if stale is None else isinstance(found, stale)

        if len(self.clients) > 1:
            self._tally.stale += is_stale(await self._ask(away.get(document_id)))
        with away.session(session.token):
            self._tally.broken += is_stale(await self._ask(away.get(document_id)))

    async def _ask(self, request: Awaitable[T]) -> T | SteleError:
        began_s = time.perf_counter()
        try:
            return await request
        except (NotFound, Deleted) as answer:
            return answer
        except SteleError as error:
            self._tally.failed[f"{type(error).__name__}: {error}"] += 1
            return error
        finally:
            self._tally.requests += 1
            self._tally.slowest_s = max(self._tally.slowest_s, time.perf_counter() - began_s)


def _print(what: msgspec.Struct) -> None:
    print(msgspec.json.encode(what).decode(), flush=True)


async def _serve(arguments: Namespace) -> None:
    loop = asyncio.get_running_loop()
    urls: dict[str, list[str]] = {}
    for typed in arguments.urls:
        region, _, url = typed.rpartition("=")
        urls.setdefault(region or "a", []).append(url)
    async with LoadClients(
        urls,
        [f"document {number}" for number in range(1_000)],
        at_once=_AT_ONCE,
        pause_s=arguments.pause,
        deadline_s=_DEADLINE_S,
        how=How(arguments.consistency),
        **{name: file for name in ("token", "ca") if (file := getattr(arguments, name))},
    ) as clients:
        working = loop.create_task(clients.work())
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            if line.strip() == STOP:
                clients.end()
                await working
            _print(clients.take())
        clients.end()
        await working
        _print(await clients.found())


def main() -> None:
    # What the client says of single servers would stand between the lines about all of them.
    logging.disable()
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("urls", nargs="+")
    parser.add_argument("--token", type=Path, help="the file with the token")
    parser.add_argument("--ca", type=Path, help="the certificate of the cluster's authority")
    parser.add_argument("--consistency", help="of reads and writes; the cluster's own otherwise")
    parser.add_argument("--pause", type=float, default=_PAUSE_S, help="seconds between documents")
    asyncio.run(_serve(parser.parse_args()))


if __name__ == "__main__":
    main()
