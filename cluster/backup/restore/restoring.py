"""Sends the documents of a backup to a cluster of any size.

Rules
-----
1. All documents in a batch have the same replicas. The batch is sent to one of them, which forwards
   it to the others (``kvnode.services.backup.restoring``).
2. Live documents are sent first, and tombstones last. The order matters because an old tombstone is
   purged as soon as every replica has it. After a purge, nodes reject documents that are older than
   the purged tombstone, because such a document may have been deleted. If tombstones were sent
   first, live documents could therefore be rejected.
3. A batch that fails is retried on another replica, as long as the restore makes progress. Only a
   full disk stops the restore at once, because every replica needs space.
4. A restore is idempotent and keeps no state. After an interruption it is simply run again.
5. A follower may update the backup between the two phases. A deleted key that has a new document
   would then be in neither, so that document is sent with the tombstones.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from cluster.backup.format.generations import CLOCK_SKEW_ALLOWANCE_MS
from cluster.backup.format.manifest import make_delete_cutoff_lookup
from cluster.backup.format.reading import Backup
from cluster.backup.nodes.client import RestoreError
from cluster.concurrency import for_each_concurrently
from kvnode.topology.ids import parse_document_id, partition_of
from kvnode.views.backup import (
    RECORDS_PER_RESTORE_BATCH_MAX,
    BackupLine,
    RestoreBatch,
    RestoreResult,
)

#: The size limit for a batch's JSON. A larger document is sent in a batch of its own.
_BATCH_BYTES_MAX: Final = 256 * 1024
#: Batches in flight per node. The next batch is read while the previous one is being synced.
_BATCHES_IN_FLIGHT_PER_NODE: Final = 2
_CONCURRENCY_MAX: Final = 16
#: How long a node is avoided after a failed batch, if there is another replica.
_FAILED_NODE_COOLDOWN_S: Final = 2.0
_RETRY_DELAY_S: Final = 0.5

#: A function that sends a batch to the named node. If the node does not respond, the result counts
#: all documents of the batch as failed.
BatchSender = Callable[[str, RestoreBatch], Awaitable[RestoreResult]]


class RecordToRestore(msgspec.Struct, frozen=True):
    """A document or tombstone to restore.

    The backup has every delete that happened in the document's partition before
    ``deletes_backed_up_until_ms``.
    """

    backup_record: BackupLine
    deletes_backed_up_until_ms: int


def documents_then_tombstones(
    backup: Backup,
) -> tuple[Iterator[RecordToRestore], Iterator[RecordToRestore]]:
    """Return two iterators over a backup: (live documents, tombstones). Restore them in order.

    Each iterator reads the backup separately, so few records are held in memory.
    """
    complete_to = make_delete_cutoff_lookup(backup.manifest.layers)
    recent_ms = backup.manifest.complete_to_ms - CLOCK_SKEW_ALLOWANCE_MS
    recent_keys: set[str] = set()

    def restore_items(*, deleted: bool) -> Iterator[RecordToRestore]:
        for line in backup.newest_records():
            is_live = line.deleted_at_ms is None
            is_due = is_live is not deleted
            if is_live and line.generation and 0 < recent_ms <= line.created_at_ms:
                is_due = line.id not in recent_keys
                recent_keys.add(line.id)
            if is_due:
                yield RecordToRestore(
                    line, complete_to(_partition_of_record(line, backup.manifest.partitions))
                )

    return restore_items(deleted=False), restore_items(deleted=True)


def _partition_of_record(line: BackupLine, partitions: int) -> int:
    document_id = parse_document_id(line.id)
    if document_id is None:
        raise RestoreError(
            f"the input has a record with the invalid document id {line.id!r} (expected a UUID)"
        )
    return partition_of(document_id, partitions)


def batch_by_replicas(
    items: Iterable[RecordToRestore], owners: Sequence[Sequence[str]]
) -> Iterator[tuple[Sequence[str], RestoreBatch]]:
    """Group consecutive documents that have the same replicas into batches.

    Args:
        owners: The replicas of each partition, in one region.
    """
    lines: list[BackupLine] = []
    last: tuple[Sequence[str], int] = (), 0
    length = 0
    for item in items:
        batch_key = (
            tuple(owners[_partition_of_record(item.backup_record, len(owners))]),
            item.deletes_backed_up_until_ms,
        )
        line = item.backup_record
        size = len(msgspec.json.encode(line))
        if size > _BATCH_BYTES_MAX and not line.encoding:
            # JSON escapes can make text six times as long, and Base64 only a third longer.
            line = line.with_base64_content(line.content_bytes)
        is_full = len(lines) == RECORDS_PER_RESTORE_BATCH_MAX or length + size > _BATCH_BYTES_MAX
        if lines and (is_full or batch_key != last):
            yield last[0], RestoreBatch(lines, last[1])
            lines, length = [], 0
        last = batch_key
        lines.append(line)
        length += size
    if lines:
        yield last[0], RestoreBatch(lines, last[1])


@dataclass
class Restorer:
    """Sends documents to their replicas with retries, and counts the results."""

    #: The replicas of each partition, in one region.
    replicas_by_partition: Sequence[Sequence[str]]
    send_batch: BatchSender
    #: Called with the number of documents in each delivered batch.
    report_progress: Callable[[int], None]
    #: The restore fails after this long without progress.
    no_progress_timeout_s: float
    #: The fraction of the time for which a node is kept busy (1 = no throttling).
    busy_time_fraction: float = 1.0
    #: The sum of the results of all delivered batches.
    combined_result: RestoreResult = field(default_factory=RestoreResult)
    #: By node, the time until which it is avoided after a failed batch.
    _avoid_node_until_s: dict[str, float] = field(default_factory=dict)
    _last_progress_at_s: float = 0.0

    async def run(self, *phases: Iterable[RecordToRestore]) -> None:
        """Send all documents to their replicas. Raises RestoreError.

        Each of ``phases`` is a group of documents that is stored completely before the next starts.
        """
        nodes = len({node for replicas in self.replicas_by_partition for node in replicas})
        concurrency = (
            min(_BATCHES_IN_FLIGHT_PER_NODE * nodes, _CONCURRENCY_MAX)
            if self.busy_time_fraction == 1
            else 1
        )
        for phase in phases:
            self._last_progress_at_s = time.monotonic()
            await for_each_concurrently(
                self._deliver_batch,
                batch_by_replicas(phase, self.replicas_by_partition),
                concurrency,
            )

    async def _deliver_batch(self, routed_batch: tuple[Sequence[str], RestoreBatch]) -> None:
        """Send a batch to a replica, and retry on the others until the whole batch is stored."""
        owners, batch = routed_batch
        while True:
            started_s = time.monotonic()
            # Prefer the first replica, unless it has failed recently.
            node = min(
                owners, key=lambda name: max(self._avoid_node_until_s.get(name, 0.0), started_s)
            )
            response = await self.send_batch(node, batch)
            now_s = time.monotonic()
            if not response.failed:
                self._last_progress_at_s = now_s
                self.combined_result.add(response)
                self.report_progress(len(batch.lines))
                # Throttle, to leave the nodes time for clients.
                await asyncio.sleep((now_s - started_s) * (1 / self.busy_time_fraction - 1))
                return
            if response.is_disk_full:
                raise RestoreError(f"{response.reason}: free some space, or add nodes")
            if now_s - self._last_progress_at_s > self.no_progress_timeout_s:
                raise RestoreError(response.reason)
            self._avoid_node_until_s[node] = now_s + _FAILED_NODE_COOLDOWN_S
            await asyncio.sleep(_RETRY_DELAY_S)
