"""Checks that a backup still has the files that it needs, before anything is deleted or restored.

A run compares the cluster with the backup's index, so it would never copy the documents of a lost
data file again. And the files and old versions that a run deletes may be the only way to repair the
backup. A run's checks cost one listing. Only a restore and a verification read every file.
"""

from dataclasses import replace
from typing import Final

from cluster.backup.format.manifest import BackupFile, Manifest
from cluster.backup.format.reading import Backup, is_access_failure, verify_size_and_checksum
from cluster.backup.storage.backends import (
    DATA_FILE_SUFFIX,
    INDEX_SUFFIX,
    MANIFEST_FILE,
    BackupDamaged,
    BackupError,
    ManifestDamaged,
    Storage,
    is_data_or_index_file,
    plain_name,
)
from cluster.errors import UsageError
from kvnode.views.formatting import format_count

#: A run writes the manifest as soon as its layer has these files.
_FIRST_PART_FILES: Final = (f"000{DATA_FILE_SUFFIX}", f"000{INDEX_SUFFIX}")


class UnusableBackup(UsageError):
    """A command cannot use a backup, because a data file is missing, corrupt or unreadable."""


def require_all_files(storage: Storage, manifest: Manifest) -> None:
    """Raise BackupError if a file of the manifest is missing, or has the wrong size."""
    sizes = storage.layer_file_sizes()
    if faulty := [file for file in manifest.files() if sizes.get(file.name) != file.bytes]:
        first, *others = faulty
        size = sizes.get(first.name)
        fault = "is missing" if size is None else f"has {size:,} bytes instead of {first.bytes:,}"
        if others:
            fault += f" (`stele backup verify` lists {format_count(len(others), 'more file')})"
        raise _unusable_backup_error(storage, first.name, fault)


def require_intact_files(storage: Storage, manifest: Manifest, names: set[str]) -> None:
    """Read the files of the manifest that are among ``names``. Raises BackupError at a fault."""
    for file in manifest.files():
        if file.name in names:
            require_intact_file(storage, file)


def require_intact_file(storage: Storage, file: BackupFile) -> None:
    """Read a file. Raises BackupDamaged, or another BackupError if it cannot be accessed."""
    if fault := verify_size_and_checksum(storage, file):
        raise _unusable_backup_error(storage, file.name, fault)


def check_backup_intact(backup: Backup, outcome: str = "nothing was restored") -> Backup:
    """Verify a backup's data files before they are used. A truncated file may still decompress."""
    if backup.is_verified:
        return backup
    for file, fault in backup.verify_files():
        if fault and not plain_name(file.name).endswith(INDEX_SUFFIX):
            advice = (
                "Fix that, or use another copy of the backup."
                if is_access_failure(fault)
                else "Use another copy of the backup. Without one, restore with --salvage, which "
                "recovers all that is safe."
            )
            raise UnusableBackup(f"{backup.storage}/{file.name} {fault}, so {outcome}. {advice}")
    return replace(backup, is_verified=True)


def require_no_lost_manifest(storage: Storage) -> None:
    """Raise BackupError if a location without a manifest has more than a first run can leave."""
    paths = [
        plain_name(name).split("/", 1)
        for name in storage.layer_file_sizes()
        if is_data_or_index_file(name)
    ]
    layers, files = {layer for layer, _ in paths}, {file for _, file in paths}
    if len(layers) > 1 or files.difference(_FIRST_PART_FILES):
        raise _unusable_backup_error(storage, MANIFEST_FILE, "is missing")


def _unusable_backup_error(storage: Storage, name: str, fault: str) -> BackupError:
    kind = ManifestDamaged if name == MANIFEST_FILE else BackupDamaged
    return (BackupError if is_access_failure(fault) else kind)(
        f"{storage}/{name} {fault}, so this backup can't be restored or continued. "
        f"{storage.recovery_advice}. Otherwise, {storage.heal_command} copies the data from the "
        "cluster again. Until then, erased content is not removed from the backup."
    )
