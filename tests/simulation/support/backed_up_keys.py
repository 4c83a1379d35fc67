"""A key that is reused between backups, and the check of what a backup holds for it."""

import hashlib

from kvnode.model.codec import decode, encode
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.replica.hashtree import digest_of
from kvnode.services.backup.lines import line_to_record
from kvnode.topology.ids import format_document_id, id_from_idempotency_key
from kvnode.topology.settings import AntiEntropySettings, LifecycleSettings
from scripts.stage.search import search, traces_of
from tests.simulation.cluster import settings_of
from tests.simulation.support.backups import states

_RETENTION_S = 3600.0
BUCKET_MS = 30_000
#: No repair runs after those at the start, so a replica stays as stale as the test made it.
SETTINGS = settings_of(
    partitions=1,
    antientropy=AntiEntropySettings(interval_s=1e6),
    lifecycle=LifecycleSettings(
        tombstone_retention_s=_RETENTION_S, purge_bucket_s=BUCKET_MS / 1000
    ),
)
#: A tombstone is purged within a minute.
SHORT = settings_of(
    1, partitions=1, lifecycle=LifecycleSettings(tombstone_retention_s=40, purge_bucket_s=5)
)


class Key:
    """One key, with the merge of all records that were stored for it."""

    def __init__(self, cluster, name="key"):
        self._cluster, self._name = cluster, name
        self.id = id_from_idempotency_key(bytes.fromhex(cluster.settings.cluster_id), "", name)
        self.record = None
        #: For each generation, everything that would give its content away.
        self.traces = []

    @property
    def now_ms(self):
        return self._cluster.nodes["a1"].clock.wall_ms()

    async def create(self, ttl_s=0, nodes=None):
        """Store the next generation."""
        generation, now_ms = len(self.traces), self.now_ms
        content = f"<{self._name} {generation}>".encode()
        expires_at_ms = ttl_s and now_ms + 1000 * ttl_s
        checksum = hashlib.sha256(content).digest()
        self.traces.append(traces_of(content))
        create = Create(content, now_ms, expires_at_ms, checksum, generation=generation)
        await self.store(Record(create), nodes)

    async def delete(self, *, erased=False, nodes=None):
        retention_s = self._cluster.settings.lifecycle.tombstone_retention_s
        tombstone = Tombstone(self.now_ms, self.now_ms + int(1000 * retention_s), erased)
        await self.store(Record(None, tombstone.naming(self.record)), nodes)

    async def store(self, record, nodes=None):
        self.record = merge(self.record or record, record)
        encoded = encode(self.id, self.record)
        if self.record.create is not None:
            digest = digest_of(self.id, encoded).to_bytes(8, "big")
            self.traces[-1][f"digest {digest.hex()}"] = digest

        async def merge_into(replica):
            replica.merge_verified(self.id, encoded)
            await replica.disk.wait_until_durable()

        for name in nodes or self._cluster.nodes:
            machine = self._cluster.nodes[name]
            await self._cluster.loop.spawn(machine.process, merge_into(machine.serving.replica))

    def check_backup(self, directory):
        """Check that a backup has the newest record, and only the content that is still needed."""
        line = states(directory).get(format_document_id(self.id))
        backed_up_record = line and decode(*line_to_record(line))
        has_content = self.record.create is not None and not (
            self.record.tombstone is None and self.record.has_expired(self.now_ms)
        )
        if has_content or self.record.tombstone is not None:
            assert backed_up_record == self.record, "the backup lacks the newest record"
        elif self.record.generation:
            assert backed_up_record, "the backup lacks the expired generation"
            assert line.content is None, "an expired key has content"
            assert backed_up_record.generation == self.record.generation
            assert backed_up_record.tombstone.erased
        else:
            assert backed_up_record is None
        found = [n for n, traces in enumerate(self.traces) if search(directory, traces)]
        assert found == ([self.record.generation] if has_content else []), "wrong traces"
