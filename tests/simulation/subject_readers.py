"""Applications that fetch a subject's documents, as ``POST /subjects/documents`` does.

Each returned document becomes a read in the history, so all rules for reads apply to it: it is
neither deleted, expired nor invented. ``checker.subject_documents`` judges the rest.
"""

import asyncio
from contextlib import suppress

from docservice.operations.subject_documents import SubjectReader
from docservice.outcomes import FoundDocument
from docservice.sessions.session import Session
from kvnode.store import ReadOptions, ReadResult
from tests.simulation.checker.history import Kind, Operation
from tests.simulation.checker.subject_documents import SubjectRead
from tests.simulation.clients import MAJORITY, TIMEOUT_S
from tests.simulation.commands import FAILURES, run_on
from tests.simulation.labels import SUBJECTS, TENANTS, hasher_of, masked
from tests.simulation.plan import Trouble

_PAUSE_S = (0.0, 1.5)
_LIMITS = (1, 3, 100)


class SubjectReaders(Trouble):
    """Reads random subjects through random machines until it is stopped."""

    stream = "subject readers"

    async def run(self):
        chance, cluster = self._chance, self._cluster
        while not self._stopped:
            await asyncio.sleep(chance.uniform(*_PAUSE_S))
            via, limit = chance.choice(cluster.entrances), chance.choice(_LIMITS)
            with suppress(*FAILURES):
                await read_subject(
                    cluster, via, chance.choice(SUBJECTS), chance.choice(TENANTS), limit
                )


async def read_subject(cluster, via, subject, tenant="", limit=100, between_pages=None):
    """Fetch and judge all pages. Returns the contents and the last page."""
    machine, cursor = cluster.machines[via], None
    read = SubjectRead(cluster, via, tenant, subject)

    def read_page():
        reader = SubjectReader(machine.store, machine.clock)
        documents, deadline_s = machine.documents, machine.clock.monotonic_s() + TIMEOUT_S
        subject_hash = hasher_of(tenant).hash(subject)
        return reader.read_page(
            documents.for_tenant(tenant), subject_hash, cursor, limit, deadline_s, Session()
        )

    while True:
        invoked_s = cluster.now_s()
        page = await run_on(machine, read_page)
        assert len(page.documents) <= limit
        for document_id, found in page.documents:
            stored_id = masked(document_id, tenant)
            read.returned(stored_id, found.stored_document)
            _record_read(cluster, via, invoked_s, stored_id, found, is_complete=page.is_complete)
        if (cursor := page.cursor) is None:
            read.ended(page)
            return sorted(
                create.content.decode(errors="replace") for create in read.found.values()
            ), page
        if between_pages is not None:
            await between_pages(cursor)


def _record_read(cluster, via, invoked_s, stored_id, found, *, is_complete):
    count, now_s = 3 if is_complete else MAJORITY, cluster.now_s()
    options = ReadOptions(count, sloppy=False, quorum_in_each_region=is_complete)
    operation = Operation(len(cluster.history) + 1, Kind.READ, via, options, invoked_s, now_s)
    result = ReadResult(found.read_result.record, count, count, 3)
    operation.document_id, operation.is_by_level = stored_id, cluster.sends_levels
    operation.answered_s, operation.answer = now_s, FoundDocument(found.stored_document, result)
    cluster.history.append(operation)
