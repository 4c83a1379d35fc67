"""One replica with its erasure services, and a secret for them to erase."""

import asyncio
from types import SimpleNamespace

from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.services.removal.deleted_content_eraser import DeletedContentEraser
from kvnode.services.removal.disk_erasure import DiskErasureService
from kvnode.services.removal.erased_copy_cleaner import ErasedCopyCleaner
from kvnode.services.removal.handlers import LocalErasure
from kvnode.services.repair.sealing import SealingCheck
from kvnode.services.service import RunOutcome
from kvnode.storage.identity import DatabaseIdentity
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.topology.ids import NodeId, id_from_idempotency_key
from kvnode.topology.settings import LifecycleSettings
from tests.support.context import context_of
from tests.support.memory import MemoryDisk, MemoryEngine
from tests.support.old_rows import UnsealedEngine, rows_of_format_6
from tests.support.replicas import (
    disk_failed,
    format5_vote_rows,
    new_replica,
)

NOW_MS = 1_800_000_000_000
DAY_S = 86_400
A2 = NodeId("a2")
ID = id_from_idempotency_key(bytes(16), "", "key")
SECRET = Create(b"a secret", NOW_MS, 0, b"checksum" * 4, b"FINGERPR" * 2)
ERASED = Tombstone(NOW_MS, NOW_MS + 1000 * 30 * DAY_S, erased=True)


class Node:
    """A replica with its erasure services, on a disk that keeps old values."""

    def __init__(self, hints=None, *, is_sealing=True, **lifecycle):
        self._engine_type = MemoryEngine if is_sealing else UnsealedEngine
        self.disk = MemoryDisk()
        self.disk.old_values = {}
        self.passed_s, self.jumped_s, self.is_owner = 0.0, 0.0, True
        self.clock = SimpleNamespace(
            wall_ms=lambda: NOW_MS + round(1000 * (self.passed_s + self.jumped_s)),
            monotonic_s=lambda: self.passed_s,
            monotonic_with_suspend_s=lambda: self.passed_s,
        )
        self.clock.now_ms = self.clock.wall_ms
        self._settings = {"hints": hints, "lifecycle": LifecycleSettings(**lifecycle)}
        self.start()

    def start(self, incarnation=1):
        identity = DatabaseIdentity("0" * 32, "a1", 1, incarnation)
        self.disk.apply({IDENTITY_KEY: identity.encode()})
        self.engine = self._engine_type(
            self.disk, asyncio.get_running_loop(), commit_latency_s=lambda: 0.0, failed=disk_failed
        )
        self.replica = replica = new_replica(
            self.engine, self.clock, owned=lambda _: self.is_owner, **self._settings
        )
        if not replica.load_from_disk():
            assert self.disk.damaged_key_pages, "the Merkle trees are inconsistent"
            list(replica.records.rebuild_indexes())
        log = SimpleNamespace(info=lambda *_, **__: None, error=lambda *_, **__: None)
        lifecycle = self._settings["lifecycle"]
        context = context_of(replica=replica, clock=self.clock, lifecycle=lifecycle, log=log)
        self.deleted_content_eraser, self.erased_copy_cleaner = (
            DeletedContentEraser(context),
            ErasedCopyCleaner(context),
        )
        self.erasure = DiskErasureService(context)
        self.requests = LocalErasure(context, self.erasure)
        self.sealing = SealingCheck(context, self.requests.rewriter.start)

    def restart_on_format_6(self, incarnation=2):
        """Start on a disk that has the same records, but was written in cluster format 6."""
        self.disk.replace(rows_of_format_6(self.disk.values))
        self.start(incarnation)

    async def check_sealing(self, runs=1000):
        """Run the service until it sleeps. Returns False if it needs more runs than that."""
        for _ in range(runs):
            if await self.sealing.run_once() is not RunOutcome.BUSY:
                return True
        return False

    async def merge(self, create=None, tombstone=None):
        self.replica.merge_verified(ID, encode(ID, Record(create, tombstone)))
        await self.replica.disk.wait_until_durable()

    async def hint(self, create=None, tombstone=None):
        self.replica.hints.store_hint(A2, ID, encode(ID, Record(create, tombstone)), lambda _: None)
        await self.replica.disk.wait_until_durable()

    async def vote(self):
        """Leave a vote of format 5, as on a disk of that time."""
        self.disk.apply(format5_vote_rows(ID, SECRET.fingerprint))
        self.replica.format5_votes.load_from_disk()
        await self.replica.disk.wait_until_durable()

    async def work(self, after_s=DAY_S / 2):
        self.passed_s += after_s
        for service in (self.deleted_content_eraser, self.erased_copy_cleaner, self.erasure):
            while await service.run_once() is RunOutcome.BUSY:
                pass
        # This is the engine's timer, which runs in real time.
        await self.engine.destroy_dropped_keys()

    async def run_erasures(self):
        local = self.requests
        for service in (local.sets, local.executor, local.rewriter):
            # The executor has work until it sleeps, but counts as busy only during a scan.
            more = list(RunOutcome) if service is local.executor else [RunOutcome.BUSY]
            while await service.run_once() in more:
                pass

    async def erase_now(self, tombstone=ERASED):
        self.requests.start_or_poll_one(ID, tombstone)
        await self.run_erasures()
        progress = self.requests.start_or_poll_one(ID, tombstone)
        assert progress.ended_at_ms is not None
        return progress

    def holds(self, trace):
        """Return the prefixes of the keys whose current or old values contain these bytes."""
        old = [(key, value) for key, values in self.disk.old_values.items() for value in values]
        pairs = [*self.disk.values.items(), *old]
        return "".join(sorted({key[:1].decode() for key, value in pairs if trace in value}))
