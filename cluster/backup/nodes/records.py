"""Records a backup's state in its cluster, for receipts and for ``stele doctor``."""

from collections.abc import Callable, Sequence

from cluster.admin.api import RequestRejected
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.backup.format.manifest import Manifest
from kvnode.views import routes
from kvnode.views.backup import (
    AccessEntry,
    encode_dropped_recipient,
    encode_encrypted_backup_time,
    encode_last_backup_time,
    encode_plaintext_backup_time,
)


def record_backup(
    cluster: Cluster,
    manifest: Manifest,
    at_ms: int,
    warn: Callable[[str], None],
    settled: Sequence[str] = (),
    *,
    is_complete: bool = True,
) -> None:
    """Record a backup's dropped recipients, and its time if it is complete. A failure only warns.

    Args:
        settled: The recipients that no longer count as dropped.
    """
    entries = [
        encode_dropped_recipient(recipient, at_ms, is_dropped=recipient not in settled)
        for recipient in (*manifest.dropped_recipients, *settled)
    ]
    if is_complete:
        entries += _encode_backup_time(manifest, at_ms)
    if not entries:
        return
    try:
        cluster.send_to_any(routes.RESTORE_ACCESS(body=entries))
    except (RequestRejected, ClusterUnreachable) as error:
        warn(f"stele: cannot record this backup for `stele doctor`: {error}")


def _encode_backup_time(manifest: Manifest, complete_to_ms: int) -> list[AccessEntry]:
    entries = [encode_last_backup_time(complete_to_ms)]
    if manifest.is_fully_encrypted:
        entries.append(encode_encrypted_backup_time(complete_to_ms))
    elif manifest.plaintext_intended:
        entries.append(encode_plaintext_backup_time(complete_to_ms))
    return entries
