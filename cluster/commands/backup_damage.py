"""``stele backup --heal``, and the reports of damage that ``stele doctor`` shows."""

from collections.abc import Iterator
from contextlib import contextmanager

from cluster.backup.format.manifest import Manifest
from cluster.backup.nodes.records import record_damage
from cluster.backup.storage.backends import BackupDamaged, Storage
from cluster.backup.writer.running import now_ms, run_healing
from cluster.commands.options import Invocation
from cluster.errors import CommandError
from cluster.terminal import print_stderr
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
    """Record the damage that makes a command fail."""
    try:
        yield
    except BackupDamaged:
        tell_cluster(call, storage, is_damaged=True)
        raise


def tell_cluster(
    call: Invocation, storage: Storage, manifest: Manifest | None = None, *, is_damaged: bool
) -> None:
    """Record a backup's state, unless this host has no cluster or ``manifest`` is another's."""
    if not call.var.has_cluster():
        return
    try:
        if manifest is None or manifest.cluster_id == call.cluster.file.cluster_id:
            record_damage(call.cluster, storage, now_ms(), is_damaged=is_damaged)
    except (CommandError, ConfigError) as error:
        print_stderr(f"stele: cannot record the state of this backup for `stele doctor`: {error}")
