"""Finds the copies that ``stele recover`` has made of a document, for its erasing delete."""

import asyncio

from docservice.tenants import TenantStore
from kvnode.model.record import Record
from kvnode.model.recovery import id_of_copy, numbers_of_copies
from kvnode.store import ReadOptions
from kvnode.topology.ids import DocumentId


async def find_recovered_copies(
    store: TenantStore, original_id: DocumentId, created_at_ms: int, deadline_s: float
) -> dict[DocumentId, Record]:
    """Return the records of a document's copies by id. Raises StoreError.

    Args:
        created_at_ms: The date of a key's document, which spares the copies of its earlier ones. It
            is 0 for any other id, and for a key without a record.
    """
    ids = [
        id_of_copy(store.cluster_id, store.tenant, original_id, number)
        for number in numbers_of_copies(original_id, created_at_ms)
    ]
    # One replica's record is enough, and a majority confirms that there is none.
    nearest = ReadOptions(1, sloppy=True)
    found = await asyncio.gather(*(store.read_uncounted(each, nearest, deadline_s) for each in ids))
    return {
        copy_id: copy
        for copy_id, result in zip(ids, found, strict=True)
        if (copy := result.record) is not None and copy.created_at_ms >= created_at_ms
    }
