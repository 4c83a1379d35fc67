"""``EraseRequestQueue`` removes a document from this node's files immediately, on an ERASE request.

Rules
-----
1. An ERASE request carries the document's tombstone with the erased flag set, so it works on a node
   that missed the delete. For a key, it erases the generation that the tombstone names and all
   earlier ones, and leaves a later one alone.
2. The node responds immediately with its progress, and the sender repeats the request until the
   work has finished. So a restart of either side loses nothing: the work simply starts again.
3. The node reports success only when three conditions hold. The tombstone is durable. No database
   row (record, hint, outbox entry or quarantined copy) still has the content. All files that may
   have had the content have been rewritten (``kvnode.services.removal.erasure``).
4. A create that was still in flight may leave a new hint in the meantime. So the rows are searched
   again after the rewrite, and both steps are repeated until nothing is found.
"""

import asyncio
from collections.abc import Mapping
from typing import Final

import msgspec

from kvnode.codec import decode, decode_without_verifying, is_erased
from kvnode.errors import Overloaded, StoreError
from kvnode.record import Record, Tombstone, supersedes
from kvnode.replica.copies import PendingDocumentCopy, pages_of_pending_document_copies
from kvnode.rpc.batches import check_raw_document_id
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.operations import Fields, Op
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.integrity import is_record_valid
from kvnode.services.removal.erasure import DiskErasureService
from kvnode.services.service import RunOutcome, wake
from kvnode.storage.commit import DiskErasureFailed
from kvnode.topology.formats import ERASURE_FORMAT
from kvnode.topology.ids import partition_of

#: How many requests are retained, finished or not.
RETAINED_REQUESTS_MAX: Final = 256
_REWRITE_ATTEMPTS_MAX: Final = 3


class EraseProgress(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The state of one document's erasure on this node, as returned to an ERASE request."""

    #: When the work finished, on this node's clock, or None while it is in progress.
    ended_at_ms: int | None = None
    #: The error message, or empty if the work has not failed.
    error_message: str = ""
    #: The kinds of rows that still had the content when the request arrived.
    locations_with_content: list[str] = []
    rewritten_bytes: int = 0
    #: The directories of this node's old databases, which may still contain the content.
    old_database_directories: list[str] = []


_EraseRequestKey = tuple[bytes, Tombstone]


class EraseRequestQueue(ServiceBase):
    """Queues ERASE requests, processes them in batches, and retains their results."""

    name = "erase"
    interval_s = 0.1

    def __init__(self, context: ServiceContext, erasure: DiskErasureService) -> None:
        super().__init__(context)
        self._eraser = context.eraser
        self._erasure = erasure
        self._requests: dict[_EraseRequestKey, EraseProgress] = {}
        self._wake_on_request_future: asyncio.Future[None] | None = None

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.ERASE: self._handle_erase}

    def _handle_erase(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        document_id, encoded = fields
        check_raw_document_id(document_id)
        if not isinstance(encoded, bytes):
            raise TypeError(
                f"the record in an ERASE request must be bytes, not {type(encoded).__name__}"
            )
        tombstone = decode(document_id, encoded).tombstone
        if tombstone is None or not tombstone.erased:
            raise ValueError(
                "the record in an ERASE request must be a tombstone with the erased flag set"
            )
        progress = self.start_or_poll_erasure(document_id, tombstone)
        connection.reply(request_id, list(msgspec.structs.astuple(progress)), 256)

    def start_or_poll_erasure(self, document_id: bytes, tombstone: Tombstone) -> EraseProgress:
        """Start erasing a document, unless that was already requested. Return the progress.

        Raises StoreError if too many erasures are in progress, or if the cluster's data format does
        not support erasure yet.
        """
        self._node_state.format.require(ERASURE_FORMAT, "erasure")
        request = document_id, tombstone
        if request not in self._requests:
            if len(self._requests) >= RETAINED_REQUESTS_MAX:
                ended = (
                    key for key, state in self._requests.items() if state.ended_at_ms is not None
                )
                if (oldest := next(ended, None)) is None:
                    raise Overloaded(
                        f"the limit of {RETAINED_REQUESTS_MAX} concurrent erasures was reached: "
                        "try again later"
                    )
                del self._requests[oldest]
            self._requests[request] = EraseProgress()
            if self._wake_on_request_future is not None:
                wake(self._wake_on_request_future)
        return self._requests[request]

    async def run_once(self) -> "RunOutcome | asyncio.Future[None]":
        batch = {key: state for key, state in self._requests.items() if state.ended_at_ms is None}
        if not batch:
            self._wake_on_request_future = asyncio.get_running_loop().create_future()
            return self._wake_on_request_future
        failure, old_directories, unreported = "", [], []
        try:
            await self._erase_documents_from_disk(batch)
            old_directories = self._eraser.old_database_directories()
            unreported = [key for key in batch if self._has_unreported_generation(key[0])]
        except (DiskErasureFailed, StoreError, OSError) as error:
            failure = str(error)
        for progress in batch.values():
            progress.ended_at_ms = self._clock.wall_ms()
            progress.error_message, progress.old_database_directories = failure, old_directories
        for key in unreported:
            batch[key].error_message = "it has a higher generation, and is still being rebuilt"
        return RunOutcome.BUSY

    def _has_unreported_generation(self, document_id: bytes) -> bool:
        """Return whether a fenced replica has kept content. Raises StoreError.

        The sender could not learn of that generation, which may even be from before a purge.
        """
        if not self._replica.fenced[partition_of(document_id, self._rings.partitions)]:
            return False
        found = self._replica.get(document_id)
        return found is not None and found[0].create is not None

    async def _erase_documents_from_disk(
        self, batch: Mapping[_EraseRequestKey, EraseProgress]
    ) -> None:
        await self._remove_content_from_all_rows(batch)
        for _ in range(_REWRITE_ATTEMPTS_MAX):
            size_bytes = await self._erasure.erase_now([document_id for document_id, _ in batch])
            for progress in batch.values():
                progress.rewritten_bytes += size_bytes
            if not await self._remove_content_from_all_rows(batch):
                return
        raise DiskErasureFailed(
            "the document was written again during erasure; stop the client that creates it, "
            "and then erase it again"
        )

    async def _remove_content_from_all_rows(
        self, batch: Mapping[_EraseRequestKey, EraseProgress]
    ) -> bool:
        """Durably remove the documents' content from records, hints, the outbox and quarantine.

        Returns whether any content was found.
        """
        replica = self._replica
        replica.require_disk_space()
        found = [
            (document_id, place)
            for document_id, tombstone in batch
            for place in self._eraser.erase(document_id, tombstone)
        ]
        await replica.wait_until_durable()
        # Erasing a key's latest generation also erases the earlier ones.
        tombstones = dict(sorted(batch, key=lambda request: request[1].generation))
        for page in pages_of_pending_document_copies(replica):
            for copy in page:
                tombstone = tombstones.get(copy.document_id)
                if tombstone is not None and _is_erased_by(copy, tombstone):
                    copy.drop_content(tombstone)
                    found.append((copy.document_id, copy.location))
            await replica.wait_until_durable()
        for (document_id, _), progress in batch.items():
            places = [place for found_id, place in found if found_id == document_id]
            progress.locations_with_content = list(
                dict.fromkeys([*progress.locations_with_content, *places])
            )
        return bool(found)


def _is_erased_by(copy: PendingDocumentCopy, tombstone: Tombstone) -> bool:
    """Return whether an erasing tombstone removes a copy. It does if the copy is corrupt."""
    encoded = copy.encoded_record
    if not is_record_valid(copy.document_id, encoded):
        return True
    record = decode_without_verifying(encoded)
    is_later = supersedes(record, Record(tombstone=tombstone))
    if copy.location == "quarantine":
        # Generations restart after a purge, so an older document may have a higher one.
        is_later &= record.created_at_ms > tombstone.created_at_ms
    return not (is_later or is_erased(encoded))
