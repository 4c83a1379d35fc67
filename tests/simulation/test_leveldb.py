"""Whole clusters run on LevelDB, under torn, slow, failing and full disks.

Most simulations run on ``MemoryEngine``. These tests show that it behaves like LevelDB.
"""

import asyncio
from functools import partial

import pytest

from kvnode.errors import Unavailable
from kvnode.storage.keys import record_key
from kvnode.storage.leveldb import LevelDBEngine
from tests.simulation import conditions
from tests.simulation.convergence import level
from tests.simulation.histories import random_history
from tests.simulation.key_faults import KINDS
from tests.simulation.leveldb import on_leveldb
from tests.simulation.loop import SimLoop
from tests.simulation.nemesis import Nemesis
from tests.simulation.run import digest, each_seed, simulate, simulated
from tests.simulation.support.key_files import survive_key_fault
from tests.simulation.support.repairs import OFTEN

#: A commit takes longer than this.
LOOK_S = 0.000_05


@pytest.fixture(autouse=True)
def _without_early_erasure(monkeypatch):
    """An erasure pass on LevelDB has commits of its own, so it changes the course of a run."""
    monkeypatch.setattr(conditions, "_ERASING", 0.0)


@each_seed(2)
def test_invariants_hold_on_leveldb_under_random_faults(seed):
    """The same invariants hold, and every start finds exactly what was durable."""
    with on_leveldb():
        random_history("histories", seed)


def test_no_document_is_resurrected_on_leveldb_under_disk_faults():
    """Disks are also wiped, swapped and restored, and LevelDB compacts the purged data."""
    with on_leveldb():
        random_history("lifetimes", 2, key_files=1)


@on_leveldb(full_one_in=None)
@pytest.mark.parametrize("kind", sorted({*KINDS}))
def test_documents_survive_a_fault_of_real_key_files(kind):
    simulate(partial(survive_key_fault, kind=kind), 0, OFTEN)


def test_simulation_gives_the_same_result_on_leveldb_and_in_memory(monkeypatch):
    """So results of the simulation with the in-memory engine also apply to LevelDB.

    The test kills processes instead of cutting power, because the result of a power cut depends on
    the files.
    """
    monkeypatch.setattr(Nemesis, "_power_off", Nemesis._kill)
    # LevelDB's engine has more callbacks, which would change a random order of the others.
    monkeypatch.setattr(SimLoop, "_place_of_next", lambda _: 0)
    # The native core's quorum reads send other messages, and need LevelDB.
    monkeypatch.setattr(LevelDBEngine, "native_database", property(lambda _: None, lambda *_: None))
    in_memory = digest(random_history("histories", 1, settings=0, read_errors=0))
    with on_leveldb(full_one_in=None):
        assert digest(random_history("histories", 1, settings=0, read_errors=0)) == in_memory


@on_leveldb(full_one_in=4)
@simulated(seeds=3)
async def test_acknowledged_writes_survive_full_disks_and_power_loss(cluster):
    """A batch that found no space is written again, and every batch is synced.

    The power fails while all disks are writing.
    """
    names = list(cluster.nodes)
    created = [
        await cluster.create(via, f"document {number} of {via}", write=3)
        for number in range(5)
        for via in names
    ]
    machines = cluster.nodes.values()
    assert all(machine.disk.full_count for machine in machines)
    unanswered = [
        cluster.loop.create_task(cluster.create(via, f"under way via {via}", write=3))
        for via in names
    ]
    await cluster.until(
        lambda: all(machine.under_way for machine in machines), 1.0, "a disk is idle", LOOK_S
    )
    cluster.power_off(*names)
    assert cluster.torn_count == len(names)
    await asyncio.gather(*unanswered, return_exceptions=True)
    await cluster.restart(*names)
    for one in created:
        await cluster.read("a1", one.document_id, read=3)


@on_leveldb(full_one_in=None)
@simulated(seeds=2)
async def test_document_corrupt_on_all_replicas_is_not_reported_absent(cluster):
    """The document's state is unknown, and a client must not conclude that it was deleted."""
    created = await cluster.create("a1", "in damaged blocks", write=3)
    for name in cluster.nodes:
        cluster.kill(name)
        await cluster.restart(name)
    for machine in cluster.nodes.values():
        machine.disk.damage(record_key(created.document_id))
    with pytest.raises(Unavailable):
        await cluster.read("a1", created.document_id, read=1)


# Each opening of the database makes a table. LevelDB would compact four of them, at any time.
@on_leveldb(full_one_in=None)
@simulated(OFTEN, seeds=2)
async def test_node_with_corrupt_files_is_rebuilt_from_its_peers(cluster):
    """At startup the node moves the files aside, and gets their data from the other replicas."""
    created = await cluster.create("a1", "on two sound disks", write=3)
    struck = cluster.nodes["a1"]
    cluster.kill("a1")
    await cluster.restart("a1")
    struck.disk.damage(record_key(created.document_id))
    cluster.kill("a1")
    cluster.watch.forget("a1", {})
    await cluster.restart("a1")
    assert struck.events("database.replaced")
    await level(cluster)
    assert struck.stored(created.document_id) is not None
