"""A node survives faults of its key files, loses no document, and tells its operator the cause."""

import asyncio

import pytest

from kvnode.admin.health import findings_by_check
from kvnode.errors import Unavailable
from kvnode.services.repair.sealing import SealingCheck
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import SEALING_PROGRESS_KEY, hint_key, record_key
from kvnode.topology.settings import AntiEntropySettings
from tests.simulation.cluster import settings_of
from tests.simulation.convergence import level, sealed
from tests.simulation.run import simulate, simulated
from tests.simulation.support.erasure import erasing_delete, keep_old_values, traces
from tests.simulation.support.key_files import survive_key_fault
from tests.simulation.support.receipts import complete, create, start, with_erasers
from tests.simulation.support.repairs import OFTEN

#: No regular pass hides one that is missing.
RARE_PASSES = settings_of(antientropy=AntiEntropySettings(interval_s=2.0, scrub_interval_s=3600.0))
#: The findings that each fault must cause.
FINDINGS = {
    "page in one copy, stopped": {"keys-repaired"},
    "one file missing": {"keys-repaired"},
    "one file rolled back": {"keys-repaired"},
    "both files missing": {"keys-unusable"},
    "both files rolled back": {"keys-unusable"},
    "tables rolled back": {"keys-unusable"},
    # It counts as low on space, and its keys stay healthy.
    "full, stopped": set(),
}


def watch_findings(cluster, name="a1"):
    """Return a set that collects the codes of a node's findings about its keys from now on."""
    machine, codes = cluster.nodes[name], set()

    def look():
        if machine.node is not None and machine.process.running:
            found = findings_by_check(machine.node)
            codes.update(finding.code for finding in found["keys"] + found["sealing"])
        cluster.loop.call_later(0.05, look)

    look()
    return codes


def lose_key(cluster, name, key):
    cluster.nodes[name].disk.destroy_key_of(key)
    cluster.nodes[name].disk.note_key_lost(key)


@pytest.mark.parametrize("kind", FINDINGS)
def test_documents_survive_a_fault_and_doctor_names_it(kind):
    async def scenario(cluster):
        codes = watch_findings(cluster)
        await survive_key_fault(cluster, kind)
        assert codes - {"sealing", "sealing-rewrite"} == FINDINGS[kind], f"doctor reports {codes}"

    simulate(scenario, 0, RARE_PASSES)


@simulated(RARE_PASSES)
async def test_new_cluster_has_no_findings_about_keys_even_after_crashes(cluster):
    codes = watch_findings(cluster)
    for number in range(8):
        await cluster.create("a1", f"document {number}", write=3)
        cluster.kill("a1")
        await cluster.restart("a1")
    assert codes == set()


@pytest.mark.parametrize("is_restarted", [False, True])
@simulated(RARE_PASSES)
async def test_one_lost_key_costs_only_a_repair_of_its_record(cluster, is_restarted):
    await sealed(cluster)
    created, machine = await cluster.create("a1", "a document", write=3), cluster.nodes["a1"]
    codes = watch_findings(cluster)
    assert cluster.watch.atlas.damages("a1", created.document_id)
    lose_key(cluster, "a1", record_key(created.document_id))
    if is_restarted:
        cluster.kill("a1")
        await cluster.restart("a1")
    await cluster.read("a1", created.document_id, read=2)
    await level(cluster)
    await sealed(cluster)
    # A running node may notice and rebuild the page between two looks.
    assert codes - {"keys-broken"} == {"keys-lost"}
    assert "keys-broken" in codes or not is_restarted
    assert machine.stored(created.document_id) is not None


@simulated()
async def test_document_whose_keys_are_all_lost_is_not_reported_absent(cluster):
    created = await cluster.create("a1", "without keys", write=3)
    for name in cluster.nodes:
        lose_key(cluster, name, record_key(created.document_id))
    with pytest.raises(Unavailable):
        await cluster.read("a1", created.document_id, read=1)


@with_erasers()
async def test_erasure_covers_a_hint_that_does_not_open(cluster):
    """Only one of its bits is wrong, and after a restart no index leads to it."""

    async def idle(_):
        return RunOutcome.IDLE

    await cluster.lose("a3")
    created = await create(cluster, "a1", "a secret", write=2)
    await cluster.until(lambda: cluster.hints_of("a1", "a3", created.document_id), 5.0, "no hint")
    cluster.kill("a1")
    cluster.nodes["a1"].disk.flip(hint_key("a3", created.document_id), 0)
    cluster.nodes["a1"].disk.note_key_lost(hint_key("a3", created.document_id))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SealingCheck, "run_once", idle)
        await cluster.restart("a1", "a3")
        await complete(cluster, start(cluster, "subject", "a2"))


@simulated(RARE_PASSES)
async def test_lost_hint_is_replaced_by_a_repair_without_waiting_for_a_pass(cluster):
    await cluster.lose("a3")
    created, machine = await cluster.create("a1", "hinted", write=2), cluster.nodes["a1"]
    await cluster.until(lambda: cluster.hints_of("a1", "a3", created.document_id), 5.0, "no hint")
    lose_key(cluster, "a1", hint_key("a3", created.document_id))
    machine.serving.background.sealing._not_before_s = float("inf")
    await cluster.restart("a3")
    await cluster.until_none(machine.disk.rows_without_key, 10.0)
    await level(cluster)


# Destroying keys --------------------------------------------------------------------------


@pytest.mark.parametrize("is_killed", [False, True])
@simulated(RARE_PASSES)
async def test_key_of_an_erased_document_is_destroyed_at_once(cluster, is_killed):
    await sealed(cluster)
    keep_old_values(cluster)
    created, machine = await cluster.create("a1", "a secret", write=3), cluster.nodes["a1"]
    await erasing_delete(cluster, "a1", created.document_id)
    await cluster.until(lambda: not machine.stored(created.document_id).create, 1.0, "not erased")
    assert traces([machine], created)
    if is_killed:
        cluster.kill("a1")
        await cluster.restart("a1")
    await cluster.until_none(lambda: traces([machine], created), 0.0 if is_killed else 1.5)


@simulated(RARE_PASSES)
async def test_node_stops_if_it_cannot_destroy_keys(cluster):
    def fail(*_):
        raise OSError("the disk fails")

    created, machine = await cluster.create("a1", "a secret", write=3), cluster.nodes["a1"]
    machine.disk.key_files.on_overwrite = fail
    await erasing_delete(cluster, "a2", created.document_id)
    await cluster.until(lambda: machine.failed_commits, 3.0, "the node goes on")


@simulated(OFTEN)
async def test_census_spares_the_key_of_a_row_that_it_cannot_read(cluster):
    created, disk = await cluster.create("a1", "a document", write=3), cluster.nodes["a1"].disk
    cluster.kill("a2", "a3")
    # Its check would fail in the background, where an ablation cannot catch it.
    disk.key_files.on_overwrite = lambda *_: None
    disk.damaged.add(record_key(created.document_id))
    await asyncio.sleep(5.0)
    assert disk.rows_without_key() == [], "a live key is lost"


@simulated(RARE_PASSES)
async def test_resumed_pass_spares_the_keys_of_the_rows_before_its_start(cluster):
    await cluster.create("a1", "a document", write=3)
    cluster.kill("a1")
    cluster.nodes["a1"].disk.apply({SEALING_PROGRESS_KEY: bytes(8) + b"t"})
    await cluster.restart("a1")
    await sealed(cluster)


# Sealing old rows -------------------------------------------------------------------------


@pytest.mark.parametrize("is_killed", [False, True])
@simulated(RARE_PASSES)
async def test_old_rows_are_sealed_and_then_leave_the_files(cluster, is_killed):
    created, machine = await cluster.create("a1", "a document", write=3), cluster.nodes["a1"]
    cluster.kill("a1")
    machine.disk.replace(dict(machine.disk.values))
    keep_old_values(cluster)
    codes, machine.space.is_low_on_space = watch_findings(cluster), True
    await cluster.restart("a1")
    await asyncio.sleep(3.0)
    assert machine.disk.unsealed_rows(), "sealing fills a disk that is low on space"
    assert codes == {"sealing"}
    machine.space.is_low_on_space = False
    await cluster.until(lambda: "sealing-rewrite" in codes, 20.0, "no rewrite starts")
    key = record_key(created.document_id)
    assert key in machine.disk.old_values
    if is_killed:
        cluster.kill("a1")
        await cluster.restart("a1")
    await cluster.until(lambda: key not in machine.disk.old_values, 5.0, "plaintext is left")
    await sealed(cluster)
