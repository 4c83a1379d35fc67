"""An operator declares a region gone, rightly or wrongly, and later declares it back.

``DiskWatch`` checks at every commit that nothing is purged without a region before every other
node's disk knows that it was declared gone, and that a node which learns this of its own region is
fenced in the same batch.
"""

import asyncio
import contextlib

import pytest

from docservice.outcomes import DocumentDeleted, DocumentNotFound, SessionUnreachable
from kvnode.admin.metrics.node import node_metrics
from kvnode.errors import AdminRequestRefused, StoreError, Unavailable
from kvnode.topology.ids import DocumentId, NodeId
from tests.simulation.clients import SimSession
from tests.simulation.convergence import ended, level
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support.region_loss import heard, purged, returned, why_unready, word_on_disk
from tests.simulation.support.regions import COMPARED, A, B, logged, vetoes


@simulated(COMPARED, seeds=2)
async def test_remaining_regions_resume_reads_writes_and_purges_once_a_region_is_declared_gone(
    cluster,
):
    """The region's disks are lost. Once it is declared gone, the others continue without it."""
    created = await cluster.create("a1", "to be deleted", write=3)
    await level(cluster)
    cluster.kill(*B)
    await cluster.delete("a1", created.document_id, write=3)
    young = (await cluster.create("a2", "young", write=3)).document_id
    await asyncio.sleep(25)
    assert all(cluster.nodes[name].stored(created.document_id) for name in A)
    assert logged(cluster)
    absent = DocumentId(young[:10] + bytes(6))
    with pytest.raises(Unavailable):
        await cluster.read("a1", absent)
    say(cluster, "a1", "b", gone=True)
    await purged(cluster, A, created.document_id)
    for via in A:
        with pytest.raises(DocumentNotFound):
            await cluster.read(via, created.document_id, read=2)
        with pytest.raises(DocumentNotFound):
            await cluster.read(via, absent)
    stored = await cluster.create("a3", "each", write=2, sloppy=False, each_region=True)
    assert stored.acks.required == 2
    await cluster.until(lambda: not logged(cluster), 5, "something is logged for nobody")
    assert not vetoes(cluster)
    for name in A:
        metrics = {metric.name: metric for metric in node_metrics(cluster.nodes[name].serving)}
        samples = metrics["stele_region_gone"].samples
        assert {sample.labels["region"]: sample.value for sample in samples} == {"a": 0, "b": 1}


@simulated(COMPARED, seeds=2)
async def test_lost_region_is_fully_rebuilt_when_it_returns(cluster):
    """The region starts with empty disks, and serves nothing until an operator declares it back."""
    created = [await cluster.create("b1", f"document {n}", write=3) for n in range(6)]
    await level(cluster)
    cluster.wipe(*B)
    say(cluster, "a2", "b", gone=True)
    await cluster.delete("a1", created[0].document_id, write=3)
    await purged(cluster, A, created[0].document_id)
    for number in range(4):
        await cluster.create(A[number % 3], f"meanwhile {number}", write=2)
    for name in B:
        cluster.nodes[name].start()
    await heard(cluster, B, "b", 1)
    await asyncio.sleep(5)
    for name in B:
        assert any("gone" in reason for reason in why_unready(cluster, name))
        with pytest.raises(StoreError):
            await cluster.read(name, created[1].document_id)
        with pytest.raises(Unavailable, match="declared region b gone"):
            await cluster.create(name, "refused")
    told = cluster.nodes["b1"].serving.watermarks.region_watermark_ms("a")
    say(cluster, "a3", "b", gone=False)
    owed = cluster.nodes["a3"].serving.replica.outbox.pending_repairs("b")
    assert len(owed) == cluster.rings.partitions
    await returned(cluster, B)
    assert cluster.nodes["b1"].serving.replica.records.count == 9
    await cluster.until(
        lambda: cluster.nodes["b1"].serving.watermarks.region_watermark_ms("a") > told,
        10,
        "it stands still",
    )
    await cluster.delete("b2", created[1].document_id, write=3)
    await ended(cluster)


@simulated(COMPARED, seeds=2)
async def test_wrongly_declaring_a_region_gone_resurrects_nothing(cluster):
    """The region was only cut off. Its clients read and wrote documents that the others purged."""
    documents = [await cluster.create("a1", f"document {n}", write=3) for n in range(3)]
    dead = documents[0].document_id
    await level(cluster)
    cluster.cut_off("b")
    await asyncio.sleep(6)
    await cluster.delete("a1", dead, write=3)
    say(cluster, A[cluster.loop.seed % 3], "b", gone=True)
    await purged(cluster, A, dead)
    shown = await cluster.read("b1", dead)
    assert shown.stored_document.content == b"document 0", "nobody there knows better"
    watch, misled_s = cluster.watch, cluster.loop.time()
    assert [name for name in cluster.machines if watch.is_misled(name, misled_s)] == [*B]
    assert watch.away_between(misled_s, misled_s) == ["b"]
    # Later, by any clock, than what was purged.
    await asyncio.sleep(6)
    beyond = await cluster.create("b2", "beyond", write=2)
    await cluster.delete("b3", documents[1].document_id, write=2)
    cluster.loop.network.heal_all()
    await heard(cluster, B, "b", 1)
    assert not any(watch.is_misled(name, cluster.loop.time()) for name in B)
    await asyncio.sleep(10)
    for name in A:
        assert cluster.nodes[name].stored(dead) is None
        assert cluster.nodes[name].stored(beyond.document_id) is None, "nobody takes it"
    for name in B:
        with pytest.raises(StoreError):
            await cluster.read(name, dead)
    say(cluster, "a2", "b", gone=False)
    await returned(cluster, B)
    assert not watch.away_between(cluster.loop.time(), cluster.loop.time())
    for name in (*A, *B):
        with pytest.raises(DocumentNotFound):
            await cluster.read(name, dead, read=2)
        found = await cluster.read(name, beyond.document_id, read=2)
        assert found.stored_document.content == b"beyond", "it is too young to have been purged"
        with pytest.raises((DocumentDeleted, DocumentNotFound)):
            await cluster.read(name, documents[1].document_id, read=2)


@simulated(COMPARED, seeds=2)
async def test_healthy_region_declared_gone_stops_serving_until_readmitted(cluster):
    """The region is declared gone under traffic, without any fault, and then declared back."""
    chance = cluster.loop.stream("words")
    # Each node of region a leads the purge of some of these partitions.
    keys = [next(cluster.keys_in(partition)) for partition in range(cluster.rings.partitions)]
    created = [await cluster.create("b1", f"document {key}", key=key, write=3) for key in keys]
    await level(cluster)
    for number in range(5):
        await cluster.create(("a1", "b2")[number % 2], f"under way {number}")
    say(cluster, "a1", "b", gone=True)
    await asyncio.sleep(chance.uniform(0, 0.3))
    for one in created:
        await cluster.delete("a1", one.document_id, write=3)
    for one in created:
        await purged(cluster, A, one.document_id)
    await heard(cluster, (*A, *B), "b", 1)
    with pytest.raises(StoreError):
        await cluster.read("b1", created[0].document_id, read=2)
    say(cluster, "a3", "b", gone=False)
    await returned(cluster, B)
    await ended(cluster)


@simulated(COMPARED, seeds=2)
async def test_purge_waits_until_all_nodes_know_the_region_is_gone(cluster):
    """A node that does not know still talks with the region, and accepts what it sends."""
    created = await cluster.create("a1", "to be deleted", write=3)
    await level(cluster)
    cluster.loop.network.partition(["a1", "a2"], ["a3", *B])
    await asyncio.sleep(6)
    await cluster.delete("a1", created.document_id, write=2)
    say(cluster, "a1", "b", gone=True)
    await heard(cluster, ("a1", "a2"), "b", 1)
    await asyncio.sleep(25)
    assert cluster.nodes["a1"].stored(created.document_id), "a3 has not heard it"
    assert word_on_disk(cluster, "a3", "b") == 0
    assert cluster.nodes["a3"].serving.transport.connected(NodeId("b1"))
    cluster.loop.network.heal_all()
    await heard(cluster, (*A, *B), "b", 1)
    await purged(cluster, A, created.document_id)
    say(cluster, "a1", "b", gone=False)
    await returned(cluster, B)
    for via in (*A, *B):
        with pytest.raises(DocumentNotFound):
            await cluster.read(via, created.document_id, read=2)


@simulated(COMPARED, seeds=3)
async def test_all_nodes_agree_whether_a_region_is_declared_gone_after_a_power_loss(cluster):
    """Power fails between message and commit, at the notified node and at a node of that region."""
    chance = cluster.loop.stream("power")
    created = await cluster.create("a1", "content", write=3)
    await level(cluster)
    victims = ("a1", "b1")
    for name in victims:
        cluster.nodes[name].commit_latency_s = (0.02, 0.1)
    say(cluster, "a1", "b", gone=True)
    # Otherwise no other node can know of it.
    if cluster.loop.seed:
        await asyncio.sleep(chance.uniform(0, 0.15))
    cluster.power_off(*victims)
    await asyncio.sleep(chance.uniform(0, 8))
    for name in victims:
        cluster.nodes[name].start()
    everyone = (*A, *B)

    def told_apart():
        words = {name: word_on_disk(cluster, name, "b") for name in everyone}
        return words if len(set(words.values())) > 1 else {}

    await asyncio.sleep(12)
    assert not told_apart()
    if word_on_disk(cluster, "a2", "b"):
        say(cluster, "a2", "b", gone=False)
    await returned(cluster, B)
    await cluster.read("b1", created.document_id, read=3)


@simulated(COMPARED)
async def test_operator_must_restore_service_if_two_regions_declare_each_other_gone(cluster):
    """Each may have purged without the other, so neither can be trusted by itself."""
    created = await cluster.create("a1", "content", write=3)
    await level(cluster)
    cluster.cut_off("b")
    await asyncio.sleep(6)
    say(cluster, "a1", "b", gone=True)
    say(cluster, "b1", "a", gone=True)
    await heard(cluster, A, "b", 1)
    await heard(cluster, B, "a", 1)
    assert (await cluster.read("a2", created.document_id)).stored_document.content == b"content"
    assert (await cluster.read("b2", created.document_id)).stored_document.content == b"content"
    cluster.loop.network.heal_all()
    for region in "ab":
        await heard(cluster, (*A, *B), region, 1)
    assert all(why_unready(cluster, name) for name in (*A, *B))
    trusted = cluster.nodes["a1"].serving
    with pytest.raises(AdminRequestRefused, match="region a is declared gone"):
        trusted.background.ledger.unfence_all()
    say(cluster, "a1", "a", gone=False)
    say(cluster, "a1", "b", gone=False)
    for region in "ab":
        await heard(cluster, (*A, *B), region, 2)
    await asyncio.sleep(8)
    assert all(why_unready(cluster, name) for name in (*A, *B))
    trusted.background.ledger.unfence_all()
    await returned(cluster, (*A, *B))
    await cluster.read("b2", created.document_id, read=3)


@simulated(COMPARED)
async def test_session_read_fails_instead_of_returning_404_if_the_document_was_lost_with_its_region(
    cluster,
):
    """A response older than what the session has seen is an error. Other clients get a 404."""
    cluster.cut_off("b")
    session = SimSession()
    lost = await cluster.create("b1", "only b has it", write=3, session=session)
    kept = await cluster.create("a1", "kept", write=3, session=session)
    cluster.kill(*B)
    say(cluster, "a1", "b", gone=True)
    await heard(cluster, A, "b", 1)
    for via in A:
        with pytest.raises(SessionUnreachable):
            await cluster.read(via, lost.document_id, session=session)
        with pytest.raises(DocumentNotFound):
            await cluster.read(via, lost.document_id)
        found = await cluster.read(via, kept.document_id, session=session)
        assert found.stored_document.content == b"kept"


@simulated(COMPARED, seeds=2)
async def test_region_declared_gone_resurrects_nothing_under_random_faults(cluster):
    """Regions are declared gone at any time, during writes, partitions, crashes and disk loss."""
    await _Whims(cluster).act()
    cluster.note("every fault is over")
    cluster.loop.network.heal_all()
    for name in (*A, *B):
        process = cluster.nodes[name].process
        if process.dead:
            cluster.nodes[name].start()
        elif not process.running:
            cluster.resume(name)
    await asyncio.sleep(15)
    if max(word_on_disk(cluster, name, "b") for name in A) % 2:
        say(cluster, "a1", "b", gone=False)
    await returned(cluster, (*A, *B))
    await ended(cluster)


class _Whims:
    """Random events in a cluster of two regions, drawn from a seed."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._chance = cluster.loop.stream("whims")
        self._known = []
        self._steps = [self._write] * 6 + [self._delete] * 4 + [self._speak] * 3
        self._steps += [self._cut] * 2 + [self._heal, self._die, self._die, self._rise, self._pause]
        self._steps += [self._lose_region]

    async def act(self):
        """Cause one random event."""
        for _ in range(40):
            step = self._chance.choice(self._steps)
            with contextlib.suppress(StoreError, DocumentDeleted):
                await step()
            await asyncio.sleep(self._chance.choice((0.0, 0.01, 0.3, 2.0)))

    def _up(self, names):
        machines = [self._cluster.nodes[name] for name in names]
        return [one.name for one in machines if one.process.running and one.documents is not None]

    async def _write(self):
        if up := self._up((*A, *B)):
            content = f"document {len(self._known)} of {self._cluster.loop.time()}"
            write = self._chance.choice((1, 2, 2))
            created = await self._cluster.create(self._chance.choice(up), content, write=write)
            self._known.append(created.document_id)

    async def _delete(self):
        if (up := self._up((*A, *B))) and self._known:
            document_id = self._chance.choice(self._known)
            await self._cluster.delete(self._chance.choice(up), document_id, write=2)

    async def _speak(self):
        if up := self._up(A):
            say(self._cluster, self._chance.choice(up), "b", gone=self._chance.random() < 0.6)

    async def _cut(self):
        if self._chance.random() < 0.5:
            self._cluster.cut_off("b")
        else:
            one = self._chance.choice((*A, *B))
            others = [name for name in (*A, *B) if name != one]
            self._cluster.note(f"{one} is cut off")
            self._cluster.loop.network.partition([one], self._chance.sample(others, 3))

    async def _heal(self):
        self._cluster.loop.network.heal_all()

    async def _die(self):
        one = self._chance.choice((*A, *B))
        if self._cluster.nodes[one].process.running:
            self._chance.choice((self._cluster.kill, self._cluster.power_off))(one)

    async def _rise(self):
        for name in (*A, *B):
            process = self._cluster.nodes[name].process
            if process.dead:
                self._cluster.nodes[name].start()
            elif not process.running:
                self._cluster.resume(name)

    async def _pause(self):
        one = self._chance.choice((*A, *B))
        if self._cluster.nodes[one].process.running:
            self._cluster.pause(one)

    async def _lose_region(self):
        """Destroy all disks of a region after an operator has declared it gone."""
        if word_on_disk(self._cluster, "a1", "b") % 2 == 0:
            return
        self._cluster.wipe(*B)
