"""A load generator that verifies its results: ``python load.py URL...``.

Each client creates a document in its region, and immediately reads it in the next region, with and
without its session token. The read without the token measures the staleness of asynchronous
replication. Every few rounds, the client deletes a document and reads it in the same way. The
clients use ``AsyncClient``, so a request that succeeds after retries is not a failure.

The arguments are the URLs of nodes or load balancers, as ``b=URL`` if there are several regions.
For each line on standard input, the program prints its counters since the previous line. The line
"stop" ends the load. At EOF, it reads all documents back, and prints how many differ from the
acknowledged writes. It also runs on other hosts and in containers, so it imports no server code.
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
#: The number of clients per region, their pause between documents, and their request deadline. The
#: deadline is longer than nodes need to detect a failure.
_CONCURRENCY: Final = 4
_PAUSE_S: Final = 0.02
_DEADLINE_S: Final = 10.0
_READ_BATCH: Final = 20_000
#: A client deletes the oldest document once in this many rounds.
_ROUNDS_PER_DELETE: Final = 5
T = TypeVar("T")


class Tally(msgspec.Struct):
    """The counters of the load clients for one interval."""

    requests: int = 0
    #: The count of each error message. "Not found" and "deleted" are results, not errors.
    failed: dict[str, int] = msgspec.field(default_factory=Counter[str])
    slowest_s: float = 0.0
    #: The number of automatic retries.
    retried: int = 0
    #: Reads in the other region that missed an acknowledged write. ``stale`` counts those without
    #: the session token, which is allowed. ``broken`` counts those with it, which violates the
    #: session.
    stale: int = 0
    broken: int = 0

    def add(self, other: "Tally") -> None:
        self.requests += other.requests
        self.failed = Counter(self.failed) + Counter(other.failed)
        self.slowest_s = max(self.slowest_s, other.slowest_s)
        self.retried += other.retried
        self.stale += other.stale
        self.broken += other.broken


class Verification(msgspec.Struct):
    """The result of the final check: how many documents were read, and how many were wrong."""

    documents: int
    wrong: int


class LoadClients:
    """The load clients of all regions. ``async with`` opens and closes their connections.

    Args:
        urls: The server URLs of each region.
        contents: The contents of the documents to create, used in rotation.
        concurrency: The number of concurrent clients in each region.
        pause_s: Each client's pause between two documents.
        options: Options for ``AsyncClient``.
    """

    def __init__(
        self,
        urls: Mapping[str, Sequence[str]],
        contents: Sequence[str],
        *,
        concurrency: int,
        pause_s: float,
        **options: Unpack[Options],
    ) -> None:
        self.clients: dict[str, AsyncClient] = {}
        for region in urls:
            region_options: Options = {**options, "region": region}
            self.clients[region] = AsyncClient(urls, **region_options)
        self._concurrency = concurrency
        self._pause_s = pause_s
        self._is_stopping = False
        self._contents = cycle(contents)
        self._connected = AsyncExitStack()
        self._tally = Tally()
        self._retries_reported = 0
        #: The hash of each document's content by id; None once its delete was acknowledged.
        self.acknowledged: dict[str, int | None] = {}
        #: The ids of live documents, oldest first.
        self._oldest: deque[str] = deque()

    async def __aenter__(self) -> "LoadClients":
        for client in self.clients.values():
            await self._connected.enter_async_context(client)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._connected.aclose()

    def take(self) -> Tally:
        """Return the counters since the previous call, and reset them."""
        taken, self._tally = self._tally, Tally()
        retries = sum(client.retry_count for client in self.clients.values())
        taken.retried, self._retries_reported = retries - self._retries_reported, retries
        return taken

    async def load(self, contents: Iterable[str]) -> None:
        """Create many documents in the first region. Raises SteleError."""
        contents = list(contents)
        client = next(iter(self.clients.values()))
        for content, created in zip(contents, await client.create_many(contents), strict=True):
            if isinstance(created, SteleError):
                raise created
            self._record_create(created.id, content)

    async def delete_oldest(self, count: int) -> None:
        """Delete documents in the first region. Raises SteleError."""
        to_delete = [self._oldest.popleft() for _ in range(count)]
        client = next(iter(self.clients.values()))
        for document_id, error in zip(to_delete, await client.delete_many(to_delete), strict=True):
            if error is not None:
                raise error
            self.acknowledged[document_id] = None

    def _record_create(self, document_id: str, content: str) -> None:
        self.acknowledged[document_id] = hash(content)
        self._oldest.append(document_id)

    def end(self) -> None:
        """Tell each client to stop after its current document.

        Cancelling a request instead would leave its outcome unknown.
        """
        self._is_stopping = True

    async def verify(self, clients: Iterable[AsyncClient] = ()) -> Verification:
        """Read all documents back in each region, and compare them with the acknowledged writes.

        The reads use consistency "all", because a single replica may not have the latest deletes
        yet.

        Args:
            clients: Clients of a different cluster to check instead, such as a restored one.
        """
        wrong: Counter[str] = Counter()
        for client in clients or self.clients.values():
            remaining = iter(self.acknowledged.items())
            while batch := dict(islice(remaining, _READ_BATCH)):
                results = await client.get_many(batch, how=How("all"))
                for result, content in zip(results, batch.values(), strict=True):
                    if content is None:
                        matches = isinstance(result, Deleted | NotFound)
                    else:
                        matches = isinstance(result, Document) and hash(result.content) == content
                    if not matches:
                        wrong[type(result).__name__] += 1
        for kind, count in wrong.items():
            # Print the result's type, so that a timeout is not mistaken for a lost document.
            print(f"{count} reads unexpectedly returned {kind}", file=sys.stderr)
        return Verification(len(self.acknowledged), wrong.total())

    async def work(self) -> None:
        """Run the load until ``end`` is called."""
        clients = list(self.clients.values())
        async with asyncio.TaskGroup() as tasks:
            for local, remote in zip(clients, [*clients[1:], clients[0]], strict=True):
                for _ in range(self._concurrency):
                    tasks.create_task(self._run_client(local, remote))

    async def _run_client(self, local: AsyncClient, remote: AsyncClient) -> None:
        with local.session() as session:
            for number in cycle(range(_ROUNDS_PER_DELETE)):
                if self._is_stopping:
                    return
                content = next(self._contents)
                created = await self._measure(local.create(content))
                if not isinstance(created, SteleError):
                    self._record_create(created.id, content)
                    await self._check_read(remote, session, created.id, NotFound)
                if number == _ROUNDS_PER_DELETE - 1 and self._oldest:
                    to_delete = self._oldest.popleft()
                    # If the delete is not acknowledged, the document may or may not exist.
                    del self.acknowledged[to_delete]
                    if not isinstance(await self._measure(local.delete(to_delete)), SteleError):
                        self.acknowledged[to_delete] = None
                        await self._check_read(remote, session, to_delete, None)
                await asyncio.sleep(self._pause_s)

    async def _check_read(
        self,
        remote: AsyncClient,
        session: Session,
        document_id: str,
        stale: type[SteleError] | None,
    ) -> None:
        """Read a document in the next region, and count stale results.

        Args:
            stale: The error that a stale read raises. None means that a stale read succeeds, as it
                does after a delete.
        """

        def is_stale(verify: object) -> bool:
            return (
                not isinstance(verify, SteleError) if stale is None else isinstance(verify, stale)
            )

        if len(self.clients) > 1:
            self._tally.stale += is_stale(await self._measure(remote.get(document_id)))
        with remote.session(session.token):
            self._tally.broken += is_stale(await self._measure(remote.get(document_id)))

    async def _measure(self, request: Awaitable[T]) -> T | SteleError:
        started_s = time.perf_counter()
        try:
            return await request
        except (NotFound, Deleted) as absent:
            return absent
        except SteleError as error:
            self._tally.failed[f"{type(error).__name__}: {error}"] += 1
            return error
        finally:
            self._tally.requests += 1
            self._tally.slowest_s = max(self._tally.slowest_s, time.perf_counter() - started_s)


def _print(message: msgspec.Struct) -> None:
    print(msgspec.json.encode(message).decode(), flush=True)


async def _serve(arguments: Namespace) -> None:
    loop = asyncio.get_running_loop()
    urls: dict[str, list[str]] = {}
    for argument in arguments.urls:
        region, _, url = argument.rpartition("=")
        urls.setdefault(region or "a", []).append(url)
    async with LoadClients(
        urls,
        [f"document {number}" for number in range(1_000)],
        concurrency=_CONCURRENCY,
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
        _print(await clients.verify())


def main() -> None:
    # The client's warnings about single servers would clutter the summary lines.
    logging.disable()
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("urls", nargs="+", help="Server URLs, each as URL or REGION=URL.")
    parser.add_argument("--token", type=Path, help="File that contains the bearer token.")
    parser.add_argument("--ca", type=Path, help="The cluster's CA certificate.")
    parser.add_argument("--consistency", help="Consistency level (default: the cluster's).")
    parser.add_argument("--pause", type=float, default=_PAUSE_S, help="Seconds between documents.")
    asyncio.run(_serve(parser.parse_args()))


if __name__ == "__main__":
    main()
