"""One scrub pass over a corrupt disk, with an intact replica to repair from."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest

from kvnode.errors import CorruptRecord
from kvnode.model.codec import LifetimeFamily, encode, lifetime_of
from kvnode.model.record import Create, Record
from kvnode.replica.hashtree import LeafRange
from kvnode.rpc.response_types import FetchResult
from kvnode.services.repair.scrub import Scrub
from kvnode.services.repair.tree_reader import MerkleTreeReader
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import MERKLE_LEAF_COUNT, TimeBucket, expiry_index_key, record_key
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.settings import AntiEntropySettings
from tests.support.context import context_of
from tests.support.owners import Fate, LoopClock, Owner, Wire, virtually
from tests.support.replicas import node_state_of
from tests.support.rings import rings_with
from tests.support.scrubbing import COUNTS, HERE, TAILS, THERE, Disks


@pytest.fixture
async def disks():
    made = Disks()
    await made.here.replica.disk.wait_until_durable()
    await made.there.replica.disk.wait_until_durable()
    return made


async def test_stale_index_entry_does_not_affect_merkle_digests(disks):
    """Such a row remains after a corrupt record is replaced by one in a different bucket."""
    buckets = disks.here.replica.records.forest.all_buckets()
    deleted = next(
        one for one in buckets if one.family is LifetimeFamily.DELETED and one.partition == 0
    )
    for one in (
        disks.ids[LifetimeFamily.LASTING][0],
        disks.ids[LifetimeFamily.EXPIRING][0],
        DocumentId(bytes(16)),
    ):
        disks.here.disk.apply({expiry_index_key(deleted, one): bytes(8)})
    await disks.one_pass()
    assert disks.logged == []
    assert disks.roots(disks.here) == disks.roots(disks.there)


async def test_scrub_leaves_an_intact_disk_unchanged(disks):
    """The scrub sends no requests, writes nothing and logs nothing."""
    before = dict(disks.here.disk.values)
    for passes in (1, 2):
        await disks.one_pass()
        assert disks.scrub.completed_pass_count == passes
    assert disks.here.disk.values == before
    assert (disks.logged, disks.wire.sent) == ([], [])


@pytest.mark.parametrize("family", LifetimeFamily)
async def test_each_corrupt_record_is_replaced(disks, family):
    ids = disks.ids[family]
    damaged = [ids[number] for number in (0, 127, 128, 299, 300, 301, 429)]
    for document_id in damaged:
        disks.damage(document_id)
    await disks.one_pass()
    assert disks.here.disk.values.keys() >= {record_key(one) for one in damaged}
    for document_id in damaged:
        assert disks.here.stored(document_id) == disks.there.stored(document_id)
    assert disks.scrub.corrupt_count == disks.scrub.healed_count == len(damaged)
    assert disks.logged.count("record.healed") == len(damaged)
    await disks.one_pass()
    assert disks.scrub.corrupt_count == len(damaged), "they are whole now"
    assert disks.roots(disks.here) == disks.roots(disks.there)


async def test_scrub_repairs_the_record_with_the_lowest_id_each_time_it_is_corrupted(disks):
    """Corruption can occur at any time and in any position."""
    first = DocumentId(bytes(16))
    for owner in (disks.here, disks.there):
        owner.join(first, Record(Create(b"", 1, 0, b"c" * 32, b"f" * 16)))
        await owner.replica.disk.wait_until_durable()
    for healed in (1, 2, 3):
        disks.damage(first)
        await disks.one_pass()
        assert disks.scrub.healed_count == healed


@pytest.mark.parametrize("family", LifetimeFamily)
async def test_corrupt_record_without_an_intact_copy_is_kept_and_counted(disks, family):
    """It may still be repaired by hand, or by a replica that comes back."""
    lone = disks.ids[family][5]
    disks.damage(lone)
    damaged = disks.here.disk.values[record_key(lone)]
    disks.there.replica.records.remove_transferred_records([lone])
    await disks.there.replica.disk.wait_until_durable()
    await disks.one_pass()
    assert disks.here.disk.values[record_key(lone)] == damaged
    assert (disks.scrub.corrupt_count, disks.scrub.healed_count) == (1, 0)
    assert disks.logged == ["record.damaged"]
    assert disks.scrub.only_copy_count == 1
    disks.there.serve = lambda _, __, on_outcome: on_outcome([FetchResult.FOUND, b"damaged"])
    await disks.one_pass()
    assert disks.scrub.only_copy_count == 0
    assert disks.here.disk.values[record_key(lone)] == damaged


async def test_corrupt_record_counts_from_the_read_that_finds_it(disks):
    """The scrub checks its suspects only every few minutes."""
    first, second = disks.ids[LifetimeFamily.LASTING][:2]
    for document_id in (first, second):
        disks.damage(document_id)
        with pytest.raises(CorruptRecord):
            disks.here.replica.get(document_id)
    assert (disks.scrub.unrepaired_count, disks.scrub.replaced_count) == (2, 0)
    intact = encode(first, disks.there.stored(first))
    disks.here.replica.merge_verified(first, intact, vouched=True)
    assert (disks.scrub.unrepaired_count, disks.scrub.replaced_count) == (1, 1)
    await disks.here.replica.disk.wait_until_durable()
    await disks.one_pass()
    assert (disks.scrub.unrepaired_count, disks.scrub.replaced_count) == (0, 2)


async def test_scrub_corrects_wrong_merkle_digests(disks):
    forest = disks.here.replica.records.forest
    for tail in (7, 9, 65535):
        forest.set_leaf_digest(tail, 12345)
    buckets = [*forest.all_buckets()]
    for wrong, bucket in enumerate(buckets, 1):
        forest.load_bucket_digest(bucket, wrong)
    for _ in range(3 + len(buckets)):
        assert disks.roots(disks.here) != disks.roots(disks.there)
        await disks.one_pass()
        if disks.roots(disks.here) == disks.roots(disks.there):
            break
    assert disks.roots(disks.here) == disks.roots(disks.there)
    assert disks.logged.count("leaf.corrected") == 3
    assert disks.logged.count("bucket.corrected") == len(buckets)


async def test_corrupt_record_is_replaced_from_the_first_replica_with_an_intact_copy():
    """Other replicas may be down, lack the record, or have a corrupt copy too."""
    clock, ids = LoopClock(), [DocumentId(bytes([number]) * 16) for number in range(2)]
    nodes = {NodeId(f"a{number}"): Owner(clock, 1, region="a") for number in range(1, 7)}
    here = nodes[HERE]
    for name in ("a1", "a3", "a5", "a6"):
        for one in ids:
            nodes[NodeId(name)].join(one, Record(Create(b"x", 1, 0, b"c" * 32, b"f" * 16)))
        await nodes[NodeId(name)].replica.disk.wait_until_durable()
    for one in ids:
        for name in ("a1", "a3"):
            nodes[NodeId(name)].disk.values[record_key(one)] = b"damaged"
    wire = Wire(nodes)
    wire.fates[NodeId("a2")] = Fate.GONE
    damaged = [FetchResult.FOUND, b"damaged"]
    nodes[NodeId("a3")].serve = lambda _, __, on_outcome: on_outcome(damaged)
    found, spent = [], []
    settled = here.replica._engine.is_all_durable

    def note(event, document, source):
        found.append((event, source, settled()))

    log = SimpleNamespace(warning=note)
    budget = SimpleNamespace(
        allowed_bytes=lambda *_: 1, spend_bytes=lambda _, size_bytes: spent.append(size_bytes)
    )
    scrub = Scrub(
        context_of(
            HERE,
            replica=here.replica,
            rings=rings_with({"a": [tuple(nodes)]}),
            requester=wire.asker(clock),
            background_throttle=budget,
            clock=clock,
            log=log,
        )
    )
    while await scrub.run_once() is not RunOutcome.IDLE:
        pass
    assert found == [("record.healed", "a5", True)] * 2
    assert all(here.stored(one) for one in ids)
    assert sum(spent) == MERKLE_LEAF_COUNT + 2 * len(b"damaged")
    budget.allowed_bytes = lambda *_: 0
    assert await scrub.run_once() is RunOutcome.THROTTLED


async def test_scrub_discards_a_peers_copy_if_a_region_is_declared_gone_during_the_fetch(disks):
    """The copy may come from the region that is now gone."""
    lone = disks.ids[LifetimeFamily.LASTING][5]
    disks.damage(lone)
    states, serve = node_state_of(disks.here.replica).region_states, disks.there.serve

    def overtaken(*request):
        states.merge({"b": states.state_counter_of("b") + 1})
        serve(*request)

    disks.there.serve = overtaken
    await disks.one_pass()
    assert (disks.scrub.corrupt_count, disks.scrub.healed_count) == (1, 0)


async def test_each_scrub_step_reads_a_limited_number_of_records(disks, monkeypatch):
    records, read = disks.here.replica.records, [0, 0]
    in_span, in_bucket = records.records_in_leaf_range, records.expiry_entries_in_bucket

    def counted(found, kind=0):
        read[kind] += len(found)
        return found

    spent = []
    disks.scrub._background_throttle.spend_bytes = lambda _, size_bytes: spent.append(size_bytes)
    records.records_in_leaf_range = lambda *what: counted(in_span(*what))
    records.expiry_entries_in_bucket = lambda *what: counted(in_bucket(*what), 1)
    units = []
    work = RunOutcome.BUSY
    while work is not RunOutcome.IDLE:
        read[:] = 0, 0
        work = await disks.scrub.run_once()
        units.append(tuple(read))
    # The largest step reads one leaf with 300 records of each family.
    assert max(units) == (3 * 301, 0)
    assert sum(map(sum, units)) == 3 * sum(COUNTS), "each record is read once"
    values = disks.here.disk.values
    sizes = (len(values[record_key(one)]) for ids in disks.ids.values() for one in ids)
    assert sum(spent) == MERKLE_LEAF_COUNT + sum(sizes)
    # Reading an empty bucket has a cost too.
    monkeypatch.setattr("kvnode.services.repair.scrub._RECORDS_PER_RUN", 5)
    suspects = records.scrub_state.suspects
    suspects |= {TimeBucket(LifetimeFamily.DELETED, 0, number): False for number in range(20)}
    assert await disks.scrub.run_once() is RunOutcome.BUSY
    assert len(suspects) == 15


DAY_S = 86_400


async def scrubbed_weekly():
    """Return disks with the default settings, whose first pass has just ended."""
    disks = Disks(AntiEntropySettings())
    await disks.there.replica.disk.wait_until_durable()
    await disks.here.replica.disk.wait_until_durable()
    assert len(await disks.until_idle()) == 3 * sum(COUNTS)
    return disks


@pytest.fixture
def checkpoints(monkeypatch):
    monkeypatch.setattr("kvnode.services.repair.scrub._CHECKPOINT_BYTES", 1000)


@pytest.mark.parametrize(
    ("settings", "interval_s"),
    [
        ({}, 7 * DAY_S),
        ({"interval_s": 3600}, 7 * DAY_S),
        ({"interval_s": 5}, 5),
        ({"interval_s": 5, "scrub_interval_s": DAY_S}, DAY_S),
    ],
)
def test_scrub_is_weekly_unless_a_setting_shortens_it(settings, interval_s):
    assert AntiEntropySettings(**settings).effective_scrub_interval_s == interval_s


@pytest.mark.usefixtures("checkpoints")
@pytest.mark.parametrize("restarts", [False, True])
@virtually
async def test_next_pass_starts_after_a_week(restarts):
    disks = await scrubbed_weekly()
    for is_due in (*6 * [False], True, False):
        await asyncio.sleep(DAY_S)
        if restarts:
            await disks.restart()
        assert bool(await disks.until_idle()) == is_due


@pytest.mark.usefixtures("checkpoints")
@virtually
async def test_pass_that_ended_in_the_future_does_not_postpone_the_next():
    disks = await scrubbed_weekly()
    disks.clock.began_ms -= 500_000
    await disks.restart()
    assert await disks.until_idle()


@pytest.mark.usefixtures("checkpoints")
@virtually
async def test_pass_resumes_at_its_partition_after_a_restart():
    disks = await scrubbed_weekly()
    await asyncio.sleep(7 * DAY_S)
    while disks.scrub.progress < 0.5:
        await disks.scrub.run_once()
    await disks.restart()
    assert Counter(one[14:] for one in await disks.until_idle()) == {TAILS[-1]: 3 * COUNTS[-1]}
    assert (disks.scrub.completed_pass_count, disks.logged) == (1, [])


@pytest.mark.parametrize("family", LifetimeFamily)
@pytest.mark.parametrize("finder", ["read", "repair", "repair of a vanished record"])
@virtually
async def test_fault_that_a_read_or_a_repair_meets_is_handled_without_a_pass(family, finder):
    disks = await scrubbed_weekly()
    replica, lone = disks.here.replica, disks.ids[family][0]
    lifetime = lifetime_of(replica.records.get_durable(lone))
    segment = replica.records.forest.bucket_of(lone, lifetime) if family else LeafRange(7, 1)
    disks.damage(lone)
    if vanished := "vanished" in finder:
        disks.here.disk.apply({record_key(lone): None})
    assert not await disks.until_idle()
    if finder == "read":
        replica.fetch(lone, None)
    else:
        MerkleTreeReader(replica).read_record_page(segment, b"", None)
    for _ in range(3):
        await disks.until_idle()
    if vanished:
        assert disks.logged == ["bucket.corrected" if family else "leaf.corrected"]
        disks.here.join(lone, disks.there.stored(lone))
    else:
        assert disks.here.stored(lone) == disks.there.stored(lone)
    assert disks.roots(disks.here) == disks.roots(disks.there)
    assert (disks.scrub.completed_pass_count, replica.records.scrub_state.suspects) == (1, {})


@virtually
async def test_listing_of_intact_records_gives_the_scrub_no_work():
    disks = await scrubbed_weekly()
    for segment in (LeafRange(8, 1), *disks.here.replica.records.forest.all_buckets()):
        MerkleTreeReader(disks.here.replica).read_record_page(segment, b"", None)
    assert not await disks.until_idle()


@pytest.mark.usefixtures("checkpoints")
@virtually
async def test_unrepaired_record_is_reported_and_retried_after_a_restart():
    disks = await scrubbed_weekly()
    lone = disks.ids[LifetimeFamily.LASTING][0]
    disks.damage(lone)
    disks.here.replica.fetch(lone, None)
    disks.wire.fates[THERE] = Fate.GONE
    await disks.until_idle()
    await disks.restart()
    assert len(await disks.until_idle()) == 3, "only its leaf is read"
    assert disks.scrub.unrepaired_count == 1
    disks.wire.fates.clear()
    await disks.until_idle()
    assert (disks.scrub.unrepaired_count, disks.scrub.healed_count) == (0, 1)
    await disks.until_idle()
    await disks.restart()
    assert not await disks.until_idle()


async def test_suspect_bucket_is_read_in_limited_steps(disks):
    records, steps = disks.here.replica.records, []
    bucket = next(records.forest.all_buckets())
    records.forest.load_bucket_digest(bucket, 1)
    records.scrub_state.suspect(bucket)
    get = records.get_durable
    records.get_durable = lambda document_id: steps[-1].append(document_id) or get(document_id)
    while not disks.logged:
        steps.append([])
        await disks.scrub.run_once()
    assert (disks.logged, max(map(len, steps))) == (["bucket.corrected"], 128)


@virtually
async def test_one_round_corrects_the_digests_of_all_suspects():
    """Each correction is a write, which must not prevent the next one."""
    disks = Disks()
    await disks.one_pass()
    records, expected = disks.here.replica.records, disks.roots(disks.there)
    for leaf in range(20, 30):
        records.forest.set_leaf_digest(leaf, leaf)
        records.scrub_state.suspect_durably(leaf)
    for number in range(10**6, 10**6 + 10):
        bucket = TimeBucket(LifetimeFamily.DELETED, 0, number)
        records.forest.xor_into_bucket_digest(bucket, number)
        records.scrub_state.suspect_durably(bucket)
    await disks.here.replica.disk.wait_until_durable()
    while await disks.scrub.run_once() is not RunOutcome.IDLE:
        pass
    assert (disks.roots(disks.here), records.scrub_state.suspects) == (expected, {})


async def test_scrub_corrects_digests_on_a_node_that_is_never_idle(disks):
    here, forest = disks.here, disks.here.replica.records.forest
    here.commit_s, buckets = 0.001, [*forest.all_buckets()]
    forest.set_leaf_digest(7, 12345)
    for wrong, bucket in enumerate(buckets, 1):
        forest.load_bucket_digest(bucket, wrong)

    def write_again():
        here.replica._engine.put(b"~other row", b"")
        here.replica.disk.call_when_durable(write_again)

    write_again()
    await disks.one_pass()
    here.replica._engine.has_failed = True
    assert disks.roots(here) == disks.roots(disks.there)
