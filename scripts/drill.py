"""Practise a restore: ``make drill BACKUP=/backup/stele KEY=backup.key``.

The script starts a small temporary cluster on loopback, restores the backup into it, compares every
document, and removes the cluster. Running clusters are not affected.

Exit codes: 0 the restored documents match the backup exactly; 1 they do not; 2 the backup cannot be
opened; 130 interrupted.
"""

import heapq
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.backup.format.manifest import require_keys
from cluster.backup.format.reading import Backup, open_backup
from cluster.backup.restore.exporting import live_documents
from cluster.backup.restore.startup import check_key
from cluster.errors import CommandError, UsageError
from cluster.keys.key_file import NO_KEYS, read_keys
from kvnode.views.backup import BackupLine
from kvnode.views.formatting import format_time
from scripts.command import run
from scripts.stage.cluster import ClusterError, LocalCluster

_CONFIG: Final = """\
[storage]
ballast_bytes = 0
[replication]
partitions = {partitions}
"""
_DIFFERENCES_SHOWN_MAX: Final = 10
_KEY_ADVICE: Final = "Run `make drill BACKUP=DIR KEY=FILE`."


def differences(expected: Backup, found: Backup, now_ms: int) -> Iterator[str]:
    """Yield the differences between the live documents of two backups, one partition at a time.

    Args:
        now_ms: Documents that have expired at this time may be missing.
    """
    merged = heapq.merge(_partitions(expected, 0), _partitions(found, 1), key=itemgetter(0))
    for _, sides in groupby(merged, key=itemgetter(0)):
        lines: tuple[dict[str, BackupLine], dict[str, BackupLine]] = ({}, {})
        for _, side, side_lines in sides:
            lines[side].update(side_lines)
        wanted, restored = lines
        for line in restored.values():
            if wanted.pop(line.id, None) != line:
                yield f"{line.id} differs from the backup"
        yield from (f"{line.id} is missing" for line in live_documents(wanted.values(), now_ms))


def _partitions(backup: Backup, side: int) -> Iterator[tuple[int, int, dict[str, BackupLine]]]:
    for partition, lines in backup.newest_records_by_partition():
        yield partition, side, {line.id: line for line in live_documents(lines, 0)}


def drill(
    backup: Annotated[Path, typer.Argument(help="Backup directory.")],
    nodes: Annotated[int, typer.Option(help="Number of nodes in the temporary cluster.")] = 3,
    backup_key: Annotated[
        Path | None, typer.Option(envvar="STELE_BACKUP_KEY", help="The backup's key file.")
    ] = None,
) -> None:
    """Restore a backup into a temporary cluster, and verify every document."""
    try:
        keys = read_keys(backup_key) if backup_key else replace(NO_KEYS, advice=_KEY_ADVICE)
        expected = open_backup(backup, keys)
        require_keys(expected.storage, expected.manifest)
        if (key := check_key(keys, expected.manifest)).is_wrong:
            raise UsageError(key.message)
    except CommandError as error:
        typer.echo(f"drill: {error}", err=True)
        raise typer.Exit(2) from error
    manifest = expected.manifest
    typer.echo(f"the backup is complete up to {format_time(manifest.complete_to_ms)} UTC")
    typer.echo(key.message)
    config = _CONFIG.format(partitions=manifest.partitions)
    key_option = [f"--backup-key={backup_key.resolve()}"] if backup_key else []
    try:
        with (
            tempfile.TemporaryDirectory(prefix="stele-drill-") as root,
            closing(LocalCluster(Path(root), nodes=nodes, config=config)) as cluster,
        ):
            cluster.stele("up", *cluster.up_options, "--like", str(backup.resolve()), *key_option)
            cluster.wait_connected()
            # The comparison uses stored ids, so it needs no tenants, and thus no secret.
            # The cluster has no tokens either, but listens only on loopback.
            restore = ["restore", str(backup.resolve()), "--new-identity", "--insecure"]
            seconds = cluster.show(*restore, *key_option)
            cluster.show("backup", "./again", *key_option)
            found = open_backup(Path(root) / "again", keys)
            mismatches = list(differences(expected, found, time.time_ns() // 1_000_000))
    except ClusterError as error:
        typer.echo(f"drill: {error}", err=True)
        raise typer.Exit(1) from error
    for mismatch in mismatches[:_DIFFERENCES_SHOWN_MAX]:
        typer.echo(mismatch)
    if mismatches:
        typer.echo(f"drill: {len(mismatches):,} documents differ; run `stele backup verify`")
        raise typer.Exit(1)
    count = found.manifest.documents
    typer.echo(f"{count:,} documents were restored in {seconds:.0f} s, and all match the backup")


if __name__ == "__main__":
    run("drill", drill)
