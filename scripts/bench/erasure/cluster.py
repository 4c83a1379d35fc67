"""The clusters of the erasure benchmarks, and the bytes that their nodes write."""

import asyncio
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import islice
from math import inf
from pathlib import Path
from random import Random
from threading import Event
from typing import Final, NamedTuple

from docservice.client import Client
from scripts.bench.clusters import Stele
from scripts.bench.load import connected
from scripts.bench.requests import bulk, contents
from scripts.bench.servers import Servers
from scripts.stage.cluster import ClusterError, wait_until

DOCUMENTS_PER_PERSON: Final = 10
TAKES: Final = 500
TIMEOUT_S: Final = 1_800.0
#: The documents of this many people are created in turn, so that a person's are not neighbours.
_PEOPLE_AT_A_TIME: Final = 5_000
_DOCUMENTS_PER_BULK: Final = 500
_POLL_S: Final = 0.5
#: Longer than a dropped key waits for its destruction.
_QUIET_S: Final = 1.5
_IDLE_BYTES_MAX: Final = 4096
#: Codes and sessions are swept and purged within a minute. The erasure deadline is the default.
_CONFIG: Final = """\
[documents]
reuse_deleted_keys = true
[lifecycle]
tombstone_retention_s = 20
purge_bucket_s = 10
sweep_interval_s = 2
clock_skew_max_s = 1
"""


class Erasure(NamedTuple):
    """The cost of erasing one person."""

    seconds: float
    cpu_s: float
    written_bytes: int
    #: The tables among those bytes, and the tables that were written during the takes before.
    table_bytes: int
    takes_table_bytes: int


class MeasuredCluster(Stele):
    """A cluster that erases documents, and counts the bytes that its nodes write."""

    @property
    def servers(self) -> Servers:
        return Servers(self.running().values())

    async def settle(self) -> None:
        """Wait until the nodes stop writing. Their CPU time would show the scrub for hours."""
        before_bytes = -inf
        async with asyncio.timeout(TIMEOUT_S):
            while (now_bytes := self.written_bytes()) > before_bytes + _IDLE_BYTES_MAX:
                before_bytes = now_bytes
                await asyncio.sleep(_QUIET_S)

    def written_bytes(self) -> int:
        """Return the bytes that the nodes have written to their databases and key files.

        A node's main thread writes to sockets and to its log, and all others write to those files.
        """
        return sum(
            _written_by(f"{pid}") - _written_by(f"{pid}/task/{pid}") for pid in self.servers.pids
        )

    def erase(self, *arguments: str) -> None:
        """Run ``stele erase``. Raises ClusterError."""
        # A version that rewrites its files can exceed the timeout of ``self.stele``.
        command = self.command("erase", *arguments)
        done = subprocess.run(
            command, cwd=self.directory, capture_output=True, text=True, check=False
        )
        if done.returncode:
            raise ClusterError(f"{arguments[-1]} was not erased.\n{done.stdout}{done.stderr}")


class ColdCluster(MeasuredCluster):
    """A cluster whose documents are loaded once, and never read."""

    def __init__(self, directory: Path, source: Path, documents: int) -> None:
        super().__init__(directory, source, config=_CONFIG)
        self.people = documents // DOCUMENTS_PER_PERSON
        self._erased_people = 0

    async def start_and_load(self) -> None:
        self.up()
        texts = contents(self.people * DOCUMENTS_PER_PERSON, Random(1))
        creates = (
            {"op": "create", "content": next(texts), "subjects": [f"person/{person}"]}
            for first in range(0, self.people, _PEOPLE_AT_A_TIME)
            for _ in range(DOCUMENTS_PER_PERSON)
            for person in range(first, min(first + _PEOPLE_AT_A_TIME, self.people))
        )
        batches = iter(lambda: [*islice(creates, _DOCUMENTS_PER_BULK)], [])
        async with connected(self.serving()[1], 1) as load:
            (await load.send(bulk(batch, "?w=all") for batch in batches)).require_success()
        await self.settle()

    @contextmanager
    def watching_tables(self) -> Iterator[dict[Path, int]]:
        """Collect the size of each table that LevelDB writes, even if it is deleted again."""
        sizes: dict[Path, int] = {}
        old, is_done = self._tables(), Event()

        def note_sizes() -> None:
            for table in self._tables() - old:
                with suppress(FileNotFoundError):
                    sizes[table] = table.stat().st_size

        def watch() -> None:
            while not is_done.wait(_POLL_S):
                note_sizes()
            note_sizes()

        with ThreadPoolExecutor(1) as pool:
            watcher = pool.submit(watch)
            try:
                yield sizes
            finally:
                is_done.set()
            watcher.result()

    def _tables(self) -> set[Path]:
        directories = map(self.var.node_directory, self.nodes)
        return {table for directory in directories for table in directory.glob("*.ldb")}

    async def erase_after_takes(self) -> Erasure:
        """Store and take codes, and then erase the next person. Raises ClusterError."""
        person, servers = self._erased_people, self.servers
        with self.watching_tables() as takes_tables, Client(self.http_urls) as client:
            found = client.get_subject_documents(f"person/{person}").documents
            if len(found) != DOCUMENTS_PER_PERSON:
                raise ClusterError(f"person/{person} has {len(found)} documents.")
            keys = [f"taken/{person}/{number}" for number in range(TAKES)]
            for key in keys:
                client.create("12345678", key=key, ttl_seconds=300, subjects=[key])
            for key in keys:
                client.take(key=key)
        before_bytes, before_s, started_s = self.written_bytes(), servers.cpu_s(), time.monotonic()
        with self.watching_tables() as tables:
            self.erase("--subject", f"person/{person}")
            seconds = time.monotonic() - started_s
            await self.settle()
        self._erased_people += 1
        cpu_s, written_bytes = servers.cpu_s() - before_s, self.written_bytes() - before_bytes
        table_bytes = sum(tables.values())
        return Erasure(seconds, cpu_s, written_bytes, table_bytes, sum(takes_tables.values()))

    def wait_until_purged(self) -> None:
        """Wait until the nodes have no records other than their cold documents."""
        cold = (self.people - self._erased_people) * DOCUMENTS_PER_PERSON

        def is_purged() -> bool:
            time.sleep(_POLL_S)
            return all(self.view(node, "lifecycle")["records"] == cold for node in self.nodes)

        wait_until(is_purged, TIMEOUT_S)
        time.sleep(_QUIET_S)


def _written_by(task: str) -> int:
    return int(Path(f"/proc/{task}/io").read_text("ascii").partition("wchar:")[2].split()[0])
