"""Sessions over replicas that differ: what a session token guarantees, and what it costs."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import islice

import pytest
from msgspec.structs import replace

from docservice.outcomes import DocumentDeleted, DocumentNotFound, SessionUnreachable
from kvnode.coordinator.coordinator import Coordinator
from kvnode.errors import Unavailable
from kvnode.replica.replica import Replica
from kvnode.topology.settings import HintSettings, RegionSettings
from tests.simulation.catching_up import caught_up
from tests.simulation.clients import SimSession, id_of_key
from tests.simulation.clocks import NOTICED_S, YEAR_S, jump
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.convergence import level
from tests.simulation.histories import random_history
from tests.simulation.run import each_seed, simulate, simulated
from tests.simulation.support.interception import rejecting_writes
from tests.simulation.support.lifecycle import RETENTION_S, ending
from tests.simulation.support.regions import TWO, A, B

NODES = ("a1", "a2", "a3")
#: There is no room for hints, so only reads heal replicas.
NO_HINTS = HintSettings(total_bytes_max=0)
CONTENT = "some content"
#: Longer than a read without a session waits for an owner (``PROBE_TIMEOUT_S``).
SLOW_S = (0.7, 0.75)


async def create_on(cluster, name, session, number=0):
    """Create a document that the other replicas have missed. Its only replica is back, but slow."""
    key = next(islice(cluster.keys_of(*NODES), number, None))
    cluster.cut_off(name)
    created = await cluster.create(name, CONTENT, key=key, session=session)
    cluster.loop.network.heal_all()
    await cluster.ready()
    for other in cluster.machines:
        cluster.loop.network.latency_s[name, other] = SLOW_S
    return created


def replica_reads(monkeypatch):
    """Count the requests to replicas from now on."""
    reads = Counter()
    for name in ("get", "fetch"):
        original = getattr(Replica, name)

        def counted(self, *arguments, name=name, original=original):
            reads[name] += 1
            return original(self, *arguments)

        monkeypatch.setattr(Replica, name, counted)
    return reads


@simulated(settings_of(5), seeds=2)
async def test_session_read_uses_one_replica_if_it_is_up_to_date(cluster, monkeypatch):
    """A token costs no further read: an owner reads its own copy, other nodes ask one owner."""
    await caught_up(cluster)
    reads = replica_reads(monkeypatch)
    session = SimSession()
    ids = []
    for number in range(10):
        via = list(cluster.machines)[number % 6]
        created = await cluster.create(via, f"{number}", write=3, session=session)
        ids.append(created.document_id)
    for carried in (session, None):
        reads.clear()
        asked, hedged = 0, hedges(cluster)
        for document_id in ids:
            for via in cluster.machines:
                await cluster.read(via, document_id, session=carried)
                asked += 1
        assert reads.total() == asked + hedges(cluster) - hedged
    for document_id in ids:
        await cluster.delete("a1", document_id, session=session)
    reads.clear()
    hedged = hedges(cluster)
    for document_id in ids:
        with pytest.raises(DocumentDeleted):
            await cluster.read("a2", document_id, session=session)
    assert reads.total() == len(ids) + hedges(cluster) - hedged, "one read finds the cause"


def hedges(cluster):
    """Count the reads that were sent because another read was slow."""
    counts = [machine.serving.coordinator.counts for machine in cluster.nodes.values()]
    return sum(one.hedged_reads for one in counts)


async def _not_found_without_a_token(cluster, via):
    """Check that a read without a token gets a 404 at least once, as a3 responds last."""
    for number in range(1, 20):
        other = await create_on(cluster, "a3", SimSession(), number)
        try:
            await cluster.read(via, other.document_id)
        except DocumentNotFound:
            return
    pytest.fail("all were found: there is nothing that a token could help with")


@pytest.mark.parametrize("via", [*NODES, "a4", DOCS])
@simulated(settings_of(4, zones=4, hints=NO_HINTS), seeds=2)
async def test_session_read_tries_more_replicas_until_it_finds_the_document(cluster, via):
    """Two of three replicas lack the document. Only clients that have not seen it get a 404."""
    session = SimSession()
    # Other nodes may ask the slow owner first, and wait for it.
    if via in ("a1", "a2"):
        await _not_found_without_a_token(cluster, via)
    created = await create_on(cluster, "a3", session)
    await must_read(cluster, via, created, session)


@simulated(settings_of(4), seeds=2)
async def test_session_read_does_not_report_a_document_absent_while_it_exists_only_as_a_hint(
    cluster,
):
    """All replicas correctly report "absent", but the create was acknowledged."""
    owners, session = ("a1", "a2", "a3"), SimSession()
    key = cluster.key_of(*owners)
    await cluster.lose(*owners)
    created = await cluster.create("a4", CONTENT, key=key, session=session)
    assert created.acks.hints == 1
    cluster.kill("a4")
    await cluster.restart(*owners)
    for via in (*owners, DOCS):
        with pytest.raises(DocumentNotFound):
            await cluster.read(via, created.document_id)
        with pytest.raises(SessionUnreachable):
            await cluster.read(via, created.document_id, session=session)
    await cluster.restart("a4")
    await cluster.until(
        lambda: all(cluster.nodes[name].stored(created.document_id) for name in owners),
        30.0,
        "not delivered",
    )
    await cluster.read("a1", created.document_id, session=session)


@simulated()
async def test_session_waits_for_a_create_that_a_replica_has_only_as_a_hint(cluster):
    """Every replica rejects the create, and the coordinator's hints acknowledge it."""
    session = SimSession()
    with rejecting_writes(cluster):
        created = await cluster.create("a1", CONTENT, session=session)
        assert (created.acks.acked, created.acks.hints) == (1, 1)
        for via in (*NODES, DOCS):
            with suppress(SessionUnreachable):
                await cluster.read(via, created.document_id, session=session)
    await cluster.until(lambda: cluster.nodes["a2"].stored(created.document_id), 30.0, "no hint")
    await cluster.read("a1", created.document_id, session=session)


@simulated(settings_of(hints=NO_HINTS), seeds=2)
async def test_session_never_reads_the_losing_version_of_a_key_conflict(cluster):
    """The weak mode stores both versions. A client that has seen the winner keeps seeing it."""
    key, session = "a key", SimSession()
    cluster.cut_off("a1")
    first = await cluster.create("a1", "first", key=key, session=session)
    await cluster.until(
        lambda: cluster.nodes["a2"].clock.wall_ms() > first.stored_document.created_at_ms,
        10.0,
        "its clock is behind",
    )
    await cluster.create("a2", "second", key=key)
    document_id = id_of_key(key)
    other = await cluster.read("a2", document_id)
    assert other.stored_document.content == b"second"
    with pytest.raises(Unavailable):
        await cluster.read("a2", document_id, session=session)
    cluster.loop.network.heal_all()
    await cluster.ready()
    found = await cluster.read("a2", document_id, session=session)
    assert found.stored_document.content == b"first"


@each_seed(3)
def test_session_guarantees_hold_under_random_faults(seed):
    """I13 and I14 hold for clients that carry tokens from node to node, at R=1 and W=1."""
    random_history("sessions", seed)


LATE = RegionSettings(ship_interval_s=1000.0)
LATE_TWO = settings_of(regions="ab", between=LATE, hints=NO_HINTS)
LATE_THREE = settings_of(regions="abc", between=LATE, hints=NO_HINTS)


async def must_read(cluster, via, created, session):
    """Check that a session can read a document that no node of the region has."""
    try:
        found = await cluster.read(via, created.document_id, session=session)
    except Unavailable as error:
        pytest.fail(f"not found, though it can be reached: {error}")
    assert found.stored_document == created.stored_document


def asked_elsewhere(cluster, region):
    """Count the reads that the nodes of a region have forwarded to other regions."""
    return sum(
        cluster.nodes[name].serving.other_regions.read_count for name in cluster.region(region)
    )


@simulated(TWO, seeds=2)
async def test_session_read_stays_local_in_an_up_to_date_region(cluster, monkeypatch):
    """A token costs nothing there: one replica is read, and no other region is asked."""
    await caught_up(cluster)
    reads = replica_reads(monkeypatch)
    session = SimSession()
    created = [await cluster.create(A[n % 3], f"{n}", session=session) for n in range(9)]
    await level(cluster)
    for carried in (session, None):
        reads.clear()
        hedged = hedges(cluster)
        for one in created:
            for via in B:
                await cluster.read(via, one.document_id, session=carried)
        assert reads.total() == len(created) * len(B) + hedges(cluster) - hedged
    assert asked_elsewhere(cluster, "b") == 0


@simulated(LATE_TWO, seeds=2)
async def test_session_reads_its_own_write_from_another_region(cluster):
    """An id derived from a key has no creation time.

    Other clients get a 404, but the creator doesn't.
    """
    for number, via in enumerate(B):
        session, key = SimSession(number + 1), f"key {number}"
        created = await cluster.create("a1", CONTENT, key=key, session=session)
        with pytest.raises(DocumentNotFound):
            await cluster.read(via, created.document_id)
        await must_read(cluster, via, created, session)
    assert asked_elsewhere(cluster, "b") == len(B)


@simulated(LATE_TWO, seeds=2)
async def test_cross_region_session_read_tries_all_replicas_in_the_remote_region(cluster):
    """The remote node that is queried has missed the write, or has the older of two bodies."""
    session = SimSession()
    asked_first, _, holder = cluster.owners_in_region("a", id_of_key("key"))
    cluster.loop.network.partition([holder], [one for one in cluster.nodes if one != holder])
    first = await cluster.create(holder, "first", key="key", session=session)
    # This exceeds the clock skew.
    await asyncio.sleep(5)
    await cluster.create(asked_first, "second", key="key")
    await cluster.create("b1", "second", key="key")
    await cluster.heal()
    for via in B:
        await must_read(cluster, via, first, session)


@each_seed(2)
def test_session_read_queries_only_the_region_in_the_token(seed):
    """This matters with three regions: cross-region links are slow and billed by the byte."""
    asked = Counter()
    read_in_this_region = Coordinator.read_in_this_region

    async def counted(self, *arguments, **named):
        asked[self.context.node[0]] += 1
        return await read_in_this_region(self, *arguments, **named)

    async def scenario(cluster):
        for number, via in enumerate(B):
            session = SimSession(number)
            created = await cluster.create("c1", CONTENT, key=via, session=session)
            await must_read(cluster, via, created, session)
        assert asked == {"b": len(B), "c": len(B)}, "who was asked"

    with pytest.MonkeyPatch.context() as counting:
        counting.setattr(Coordinator, "read_in_this_region", counted)
        simulate(scenario, seed, LATE_THREE)


@simulated(LATE_THREE, seeds=2)
async def test_session_read_tries_other_regions_if_the_one_in_its_token_lacks_the_document(
    cluster,
):
    """Region b returned the document without storing it.

    The token names b, so region c looks further.
    """
    created = await cluster.create("a1", CONTENT)
    session = SimSession()
    await must_read(cluster, "b1", created, session)
    await must_read(cluster, "c1", created, session)


@simulated(LATE_TWO, seeds=2)
async def test_session_read_skips_a_hung_remote_node(cluster):
    """The node's connections stay open, but another replica there is queried in time."""
    session = SimSession()
    created = await cluster.create("a2", CONTENT, key="key", write=3, session=session)
    cluster.pause(cluster.owners_in_region("a", created.document_id)[0])
    for via in B:
        await must_read(cluster, via, created, session)


@simulated(LATE_TWO, seeds=2)
async def test_session_read_reaches_the_other_region_in_time_despite_a_hung_local_node(cluster):
    """The local node never responds, but the other region has what the session has seen."""
    session = SimSession()
    created = await cluster.create("a1", CONTENT, key="key", session=session)
    cluster.pause("b3")
    for via in ("b1", "b2"):
        await must_read(cluster, via, created, session)


@simulated()
async def test_session_keeps_the_delete_of_a_document_that_is_dated_after_its_purge(cluster):
    session, ahead_s = SimSession(), 2 * cluster.settings.lifecycle.tombstone_retention_s
    jump(cluster, ahead_s)
    await asyncio.sleep(NOTICED_S)
    created = await cluster.create("a1", "from the future", write=3, session=session)
    jump(cluster, -ahead_s)
    await asyncio.sleep(NOTICED_S)
    cluster.cut_off("a3")
    await cluster.delete("a1", created.document_id, write=2, session=session)
    with pytest.raises(DocumentDeleted):
        await cluster.read("a3", created.document_id, session=session)
    await cluster.heal()


@simulated(replace(ending(partitions=1), node=settings_of(3, regions="ab").node))
async def test_session_hides_a_deleted_document_from_the_future_after_its_purge_time(cluster):
    session = SimSession()
    jump(cluster, YEAR_S)
    await asyncio.sleep(NOTICED_S)
    created = await cluster.create("a1", "from the future", write=3, session=session)
    await asyncio.sleep(NOTICED_S)
    jump(cluster, -YEAR_S)
    await asyncio.sleep(NOTICED_S)
    cluster.cut_off("b")
    await cluster.delete("a1", created.document_id, write=2, session=session)
    await asyncio.sleep(RETENTION_S + 10)
    with pytest.raises(DocumentDeleted):
        await cluster.read("b1", created.document_id, session=session)
    await cluster.heal()
