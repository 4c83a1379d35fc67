"""Verifies a backup's files, and compares it with the live cluster. It changes neither."""

from collections.abc import Callable
from copy import deepcopy
from typing import Final

import msgspec

from cluster.backup.format.generations import CLOCK_SKEW_ALLOWANCE_MS
from cluster.backup.format.index import Index
from cluster.backup.format.manifest import (
    MANIFEST_FILE,
    describe_cluster_mismatch,
    describe_invalid_access,
    require_keys,
)
from cluster.backup.format.reading import (
    Backup,
    decode_backup_line,
    document_id_of,
    is_live_document,
)
from cluster.backup.nodes.client import BackupClient
from cluster.backup.storage.backends import BackupError
from cluster.backup.writer.comparing import BackupComparison, Baseline, compare_history
from cluster.backup.writer.verdict import Verdict, judge
from kvnode.topology.ids import is_secret_id
from kvnode.views.backup import BackupLine

#: The number of partitions that ``compare_with_cluster`` processes at a time.
_PARTITIONS_PER_COMPARISON: Final = 16
#: The limit on missing documents that are listed by id.
_LISTED_MISSING_IDS_MAX: Final = 10


class FileCheck(msgspec.Struct, frozen=True):
    """The result of reading all files of a backup."""

    #: By name, what is wrong with a file. If there is any fault, nothing is counted.
    faults: dict[str, str]
    documents: int = 0
    deletions: int = 0
    #: False if only the checksums were verified. The counts are then those of the manifest.
    is_content_checked: bool = False


class BackupDifferences(msgspec.Struct):
    """The differences between a backup and the live cluster."""

    #: The number of documents that were created or deleted since the backup.
    changed: int = 0
    #: The number of backed-up documents that the cluster has since deleted and purged.
    purged: int = 0
    #: Documents that predate the backup, but are missing from it or differ there.
    missing: int = 0
    #: The ids of the first few documents that are counted in ``missing``.
    first: list[str] = []
    verdict: Verdict = msgspec.field(default_factory=Verdict)


def check_files(backup: Backup, now_ms: int) -> FileCheck:
    """Verify the manifest and the checksums, and count the documents. Raises BackupError."""
    manifest = backup.manifest
    # Hosts that only keep a copy can check it without being able to read it.
    is_readable = bool(backup.storage.keys) or not manifest.is_encrypted
    if is_readable:
        require_keys(backup.storage, manifest)
    faults = {file.name: fault for file, fault in backup.verify_files() if fault}
    if fault := describe_invalid_access(manifest):
        faults[MANIFEST_FILE] = fault
    if faults:
        return FileCheck(faults)
    if not is_readable:
        return FileCheck({}, manifest.documents, manifest.deletions)
    documents, deletions, at_ms = 0, 0, manifest.time_for_expiry_ms(now_ms)
    for line in backup.newest_records():
        deletions += line.deleted_at_ms is not None
        documents += is_live_document(line, at_ms)
    return FileCheck({}, documents, deletions, is_content_checked=True)


async def compare_with_cluster(
    nodes: BackupClient, backup: Backup, report: Callable[[int], None] = lambda _: None
) -> BackupDifferences:
    """Compare a backup with the live cluster, without changing either.

    A record that differs counts as ``changed`` if it was written after the backup was taken. An
    older record counts as ``missing``, because the backup should have it.

    Args:
        report: The progress callback. It receives the number of partitions just compared.
    """
    manifest, differences = backup.manifest, BackupDifferences()
    if mismatch := describe_cluster_mismatch(backup.storage, manifest, nodes.cluster_info):
        raise BackupError(
            f"{mismatch}. Use --cluster to select the cluster that this backup was taken from."
        )
    index, indexed = Index(backup.storage, []), None
    known_to_ms = manifest.complete_to_ms - CLOCK_SKEW_ALLOWANCE_MS

    def count_difference(_: int, text: bytes) -> None:
        line = decode_backup_line(text)
        if line.purged:
            differences.purged += 1
        # Nodes write the tombstone of an expired document later than its deletion time shows.
        elif (
            max(line.created_at_ms, line.deleted_at_ms or 0) >= known_to_ms
            or line.is_tombstone_of_expired
            or _may_be_backdated_secret(line)
        ):
            differences.changed += 1
        else:
            differences.missing += 1
            if len(differences.first) < _LISTED_MISSING_IDS_MAX:
                differences.first.append(line.id)

    facts = history = await compare_history(nodes, manifest)
    for first in range(0, manifest.partitions, _PARTITIONS_PER_COMPARISON):
        partitions = range(first, min(first + _PARTITIONS_PER_COMPARISON, manifest.partitions))
        while True:
            before = deepcopy(differences)
            try:
                if indexed is not manifest:
                    index, indexed = index.with_layers(manifest.layers), manifest
                baseline = Baseline(index, history=history)
                comparison = BackupComparison(nodes, baseline, partitions, count_difference)
                facts += await comparison.run()
                break
            except BackupError, OSError:
                # A follower replaces index files all the time.
                if (newer := backup.reread_manifest_if_changed(manifest)) is None:
                    raise
                manifest, differences = newer, before
        report(len(partitions))
    differences.verdict = judge(facts, nodes.cluster_info.members)
    return differences


def _may_be_backdated_secret(line: BackupLine) -> bool:
    """Return whether a line is a secret's tombstone that an expiry or a restore has written."""
    cause = line.ending.cause if line.ending else None
    return cause in ("expired", "unknown") and is_secret_id(document_id_of(line))
