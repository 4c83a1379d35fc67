"""A local cluster whose databases are filled directly, as if it had run for a month."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from hashlib import sha256
from math import inf
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from kvnode.clocks.guard import ClockGuard
from kvnode.config.secret import read_secret
from kvnode.model.codec import encode, lifetime_of
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.erasure_marks import ErasureMarks
from kvnode.replica.records import RecordStore
from kvnode.runtime.system import SystemClock, SystemEntropy
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.storage.sealing.node_keys import NodeKeys
from kvnode.topology.ids import id_from_idempotency_key, uuid7
from scripts.bench.ageing import hook
from scripts.bench.clusters import Stele
from scripts.bench.servers import Servers
from scripts.stage.cluster import wait_until

HOUR_MS: Final = 3_600_000
#: The default retention has this many buckets.
RETAINED_BUCKETS: Final = 720
TIMEOUT_S: Final = 1_800.0
_RECORDS_PER_COMMIT: Final = 5_000
_SOCKET: Final = re.compile(r"(\S+ +\S+) +users:.*?\bpid=(\d+).* bytes_sent:(\d+)")

#: Records with their ids.
Records = Iterable[tuple[bytes, Record]]


class Usage(NamedTuple):
    """What all nodes have used since they started."""

    at_s: float
    cpu_s: float
    #: The bytes written to files and sockets.
    written_bytes: int
    #: The bytes sent on each open connection. The kernel's own count of disk writes is no
    #: alternative: it counts a whole folio of the page cache, up to megabytes, for each change.
    sent_bytes_by_socket: Counter[str]
    cpu_s_by_service: Counter[str]
    #: Its CPU seconds, and its service.
    longest_step: tuple[float, str]

    def file_bytes_since(self, before: Usage) -> int:
        """Return the bytes written since then, except those sent on connections that are open."""
        sent = self.sent_bytes_by_socket - before.sent_bytes_by_socket
        return self.written_bytes - before.written_bytes - sent.total()

    def service_s(self, *names: str) -> float:
        return sum(self.cpu_s_by_service[name] for name in names)


class AgedCluster(Stele):
    """A cluster whose nodes count the CPU time of their background services."""

    #: Whether the filled databases count as just scrubbed, so that no scrub follows the start.
    is_scrubbed = False

    def __init__(self, directory: Path, nodes: int, config: str, partitions: int = 256) -> None:
        common = (
            f"[replication]\ncopies = {nodes}\npartitions = {partitions}\n"
            "[storage]\nballast_bytes = 0\n[documents]\nreuse_deleted_keys = true\n"
        )
        super().__init__(directory, nodes=nodes, config=common + config)
        self._hook_directory = directory / "hook"
        self._hook_directory.mkdir()
        shutil.copy(hook.__file__, self._hook_directory / "sitecustomize.py")
        self.python_path.append(self._hook_directory)

    def use_small_buffers(self) -> None:
        """Have the nodes run with small buffers, and count nothing. Call this before they start."""
        (self._hook_directory / hook.SMALL_BUFFERS_FILE).touch()

    async def start_with(
        self, records: Callable[[], Records] = tuple, rows: Iterable[tuple[bytes, bytes]] = ()
    ) -> None:
        """Create the cluster, add records and raw rows to every database, and restart it."""
        self.up()
        self.stop(*self.nodes)
        for node in self.nodes:
            await self._fill(node, records(), rows)
        self.up()

    async def _fill(self, node: str, records: Records, rows: Iterable[tuple[bytes, bytes]]) -> None:
        def fail(error: BaseException) -> None:
            raise error

        settings, loop = self.var.settings(), asyncio.get_running_loop()
        partitions, lifecycle = settings.replication.partitions, settings.lifecycle
        directory, keys = self.var.node_directory(node), NodeKeys(read_secret(self.var.secret_file))
        engine = LevelDBEngine(directory, loop, fsync="os", failed=fail, node_keys=keys)
        assert engine.had_keys_at_start, "the node has created its key files"
        engine.stop_throttling_compactions()
        clock = ClockGuard(SystemClock(), lifecycle)
        marks = ErasureMarks(engine, clock, partitions, lifecycle.erasure_deadline_s)
        bucket_ms = round(lifecycle.purge_bucket_s * 1000)
        store = RecordStore(engine, marks, SystemEntropy(), partitions, bucket_ms)
        store.load_from_disk()
        for number, (document_id, record) in enumerate(records, 1):
            encoded = encode(document_id, record)
            store.put(document_id, encoded, lifetime_of(encoded), None)
            if number % _RECORDS_PER_COMMIT == 0:
                await engine.wait_until_durable()
        engine.put_all(dict(rows))
        await engine.wait_until_durable()
        # A running node would have found, hours later, that these have no content to erase.
        for bucket in store.forest.all_buckets():
            store.due_buckets.set_due(bucket, inf)
        store.due_buckets.mark_complete(None)
        if self.is_scrubbed:
            store.scrub_state.save_checkpoint(0, now_ms())
        await engine.wait_until_durable()
        await engine.compact(b"", b"\xff")
        await engine.close()

    def usage(self) -> Usage:
        pids = self.running().values()
        by_service: Counter[str] = Counter()
        written_bytes, longest = 0, (0.0, "")
        for pid in pids:
            report = self._hook_directory / str(pid)
            report.unlink(missing_ok=True)
            os.kill(pid, hook.REPORT_SIGNAL)
            wait_until(report.exists)
            for name, (total_s, step_s) in json.loads(report.read_bytes()).items():
                by_service[name] += total_s
                longest = max(longest, (step_s, name))
            counts = Path(f"/proc/{pid}/io").read_text(encoding="utf-8")
            written_bytes += int(counts.partition("wchar:")[2].split()[0])
        sent_bytes, cpu_s = _sent_bytes_by_socket(pids), Servers(pids).cpu_s()
        return Usage(time.monotonic(), cpu_s, written_bytes, sent_bytes, by_service, longest)


def _sent_bytes_by_socket(pids: Collection[int]) -> Counter[str]:
    ss = ["ss", "-tinpHO", "state", "established"]
    listed = subprocess.run(ss, check=True, capture_output=True, text=True).stdout
    found = _SOCKET.findall(listed)
    return Counter({ends: int(sent) for ends, pid, sent in found if int(pid) in pids})


def now_ms() -> int:
    return round(time.time() * 1000)


def taken_codes(count: int, first_purge_ms: int, span_ms: int, retention_ms: int) -> Records:
    """Yield the tombstones of taken login codes, whose purge times are spread over a period."""
    for number in range(count):
        purge_at_ms = first_purge_ms + span_ms * number // count
        at_ms = purge_at_ms - retention_ms
        tombstone = Tombstone(at_ms, purge_at_ms, erased=True, created_at_ms=at_ms - 20_000)
        yield id_from_idempotency_key(bytes(16), "", f"old/{number}"), Record(None, tombstone)


def documents(
    times_ms: Iterable[int], content_bytes: int, ttl_ms: int = 0
) -> Iterator[tuple[bytes, Record]]:
    """Yield a document for each creation time."""
    random = Random(1)
    for at_ms in times_ms:
        content = random.randbytes(content_bytes // 2).hex().encode()
        create = Create(content, at_ms, ttl_ms and at_ms + ttl_ms, sha256(content).digest())
        yield uuid7(at_ms, random.randbytes(10)), Record(create)
