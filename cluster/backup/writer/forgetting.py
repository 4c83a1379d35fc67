"""Updates a backup after an erasure, and reports what the backup may still have.

Rule: an empty ``BackupErasure.pending`` is a claim that no file at the backup's location has the
content, hashes, key or subjects of a covered document. Every line was read to check that.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from cluster.backup.format.reading import decode_backup_line
from cluster.backup.format.scope import ErasureScope
from cluster.backup.nodes.client import BackupClient, NodeFailed
from cluster.backup.storage.backends import Storage
from cluster.backup.writer.taking import BackupRunResult, take_backup
from kvnode.model.codec import NEWEST_RECORD_VERSION
from kvnode.views.backup import IDS_PER_REQUEST_MAX, BackupPage, RecordsByIdRequest
from kvnode.views.formatting import format_count


class BackupErasure(msgspec.Struct, frozen=True):
    """The part of an erasure's receipt that describes one backup."""

    target: str
    #: What remains or could not be checked, as sentences. The backup is clean if there are none.
    pending: list[str]
    #: The backup has all writes and erasures from before this time; 0 if that is unknown.
    complete_to_ms: int = 0
    #: The lines whose content was removed, including those of other erased or expired documents.
    removed_records: int = 0
    #: Covered documents that the backup had although no node reported their erasure.
    only_in_backup: int = 0
    #: The old S3 versions and unfinished uploads that were deleted.
    removed_copies: int = 0
    #: For a tenant, the lines that name no tenant, and so were not erased.
    unattributed_records: int = 0


async def erase_in_backup(
    nodes: BackupClient,
    storage: Storage,
    scope: ErasureScope,
    now_ms: Callable[[], int],
    report: Callable[[int, int], None] = lambda *_: None,
) -> tuple[BackupErasure, BackupRunResult]:
    """Run a backup that also removes the documents in ``scope``. Raises BackupError or OSError."""
    run = await take_backup(nodes, storage, now_ms, report=report, scope=scope)
    found = run.clean_up.scope_findings
    pending = [f"{storage}: {problem}." for problem in run.clean_up.retained_copies.problems]
    if doubtful := run.new_layer.doubtful:
        pending.append(
            f"{storage}: too few replicas of {format_count(len(doubtful), 'partition')} were read, "
            "so a later backup may copy the content from a node that has not erased it. Repeat "
            "this command once `stele status` shows all nodes as ready."
        )
    elif unerased := await _count_possibly_unerased(nodes, scope, found.ids):
        pending.append(
            f"{storage}: the nodes may still have {format_count(unerased, 'document')} to erase, "
            "which the next backup would copy again. Repeat this command."
        )
    erasure = BackupErasure(
        str(storage),
        pending,
        run.manifest.complete_to_ms,
        run.clean_up.erased_record_count,
        len(found.ids),
        run.clean_up.retained_copies.removed_count,
        found.unattributed_count,
    )
    return erasure, run


async def _count_possibly_unerased(
    nodes: BackupClient, scope: ErasureScope, ids: Sequence[bytes]
) -> int:
    """Count the documents whose content a node still has, or about which no node responds."""
    count = start = 0
    for node in nodes.available_nodes():
        with suppress(NodeFailed):
            while batch := [*ids[start : start + IDS_PER_REQUEST_MAX]]:
                request = RecordsByIdRequest(
                    batch, record_version=NEWEST_RECORD_VERSION, witnesses=[]
                )
                page = await nodes.query(node, request, BackupPage)
                queried = len(batch) - page.skipped_id_count
                clean = sum(
                    not scope.covers(decode_backup_line(row.json_line)) for row in page.rows
                )
                count += queried - clean - len(page.absent_ids)
                start += queried
    return count + len(ids) - start
