"""Nodes wrap their key files after the upgrade, follow their lists, and lose nothing to a mistake.

The checks of ``key_checks`` apply to each of these scenarios.
"""

import asyncio
import errno
from contextlib import nullcontext, suppress
from itertools import count
from random import Random

import pytest

from kvnode.admin.health import findings_by_check
from kvnode.errors import DiskLow, WriteTimeout
from kvnode.services.repair.sealing import SealingCheck
from kvnode.services.repair.wrapping import POLL_INTERVAL_S
from kvnode.storage.keys import hint_key, record_key
from kvnode.storage.sealing.node_keys import NOT_WRAPPED
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES
from kvnode.storage.sealing.values import slot_of
from kvnode.topology.formats import WRAPPING_FORMAT
from tests.simulation.conditions import Conditions
from tests.simulation.convergence import level, sealed
from tests.simulation.histories import recovered
from tests.simulation.key_checks import check_opens_nothing, keys_in, stored_format, unused_keys
from tests.simulation.key_operators import new_node_key, wrapped
from tests.simulation.leveldb import on_leveldb
from tests.simulation.progress import fill_all_disks, remove_from_full_disks
from tests.simulation.run import simulate, simulated
from tests.simulation.support.erasure import erasing_delete, keep_old_values, traces
from tests.simulation.support.receipts import complete, create, start, with_erasers
from tests.simulation.support.releases import install_this_release
from tests.simulation.support.repairs import OFTEN

OWN_KEYS = Conditions(own_keys_share=1.0)
NEW_KEY = new_node_key(Random(0))
NOTICED_S = POLL_INTERVAL_S + 1.0
on_both_engines = pytest.mark.parametrize("is_real", [False, True], ids=["memory", "leveldb"])


def play(scenario, is_real):
    with on_leveldb(full_one_in=None) if is_real else nullcontext():
        simulate(scenario, 0, OFTEN, conditions=OWN_KEYS)


def keys_on(machine):
    return keys_in(machine.disk.key_files.image())


def finding_codes(machine):
    return {finding.code for found in findings_by_check(machine.node).values() for finding in found}


async def watch_reports(machine, for_s):
    """Return the keys that a node reports as unused at any time, and check each report."""
    reported = set()
    machine.disk.key_file_observers.append(lambda _: reported.update(unused_keys(machine)))
    await asyncio.sleep(for_s)
    machine.disk.key_file_observers.pop()
    return reported.union(unused_keys(machine))


@simulated(conditions=Conditions(unfinalized=True))
async def test_wrapping_starts_as_soon_as_the_upgrade_is_finalized(cluster):
    created, machines = await cluster.create("a1", "a document", write=3), cluster.nodes.values()
    await asyncio.sleep(NOTICED_S)
    assert all(keys_on(machine) == {NOT_WRAPPED.id} for machine in machines)
    # The pass must wait for this commit, which takes longer than it takes to notice the format.
    slow = cluster.nodes["a2"]
    slow.engine._commit_latency_s = lambda: NOTICED_S
    cluster.kill("a1")
    install_this_release()
    await cluster.restart("a1")
    await cluster.until(lambda: stored_format(slow.disk) == WRAPPING_FORMAT, 10.0, "not finalized")
    await cluster.until_none(
        lambda: [one.name for one in machines if NOT_WRAPPED.id in keys_on(one)], NOTICED_S
    )
    cluster.power_off(*cluster.nodes)
    await cluster.restart(*cluster.nodes)
    await cluster.read("a2", created.document_id, read=3)


@simulated(conditions=OWN_KEYS)
async def test_search_finds_wrapped_content_until_it_is_erased(cluster):
    keep_old_values(cluster)
    created, machine = await cluster.create("a1", "a secret", write=3), cluster.nodes["a1"]
    (old,) = machine.own_keys
    machine.own_keys = [NEW_KEY, old]
    assert old in await watch_reports(machine, NOTICED_S)
    assert keys_on(machine) == {NEW_KEY.id}
    await erasing_delete(cluster, "a1", created.document_id)
    await cluster.until(lambda: not machine.stored(created.document_id).create, 1.0, "not erased")
    assert traces([machine], created), "the control is not found"
    await cluster.until_none(lambda: traces([machine], created), 1.5)


# Mistakes ---------------------------------------------------------------------------------


@on_both_engines
@pytest.mark.parametrize("are_tables_older", [False, True])
def test_node_with_a_wrong_list_names_the_key_and_changes_nothing(is_real, are_tables_older):
    """Older tables would make it set the database aside, which it cannot judge without the key."""

    async def scenario(cluster):
        machine = cluster.nodes["a1"]
        created, older = await cluster.create("a1", "kept", write=3), await cluster.copied("a1")
        await erasing_delete(cluster, "a1", (await cluster.create("a1", "x", write=3)).document_id)
        await asyncio.sleep(2.0)
        cluster.kill("a1")
        if are_tables_older:
            older.key_files = machine.disk.key_files.image()
            cluster.replace_disk("a1", older)
        right, machine.own_keys = machine.own_keys, [NEW_KEY]
        machine.start()
        await cluster.until(lambda: machine.refusals, 1.0, "the start is not rejected")
        assert right[0].name in machine.refusals[0]
        if not are_tables_older:
            machine.own_keys = right
            await cluster.restart("a1")
            await cluster.read("a1", created.document_id, read=3)
        assert not machine.put_aside

    play(scenario, is_real)


@on_both_engines
def test_node_leaves_its_own_key_off_the_disk_of_another_node(is_real):
    async def scenario(cluster):
        first, second = cluster.nodes["a1"], cluster.nodes["a2"]
        cluster.kill("a1", "a2")
        first.own_keys, first.mounted = [NEW_KEY, *second.own_keys], second.disk
        first.start()
        await cluster.until(lambda: first.refusals, 1.0, "the start is not rejected")
        assert NEW_KEY.id not in keys_on(second), "a2 cannot start on its disk any more"

    play(scenario, is_real)


@simulated(conditions=OWN_KEYS)
async def test_node_keeps_serving_while_its_list_is_unreadable(cluster):
    created, machine = await cluster.create("a1", "before", write=3), cluster.nodes["a1"]
    usual, keys = finding_codes(machine), keys_on(machine)
    machine.is_key_list_readable = False
    await asyncio.sleep(NOTICED_S)
    await cluster.create("a1", "meanwhile", write=3)
    await cluster.read("a1", created.document_id, read=3)
    assert keys_on(machine) == keys, "the node has changed its key"
    assert machine.serving.background.wrapping.status().list_problem
    assert finding_codes(machine) > usual, "doctor does not report the list"


@simulated(conditions=OWN_KEYS)
async def test_node_starts_with_the_right_list_after_it_has_run_with_a_wrong_one(cluster):
    created, machine = await cluster.create("a1", "before", write=3), cluster.nodes["a1"]
    right, machine.own_keys = machine.own_keys, [NEW_KEY]
    await asyncio.sleep(2 * NOTICED_S)
    assert keys_on(machine) == {right[0].id}, "the node has adopted the wrong list"
    assert "node-key-removed" in finding_codes(machine)
    cluster.power_off("a1")
    machine.own_keys = right
    await cluster.restart("a1")
    await cluster.read("a1", created.document_id, read=3)


@simulated(conditions=OWN_KEYS)
async def test_node_keeps_a_key_that_is_removed_too_early_until_its_pass_has_ended(cluster):
    created, machine = await cluster.create("a1", "before", write=3), cluster.nodes["a1"]
    machine.own_keys = [NEW_KEY]
    await asyncio.sleep(NOTICED_S)
    machine.serving.background.wrapping.confirm_list(NEW_KEY.name, "operator")
    await asyncio.sleep(NOTICED_S)
    assert keys_on(machine) == {NEW_KEY.id}, "the node cannot rewrap its pages"
    assert machine.events("wrapping.key_removed")
    cluster.power_off("a1")
    await cluster.restart("a1")
    await cluster.read("a1", created.document_id, read=3)


# When a key is unused ---------------------------------------------------------------------


@simulated(conditions=OWN_KEYS)
async def test_key_stays_needed_while_one_copy_cannot_be_written(cluster):
    def fail(*_):
        raise OSError(errno.ENOSPC, "a copy-on-write file system is full")

    await cluster.create("a1", "a document", write=3)
    machine = cluster.nodes["a1"]
    (old,) = machine.own_keys
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(machine.disk.key_files.copies[1], "write", fail)
        machine.own_keys = [NEW_KEY, old]
        await asyncio.sleep(NOTICED_S)
        assert keys_on(machine) == {NEW_KEY.id, old.id}
        cluster.kill("a1")
        await cluster.restart("a1")
        assert old not in await watch_reports(machine, 2 * NOTICED_S)
    await wrapped(cluster)


@simulated(conditions=OWN_KEYS)
async def test_key_stays_needed_while_a_page_is_broken(cluster):
    """The page's other keys still work, but only with the old node key."""
    await sealed(cluster)
    created, machine = await cluster.create("a1", "a document", write=3), cluster.nodes["a1"]
    (old,) = machine.own_keys
    cluster.kill("a1")
    page = slot_of(machine.disk.key_of(record_key(created.document_id))) // KEYS_PER_PAGE
    machine.disk.damaged_key_pages.add(page)
    for file in machine.disk.key_files.copies:
        file.content[(page + 1) * PAGE_BYTES - 1] ^= 1
    machine.own_keys = [NEW_KEY, old]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SealingCheck, "_has_problem", lambda *_: False)
        await cluster.restart("a1")
        for key in await watch_reports(machine, NOTICED_S):
            check_opens_nothing(machine.disk, key)
        assert machine.engine.key_ring.file.broken_pages
        cluster.kill("a1")
    await cluster.restart("a1")
    await wrapped(cluster)
    assert machine.disk.rows_without_key() == []


@on_both_engines
def test_key_stays_needed_while_a_database_that_is_set_aside_has_it(is_real):
    async def scenario(cluster):
        machine = cluster.nodes["a1"]
        (old,) = machine.own_keys
        erased = await cluster.create("a2", "erased", write=3)
        older = await cluster.copied("a1")
        await erasing_delete(cluster, "a2", erased.document_id)
        await asyncio.sleep(2.0)
        cluster.kill("a1")
        older.key_files = machine.disk.key_files.image()
        cluster.replace_disk("a1", older)
        machine.on_next_start = lambda _: cluster.watch.forget("a1", machine.empty)
        await cluster.restart("a1")
        await recovered(cluster)
        assert machine.put_aside
        machine.own_keys = [NEW_KEY, old]
        assert old not in await watch_reports(machine, NOTICED_S)
        assert keys_on(machine) == {NEW_KEY.id}
        await level(cluster)

    play(scenario, is_real)


# Full disks -------------------------------------------------------------------------------


@pytest.mark.parametrize("crashes", [0, 1, 5])
@simulated(OFTEN)
async def test_documents_can_be_removed_from_full_disks_even_after_crashes(cluster, crashes):
    await remove_from_full_disks(cluster, crashes)


@with_erasers()
async def test_subject_can_be_erased_from_full_disks(cluster):
    await create(cluster, "a1", "a secret", write=3)
    await fill_all_disks(cluster, crashes=2)
    await complete(cluster, start(cluster, "subject", "a2"))


@simulated(OFTEN)
async def test_creates_stop_before_the_key_files_are_full_and_resume_with_space(cluster):
    """The disk has enough space by the node's own measure, as under a quota."""
    machine = cluster.nodes["a1"]
    machine.disk.key_files.is_full = True
    with suppress(DiskLow, WriteTimeout):
        for number in count():
            await cluster.create("a1", f"document {number}", write=3)
    assert not machine.engine.out_of_space, "creates have used the keys that deletes need"
    machine.disk.key_files.is_full = False
    await recovered(cluster)
    await cluster.create("a1", "with space", write=3)


@simulated(OFTEN)
async def test_batch_uses_the_reserved_slots_and_a_larger_one_waits_for_space(cluster):
    machine = cluster.nodes["a1"]
    machine.disk.key_files.is_full = True
    rows = [hint_key("a2", number.to_bytes(16)) for number in range(4 * KEYS_PER_PAGE)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(machine.disk, "on_commit", lambda *_: None)
        machine.engine.put_all(dict.fromkeys(rows[: KEYS_PER_PAGE + 1], b"content"))
        await asyncio.sleep(1.0)
        assert machine.disk.key_of(rows[0]), "no slots were reserved"
        machine.engine.put_all(dict.fromkeys(rows, b"other content"))
        await asyncio.sleep(NOTICED_S)
        assert machine.engine.out_of_space
        machine.disk.key_files.is_full = False
        await cluster.until(lambda: all(map(machine.disk.key_of, rows)), NOTICED_S, "not sealed")
        cluster.kill("a1")
