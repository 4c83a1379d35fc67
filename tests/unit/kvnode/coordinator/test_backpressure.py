"""Large creates wait while a replica's compaction is behind, and nothing else does."""

import asyncio
from random import Random

import pytest
from msgspec.structs import replace

from kvnode.model.record import Record
from kvnode.rpc.operations import Op
from kvnode.storage.backlog import SLOWDOWN_TABLES, STOP_TABLES, CompactionBacklog
from kvnode.storage.database import create_database
from kvnode.storage.leveldb import LevelDBEngine
from kvnode.store import WriteOptions
from tests.support.coordinators import A1, A3, A4, A5, DEADLINE_S, LIVE, OWNERS, SOON_S, Region
from tests.support.owners import Fate, virtually
from tests.support.replicas import disk_failed

MIB = 1024 * 1024
LARGE = Record(replace(LIVE.create, content=bytes(20_000)))


@pytest.mark.parametrize("compacted_mib_per_s", [4, 8, 32])
@pytest.mark.parametrize("writers", [1, 8, 32])
def test_waiting_writers_keep_compaction_busy_and_never_fill_level_0(writers, compacted_mib_per_s):
    """In this model, a compaction takes all tables of level 0 and removes them when it ends."""
    backlog, random = CompactionBacklog(64 * MIB), Random(1)
    due_s = [0.0] * writers
    tables = compacting = 0
    compacted_at_s = 0.0
    for written_mib in range(1, 6_000):
        now_s = min(due_s)
        if now_s >= compacted_at_s:
            tables -= compacting
            compacting = tables if tables >= 4 else 0
            compacted_at_s = now_s + 64 * compacting / compacted_mib_per_s
        tables += written_mib % 64 == 0
        backlog.update(tables, written_mib * MIB, now_s)
        assert not backlog.is_full
        due_s[due_s.index(now_s)] += backlog.write_delay_s + random.uniform(0.005, 0.01)
    assert written_mib / now_s > 0.7 * compacted_mib_per_s


async def test_engine_reports_its_backlog_until_compaction_has_caught_up(tmp_path):
    create_database(tmp_path, {})
    loop = asyncio.get_running_loop()
    engine = LevelDBEngine(tmp_path, loop, fsync="os", failed=disk_failed, write_buffer_bytes=MIB)

    async def write():
        engine.put(b"key", bytes(MIB))
        await engine.wait_until_durable()
        return engine.is_overloaded_for_large_values(), engine.write_delay_s() > 0

    try:
        assert await write() == (False, False)
        engine._level0_tables = lambda: SLOWDOWN_TABLES + 3
        assert await write() == (False, True)
        engine._level0_tables = lambda: STOP_TABLES
        assert await write() == (True, True)
        assert not engine.is_overloaded(), "small writes are still accepted"
        del engine._level0_tables
        assert not engine.is_overloaded_for_large_values()
        assert engine.write_delay_s() == 0
    finally:
        await engine.close()


async def region_with_delay(here, behind, delay_s):
    region = Region(here)
    region.nodes[behind].replica.disk.write_delay_s = lambda: delay_s
    await region.create(3, LARGE, sloppy=True)
    region.begin()
    return region


@pytest.mark.parametrize("here", [A1, A4])
@pytest.mark.parametrize("behind", [A1, A3, A4, A5])
@pytest.mark.parametrize("delay_s", [0.5, 30.0])
@virtually
async def test_large_create_waits_for_its_slowest_replica_and_succeeds(here, behind, delay_s):
    region = await region_with_delay(here, behind, delay_s)
    _, failed, took_s = await region.create(1, LARGE, sloppy=True)
    assert failed is None
    assert took_s == pytest.approx(min(delay_s, DEADLINE_S / 2) * (behind in OWNERS), abs=0.05)


@pytest.mark.parametrize("behind", [A1, A3])
@pytest.mark.parametrize("delay_s", [0.5, 30.0])
@pytest.mark.parametrize("quiet_s", [0.2, 1.0, 3.0])
@virtually
async def test_time_since_the_last_large_create_counts_as_waiting(behind, delay_s, quiet_s):
    region = await region_with_delay(A1, behind, delay_s)
    await region.create(1, LARGE, sloppy=True)
    await asyncio.sleep(quiet_s)
    _, failed, took_s = await region.create(1, LARGE, sloppy=True)
    assert failed is None
    assert took_s == pytest.approx(max(0, min(delay_s, DEADLINE_S / 2) - quiet_s), abs=0.05)


@virtually
async def test_quiet_time_lets_only_the_first_create_of_a_burst_through():
    region = await region_with_delay(A1, A1, 0.5)
    await asyncio.sleep(60)
    outcomes = await asyncio.gather(*(region.create(1, LARGE, sloppy=True) for _ in range(5)))
    took_s = sorted(took_s for _, _, took_s in outcomes)
    assert took_s == pytest.approx([0, 0.5, 0.5, 0.5, 0.5], abs=0.05)


@virtually
async def test_create_that_arrives_while_another_waits_has_no_quiet_time():
    region = await region_with_delay(A1, A1, 0.5)
    first = asyncio.create_task(region.create(1, LARGE, sloppy=True))
    await asyncio.sleep(0.3)
    _, _, took_s = await region.create(1, LARGE, sloppy=True)
    await first
    assert took_s == pytest.approx(0.5, abs=0.05)


@virtually
async def test_small_create_neither_waits_nor_polls():
    region = await region_with_delay(A1, A1, 1.0)
    _, failed, took_s = await region.create(3, sloppy=True)
    assert (failed, took_s < SOON_S) == (None, True)
    assert {op for _, op in region.wire.sent} == {Op.MERGE}


@virtually
async def test_small_create_shares_no_batch_with_a_large_create():
    region, batches = Region(A1), []

    async def write(items, _options, _deadline_s):
        batches.append(items)
        return items

    for size in (100, 20_000, 200):
        region.coordinator.batch(write, size, None, size, WriteOptions(1, True), DEADLINE_S, bool)
    await asyncio.sleep(SOON_S)
    assert sorted(batches) == [[100, 200], [20_000]]


@virtually
async def test_delay_of_a_hung_peer_expires():
    region = await region_with_delay(A1, A3, 1.0)
    region.begin(a3=Fate.HANGS)
    await region.settled()
    _, failed, took_s = await region.create(2, LARGE, sloppy=True)
    assert (failed, took_s < SOON_S) == (None, True)
