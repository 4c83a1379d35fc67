"""Visits the rows that can have content, to list the keys in use and to seal the other rows.

``kvnode.services.repair.sealing`` runs the pages of a census, and ``finish_census`` then destroys
the keys that no row has named.
"""

from functools import partial
from typing import NamedTuple

from kvnode.runtime.ports import SCAN_PAGE_BYTES, is_last_page
from kvnode.storage.keys import prefix_end_key
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.storage.sealing.key_file import KeyCensus
from kvnode.storage.sealing.key_ring import KeyRing
from kvnode.storage.sealing.values import SEALED_PREFIXES, has_content, is_sealed, reference_in


class CheckedRows(NamedTuple):
    """The result of ``seal_and_check``."""

    #: Where to continue; None after the last row.
    next_key: bytes | None
    visited_count: int
    visited_bytes: int
    sealed_count: int
    #: The rows whose key is lost.
    lost: list[bytes]
    #: Whether some rows could not be read at all.
    has_gaps: bool


async def start_census(ring: KeyRing) -> KeyCensus:
    """Return a census of the spare keys. Add the rows once the batch in flight is durable."""
    census = await ring.run(ring.file.start_census)
    for reference in ring.spare_references():
        census.add(reference)
    return census


def seal_and_check(
    engine: SealingEngine, start: bytes, limit: int, census: KeyCensus
) -> CheckedRows:
    """Visit a page of the rows that can have content, from the key ``start`` on.

    An unsealed row is written again, which seals it. A sealed row is added to ``census``.
    """
    prefix = next(bytes((p,)) for p in SEALED_PREFIXES if not start or p >= start[0])
    stop = prefix_end_key(prefix)
    page, gaps = engine.scan_stored(max(start, prefix), stop, limit, SCAN_PAGE_BYTES)
    sealed_count = 0
    lost = []
    for key, stored in page:
        if is_sealed(key, stored):
            census.add(reference_in(stored))
            if engine.lost_rows.confirm(key, stored):
                lost.append(key)
        elif not engine.is_changing(key) and has_content(key, stored):
            engine.note_unprotected(key)
            engine.put(key, stored)
            sealed_count += 1
    next_key: bytes | None
    if not is_last_page(page, limit):
        next_key = page[-1][0] + b"\x00"
    else:
        next_key = stop if stop[0] <= SEALED_PREFIXES[-1] else None
    size_bytes = sum(len(stored) for _, stored in page)
    return CheckedRows(next_key, len(page), size_bytes, sealed_count, lost, bool(gaps))


async def finish_census(ring: KeyRing, census: KeyCensus | None) -> None:
    """Destroy the keys that a complete census lacks, or abandon it for None. Raises OSError."""
    if census is not None:
        # Dropped keys are left to the ring, because it records their batch in the key files. A
        # start needs that record to detect tables that were rolled back.
        for reference in ring.dropped_references():
            census.add(reference)
        # A key is missing from the census as soon as its row's replacement is in the log.
        await ring.sync_log()
        for numbers in ring.page_groups():
            await ring.run(partial(ring.file.destroy_unused, census, numbers))
    await ring.run(ring.file.end_census)
