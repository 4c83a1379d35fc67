"""Looks through files for ``stele load``, stores their documents, and reads each one back.

Rules
-----
1. All files are read once before anything is stored. What can't be a document is found then.
2. All documents are created with idempotency keys. Each batch is read back and compared at once: a
   node that lacks a document asks the others.
3. A load keeps no state of its own. After an interruption the same command is run again, and
   recognises by their keys the documents that are stored already.
4. Creates ask for a strict quorum. Two strict quorums always share a node, so a repeated create is
   recognised whichever nodes answer it, even if one of them was down during the first.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import cycle
from typing import Final

import docservice.client as stele
from cluster.errors import EXIT_UNREACHABLE, CommandError, UsageError
from cluster.loading.documents import Document, Duplicate, Refusal, Refusals, Skipped, Unread
from cluster.loading.files import Source, digest, read_documents
from cluster.loading.forms import Asked
from cluster.local.admin import side_by_side
from docservice.client import Options

#: Requests at the same time. More would only wait in the nodes.
_CONCURRENCY: Final = 4
#: Documents in one request.
_BATCH: Final = 200
#: A batch also ends once its content reaches this size.
_BATCH_BYTES: Final = 1024 * 1024
_AGAIN_AFTER_S: Final = 0.5
#: How far this machine's clock may be behind those of the nodes.
_CLOCK_SKEW_S: Final = 60.0

#: By problem code, why one document is refused, and what to do. Any other error ends the load.
_REFUSALS: Final = {
    "deleted": "this document was deleted, and stays so; to store its text again, load it as JSON "
    "or CSV with an idempotency_key of its own",
    "key-reused": "its idempotency key belongs to another document of the cluster; give it another",
    "invalid-document": "the cluster does not take it",
    "content-too-large": "the cluster does not take it",
}
#: By problem code, what is wrong with a document that was stored and can't be read.
_LOSSES: Final = {"not-found": "it is not there", "deleted": "it was deleted meanwhile"}

Clients = Sequence[stele.AsyncClient]


class LoadError(CommandError):
    """The load can't go on. The message is one whole sentence without its full stop."""


def clients(urls: Sequence[str], options: Options) -> Clients:
    """A client for each URL. Raises UsageError.

    Each client prefers another node, and uses the others when that one fails. A single client would
    send all requests to the node that answered fastest, where they would wait for each other.
    """
    try:
        return [
            stele.AsyncClient({url: [url] for url in (*urls[first:], *urls[:first])}, **options)
            for first in range(len(urls))
        ]
    except (TypeError, ValueError) as error:
        raise UsageError(f"--url: {error}.") from error


@dataclass
class Survey:
    """What the files hold. ``look`` finds out, once, and tells ``say`` what is left out."""

    sources: Sequence[Source]
    asked: Asked
    say: Callable[[str], None]
    _seen: dict[bytes, bytes] = field(default_factory=dict)
    documents: int = 0
    #: How many more are the same as earlier ones.
    duplicates: int = 0
    refused: Refusals = field(default_factory=Refusals)
    #: How many of the refusals are for a file, or the rest of one, that can't be read.
    unread: int = 0

    def look(self) -> Iterator[Document]:
        """Give every document, and count everything else."""
        for item in read_documents(self.sources, self.asked, self._seen):
            match item:
                case Document():
                    self.documents += 1
                    yield item
                case Duplicate():
                    self.duplicates += 1
                case Refusal():
                    self.refused.add(item)
                    self.unread += isinstance(item, Unread)
                case Skipped():
                    self.say(f"left out {item.place}: {item.what}")

    def read(self) -> Iterator[Document]:
        """Read the files again, and give the same documents."""
        return (one for one in self.read_all() if isinstance(one, Document))

    def read_all(self) -> Iterator[Document | Duplicate]:
        """The same with those that are there again."""
        found = read_documents(self.sources, self.asked, self._seen)
        return (one for one in found if isinstance(one, Document | Duplicate))


@dataclass
class Load:
    """Creates documents and reads them back, and counts the results."""

    #: The quorum for creates.
    how: stele.How
    #: How long a read is repeated while a document is missing.
    patience_s: float
    created: int = 0
    replayed: int = 0
    verified: int = 0
    #: Documents whose time to live has passed, before this load or since they were created.
    expired: int = 0
    #: Documents that the cluster refuses, however often they are sent.
    refused: Refusals = field(default_factory=Refusals)
    #: Documents that were stored, and could not be read back with the same content.
    lost: Refusals = field(default_factory=Refusals)
    #: The ids of stored documents, by digests of their keys.
    _ids: dict[bytes, str] = field(default_factory=dict)

    async def store(
        self, clients: Clients, documents: Iterable[Document], advance: Callable[[int], None]
    ) -> None:
        """Store documents in batches, by the clients in turn, and close those. Raises LoadError."""
        turns = cycle(clients)

        async def store(batch: Sequence[Document]) -> None:
            await self._store(next(turns), batch)
            advance(len(batch))

        async with AsyncExitStack() as opened:
            for client in clients:
                await opened.enter_async_context(client)
            await side_by_side(store, _batches(documents), _CONCURRENCY)

    async def _store(self, client: stele.AsyncClient, batch: Sequence[Document]) -> None:
        news = [
            stele.NewDocument(
                one.content, one.ttl_seconds, one.idempotency_key, attributes=one.attributes
            )
            for one in batch
        ]
        results = await client.create_many(news, concurrency=1, how=self.how)
        stored: dict[str, tuple[Document, stele.CreatedDocument]] = {}
        for document, result in zip(batch, results, strict=True):
            if isinstance(result, stele.SteleError):
                self._note_refused(document, result)
                continue
            stored[result.id] = document, result
            self._ids[digest(document.idempotency_key)] = result.id
            self.replayed += result.replayed
            self.created += not result.replayed
        for document_id, found in (await self._get(client, [*stored])).items():
            self._compare(*stored[document_id], found)

    async def _get(
        self, client: stele.AsyncClient, ids: list[str]
    ) -> dict[str, stele.Document | stele.SteleError]:
        """Read documents, and try missing ones again: their copies may be on stopped nodes."""
        deadline_s = time.monotonic() + self.patience_s
        found: dict[str, stele.Document | stele.SteleError] = {}
        while ids:
            found |= zip(ids, await client.get_many(ids, concurrency=1), strict=True)
            ids = [one for one in ids if _code(found[one]) == "not-found"]
            if time.monotonic() > deadline_s:
                break
            if ids:
                await asyncio.sleep(_AGAIN_AFTER_S)
        return found

    def _note_refused(self, document: Document, error: stele.SteleError) -> None:
        if _code(error) == "deleted" and document.ttl_seconds is not None:
            # An earlier run has stored it. Nobody can tell whether it was also deleted.
            self.expired += 1
        elif reason := _REFUSALS.get(_code(error)):
            self.refused.add(Refusal(document.place, reason))
        else:
            raise self._ended_by(error)

    def _compare(
        self,
        document: Document,
        created: stele.CreatedDocument,
        found: stele.Document | stele.SteleError,
    ) -> None:
        if isinstance(found, stele.Document):
            if found.data == document.data:
                self.verified += 1
                return
            what = "it has another content"
        elif _code(found) not in _LOSSES:
            raise self._ended_by(found)
        else:
            ends = created.delete_at
            if ends is not None and ends.timestamp() <= time.time() + _CLOCK_SKEW_S:
                self.expired += 1
                return
            what = _LOSSES[_code(found)]
        self.lost.add(Refusal(document.place, f"{created.id} read back: {what}"))

    def id_of(self, idempotency_key: str) -> str | None:
        return self._ids.get(digest(idempotency_key))

    def _ended_by(self, error: stele.SteleError) -> LoadError:
        if isinstance(error, stele.NoAnswer):
            why = f"no node has answered for {self.patience_s:g} s ({error})"
            return LoadError(why, EXIT_UNREACHABLE)
        if isinstance(error, stele.ProblemError):
            return LoadError(error.problem.detail or error.problem.title)
        return LoadError(str(error))


def _batches(documents: Iterable[Document]) -> Iterator[list[Document]]:
    batch: list[Document] = []
    size = 0
    for document in documents:
        batch.append(document)
        size += len(document.data)
        if len(batch) == _BATCH or size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _code(result: object) -> str:
    return result.problem.code if isinstance(result, stele.ProblemError) else ""
