"""A disaster recovery test: ``python -m scripts.disaster``.

The script fills a temporary cluster, and backs it up while clients use it and a node is killed.
After a thousand more changes, it takes an incremental backup. It then deletes the cluster, restores
the backup into a cluster with a different topology, and compares every document with the
acknowledged writes.

Exit codes: 0 all documents match; 1 a document differs, or a command failed; 130 interrupted.
"""

import asyncio
import tempfile
from contextlib import closing
from hashlib import shake_128
from pathlib import Path
from typing import Annotated, Final

import typer

from docservice.client import AsyncClient, SteleError
from scripts.command import run
from scripts.stage.cluster import ClusterError, LocalCluster
from scripts.stage.load import LoadClients, Verification
from scripts.stage.play import print_raw, say

_SOURCE_CONFIG: Final = "[storage]\nballast_bytes = 0\n"
_TARGET_CONFIG: Final = "[storage]\nballast_bytes = 0\n[replication]\npartitions = 64\ncopies = 2\n"
_CHANGES: Final = 1_000
_LOAD_BATCH: Final = 20_000
_KILL_AFTER_S: Final = 3.0
_PAUSE_S: Final = 0.01
_DEADLINE_S: Final = 30.0
#: The random bytes in a document. Its hex content is twice as long, and compresses to about this.
_CONTENT_BYTES: Final = 250


def _content(number: int) -> str:
    return shake_128(b"%d" % number).hexdigest(_CONTENT_BYTES)


def _directory_bytes(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


async def _back_up(cluster: LocalCluster, target: Path, count: int) -> LoadClients:
    """Fill the cluster and back it up. Returns the clients, which recorded all their writes."""
    urls = {"a": [cluster.http_url(node) for node in cluster.nodes]}
    contents = [_content(-number) for number in range(1, 1_000)]

    async def back_up(label: str) -> None:
        seconds = await asyncio.to_thread(cluster.show, "backup", str(target))
        size_mb = _directory_bytes(target) / 1e6
        say(f"backed up {label} in {seconds:.0f} s; the backup has {size_mb:,.0f} MB")

    async with LoadClients(
        urls, contents, concurrency=1, pause_s=_PAUSE_S, deadline_s=_DEADLINE_S
    ) as clients:
        for start in range(0, count, _LOAD_BATCH):
            numbers = range(start, min(count, start + _LOAD_BATCH))
            await clients.load(map(_content, numbers))
        say(f"{count:,} documents were created")
        load_task = asyncio.create_task(clients.work())
        backup_task = asyncio.create_task(back_up("while a2 was killed"))
        await asyncio.sleep(_KILL_AFTER_S)
        await asyncio.to_thread(cluster.kill, "a2")
        await backup_task
        clients.end()
        await load_task
        tally = clients.take()
        say(f"clients sent {tally.requests:,} requests, {sum(tally.failed.values())} failed")
        for error, times in tally.failed.items():
            print_raw(f"a client saw {times} x {error}")
        await asyncio.to_thread(cluster.start, "a2")
        await back_up("again")
        await clients.load(_content(count + number) for number in range(_CHANGES // 2))
        await clients.delete_oldest(_CHANGES // 2)
        await back_up(f"after {_CHANGES:,} changes")
    return clients


async def _compare(cluster: LocalCluster, clients: LoadClients) -> Verification:
    async with AsyncClient([cluster.http_url(node) for node in cluster.nodes]) as client:
        return await clients.verify([client])


def disaster(
    documents: Annotated[int, typer.Option(min=1_000, help="Number of documents.")] = 1_000_000,
) -> None:
    """Back up a temporary cluster, delete it, restore the backup, and verify every document."""
    with tempfile.TemporaryDirectory(prefix="stele-disaster-") as root:
        target = Path(root) / "backup"
        try:
            with (
                tempfile.TemporaryDirectory(dir=root) as first,
                closing(LocalCluster(Path(first), config=_SOURCE_CONFIG)) as cluster,
            ):
                cluster.up()
                clients = asyncio.run(_back_up(cluster, target, documents))
            with (
                tempfile.TemporaryDirectory(dir=root) as second,
                closing(
                    LocalCluster(Path(second), nodes=2, regions=2, config=_TARGET_CONFIG)
                ) as cluster,
            ):
                cluster.up()
                seconds = cluster.show("restore", str(target))
                say(f"restored in {seconds:.0f} s into a different topology")
                found = asyncio.run(_compare(cluster, clients))
        except (ClusterError, SteleError) as error:
            typer.echo(f"disaster: {error}", err=True)
            raise typer.Exit(1) from error
    say(f"{found.documents:,} documents checked: {found.wrong} differ from the acknowledged writes")
    if found.wrong:
        raise typer.Exit(1)


if __name__ == "__main__":
    run("disaster", disaster)
