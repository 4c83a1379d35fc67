"""Content that was erased, has expired or was dropped leaves every running node by the deadline.

Simulated disks keep deleted and replaced values, as LevelDB does, until the engine erases them.
"""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from docservice.outcomes import DocumentDeleted
from kvnode.admin import recovery
from kvnode.admin.document_erasure import erase
from kvnode.errors import AdminRequestRefused, StoreError
from kvnode.rpc.operations import Op
from kvnode.storage.commit import DiskErasureFailed
from kvnode.storage.keys import (
    PENDING_ERASURE_PREFIX,
    idempotency_conflict_key,
    key_vote_key,
    record_key,
)
from kvnode.views.erasure import EraseRequest
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import id_of_key
from tests.simulation.convergence import converge
from tests.simulation.forwarding import not_forwarding
from tests.simulation.run import simulated
from tests.simulation.support.erasure import (
    DEADLINE_S,
    digests,
    erasing,
    erasing_delete,
    keep_old_values,
    traces,
)
from tests.simulation.support.interception import intercept
from tests.simulation.support.nodes import on
from tests.simulation.support.rebalancing import begin, changed
from tests.support.replicas import format5_vote_rows


def overdue_s(cluster):
    return max(machine.serving.background.erasure_overdue_s for machine in cluster.alive())


#: The default deadline, so that no erasure pass helps.
WITHOUT_PASSES = erasing(erasure_deadline_s=86_400.0)
#: A take's digests are dropped after about a second, and their keys destroyed after another.
SOON_S = 3.0


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("has_snapshot", [False, True])
@simulated(WITHOUT_PASSES)
async def test_no_digest_confirms_a_guess_of_a_secret_soon_after_its_take(
    cluster, key, has_snapshot
):
    keep_old_values(cluster)
    await asyncio.sleep(SOON_S)
    created = await cluster.create("a1", "493817", key=key, write=3)
    for machine in cluster.nodes.values():
        machine.serving.replica.records._leaf_log.must_write_snapshot = has_snapshot
    other = await cluster.create("a1", "another", write=3)
    assert (("a2", "l") in digests(cluster.alive(), created)) == has_snapshot
    assert ("a2", "m") in digests(cluster.alive(), created)
    await cluster.take("a1", created.document_id)
    await asyncio.sleep(SOON_S)
    assert digests(cluster.alive(), created) == []
    assert digests(cluster.alive(), other)


@simulated(WITHOUT_PASSES)
async def test_digest_is_erased_after_a_crash_right_after_the_take(cluster):
    keep_old_values(cluster)
    created = await cluster.create("a1", "493817", write=3)
    await cluster.take("a1", created.document_id)
    await asyncio.sleep(0.1)
    cluster.kill("a2")
    assert ("a2", "m") in digests([cluster.nodes["a2"]], created)
    await cluster.restart("a2")
    await asyncio.sleep(1 + SOON_S)
    assert digests(cluster.alive(), created) == []


@simulated(WITHOUT_PASSES)
async def test_take_erases_the_hint_that_another_replica_holds(cluster):
    keep_old_values(cluster)
    await cluster.lose("a3")
    created = await cluster.create("a1", "493817", write=2)
    await cluster.until(lambda: ("a1", "h") in traces(cluster.alive(), created), 5.0, "no hint")
    await cluster.take("a2", created.document_id)
    await asyncio.sleep(SOON_S)
    assert traces(cluster.alive(), created) == []


@simulated(WITHOUT_PASSES)
async def test_take_erases_the_fingerprints_of_its_keys_conflict(cluster):
    keep_old_values(cluster)
    cluster.cut_off("a1")
    created = [await cluster.create(via, f"body via {via}", key="key") for via in ("a1", "a2")]
    await cluster.heal()
    await converge(cluster)
    assert "c" in dict.fromkeys(prefix for _, prefix in traces(cluster.alive(), created[0]))
    await cluster.take("a2", created[0].document_id)
    await asyncio.sleep(SOON_S)
    assert [traces(cluster.alive(), each) for each in created] == [[], []]


async def with_copies_pending(cluster, **options):
    """A document that a node which is no replica holds as a hint and in its outbox."""
    keep_old_values(cluster)
    owners = cluster.owners(id_of_key("k"))
    (holder,) = set(cluster.region("a")) - set(owners)
    cluster.cut_off("b")
    await cluster.lose(owners[0])
    created = await cluster.create(holder, "a secret", key="k", write=2, **options)
    await asyncio.sleep(0.5)
    found = traces(cluster.alive(), created)
    assert {(holder, "h"), (holder, "w"), (owners[1], "r")} <= set(found)
    return created, owners[1]


@simulated(erasing(4, "ab"), seeds=3)
async def test_erasure_removes_content_from_hints_and_outbox_while_targets_are_down(cluster):
    created, owner = await with_copies_pending(cluster)
    await erasing_delete(cluster, owner, created.document_id, sloppy=False)
    await asyncio.sleep(DEADLINE_S)
    assert traces(cluster.alive(), created) == []
    # Only the delivery to the nodes that are away is late.
    assert not any(machine.serving.background.own_erasure_overdue_s for machine in cluster.alive())
    await cluster.calm()
    await asyncio.sleep(DEADLINE_S)
    assert traces(cluster.alive(), created) == []
    assert overdue_s(cluster) == 0
    with pytest.raises(DocumentDeleted):
        await cluster.read("b1", created.document_id)


@simulated(erasing(4, "ab"), seeds=3)
async def test_expiry_removes_content_from_hints_and_outbox_while_targets_are_down(cluster):
    created, _ = await with_copies_pending(cluster, ttl_s=3)
    await asyncio.sleep(2.5 + DEADLINE_S)
    assert traces(cluster.alive(), created) == []


@simulated(erasing(4, "ab", erasure_deadline_s=86_400.0), seeds=3)
async def test_erase_receipt_confirms_a_node_only_after_the_content_is_gone_from_its_files(cluster):
    created, owner = await with_copies_pending(cluster)
    await cluster.delete(owner, created.document_id, write=2, sloppy=False)

    async def confirmed():
        request = EraseRequest(key="k")
        receipt = await on(cluster, owner, lambda node: erase(node, request, ""))
        poll = EraseRequest(receipt.id, erased_at_ms=receipt.erased_at_ms)
        while any(node.state == "running" for node in receipt.nodes):
            receipt = await on(cluster, owner, lambda node: erase(node, poll, ""))
        assert [node.node for node in receipt.nodes] == list(cluster.nodes)
        return [cluster.nodes[node.node] for node in receipt.nodes if node.state == "confirmed"]

    machines = await confirmed()
    assert machines == [machine for machine in cluster.alive() if machine.region == "a"]
    assert traces(machines, created) == []
    await cluster.calm()
    machines = await confirmed()
    assert len(machines) == len(cluster.nodes)
    assert traces(machines, created) == []


@not_forwarding
@simulated(erasing(5))
async def test_vote_is_erased_when_another_replaces_it(cluster):
    """A document that loses its election never becomes a record, so only its votes hold it."""
    keep_old_values(cluster)
    key, disk = cluster.key_of("a1", "a2", "a3"), cluster.nodes["a1"].disk
    row = key_vote_key(id_of_key(key))
    intercept(cluster, "a4", Op.ACCEPT, lambda send, peer: peer == "a1" and send())
    losing = asyncio.ensure_future(cluster.create("a4", "the loser", key=key, write=2))
    await cluster.until(lambda: row in disk.values, 1.0, "a1 has not voted")
    cluster.kill("a4")
    with pytest.raises(NoAnswer):
        await losing
    intercept(cluster, "a5", Op.PREPARE, lambda send, peer: peer != "a1" and send())
    await cluster.create("a5", "the winner", key=key, write=3)
    assert any(b"the loser" in value for value in disk.old_values[row])
    await cluster.until_none(lambda: disk.old_values.get(row), 2 * DEADLINE_S)


async def leave_format5_vote(cluster, node, created):
    cluster.kill(node)
    machine = cluster.nodes[node]
    machine.disk.apply(format5_vote_rows(created.document_id, created.stored_document.fingerprint))
    await cluster.restart(node)
    assert (node, "v") in traces([machine], created)


@simulated(erasing())
async def test_vote_of_format_5_is_erased_with_its_document(cluster):
    keep_old_values(cluster)
    created = await cluster.create("a1", "a secret", key="key", write=3)
    await leave_format5_vote(cluster, "a1", created)
    await cluster.delete("a2", created.document_id, write=3, erase=True)
    await cluster.until_none(lambda: traces([cluster.nodes["a1"]], created), 2 * DEADLINE_S)


@simulated(erasing(4))
async def test_former_owner_erases_its_vote(cluster):
    """Only the votes of format 5 outlive their election."""
    keep_old_values(cluster)
    key, machine = cluster.key_of("a2", "a3", "a4"), cluster.nodes["a4"]
    created = await cluster.create("a4", "a secret", key=key, write=3)
    await leave_format5_vote(cluster, "a4", created)
    begin(cluster, remove=("a4",))
    await changed(cluster)
    await cluster.until_none(lambda: traces([machine], created), 2 * DEADLINE_S)


@simulated(erasing(sweep_interval_s=1))
async def test_quarantined_copy_is_erased_once_it_is_merged(cluster):
    keep_old_values(cluster)
    created, machine = await cluster.create("a1", "a secret", write=3), cluster.nodes["a1"]

    async def quarantine(node):
        encoded = machine.disk.values[record_key(created.document_id)]
        node.replica.quarantine.add(created.document_id, encoded)
        await node.replica.disk.wait_until_durable()

    await on(cluster, "a1", quarantine)
    assert traces([machine], created) == [("a1", "q"), ("a1", "r")]
    await cluster.until(lambda: traces([machine], created) == [("a1", "r")], 2 * DEADLINE_S, "kept")


@simulated(erasing())
async def test_oldest_conflict_is_erased_when_the_log_overflows(cluster):
    keep_old_values(cluster)
    for machine in cluster.nodes.values():
        machine.serving.replica.conflicts._rows_max = 1
    disks = [machine.disk for machine in cluster.nodes.values()]
    for number in range(2):
        await converge(cluster)
        cluster.cut_off("a1")
        for via in ("a1", "a2"):
            await cluster.create(via, f"body {number} via {via}", key=f"key {number}")
        await cluster.heal()

    def with_evicted_row():
        return [disk.name for disk in disks if idempotency_conflict_key(0) in disk.old_values]

    await cluster.until(with_evicted_row, DEADLINE_S, "no conflict is evicted")
    await converge(cluster)
    await cluster.until_none(with_evicted_row, DEADLINE_S)


@simulated(erasing())
async def test_fingerprints_of_a_conflict_leave_the_disks(cluster):
    keep_old_values(cluster)
    cluster.cut_off("a1")
    created = [await cluster.create(via, f"body via {via}", key="key") for via in ("a1", "a2")]
    await cluster.heal()
    await converge(cluster)

    def in_conflict_log():
        return [name for name, prefix in traces(cluster.alive(), created[1]) if prefix == "c"]

    assert in_conflict_log()
    await cluster.until_none(in_conflict_log, 2 * DEADLINE_S)


@simulated(erasing())
async def test_corrupt_record_is_erased_when_it_expires(cluster):
    """Every copy is corrupt, so none can be repaired first."""
    keep_old_values(cluster)
    created = await cluster.create("a1", "a secret", ttl_s=2, write=3)
    for machine in cluster.nodes.values():
        machine.damage(created.document_id, -1)
    assert traces(cluster.alive(), created)
    await cluster.until_none(lambda: traces(cluster.alive(), created), 2 * DEADLINE_S)


@simulated(erasing())
async def test_restarts_do_not_postpone_the_erasure_deadline(cluster):
    keep_old_values(cluster)
    created = await cluster.create("a1", "a secret", write=3)
    await erasing_delete(cluster, "a1", created.document_id)
    due_s = cluster.loop.time() + DEADLINE_S
    assert ("a2", "r") in traces(cluster.alive(), created)
    while cluster.loop.time() < due_s - 4:
        await asyncio.sleep(2)
        cluster.kill("a2")
        await cluster.restart("a2")
    await asyncio.sleep(due_s - cluster.loop.time())
    assert traces(cluster.alive(), created) == []


@simulated(erasing())
async def test_content_deleted_by_an_earlier_release_is_erased_after_the_upgrade(cluster):
    keep_old_values(cluster)
    created = await cluster.create("a1", "a secret", write=3)
    await erasing_delete(cluster, "a1", created.document_id)
    await asyncio.sleep(1)
    cluster.kill("a2")
    disk = cluster.nodes["a2"].disk
    for key in [key for key in disk.values if key.startswith(PENDING_ERASURE_PREFIX)]:
        disk.lose(key)
    await cluster.restart("a2")
    await asyncio.sleep(DEADLINE_S)
    assert traces(cluster.alive(), created) == []


@simulated(erasing())
async def test_no_table_is_rewritten_if_no_content_was_dropped(cluster):
    created = await cluster.create("a1", "recoverable", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    cluster.kill("a2")
    await cluster.restart("a2")
    await asyncio.sleep(2 * DEADLINE_S)
    assert not any(machine.events("erasure.completed") for machine in cluster.alive())
    assert all(machine.stored(created.document_id).create for machine in cluster.alive())
    assert overdue_s(cluster) == 0


@simulated(erasing())
async def test_failed_table_rewrite_is_retried_and_erasure_is_reported_as_overdue(cluster):
    created = await cluster.create("a1", "a secret", write=3)
    await cluster.lose("a2")
    # A row that a test writes is not sealed.
    disk, key = cluster.nodes["a2"].disk, record_key(created.document_id)
    disk.apply({key: disk.values[key]})
    await cluster.restart("a2")
    keep_old_values(cluster)
    engine = cluster.nodes["a2"].engine

    async def fail(*_):
        raise DiskErasureFailed("the disk is full")

    engine.erase_deleted_from_disk = fail
    await erasing_delete(cluster, "a1", created.document_id)
    await asyncio.sleep(DEADLINE_S + 5)
    assert 4 < overdue_s(cluster) < 7
    assert traces(cluster.alive(), created) == [("a2", "r")]
    del engine.erase_deleted_from_disk
    await asyncio.sleep(2)
    assert (overdue_s(cluster), traces(cluster.alive(), created)) == (0, [])


async def recover(cluster, created):
    return await on(
        cluster,
        "a1",
        lambda node: recovery.recover_deleted_document(node, "", created.document_id, b"", ""),
    )


@simulated(erasing(recovery_window_s=10.0))
async def test_deleted_content_is_kept_for_the_recovery_window_and_then_erased(cluster):
    keep_old_values(cluster)
    created = await cluster.create("a1", "a secret", key="k", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    await asyncio.sleep(10)
    assert all(machine.stored(created.document_id).create for machine in cluster.alive())
    # The replicas wait until every clock is past the window, but the rejection does not.
    await asyncio.sleep(0.1)
    with pytest.raises(AdminRequestRefused, match="recovery window has passed"):
        await recover(cluster, created)
    await asyncio.sleep(DEADLINE_S)
    assert traces(cluster.alive(), created) == []
    with pytest.raises(AdminRequestRefused, match="content was erased"):
        await recover(cluster, created)
    with pytest.raises(DocumentDeleted):
        await cluster.read("a2", created.document_id)


@simulated(erasing())
async def test_content_of_a_deleted_document_is_erased_when_its_ttl_expires(cluster):
    keep_old_values(cluster)
    created = await cluster.create("a1", "a secret", ttl_s=5, write=3)
    await cluster.delete("a1", created.document_id, write=3)
    await asyncio.sleep(5 + DEADLINE_S)
    assert traces(cluster.alive(), created) == []


@simulated(erasing())
async def test_shorter_recovery_window_applies_to_earlier_deletes(cluster):
    keep_old_values(cluster)
    created = await cluster.create("a1", "a secret", write=3)
    await cluster.delete("a1", created.document_id, write=3)
    cluster.kill(*cluster.nodes)
    for machine in cluster.nodes.values():
        machine.settings = erasing(recovery_window_s=0.0)
    await cluster.restart(*cluster.nodes)
    await asyncio.sleep(2 * DEADLINE_S)
    assert traces(cluster.alive(), created) == []
    assert len({one.disk.values[record_key(created.document_id)] for one in cluster.alive()}) == 1


@pytest.mark.long
@simulated(erasing(4, "ab", recovery_window_s=2.0), seeds=4)
async def test_content_is_erased_by_its_deadline_under_random_faults(cluster):
    keep_old_values(cluster)
    chance, ended, live = Random(cluster.loop.seed), [], []
    for number in range(40):
        via, victim = (chance.choice(list(cluster.nodes)) for _ in range(2))
        if chance.random() < 0.15 and cluster.nodes[victim].process.running:
            cluster.kill(victim)
        elif chance.random() < 0.05:
            cluster.cut_off("b")
        elif chance.random() < 0.1:
            await cluster.calm()
        await asyncio.sleep(chance.random() / 2)
        with suppress(StoreError, NoAnswer):
            if live and chance.random() < 0.4:
                created = live.pop(chance.randrange(len(live)))
                if chance.random() < 0.5:
                    await erasing_delete(cluster, via, created.document_id)
                else:
                    await cluster.delete(via, created.document_id, write=2)
                ended.append(created)
            else:
                key, ttl_s = chance.choice([None, f"k{number}"]), chance.choice([None, None, 3])
                created = await cluster.create(
                    via, f"<secret {number}>", key=key, ttl_s=ttl_s, write=2
                )
                (ended if ttl_s else live).append(created)
    await cluster.calm()
    await asyncio.sleep(3 + DEADLINE_S)
    assert ended
    assert [traces(cluster.alive(), created) for created in ended] == [[]] * len(ended)
    assert all(traces(cluster.alive(), created) for created in live)
