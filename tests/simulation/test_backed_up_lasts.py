"""A backed-up erasure outlasts new nodes, old disks, layout changes and restores."""

import asyncio
from contextlib import contextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest

from cluster.backup.locations import storage_at
from cluster.backup.restore.restoring import documents_then_tombstones
from cluster.backup.writer.following import Follower, FollowingRefused
from kvnode.model.codec import encode
from kvnode.rpc.operations import Op
from kvnode.services.removal.order_execution import OrderExecutor
from kvnode.services.repair.handoff import Handoff
from kvnode.services.service import RunOutcome
from kvnode.topology.layout import RebalancePhase
from tests.simulation.cluster import settings_of
from tests.simulation.commands import SimNodes
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support.backups import SimBackup, backed_up, restore, send, states
from tests.simulation.support.erasure import erasing
from tests.simulation.support.erasure_orders import as_application, create
from tests.simulation.support.interception import intercept
from tests.simulation.support.nodes import on
from tests.simulation.support.rebalancing import begin, begun, changed

WITH_SPARE = settings_of(spares=1, partitions=4)
WRITERS = "follower", "ordinary"


class Backup:
    def __init__(self, cluster, path):
        self.cluster, self.path = cluster, path
        now_ms = cluster.nodes["a1"].clock.wall_ms
        self.follower = Follower(lambda: storage_at(path), now_ms, Random(0).randbytes)

    async def write(self, writer="follower"):
        if writer == "follower":
            return await self.follower.update(SimNodes(self.cluster))
        return await backed_up(self.cluster, self.path)

    def contents(self):
        return sorted(line.content for line in states(self.path).values() if line.content)

    async def erase(self):
        self.erasure = await as_application(
            self.cluster, "a1", "erase_subject", "", "ann", record_missing=True
        )

    async def is_backed_up(self):
        poll = as_application(self.cluster, "a1", "subject_erasure", "", self.erasure.erasure_id)
        return (await poll).is_backed_up

    async def check_stays_erased(self, writer):
        await self.write(writer)
        assert "<profile>" not in self.contents(), "the erasure is undone"

    async def check_settles(self):
        await self.cluster.heal()
        await asyncio.sleep(20)
        await self.check_stays_erased("follower")
        assert await self.is_backed_up()


@contextmanager
def new_backup(cluster):
    with TemporaryDirectory() as directory, patch("os.fsync"):
        yield Backup(cluster, Path(directory))


async def erase_unseen_document(cluster, backup, name="a3"):
    """Back up the erasure of a document that has no tombstone. Returns it, and a disk with it."""
    await backup.write()
    cluster.cut_off(name)
    # An open connection would still deliver the document later.
    await asyncio.sleep(15)
    document_id = await create(cluster, name, "profile", "ann", quorum=1)
    record = cluster.nodes[name].stored(document_id)
    cluster.kill(name)
    disk = cluster.nodes[name].disk.image()
    cluster.wipe(name)
    cluster.loop.network.heal_all()
    await cluster.restart(name)
    await asyncio.sleep(10)
    await backup.erase()
    await backup.check_settles()
    assert not states(backup.path)
    return document_id, record, disk


def idle(_):
    return asyncio.sleep(1, RunOutcome.IDLE)


def hold_offers(cluster, target):
    """Delay all offers of orders to a node, until the returned event is set."""
    released = asyncio.Event()

    def hold(send, peer):
        if peer != target or released.is_set():
            send()
        else:
            cluster.loop.call_later(0.25, hold, send, peer)

    for machine in cluster.alive():
        if machine.name != target:
            intercept(cluster, machine.name, Op.OFFER_ORDERS, hold)
    return released


@pytest.mark.slow
@pytest.mark.parametrize(
    ("obstacle", "writer"),
    [
        *((one, writer) for one in ("cut off", "slow offers", "slow drop") for writer in WRITERS),
        ("new", "follower"),
        ("alone", "ordinary"),
    ],
)
@simulated(WITH_SPARE)
async def test_late_create_on_an_empty_node_adds_no_erased_document(cluster, obstacle, writer):
    name = "a4" if obstacle == "new" else "a3"
    with new_backup(cluster) as backup:
        document_id, record, _ = await erase_unseen_document(cluster, backup)
        released = hold_offers(cluster, name)

        async def receive(node):
            assert not node.replica.erasure_orders.states
            encoded = encode(document_id, record)
            if obstacle in ("slow offers", "slow drop"):
                node.replica.merge_verified(document_id, encoded)
            else:
                node.replica.hints.store_hint("a1", document_id, encoded, lambda _: None)
            await node.replica.disk.wait_until_durable()

        # A delivery or a drop would leave a tombstone, which hides the document.
        with patch.object(Handoff, "run_once", idle), patch.object(OrderExecutor, "run_once", idle):
            cluster.wipe(name)
            await cluster.restart(name)
            if obstacle == "new":
                begin(cluster, add=[name])
                await begun(cluster, RebalancePhase.FILL)
            await asyncio.sleep(20)
            await on(cluster, name, receive)
            if obstacle == "cut off":
                cluster.cut_off(name)
            elif obstacle == "alone":
                cluster.kill("a1", "a2")
            elif obstacle == "slow drop":
                released.set()
            await backup.check_stays_erased(writer)
        released.set()
        if obstacle == "alone":
            await cluster.restart("a1", "a2")
        await backup.check_settles()


@pytest.mark.parametrize("writer", WRITERS)
@simulated(erasing())
async def test_rolled_back_node_without_a_lease_adds_no_erased_document(cluster, writer):
    with new_backup(cluster) as backup:
        *_, disk = await erase_unseen_document(cluster, backup)
        cluster.replace_disk("a3", disk)
        cluster.cut_off("a3")
        cluster.nodes["a3"].start()
        await asyncio.sleep(20)
        await backup.check_stays_erased(writer)
        await backup.check_settles()


@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.slow
@simulated(erasing(regions="ab"))
async def test_rolled_back_region_adds_no_erased_document(cluster, writer):
    with new_backup(cluster) as backup:
        disks = {name: await cluster.copied(name) for name in ("b1", "b2")}
        *_, disks["b3"] = await erase_unseen_document(cluster, backup, "b3")
        cluster.cut_off("b")
        for name, disk in disks.items():
            cluster.replace_disk(name, disk)
        for name in disks:
            cluster.nodes[name].start()
        for is_gone in (True, False):
            say(cluster, "a1", "b", gone=is_gone)
            await asyncio.sleep(3)
            await backup.check_stays_erased(writer)
        await backup.check_settles()


@pytest.mark.parametrize("writer", WRITERS)
@simulated(erasing())
async def test_restarted_nodes_supply_content_while_another_is_down(cluster, writer):
    with new_backup(cluster) as backup:
        await backup.write()
        await backup.erase()
        cluster.kill(*cluster.nodes)
        await cluster.restart("a1", "a2")
        await on(cluster, "a1", lambda node: node.followed_backup.accept_loss())
        await create(cluster, "a1", "other", "bob")
        await backup.write(writer)
        assert backup.contents() == ["<other>"]


@pytest.mark.parametrize("phase", ["FILL", "LEVEL", "SWITCH", "RETIRE"])
@simulated(WITH_SPARE)
async def test_erasure_during_a_layout_change(cluster, phase):
    with new_backup(cluster) as backup:
        await create(cluster, "a3", "profile", "ann")
        await create(cluster, "a3", "other", "bob")
        await backup.write()
        begin(cluster, add=["a4"], remove=["a3"])
        await begun(cluster, RebalancePhase[phase])
        await backup.erase()
        assert await backup.is_backed_up() is False
        was_backed_up = False
        for _ in range(8):
            await backup.write()
            was_backed_up |= await backup.is_backed_up()
            assert not was_backed_up or backup.contents() == ["<other>"]
            await asyncio.sleep(1)
        await changed(cluster)
        await backup.check_settles()
        assert backup.contents() == ["<other>"]


@pytest.mark.parametrize("restored", ["<profile>", "<other>"])
@simulated(erasing())
async def test_erasure_during_a_restore_is_backed_up_only_after_it(cluster, restored):
    with new_backup(cluster) as backup:
        empty = {name: await cluster.copied(name) for name in cluster.nodes}
        await create(cluster, "a3", "profile", "ann")
        await create(cluster, "a3", "other", "bob")
        await backup.write()
        saved = SimBackup(backup.follower.manifest, [*states(backup.path).values()])
        for name, disk in empty.items():
            cluster.replace_disk(name, disk)
        await cluster.restart(*empty)
        part = saved.but(lambda line: line.content == restored and line)
        await send(cluster, *documents_then_tombstones(part))
        await backup.erase()
        with pytest.raises(FollowingRefused, match="stele restore"):
            await backup.write()
        assert await backup.is_backed_up() is False
        await send(cluster, *documents_then_tombstones(saved))
        assert await backup.is_backed_up() is False
        await restore(cluster, saved)
        await backup.check_settles()
        assert backup.contents() == ["<other>"]
