"""``stele backup --heal``, and the outcomes of commands that show whether a backup is damaged."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from cluster.backup.format.manifest import Manifest
from cluster.backup.format.reading import is_access_failure
from cluster.backup.locations import is_url
from cluster.backup.storage.backends import BackupDamaged, BackupError, Storage
from cluster.backup.writer.running import now_ms, run_healing
from cluster.commands import damage_reports
from cluster.commands.options import Invocation
from cluster.errors import CommandError
from kvnode.errors import ConfigError
from kvnode.views.formatting import format_count


def heal(call: Invocation, storage: Storage, *, plaintext: bool) -> None:
    """Replace a backup's damaged files."""
    healed = run_healing(call.cluster, storage, plaintext=plaintext)
    tell_cluster(call, storage, is_damaged=False)
    call.report(describe_healing(healed))


def describe_healing(healed: list[str]) -> str:
    if not healed:
        return "all files of the backup match their checksums"
    others = f" and {format_count(len(healed) - 1, 'other file')}" * (len(healed) > 1)
    return f"replaced the missing or corrupt {healed[0]}{others} with data from the cluster"


@contextmanager
def reporting_damage(call: Invocation, storage: Storage) -> Iterator[None]:
    """Record the damage that makes a command fail, and forget that of removed backups."""
    damage_reports.withdraw_reports_of_removed_backups(call)
    started_ms = now_ms()
    try:
        yield
    except BackupDamaged:
        tell_cluster(call, storage, is_damaged=True)
        raise
    except BackupError:
        if _is_empty_bucket(storage):
            damage_reports.withdraw_if_reported(call, storage.location, started_ms)
        raise


def _is_empty_bucket(storage: Storage) -> bool:
    """Whether a backup in S3 was removed. A missing directory may merely be on another host."""
    with suppress(BackupError, OSError):
        return is_url(storage.location) and not storage.layer_file_sizes()
    return False


def record_verification(
    call: Invocation, storage: Storage, manifest: Manifest, faults: Iterable[str], started_ms: int
) -> None:
    """Record the result of reading all files. A file that cannot be accessed proves nothing."""
    if not (faults := list(faults)):
        damage_reports.withdraw_if_reported(call, storage.location, started_ms)
    elif not all(map(is_access_failure, faults)) and _is_of_this_cluster(call, manifest):
        tell_cluster(call, storage, is_damaged=True)


def _is_of_this_cluster(call: Invocation, manifest: Manifest) -> bool:
    try:
        return call.var.has_cluster() and manifest.cluster_id == call.cluster.file.cluster_id
    except CommandError, ConfigError:
        # The attempt to record the damage reports this error.
        return True


def tell_cluster(call: Invocation, storage: Storage, *, is_damaged: bool) -> None:
    damage_reports.record_state(call, storage.location, is_damaged=is_damaged)
