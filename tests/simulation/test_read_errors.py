"""Read errors that pass cost nothing, and a page that stays unreadable is repaired in the end."""

import asyncio
from contextlib import nullcontext, suppress
from random import Random

import pytest

from kvnode.admin.health import findings_by_check
from kvnode.errors import StoreError
from kvnode.model.codec import encode
from kvnode.model.record import Record
from kvnode.storage.keys import key_vote_key, record_key
from kvnode.storage.read_errors import BAD_SECTOR_AFTER_S
from kvnode.storage.sealing.pages import KEYS_PER_PAGE
from kvnode.storage.sealing.values import slot_of
from kvnode.topology.settings import AntiEntropySettings, GossipSettings, LifecycleSettings
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import level, sealed
from tests.simulation.histories import random_history, recovered
from tests.simulation.leveldb import on_leveldb
from tests.simulation.read_errors import START_FILES, fail_reads, mend_reads
from tests.simulation.run import each_seed, simulate, simulated
from tests.simulation.support.erasure import keep_old_values, traces
from tests.simulation.support.receipts import complete, create, start, with_erasers

#: The scrub and the census run several times during each fault.
CHECKING = AntiEntropySettings(interval_s=1.0, scrub_interval_s=2.0)
#: Records, hints, outbox entries, the expiry and subject indexes, probations and replacements.
_KEPT_PREFIXES = b"rhweTRUd"
_FAULT_S = 8.0


def kept_rows(machine):
    return {key: value for key, value in machine.disk.values.items() if key[0] in _KEPT_PREFIXES}


def findings(machine):
    return {finding.code for finding in findings_by_check(machine.serving)["keys"]}


@pytest.mark.parametrize("engine", ["memory", "leveldb"])
@pytest.mark.parametrize(
    ("place", "pattern", "copies", "is_restarted"),
    [
        ("both key files", "always", 1, False),
        ("both key files", "always", 3, False),
        ("both key files", "always", 3, True),
        ("both key files", "often", 1, True),
        ("KEYS.0", "always", 1, True),
        ("the tables", "always", 3, False),
        ("the tables", "always", 1, True),
        ("the tables", "in places", 1, True),
        ("every file", "rarely", 3, True),
    ],
)
def test_read_errors_on_all_nodes_change_no_row(engine, place, pattern, copies, is_restarted):
    """The nodes have hints and outbox entries, which they keep trying to deliver."""

    async def scenario(cluster):
        away = ["b1", *["a3"] * (copies == 3)]
        machines = [machine for name, machine in cluster.nodes.items() if name not in away]
        for name in away:
            await cluster.lose(name)
        created = [
            await cluster.create("a1", f"document {number}", ttl_s=number % 2 * 3600 or None)
            for number in range(12)
        ]
        await asyncio.sleep(4.0)
        region_a = [machine for machine in machines if machine.region == "a"]
        before = [*map(kept_rows, region_a)]
        for machine in machines:
            fail_reads(machine.disk, place, pattern, Random(1))
            if is_restarted:
                cluster.kill(machine.name)
                machine.start()
        for name in away:
            cluster.nodes[name].start()
        await asyncio.sleep(_FAULT_S)
        assert not any(machine.put_aside for machine in machines), "a database is set aside"
        if pattern == "always" and place != "KEYS.0":
            assert [*map(kept_rows, region_a)] == before, "rows change during read errors"
        for machine in machines:
            mend_reads(machine.disk)
        await recovered(cluster)
        await level(cluster)
        await sealed(cluster)
        for one in created:
            for via in ("a1", "b1"):
                await cluster.read(via, one.document_id, read=copies)
        for machine in machines:
            assert not machine.put_aside, "a database is set aside"
            assert is_restarted or len(machine.starts_s) == 1
            assert not machine.serving.replica.hints.dropped_counts["corrupt"], "hints are lost"
            assert not machine.events("sealing.keys_lost")

    settings = settings_of(copies, regions="ab", partitions=4, copies=copies, antientropy=CHECKING)
    with on_leveldb(full_one_in=None) if engine == "leveldb" else nullcontext():
        simulate(scenario, 0, settings)


@pytest.mark.parametrize("file", START_FILES)
def test_starts_that_cannot_read_a_file_after_a_power_cut_lose_nothing(file):
    async def scenario(cluster):
        created = [await cluster.create("a1", f"document {number}", write=3) for number in range(3)]
        for machine in cluster.nodes.values():
            cluster.kill(machine.name)
            fail_reads(machine.disk, file, "always", Random(0))
            machine.start()
        await asyncio.sleep(2.0)
        for machine in cluster.nodes.values():
            assert machine.node is None, "a node has started"
            assert not machine.put_aside, "a database is set aside"
            mend_reads(machine.disk)
        await recovered(cluster)
        for machine in cluster.nodes.values():
            assert not machine.events("database.replaced"), "a database is set aside"
            assert all(machine.stored(one.document_id) for one in created)

    with on_leveldb(full_one_in=None):
        simulate(scenario, 0, settings_of(partitions=4))


@simulated(settings_of(antientropy=CHECKING))
async def test_doctor_reports_read_errors_and_dropped_keys_are_destroyed_after_them(cluster):
    keep_old_values(cluster)
    machine = cluster.nodes["a1"]
    kept, erased = [await cluster.create("a1", content, write=3) for content in ("kept", "erased")]
    await cluster.delete("a1", erased.document_id, write=3, erase=True)
    fail_reads(machine.disk, "both key files", "always", Random(0))
    await asyncio.sleep(_FAULT_S)
    assert findings(machine) == {"disk-unreadable"}
    assert traces([machine], erased)
    assert machine.events("disk.read_failed")
    mend_reads(machine.disk)
    await cluster.until_none(lambda: traces([machine], erased) or findings(machine), 5.0)
    await cluster.read("a1", kept.document_id)


@pytest.mark.parametrize("place", ["both key files", "the tables"])
@pytest.mark.parametrize("kind", ["subject", "tenant"])
@with_erasers()
async def test_erasure_completes_only_after_the_read_errors(cluster, kind, place):
    await create(cluster, "a1", "a secret", write=3)
    fail_reads(cluster.nodes["a3"].disk, place, "always", Random(0))
    erasure = start(cluster, kind, "a1")
    await asyncio.sleep(_FAULT_S)
    assert not erasure.is_over, "an erasure completes during read errors"
    mend_reads(cluster.nodes["a3"].disk)
    await complete(cluster, erasure)


@simulated(settings_of(antientropy=CHECKING))
async def test_unreadable_tombstone_is_not_replaced_by_an_older_record(cluster):
    """The node that has the only tombstone gets the live document from its peers."""
    created, machine = await cluster.create("a1", "deleted", write=3), cluster.nodes["a1"]
    key = record_key(created.document_id)
    live = machine.disk.values[key]
    await cluster.delete("a1", created.document_id, write=3)
    machine.disk.fails_to_read = key.__eq__
    with suppress(StoreError):
        machine.serving.replica.merge_verified(created.document_id, live, vouched=True)
    await asyncio.sleep(1.0)
    assert machine.stored(created.document_id).tombstone, "a read error undoes a delete"


@simulated()
async def test_unreadable_vote_is_kept(cluster):
    created, machine = await cluster.create("a1", "elected", key="a key"), cluster.nodes["a1"]
    votes, document_id = machine.serving.replica.votes, created.document_id
    votes.put_first(1, [(document_id, encode(document_id, Record(created.stored_document)))])
    await cluster.until(lambda: key_vote_key(document_id) in machine.disk.values, 1.0, "no vote")
    fail_reads(machine.disk, "both key files", "always", Random(0))
    with suppress(StoreError):
        votes.get(document_id)
    mend_reads(machine.disk)
    assert votes.get(document_id), "a read error drops a vote"


@simulated()
async def test_erasing_delete_succeeds_although_its_hint_and_vote_are_unreadable(cluster):
    """The record is stored by then, so an error would falsely report that nothing was applied."""
    await cluster.lose("a3")
    created, machine = await cluster.create("a1", "hinted", key="a key"), cluster.nodes["a1"]
    votes, document_id = machine.serving.replica.votes, created.document_id
    await cluster.until(lambda: cluster.hints_of("a1", "a3", document_id), 5.0, "no hint")
    votes.put_first(1, [(document_id, encode(document_id, Record(created.stored_document)))])
    await cluster.until(lambda: key_vote_key(document_id) in machine.disk.values, 1.0, "no vote")
    machine.disk.fails_to_read = lambda key: key[:1] in (b"h", b"V")
    await cluster.delete("a1", document_id, write=2, erase=True)
    assert document_id not in votes.open


#: Little else happens, so that ten minutes pass quickly.
QUIET = settings_of(
    2,
    copies=2,
    partitions=2,
    antientropy=AntiEntropySettings(interval_s=10.0),
    gossip=GossipSettings(interval_s=5.0),
    lifecycle=LifecycleSettings(sweep_interval_s=60.0),
)


@pytest.mark.parametrize("is_restarted", [False, True])
@simulated(QUIET)
async def test_page_with_bad_sectors_is_repaired_and_its_loss_is_logged(cluster, is_restarted):
    machine = cluster.nodes["a1"]
    created = [await cluster.create("a1", f"document {number}", write=2) for number in range(150)]
    await asyncio.sleep(10.0)
    disk, key = machine.disk, record_key(created[0].document_id)
    page = slot_of(disk.key_of(key)) // KEYS_PER_PAGE
    doomed = [row for row in disk.sealed if slot_of(disk.key_of(row)) // KEYS_PER_PAGE == page]
    for file in disk.key_files.copies:
        file.bad_pages = {page}
    if is_restarted:
        cluster.kill("a1")
        machine.start()
    else:
        await cluster.read("a1", created[0].document_id, read=1)
    await asyncio.sleep(BAD_SECTOR_AFTER_S - 10.0)
    assert not disk.rows_without_key()
    for one in created:
        if record_key(one.document_id) in doomed:
            assert cluster.watch.atlas.damages("a1", one.document_id)
    for row in doomed:
        if row in disk.sealed and slot_of(disk.key_of(row)) // KEYS_PER_PAGE == page:
            disk.lose_with_bad_page(row)
    await cluster.until(lambda: machine.events("sealing.pages_rebuilt"), 60.0, "no page is rebuilt")
    await recovered(cluster)
    await level(cluster)
    await sealed(cluster)
    assert machine.events("sealing.keys_lost")
    assert all(machine.stored(one.document_id) for one in created)


@each_seed(2)
def test_invariants_hold_under_random_read_errors_on_leveldb(seed):
    with on_leveldb():
        random_history("histories", seed, read_errors=1, hints_alone=0)
