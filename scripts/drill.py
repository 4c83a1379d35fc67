"""Practise a restore: ``make drill BACKUP=/backup/stele``, ``python -m scripts.drill BACKUP``.

A small cluster is started on loopback, with free ports and a directory of its own. The backup is
restored into it and compared document by document, and then the cluster is removed. Clusters that
run notice nothing of it.

Exit codes: 0 everything came back, and nothing else; 1 something did not; 2 there is no backup; 130
interrupted.
"""

import heapq
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.backup.exporting import living
from cluster.backup.manifest import BackupError
from cluster.backup.reading import Backup, open_backup
from kvnode.views.backup import Line
from kvnode.views.formatting import moment
from scripts.command import run
from scripts.stage.cluster import ClusterError, LocalCluster

_CONFIG: Final = """\
[storage]
ballast_bytes = 0
[replication]
partitions = {partitions}
"""
_NAMED_MAX: Final = 10


def differences(expected: Backup, found: Backup, now_ms: int) -> Iterator[str]:
    """Compare the living documents of two backups. Only those of one partition are in memory.

    Args:
        now_ms: Documents that have expired by then may be missing.
    """
    both = heapq.merge(_partitions(expected, 0), _partitions(found, 1), key=itemgetter(0))
    for _, sides in groupby(both, key=itemgetter(0)):
        lines: tuple[dict[str, Line], dict[str, Line]] = ({}, {})
        for _, side, its in sides:
            lines[side].update(its)
        wanted, there = lines
        for line in there.values():
            if wanted.pop(line.id, None) != line:
                yield f"{line.id} is not as it was"
        yield from (f"{line.id} is missing" for line in living(wanted.values(), now_ms))


def _partitions(backup: Backup, side: int) -> Iterator[tuple[int, int, dict[str, Line]]]:
    for partition, lines in backup.by_partition():
        yield partition, side, {line.id: line for line in living(lines, 0)}


def drill(
    backup: Annotated[Path, typer.Argument(help="The directory of a backup.")],
    nodes: Annotated[int, typer.Option(help="Of the cluster that is started.")] = 3,
) -> None:
    """Restore a backup into a cluster of its own, compare, and remove the cluster."""
    try:
        expected = open_backup(backup)
    except BackupError as error:
        typer.echo(f"drill: {error}", err=True)
        raise typer.Exit(2) from error
    manifest = expected.manifest
    typer.echo(f"the backup has everything until {moment(manifest.complete_to_ms)} UTC")
    config = _CONFIG.format(partitions=manifest.partitions)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="stele-drill-") as place,
            closing(LocalCluster(Path(place), nodes=nodes, config=config)) as cluster,
        ):
            cluster.up()
            seconds = cluster.show("restore", str(backup.resolve()))
            cluster.show("backup", "again")
            found = open_backup(Path(place) / "again")
            wrong = list(differences(expected, found, time.time_ns() // 1_000_000))
    except ClusterError as error:
        typer.echo(f"drill: {error}", err=True)
        raise typer.Exit(1) from error
    for what in wrong[:_NAMED_MAX]:
        typer.echo(what)
    if wrong:
        typer.echo(f"drill: {len(wrong):,} documents differ; `stele backup verify` checks files")
        raise typer.Exit(1)
    count = found.manifest.documents
    typer.echo(f"{count:,} documents came back in {seconds:.0f} s, and each is as it was")


if __name__ == "__main__":
    run("drill", drill)
