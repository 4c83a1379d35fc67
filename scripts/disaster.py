"""A disaster recovery test: ``python -m scripts.disaster``.

The script fills a temporary cluster, and backs it up while clients use it and a node is killed.
After a thousand more changes, it takes an incremental backup. It then deletes the cluster, restores
the backup into a cluster with a different topology, and compares every document with the
acknowledged writes.

Exit codes: 0 all documents match; 1 a document differs, or a command failed; 130 interrupted.
"""

import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Annotated, Final

import typer
from msgspec.structs import replace

from cluster.keys.key_file import add_key
from scripts.command import run
from scripts.stage.cluster import ClusterError, LocalCluster
from scripts.stage.load import check_ledger, idle_load
from scripts.stage.play import Tally
from scripts.stage.report import print_raw, print_violations, say
from scripts.stage.workload.history import Operation, documents_of
from scripts.stage.workload.kinds import CLIENT_DELETE
from scripts.stage.workload.process import Start, Stop

_SOURCE_CONFIG: Final = "[storage]\nballast_bytes = 0\n"
_TARGET_CONFIG: Final = "[storage]\nballast_bytes = 0\n[replication]\npartitions = 64\ncopies = 2\n"
_CHANGES: Final = 1_000
_LOAD_BATCH: Final = 20_000
_KILL_AFTER_S: Final = 3.0
_PAUSE_S: Final = 0.2


def _directory_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def _back_up(cluster: LocalCluster, backup: Path, key_option: str, count: int) -> list[Operation]:
    """Fill the cluster and back it up. Returns the history of all requests."""

    def back_up(label: str) -> None:
        seconds = cluster.show("backup", str(backup), key_option)
        size_mb = _directory_bytes(backup) / 1e6
        say(f"backed up {label} in {seconds:.0f} s; the backup has {size_mb:,.0f} MB")

    with idle_load(replace(cluster.target(), pause_s=_PAUSE_S)) as load:
        for start in range(0, count, _LOAD_BATCH):
            load.fill(min(_LOAD_BATCH, count - start))
        say(f"{count:,} documents were created")
        load.run(Start())
        with ThreadPoolExecutor() as threads:
            backing_up = threads.submit(back_up, "while a2 was killed")
            time.sleep(_KILL_AFTER_S)
            cluster.kill("a2")
            backing_up.result()
        tally = Tally.of(load.run(Stop()))
        say(f"clients sent {tally.requests:,} requests, {tally.failed.total()} failed")
        for error, times in tally.failed.items():
            print_raw(f"a client saw {times} x {error}")
        cluster.start("a2")
        back_up("again")
        load.fill(_CHANGES // 2)
        load.send_each(CLIENT_DELETE, documents_of(load.history[: _CHANGES // 2]))
        back_up(f"after {_CHANGES:,} changes")
        return load.history


def disaster(
    documents: Annotated[int, typer.Option(min=1_000, help="Number of documents.")] = 1_000_000,
) -> None:
    """Back up a temporary cluster, delete it, restore the backup, and verify every document."""
    with tempfile.TemporaryDirectory(prefix="stele-disaster-") as root:
        target = Path(root) / "backup"
        add_key(key_file := Path(root) / "backup.key")
        key_option = f"--backup-key={key_file}"
        try:
            with (
                tempfile.TemporaryDirectory(dir=root) as first,
                closing(LocalCluster(Path(first), config=_SOURCE_CONFIG)) as cluster,
            ):
                cluster.up()
                history = _back_up(cluster, target, key_option, documents)
            with (
                tempfile.TemporaryDirectory(dir=root) as second,
                closing(
                    LocalCluster(Path(second), nodes=2, regions=2, config=_TARGET_CONFIG)
                ) as cluster,
            ):
                cluster.stele("up", *cluster.up_options, "--like", str(target), key_option)
                cluster.wait_connected()
                seconds = cluster.show("restore", str(target), key_option)
                say(f"restored in {seconds:.0f} s into a different topology")
                cluster.wait_replicated()
                violations = check_ledger(cluster.target(), history)
        except ClusterError as error:
            typer.echo(f"disaster: {error}", err=True)
            raise typer.Exit(1) from error
    say(f"{len(documents_of(history)):,} documents checked: {len(violations)} violations")
    if not print_violations(violations):
        raise typer.Exit(1)


if __name__ == "__main__":
    run("disaster", disaster)
