"""Compaction returns the space of removed data to the file system, and loses nothing else."""

from hashlib import sha256
from random import Random
from types import SimpleNamespace

from kvnode.model.codec import encode, lifetime_of
from kvnode.model.record import Create, Record
from kvnode.services.removal.compaction import Compaction
from kvnode.services.removal.sweep import Sweep
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import LifecycleSettings
from tests.contract.engines import LevelDBBench
from tests.support.context import context_of
from tests.support.http import StoppedWallClock
from tests.support.records import random_document_id
from tests.support.replicas import new_replica
from tests.support.rings import rings_with

BUCKET_S = 10.0
DOCUMENTS = 2000
CONTENT_BYTES = 1000
PARTITIONS = 4


def test_compaction_preserves_data_and_concurrent_writes(bench):
    for number in range(100):
        bench.engine.put(b"%03d" % number, b"v" * 1000)
    bench.settle()
    for number in range(0, 100, 2):
        bench.engine.delete(b"%03d" % number)
    bench.settle()

    async def compact():
        bench.engine.put(b"050", b"again")
        assert await bench.engine.compact(b"0", b"1") > 0

    bench.run(compact())
    bench.settle()
    bench.reopen()
    found = bench.engine.scan(b"0", b"1", 200)
    odd = [b"%03d" % number for number in range(1, 100, 2)]
    assert [key for key, _ in found] == sorted([*odd, b"050"])
    assert dict(found)[b"050"] == b"again"


def test_compaction_reclaims_values_that_were_deleted_before_their_first_flush(tmp_path):
    """LevelDB flushes all versions into one table, which a plain compaction then leaves alone."""
    bench, chance = LevelDBBench(tmp_path), Random(0)
    keys = [b"%04d" % number for number in range(DOCUMENTS)]
    bench.engine.put_all({key: chance.randbytes(CONTENT_BYTES) for key in keys})
    bench.settle()
    for key in keys[1:]:
        bench.engine.delete(key)
    bench.settle()
    bench.run(bench.engine.compact(b"0", b"9"))
    assert bench.engine.size_bytes(b"0", b"9") < 10 * CONTENT_BYTES
    bench.close()


def documents(clock, ttl_ms):
    """(id, encoded record) of documents that LevelDB can't compress."""
    chance = Random(ttl_ms)
    for _ in range(DOCUMENTS):
        content, document_id = chance.randbytes(CONTENT_BYTES), random_document_id(chance)
        expires_at_ms = clock.now_ms + ttl_ms if ttl_ms else 0
        create = Create(content, clock.now_ms, expires_at_ms, sha256(content).digest())
        yield document_id, encode(document_id, Record(create))


def test_disk_space_of_expired_documents_is_reclaimed(tmp_path):
    """Half of the documents expire, and the directory shrinks by half."""
    bench, clock = LevelDBBench(tmp_path), StoppedWallClock()
    # Time really passes. A jump of the wall clock alone would delay the removal.
    clock.monotonic_with_suspend_s = lambda: clock.now_ms / 1000
    lifecycle = LifecycleSettings(purge_bucket_s=BUCKET_S, clock_skew_max_s=0.0)
    replica = new_replica(bench.engine, clock, partitions=PARTITIONS, lifecycle=lifecycle)
    for ttl_ms in (0, 1000):
        for document_id, encoded in documents(clock, ttl_ms):
            replica.records.put(document_id, encoded, lifetime_of(encoded), None)
        bench.settle()
    full_bytes = size_bytes(bench)
    assert full_bytes > 2 * DOCUMENTS * CONTENT_BYTES
    clock.now_ms += int(2 * BUCKET_S * 1000)
    sweep, reclaim = services_of(replica, clock)
    bench.run(until_idle(sweep))
    assert replica.records.count == DOCUMENTS
    bench.run(until_idle(reclaim))
    assert size_bytes(bench) < 0.6 * full_bytes
    bench.close()
    assert bench.failures == []


def test_failed_compaction_is_logged_and_does_not_stop_the_node(tmp_path):
    bench, clock, logged = LevelDBBench(tmp_path), StoppedWallClock(), []
    clock.monotonic_with_suspend_s = lambda: 0.0
    log = SimpleNamespace(warning=lambda event, **fields: logged.append((event, fields["reason"])))
    replica = new_replica(bench.engine, clock, partitions=PARTITIONS)
    sweep, reclaim = services_of(replica, clock, log=log)
    sweep.add_to_removed_record_count(0, 1)
    bench.engine.prepare_to_close()
    bench.run(until_idle(reclaim))
    bench.close()
    assert logged == [
        (
            "disk.not_compacted",
            "the database files cannot be rewritten, because the node is stopping",
        )
    ]


def services_of(replica, clock, **parts):
    rings = rings_with({"a": [(NodeId("a1"),)] * PARTITIONS})
    context = context_of(replica=replica, rings=rings, clock=clock, **parts)
    sweep = Sweep(context)
    return sweep, Compaction(context, sweep)


async def until_idle(service):
    while await service.run_once() is not RunOutcome.IDLE:
        pass


def size_bytes(bench):
    """Return the size of the directory, including logs that are not yet in a table."""
    return sum(file.stat().st_size for file in bench.directory.iterdir())
