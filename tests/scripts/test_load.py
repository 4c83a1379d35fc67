"""How load clients count their results during faults."""

import asyncio
import contextlib
from datetime import UTC, datetime

from docservice.client import CreatedDocument, Document, Session
from docservice.client.errors import Deleted, NotFound, Problem, Unavailable
from scripts.stage.load import LoadClients, Tally
from tests.simulation.loop import SimLoop

NOW = datetime(2026, 1, 1, tzinfo=UTC)


def document(content):
    """Return a document as a read returns it."""
    return Document(id="x", content=content, created_at=NOW, delete_at=None, checksum=content)


def refused(kind):
    return kind(Problem(code=kind.code, status=500))


class Region:
    """A fake client whose region sees the other region's writes only with a session token."""

    retry_count = 0

    def __init__(self, deleted):
        self._deleted = deleted
        self._session = None
        self._created = 0

    @contextlib.contextmanager
    def session(self, token=""):
        """Use a session token within the block, as the real client does."""
        before, self._session = self._session, token
        try:
            yield Session("token")
        finally:
            self._session = before

    async def create(self, content):
        """Create a document. Every third create is rejected."""
        self._created += 1
        if self._created % 3 == 0:
            raise refused(Unavailable)
        return CreatedDocument(
            id=f"{id(self)}-{self._created}", created_at=NOW, delete_at=None, checksum=content
        )

    async def delete(self, document_id):
        """Delete a document. The other region does not see the delete by itself."""
        self._deleted[document_id] = None

    async def get(self, document_id):
        """Read a document of the other region."""
        if self._session == "token":
            if document_id in self._deleted:
                raise refused(Deleted)
            return document("here")
        if document_id in self._deleted:
            return document("still here")
        raise refused(NotFound)


def test_stale_cross_region_reads_are_counted_separately_from_failures():
    """The fake region is up to date only with a token, so every read without one is stale."""
    deleted = {}
    urls = {"a": ["http://a"], "b": ["http://b"]}
    clients = LoadClients(urls, ["text"], concurrency=2, pause_s=0.15)
    clients.clients = {region: Region(deleted) for region in urls}

    async def watch():
        working = asyncio.ensure_future(clients.work())
        await asyncio.sleep(3.0)
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)

    with contextlib.closing(SimLoop(0)) as loop:
        loop.run(watch())
    seen = clients.take()
    assert deleted
    assert {one for one, text in clients.acknowledged.items() if text is None} == deleted.keys()
    assert [error.partition(":")[0] for error in seen.failed] == ["Unavailable"]
    creates = len(clients.acknowledged)
    assert (seen.stale, seen.broken) == (creates + len(deleted), 0)
    assert seen.requests == 3 * (creates + len(deleted)) + sum(seen.failed.values())
    assert clients.take() == Tally()
