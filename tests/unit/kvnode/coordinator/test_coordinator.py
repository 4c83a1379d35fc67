"""Single reads and writes on five nodes, with any fault on the request to each node.

The tests run in virtual time. Cluster simulations check what clients finally see. These tests check
the exact guarantees of one request: which nodes store what, which are queried, and how long it may
take.
"""

import asyncio
import gc
from functools import partial, reduce
from itertools import product
from math import inf
from random import Random
from types import SimpleNamespace

import msgspec
import pytest

from kvnode.coordinator import coordinator, handlers, write, write_starter
from kvnode.coordinator.coordinator import Coordinator
from kvnode.coordinator.read import Read
from kvnode.coordinator.write import DocumentWrite, Write
from kvnode.errors import (
    CorruptRecord,
    DiskLow,
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    NotActiveMember,
    Overloaded,
    ReadTimeout,
    StoreError,
    Unavailable,
    WriteTimeout,
)
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone, VersionSeenByClient, merge
from kvnode.rpc.liveness import PROBE_TIMEOUT_S
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import CreateRequest
from kvnode.rpc.response_types import FetchResponse, FetchResult, MergeDiscrepancy, MergeResponse
from kvnode.runtime.system import SystemEntropy
from kvnode.runtime.work import await_callback_result, run_concurrently, start
from kvnode.storage.keys import record_key
from kvnode.store import (
    CoordinatorCounts,
    ReadOptions,
    ReadResult,
    UniformWriteResults,
    WriteOptions,
    WriteResult,
    single_result_or_raise,
)
from kvnode.topology.ids import PartitionId
from kvnode.topology.ring import MovingPartitionOwners, Ring
from kvnode.topology.settings import HintSettings
from tests.simulation.forwarding import not_forwarding
from tests.support.coordinators import (
    A1,
    A2,
    A3,
    A4,
    A5,
    DEADLINE_S,
    DELETED,
    FIRST,
    GONE,
    LIVE,
    NODES,
    OWNERS,
    PARTITIONS,
    SOON_S,
    Region,
    heres,
)
from tests.support.garbage import only_new_garbage
from tests.support.owners import Fate, virtually
from tests.support.replicas import node_state_of

#: A later create, which loses to the others.
LATER = Record(Create(b"z", 6, 0, b"e" * 32, b"h" * 16))
#: The longest time for a request that waits for hung nodes but can succeed without them.
PATIENT_S = PROBE_TIMEOUT_S + 0.06
CASES = 300


def many(check, **more):
    """Run a check on many documents in turn, with a random fate for each node."""

    @virtually
    async def run(here):
        region, random = Region(here, **more), Random(1)
        for _ in range(CASES):
            # Fallbacks replace nodes that fail at once. The result is exact only without other
            # faults.
            kinds = random.choice([[*Fate], [Fate.DOWN, Fate.GONE]])
            fates = {
                node: Fate.ANSWERS if random.random() < 0.4 else random.choice(kinds)
                for node in NODES
            }
            region.begin(**fates)
            try:
                await check(region, random)
            except BaseException as error:
                error.add_note(f"{[fate.name for fate in region.wire.fates.values()]}")
                raise
            await region.settled()

    return run


@pytest.mark.slow
@heres
@many
async def test_write_counts_an_acknowledgement_only_from_nodes_that_stored_the_record_or_a_hint(
    region, random
):
    """The count must be true at response time. Eventually each replica has the record or a hint."""
    quorum, sloppy = random.randint(1, 3), random.random() < 0.5
    stored, failed, took_s = await region.create(quorum, sloppy=sloppy)
    able = region.owners(Fate.ANSWERS)
    if failed is None:
        hinting = region.hinting(*OWNERS)
        assert (stored.record, stored.required, stored.copies) == (LIVE, quorum, 3)
        assert quorum <= stored.acked <= len(region.having(LIVE) | hinting)
        assert 0 <= stored.hints <= (len(hinting) if sloppy else 0)
        assert stored.acked - stored.hints <= len(region.having(LIVE))
        assert took_s < SOON_S or len(able) < quorum
    else:
        assert failed.acked < failed.required == quorum
    if not sloppy:
        assert (failed is None) == (len(able) >= quorum)
    elif not {Fate.HANGS, Fate.MUTE, Fate.READS} & {*region.wire.fates.values()}:
        answering = [*region.wire.fates.values()].count(Fate.ANSWERS)
        assert (failed is None) == (answering >= quorum)

    await region.settled()
    if failed is not None and not isinstance(failed, WriteTimeout):
        assert not region.having(LIVE) | region.hinting(*OWNERS), "it says that nothing was"
    else:
        assert region.having(LIVE) | region.owed() == {*OWNERS}
        if not {Fate.HANGS, Fate.MUTE, Fate.READS} & {*region.wire.fates.values()}:
            assert [len(region.hinting(owner)) for owner in OWNERS] == [
                owner not in region.having(LIVE) for owner in OWNERS
            ], "one hint for each that lacks it, and none for others"


@pytest.mark.slow
@pytest.mark.parametrize("here", [A1])
@many
async def test_batched_creates_behave_like_single_creates(region, random):
    """Each create has its own result, because a replica may reject one or hold another version."""
    quorum, sloppy = random.randint(1, 3), random.random() < 0.5
    ids = [region.id[:15] + bytes([number]) for number in range(random.randint(1, 4))]
    held = {one: random.choice([None, None, FIRST]) for one in ids}
    for one, record in held.items():
        if record is not None:
            region.nodes[random.choice(OWNERS)].join(one, record)
    await asyncio.sleep(0.1)
    options, records = WriteOptions(quorum, sloppy), [(one, LIVE) for one in ids]
    results = await region.coordinator.create(records, options, region._deadline_s)
    await region.settled()
    for one, result in zip(ids, results, strict=True):
        region.id = one
        if type(result) is Unavailable:
            left = region.having(LIVE) | region.hinting(*OWNERS)
            assert held[one] is not None or not left, "nothing was left"
            continue
        assert region.having(LIVE) | region.having(FIRST) | region.owed() == {*OWNERS}
        if isinstance(result, StoreError):
            assert isinstance(result, Unavailable)
            assert result.acked < result.required == quorum
            assert len(region.owners(Fate.ANSWERS)) < quorum
        else:
            assert result.record in (LIVE, held[one])
            assert quorum <= result.acked
            assert result.required == quorum


@pytest.mark.slow
@pytest.mark.parametrize("here", [A1])
@many
async def test_creates_with_idempotency_keys_behave_the_same_in_a_batch_as_individually(
    region, random
):
    """One create may be rejected because a replica has different content under its key."""
    ids = [region.id[:15] + bytes([number]) for number in range(random.randint(2, 4))]
    held = {one: random.choice([None, None, LIVE, FIRST, LATER]) for one in ids}
    at = {one: random.choice(OWNERS) for one in ids}
    for one, record in held.items():
        if record is not None:
            region.nodes[at[one]].join(one, record)
    await asyncio.sleep(0.1)
    options = WriteOptions(1, random.random() < 0.5, has_idempotency_key=True)
    results = await region.coordinator.create(
        [(one, LIVE) for one in ids], options, region._deadline_s
    )
    await region.settled()
    for one, result in zip(ids, results, strict=True):
        region.id = one
        if isinstance(result, IdempotencyKeyReused | WriteTimeout):
            assert held[one] in (FIRST, LATER)
            assert isinstance(result, WriteTimeout) == bool(region.having(LIVE) - {at[one]})
            continue
        assert isinstance(result, WriteResult)
        assert result.record == LIVE
        assert (held[one], at[one]) != (LATER, A1), "it knew better"
        assert region.having(LIVE) | region.having(FIRST) | region.owed() == {*OWNERS}


@virtually
async def test_batch_that_spans_partitions_stores_each_document_only_on_its_own_replicas():
    """No other node gets a copy."""
    region = Region(A3)
    ids = [region.id[:14] + bytes([128 * (number % 2), number]) for number in range(4)]
    options, records = (
        WriteOptions(1, sloppy=False, has_idempotency_key=True),
        [(one, LIVE) for one in ids],
    )
    results = await region.coordinator.create(records, options, region._deadline_s)
    assert [one.record for one in results] == [LIVE] * 4
    await region.settled()
    for number, region.id in enumerate(ids):
        assert region.having(LIVE) == {*PARTITIONS[number % 2]}


@virtually
async def test_concurrent_deletes_are_batched_into_one_write():
    """A delete for the same document or with an earlier deadline is not batched.

    Each client gets its own response.
    """
    region, sizes = Region(A1), []
    write = region.coordinator.writes.start
    region.coordinator.writes.start = lambda records, *more: (
        sizes.append(len(records)) or write(records, *more)
    )
    ids = [region.id[:15] + bytes([number]) for number in (1, 2, 3, 3, 4)]

    async def delete(quorum, one):
        until_s = region.clock.monotonic_s() + DEADLINE_S / (1 + (one == ids[-1]))
        try:
            options = WriteOptions(quorum, sloppy=False)
            return type(await region.store_tombstone(one, GONE, options, until_s))
        except Unavailable as error:
            return type(error)

    start(delete(2, ids[0]), lambda _: None).cancel()
    assert await run_concurrently([delete(2, one) for one in ids[1:]]) == [WriteResult] * 4
    assert sizes == [3, 1, 1]
    for region.id in ids:
        assert region.having(GONE) == {*OWNERS}
    region.begin(a2=Fate.DOWN, a3=Fate.DOWN)
    assert await run_concurrently([delete(3, one) for one in ids]) == [Unavailable] * 5
    assert not region.coordinator._batcher._batches, "clients may send any number of timeouts"


@virtually
async def test_error_in_a_delete_batch_reaches_every_caller():
    """Otherwise a client would wait for a response that never comes."""
    region = Region(A1)
    region.coordinator.writes.start = lambda *_: 1 / 0

    async def delete():
        until_s = region.clock.monotonic_s() + DEADLINE_S
        options = WriteOptions(2, sloppy=False)
        with pytest.raises(ZeroDivisionError):
            async with asyncio.timeout(DEADLINE_S):
                await region.store_tombstone(region.id, GONE, options, until_s)

    await asyncio.gather(delete(), delete())


@pytest.mark.slow
@heres
@many
async def test_quorum_read_returns_a_record_only_once_a_quorum_stores_it(region, random):
    """It reports a document as absent only if a majority of the replicas lack it."""
    quorum = random.randint(1, 3)
    holding = random.choices([None, LIVE, FIRST, DELETED], [4, 4, 2, 1], k=3)
    await region.hold(*holding)
    held = dict(zip(OWNERS, holding, strict=True))
    counts = region.context.counts
    repairs, stale = counts.read_repairs, counts.stale_reads
    able = region.owners(Fate.ANSWERS, Fate.READS)
    known = [record for owner in able if (record := held[owner]) is not None]
    found, failed, took_s = await region.read(quorum, sloppy=False)
    if failed is not None:
        assert failed.acked < failed.required
        merged = reduce(merge, known) if known else LIVE
        unrepaired = region.owners(Fate.READS) - region.having(merged)
        assert len(able - unrepaired) < (quorum if known else max(quorum, 2))
        gone = region.owners(Fate.GONE, Fate.DOWN)
        late = region.owners(Fate.HANGS, Fate.MUTE, Fate.READS)
        assert late if isinstance(failed, ReadTimeout) else gone
    else:
        assert (found.required, found.copies) == (quorum, 3)
        assert took_s < (SOON_S if known or able == {*OWNERS} else PATIENT_S)
        if found.record is None:
            assert len(able) >= max(quorum, 2)
            assert not known, "one owner that has it is enough"
        else:
            assert found.response_count >= quorum
            assert len(region.having(found.record)) >= quorum

    await region.settled()
    assert len({*region.wire.sent}) == len(region.wire.sent), "each is asked and repaired once"
    had, has = held.get(region.here), region.nodes[region.here].stored(region.id)
    repaired = [op for _, op in region.wire.sent].count(Op.MERGE) + (has != had)
    assert counts.read_repairs - repairs == repaired
    assert (counts.stale_reads > stale) == (repaired > 0)
    asked = {node for node, op in region.wire.sent if op is Op.FETCH} | {region.here}
    assert failed is not None or 1 <= found.response_count <= len(able & asked)
    shown = [record for owner in able & asked if (record := held[owner]) is not None]
    if shown:
        # A replica that responds during a write-back may have newer data. Anti-entropy spreads it.
        wrote_back = failed is None and quorum > 1 and found.record is not None
        spread = found.record if wrote_back else reduce(merge, shown)
        assert region.having(spread) >= region.owners(Fate.ANSWERS) & asked


@heres
@virtually
async def test_read_finds_a_document_held_only_by_a_slow_replica(here):
    """A majority lacks the document and responds first, in some cases after a delay."""
    region = Region(here)
    first_s = [0.001] if here in OWNERS else [0.001, PROBE_TIMEOUT_S + 0.1]
    for slow, others_s in product(OWNERS, first_s):
        for quorum in (1, 2, 3):
            region.begin()
            region.wire.under_way_s = {**dict.fromkeys(OWNERS, others_s), slow: others_s + 0.5}
            await region.hold(*(LIVE if owner == slow else None for owner in OWNERS))
            found, _, _ = await region.read(quorum, sloppy=False)
            assert found.record == LIVE
            await region.settled()


@pytest.mark.slow
@heres
@many
async def test_delete_is_acknowledged_once_every_healthy_replica_has_it(region, random):
    """This holds at any write level. A hung replica adds only a healthy one's response time."""
    quorum, sloppy = random.randint(1, 3), random.random() < 0.5
    region.wire.under_way_s = {node: random.choice([0.001, 0.2]) for node in NODES}
    await region.hold(*random.choices([None, LIVE], k=3))
    _, failed, took_s = await region.delete(quorum, sloppy=sloppy)
    if failed is None:
        well = region.owners(Fate.ANSWERS)
        assert region.having(GONE) >= well
        assert took_s < PATIENT_S or len(well) < quorum


@pytest.mark.slow
@heres
@many
async def test_session_read_finds_the_version_the_client_has_seen_if_a_live_replica_has_it(
    region, random
):
    """An older version is returned only after all replicas have responded."""
    assert LIVE.create is not None
    seen = VersionSeenByClient(
        LIVE.create.created_at_ms, LIVE.create.checksum[: VersionSeenByClient.CHECKSUM_PREFIX_BYTES]
    )
    await region.hold(*random.choices([None, LIVE, DELETED, LATER], k=3))
    able = region.owners(Fate.ANSWERS, Fate.READS)
    has_it = able & region.having(LIVE)
    found, failed, _ = await region.read(1, sloppy=False, version_seen_by_client=seen)
    if failed is None:
        assert seen.is_satisfied_by(found.record) == bool(has_it)
        assert has_it or able == {*OWNERS}
    else:
        assert not has_it
        assert (failed.acked, failed.required) == (len(able), 3)
        assert able != {*OWNERS}, "there is nobody else to ask"


@heres
@pytest.mark.parametrize("down", [1, 2, 3])
@pytest.mark.parametrize("quorum", [1, 2, 3])
@virtually
async def test_fallback_node_counts_towards_a_sloppy_read_quorum_only_if_it_has_the_document(
    here, down, quorum
):
    """A fallback node is not a replica, so its lack of a document proves nothing."""
    region = Region(here)
    random = Random(down)
    for _ in range(20):
        region.begin(**dict.fromkeys(random.sample(OWNERS, down), Fate.DOWN))
        targets = region.placement.read_plan(PartitionId(0), sloppy=True)
        found, absent = 0, 0
        for target in targets:
            up = region.wire.fates.get(target.node, Fate.ANSWERS) is Fate.ANSWERS
            has_it = up and random.random() < 0.5
            found += has_it
            absent += up and not has_it and target.hint_for is None
            if has_it and target.hint_for is None:
                region.nodes[target.node].join(region.id, LIVE)
            elif has_it:
                store = region.nodes[target.node].replica.hints
                store.store_hint(
                    target.hint_for, region.id, encode(region.id, LIVE), lambda _: None
                )
        await asyncio.sleep(0.1)
        shown, failed, took_s = await region.read(quorum, sloppy=True)
        if found:
            assert (failed is None) == (found + absent >= quorum)
            enough = absent >= max(quorum, 2)
            assert failed is not None or shown.record == LIVE or enough
        else:
            assert (failed is None) == (absent >= max(quorum, 2))
        assert took_s < SOON_S
        await region.settled()


@heres
@pytest.mark.parametrize("quorum", [1, 2, 3])
@virtually
async def test_a_write_for_other_regions_is_in_the_outbox_before_it_is_acknowledged(here, quorum):
    """The coordinator's disk is the slowest here. A rejected write must not be in the outbox."""
    region = Region(here, regions=["b"])
    outbox = region.nodes[here].replica.outbox
    region.nodes[here].commit_s = 0.05
    for number in (1, 2):
        region.begin()
        stored, _, took_s = await region.create(quorum, sloppy=False)
        assert (stored.acked, stored.required, took_s < SOON_S) == (3, quorum, True)
        assert outbox.backlog_count("b") == number
        *_, entry = outbox.read(0, 1000)
        record = None if here in OWNERS else encode(region.id, LIVE)
        assert (entry.document_id, entry.record) == (region.id, record)
        await region.settled()
    ids = [region.id[:15] + bytes([number]) for number in (1, 2, 3)]
    region.nodes[here].disk.values[record_key(ids[1])] = b"damaged"
    options = WriteOptions(quorum, sloppy=False)
    await region.coordinator.create([(one, LIVE) for one in ids], options, region._deadline_s)
    for one, entry in zip(ids, outbox.read(0, 10_000)[-3:], strict=True):
        record = None if here in OWNERS and one != ids[1] else encode(one, LIVE)
        assert (entry.document_id, entry.record) == (one, record), "what this disk lacks is there"
    await region.settled()
    region.begin(a1=Fate.DOWN, a2=Fate.DOWN, a3=Fate.DOWN)
    _, failed, _ = await region.create(3, sloppy=False)
    assert type(failed) is Unavailable
    assert outbox.backlog_count("b") == 5


@virtually
async def test_write_that_waits_only_for_the_outbox_does_not_blame_the_replicas():
    region = Region("a1", regions=["b"])
    region.nodes["a1"].commit_s = 60.0
    region.begin()
    _, failed, _ = await region.create(1, sloppy=False)
    assert type(failed) is WriteTimeout
    assert str(failed).startswith("a quorum stored it, but")


@heres
@pytest.mark.parametrize("gone", [0, 1, 2])
@virtually
async def test_write_from_another_region_is_stored_by_a_majority(here, gone):
    """It uses no fallback nodes, and is not sent back to the other region."""
    region = Region(here, regions=["b"])
    region.begin(**dict.fromkeys([A2, A3][:gone], Fate.GONE))
    taken = region.coordinator.store_from_other_region(
        region.id, encode(region.id, LIVE), region._deadline_s
    )
    if gone < 2:
        stored = single_result_or_raise(await taken)
        assert (stored.acked, stored.required, stored.hints) == (2, 2, 0)
    else:
        with pytest.raises(WriteTimeout):
            single_result_or_raise(await taken)
    assert region.nodes[here].replica.outbox.backlog_count("b") == 0
    damaged, until_s = encode(region.id, LIVE)[:-1] + b"?", region._deadline_s
    with pytest.raises(CorruptRecord):
        single_result_or_raise(
            await region.coordinator.store_from_other_region(region.id, damaged, until_s)
        )
    request = CreateRequest(region.id, damaged, 0, 1, True, False)
    with pytest.raises(CorruptRecord):
        await handlers._handle_create(region.coordinator, request, until_s)
    region.begin(a3=Fate.HANGS)
    async with asyncio.timeout(SOON_S):
        single_result_or_raise(
            await region.coordinator.store_from_other_region(
                region.id, encode(region.id, GONE), until_s
            )
        )


@pytest.mark.parametrize(("copies", "majority"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
@virtually
async def test_write_from_another_region_requires_more_than_half_of_the_replicas(copies, majority):
    """With two replicas it needs both, or a local quorum read could miss an acknowledged write."""
    region = Region(A1)
    region.context.copies = copies
    taking = Coordinator(region.context, SystemEntropy())
    results = await taking.store_from_other_region(
        region.id, encode(region.id, LIVE), region._deadline_s
    )
    assert single_result_or_raise(results).required == majority


@pytest.mark.parametrize("quorum", [1, 2, 3])
@virtually
async def test_request_meets_its_deadline_despite_a_stalled_local_disk(quorum):
    """Requests to peers time out by then, but the coordinator's own disk may hang too."""
    region = Region(A1)
    await region.hold(FIRST, LIVE, FIRST)
    region.nodes[A1].commit_s = 100.0
    _, failed, took_s = await region.create(quorum, sloppy=False)
    assert (failed is None, took_s < SOON_S) == (quorum < 3, quorum < 3)
    assert failed is None or (type(failed), failed.acked) == (WriteTimeout, 2)
    await asyncio.sleep(200.0)

    for here in (None, LIVE):
        region.begin()
        await region.hold(here, FIRST, FIRST)
        region.nodes[A1].commit_s = 100.0
        _, failed, took_s = await region.read(quorum, sloppy=False)
        assert (failed is None, took_s < SOON_S) == (quorum < 3, quorum < 3)
        assert failed is None or (type(failed), failed.acked) == (ReadTimeout, 2)
        region.nodes[A1].commit_s = 0.0
        await asyncio.sleep(200.0)


@pytest.mark.parametrize(
    ("sloppy", "room_bytes", "regions", "error"),
    [
        (False, 1, [], Unavailable),
        (True, 1, [], Unavailable),
        (False, 150, [], WriteTimeout),
        (False, 1, ["b"], WriteTimeout),
    ],
)
@pytest.mark.parametrize("commit_s", [0.0, 0.1])
@virtually
async def test_write_fails_as_unavailable_only_if_nothing_was_stored(
    sloppy, room_bytes, regions, error, commit_s
):
    """No replica accepts the write, but it may still be stored as a hint or in the outbox."""
    region = Region(A4, hints=HintSettings(total_bytes_max=room_bytes), regions=regions)
    region.begin(a1=Fate.GONE, a5=Fate.GONE)
    region.nodes[A4].commit_s = commit_s
    region.nodes[A2].replica.disk_low = region.nodes[A3].replica.disk_low = True
    _, failed, took_s = await region.create(1, sloppy=sloppy)
    assert (type(failed), took_s < SOON_S) == (error, True)
    await region.settled()
    assert region.hinting(*OWNERS) == ({A4} if room_bytes > 1 else set())


@virtually
async def test_coordinator_stores_a_hint_if_a_replica_times_out_after_the_write_was_acknowledged():
    """The client is no longer waiting, so no fallback node is needed."""
    region = Region(A1)
    region.begin(a3=Fate.HANGS, a5=Fate.DOWN)
    _, failed, took_s = await region.create(2, sloppy=True)
    assert (failed, took_s < SOON_S) == (None, True)
    await region.settled()
    assert region.hinting(A3) == {A1}


@pytest.mark.parametrize("fate", [Fate.ANSWERS, Fate.DOWN, Fate.GONE, Fate.HANGS])
@virtually
async def test_finished_requests_leave_no_reference_cycles(fate):
    """Collecting the cycles would stall other requests for 100 ms after a node outage."""
    region = Region(A1)
    with only_new_garbage():
        for sloppy in (False, True):
            region.begin(a3=fate)
            await region.create(2, sloppy=sloppy)
            await region.read(2, sloppy=sloppy)
            await region.delete(2, sloppy=sloppy)
        await region.settled()
        kinds = (Write, DocumentWrite, Read)
        assert [one for one in gc.get_objects() if type(one) in kinds] == []


@virtually
async def test_rebuilding_replica_does_not_count_towards_the_quorum():
    """It may still lack earlier writes."""
    region = Region(A4)
    for gone, in_time in ((A5, True), (A2, False)):
        region.begin(**{gone: Fate.GONE})
        plan = region.placement.write_plan(PartitionId(0), sloppy=False)
        filled = msgspec.structs.replace(plan, bootstrapping_nodes=(A3,))
        region.placement._write_plans[0, False] = filled
        _, failed, took_s = await region.create(2, sloppy=False)
        assert (failed is None, took_s < SOON_S) == (in_time, True)
        # The write fails as soon as W is out of reach, which may be before a1 has committed.
        assert failed is None or (type(failed) is WriteTimeout and failed.acked <= 1)
        await region.settled()
        assert {A1, A3} <= region.having(LIVE)
        _, failed, _ = await region.create(3, sloppy=False)
        assert type(failed) is Unavailable, "it can't be reached at all"


@virtually
async def test_response_corrupted_in_transit_does_not_count_towards_the_quorum():
    """A read queries the next replica. A write does not count as stored on that replica."""
    region = Region(A4)
    await region.hold(LIVE, LIVE, LIVE)

    def fetch(answers, request_id, _timeout_s, _fields):
        answers.reply(request_id, FetchResponse(FetchResult.FOUND, b"damaged"), 0)

    region.nodes[A1]._handlers[Op.FETCH] = fetch
    for quorum in (1, 2, 3):
        found, failed, took_s = await region.read(quorum, sloppy=False)
        assert took_s < SOON_S
        if quorum < 3:
            assert found.record == LIVE
        else:
            assert (type(failed), failed.acked, failed.required) == (Unavailable, 2, 3)

    def merged(answers, request_id, _timeout_s, _fields):
        answers.reply(request_id, MergeResponse([MergeDiscrepancy(0, b"damaged")]), 0)

    region.nodes[A1]._handlers[Op.MERGE] = merged
    for quorum in (1, 2, 3):
        region.begin()
        _, failed, took_s = await region.create(quorum, sloppy=False)
        assert took_s < SOON_S
        assert type(failed) is (WriteTimeout if quorum == 3 else type(None))
        await region.settled()
        assert region.hinting(A1) == {A4}, "it is owed the write"


@pytest.mark.slow
@heres
@pytest.mark.parametrize("quorum", [1, 2, 3])
@virtually
async def test_write_is_sent_as_urgent_only_to_the_replicas_that_the_client_waits_for(here, quorum):
    """The others may batch their commits. All are sent the write before the client's response."""
    region, others = Region(here), {*OWNERS} - {here}
    needed = quorum - (here in OWNERS)
    for request, waits_for in [(region.delete, len(others)), (region.create, needed)] * 2:
        region.begin()
        await request(quorum, sloppy=False)
        assert region.wire.urgent.keys() == others
        assert [*region.wire.urgent.values()].count(True) == waits_for
    await asyncio.sleep(0.01)
    assert not region.context.write_timers, "all have answered"
    region.wire.sent.clear()
    await region.read(quorum, sloppy=True)
    assert [op for _, op in region.wire.sent] == [Op.FETCH] * needed
    assert region.context.counts == CoordinatorCounts()
    for down in (A2, A3):
        region.begin(**{down: Fate.DOWN})
        await region.create(1, sloppy=False)
        assert region.wire.urgent.keys() == others - {down}


@virtually
async def test_healthy_requests_take_the_fast_path(monkeypatch):
    """If one replica is enough, the coordinator responds from its own copy."""
    monkeypatch.setattr(coordinator, "Read", None)
    monkeypatch.setattr(write, "DocumentWrite", None)
    region = Region(A1)
    for quorum in (1, 2, 3):
        region.begin()
        await region.create(quorum, sloppy=True)
        for held in (LIVE, DELETED):
            await region.hold(held, None, None)
            found, _, _ = await region.read(1, sloppy=True)
            assert found == ReadResult(held, 1, 1, 3)
    kinds = (
        WriteOptions(1, True, has_idempotency_key=True),
        WriteOptions(2, True, has_idempotency_key=True),
        WriteOptions(2, True),
    )
    for kind, options in enumerate(kinds):
        keys = [(bytes([3 * kind + number] * 16), LIVE) for number in range(3)]
        found = await region.coordinator.create(keys, options, region._deadline_s)
        assert isinstance(found, UniformWriteResults), "they are one write"


@pytest.mark.slow
@heres
@many
async def test_write_continues_after_the_client_cancels(region, random):
    """Whenever it is cancelled, each replica eventually has the record or a hint for it."""
    create = asyncio.ensure_future(region.create(random.randint(1, 3), sloppy=False))
    await asyncio.sleep(random.choice([0.0, 0.0005, 0.0015, 0.5, 3.0]))
    create.cancel()
    await region.settled()
    if region.wire.sent or region.having(LIVE):
        assert region.having(LIVE) | region.owed() == {*OWNERS}


@pytest.mark.slow
@heres
@many
async def test_cancelled_read_sends_no_further_fetches(region, random):
    """This covers both hedging for a slow replica and read repair."""
    await region.hold(*random.choices([None, LIVE, FIRST], k=3))
    read = asyncio.ensure_future(region.read(random.randint(1, 3), sloppy=True))
    await asyncio.sleep(random.choice([0.0, 0.0005, 0.0015, 0.5, 3.0]))
    asked = [node for node, op in region.wire.sent if op is Op.FETCH]
    read.cancel()
    await region.settled()
    assert [node for node, op in region.wire.sent if op is Op.FETCH] == asked


@virtually
async def test_read_is_hedged_when_a_replica_is_slow():
    """After the replica's usual latency a second replica is queried, and the hedge is counted."""
    region = Region(A4)
    for node in (A2, A3):
        for _ in range(30):
            region.context.latencies.add(node, 1.0)
    region.begin(a1=Fate.HANGS)
    await region.hold(LIVE, LIVE, LIVE)
    hedge_delay_s = region.context.latencies.hedge_delay_s(A1)
    found, _, took_s = await region.read(1, sloppy=True)
    assert found.record == LIVE
    assert hedge_delay_s <= took_s < 2 * hedge_delay_s
    await region.settled()
    assert region.wire.sent == [(A1, Op.FETCH), (A2, Op.FETCH)]
    assert region.context.counts == CoordinatorCounts(hedged_reads=1)
    assert region.context.latencies.hedge_delay_s(A1) > hedge_delay_s

    region.begin(a1=Fate.HANGS, a2=Fate.HANGS, a3=Fate.HANGS)
    await region.read(1, sloppy=True)
    assert region.context.counts == CoordinatorCounts(hedged_reads=3), "nor is that one"

    region.begin(a2=Fate.HANGS, a3=Fate.DOWN)
    await region.hold(LIVE, LIVE, None)
    hints = region.nodes[A4].replica.hints
    hints.store_hint(A3, region.id, encode(region.id, LIVE), lambda _: None)
    await asyncio.sleep(0.1)
    found, _, _ = await region.read(2, sloppy=True)
    assert found.record == LIVE
    assert region.context.counts == CoordinatorCounts(hedged_reads=4), "one more is enough"

    region.begin(a1=Fate.HANGS, a2=Fate.GONE, a3=Fate.GONE)
    region.context.latencies.estimate_s_by_node |= {A1: 4.0, A2: 5.0, A3: 5.0}
    _, failed, _ = await region.read(1, sloppy=True)
    assert type(failed) is ReadTimeout, "whatever those say that are asked then"


@heres
@pytest.mark.parametrize("is_deleted", [False, True])
@virtually
async def test_tombstones_of_an_earlier_generation_do_not_spare_a_read_its_repair(here, is_deleted):
    """Otherwise a later quorum read could return the earlier generation."""
    region = Region(here)
    earlier = Record(tombstone=GONE.tombstone.naming(LIVE))
    later = Record(Create(b"z", 8, 0, b"e" * 32, b"h" * 16, generation=1))
    if is_deleted:
        later = Record(tombstone=Tombstone(9, 10**12).naming(later))
    region.nodes[A2].commit_s = region.nodes[A3].commit_s = 0.05
    await region.hold(later, earlier, earlier)
    found, _, _ = await region.read(3, sloppy=False)
    assert found.record == later
    assert region.having(later) == {*OWNERS}


@pytest.mark.slow
@heres
@pytest.mark.parametrize("held", [None, LIVE])
@pytest.mark.parametrize("quorum", [1, 2, 3])
@virtually
async def test_replicas_on_probation_count_once_all_replicas_have_responded(here, held, quorum):
    """No replica is left that could know better, as with a single copy."""
    region = Region(here)
    for owner in OWNERS:
        region.nodes[owner].replica.states.probation.start(0)
    await region.hold(held, held, held)
    found, _, _ = await region.read(quorum, sloppy=False)
    assert (found.record, found.response_count) == (held, 3)


@virtually
async def test_a_stale_replica_is_repaired_once():
    """The read counts one stale replica, and no other replica is sent the document again."""
    region = Region(A4)
    await region.hold(FIRST, LIVE, FIRST)
    await region.read(2, sloppy=True)
    await region.settled()
    assert region.wire.sent == [(A1, Op.FETCH), (A2, Op.FETCH), (A2, Op.MERGE)]
    assert region.context.counts == CoordinatorCounts(stale_reads=1, read_repairs=1)
    for quorum in (1, 2):
        region = Region(A4)
        await region.hold(None, LIVE, LIVE)
        await region.read(quorum, sloppy=True)
        await region.settled()
        assert region.wire.urgent == {A1: quorum == 2}, "only a quorum read waits for a repair"


@pytest.mark.parametrize("held", [None, LIVE, DELETED])
@pytest.mark.parametrize("quorum", [1, 2])
@virtually
async def test_quorum_read_during_rebalancing_writes_the_record_back_to_the_replicas(quorum, held):
    region = Region(A4)
    moving = Ring(2, 2, 3, ((*OWNERS, A4), PARTITIONS[1]), {0: MovingPartitionOwners(OWNERS, ())})
    region.placement.switch_to_ring(moving, dict.fromkeys(NODES, "z"))
    await region.hold(held, held, held)
    await region.read(quorum, sloppy=True)
    stored = {node for node, op in region.wire.sent if op is Op.MERGE}
    assert stored == ({*OWNERS} if held and quorum > 1 else set())


@heres
@virtually
async def test_read_tries_another_replica_when_read_repair_fails(here):
    """The other replica may have the document, which completes the quorum for the response."""
    region = Region(here)
    for full in OWNERS:
        region.begin()
        await region.hold(*(None if owner == full else LIVE for owner in OWNERS))
        region.nodes[full].replica.disk_low = True
        found, _, took_s = await region.read(2, sloppy=True)
        assert (found.record, found.response_count >= 2, took_s < SOON_S) == (LIVE, True, True)
        region.nodes[full].replica.disk_low = False
        await region.settled()


@virtually
async def test_read_repair_rejected_for_low_disk_space_does_not_count_toward_the_quorum():
    """The read does not wait for that replica, and the next read finds the difference again."""
    region = Region(A1)
    await region.hold(None, LIVE, None)
    region.nodes[A1].replica.disk_low = True
    found, _, _ = await region.read(1, sloppy=True)
    assert found.record == LIVE
    await region.settled()
    assert region.context.counts == CoordinatorCounts(stale_reads=1, read_repairs=1)
    assert region.having(LIVE) == {A2, A3}

    region.begin(a3=Fate.GONE)
    await region.hold(None, LIVE, None)
    _, failed, took_s = await region.read(2, sloppy=False)
    assert (type(failed), took_s < SOON_S) == (ReadTimeout, True), "only one can have it"


@heres
@pytest.mark.parametrize("quorum", [1, 2, 3])
@not_forwarding
@virtually
async def test_create_with_a_repeated_key_is_idempotent_and_rejects_different_content(here, quorum):
    """Only creates at a quorum level need votes."""
    other = Record(Create(b"z", 4, 0, b"e" * 32, b"h" * 16))
    region = Region(here)
    counts = region.context.counts

    async def create(record):
        region.wire.sent.clear()
        try:
            stored, _, _ = await region.create(
                quorum, record, sloppy=False, has_idempotency_key=True
            )
        except StoreError as error:
            return type(error)
        await region.settled()
        return stored.record

    assert await create(LIVE) == LIVE
    assert any(op in {Op.PREPARE, Op.ACCEPT_FIRST} for _, op in region.wire.sent) == (quorum > 1)
    assert (counts.idempotency_key_replays, counts.idempotency_key_conflicts) == (0, 0)
    later = Record(msgspec.structs.replace(LIVE.create, created_at_ms=9))
    assert await create(later) == LIVE
    assert (counts.idempotency_key_replays, counts.idempotency_key_conflicts) == (1, 0)
    assert await create(other) is IdempotencyKeyReused
    assert (counts.idempotency_key_replays, counts.idempotency_key_conflicts) == (1, 1)
    await region.hold(DELETED, DELETED, DELETED)
    assert await create(LIVE) is IdempotencyKeyDeleted
    assert (counts.idempotency_key_replays, counts.idempotency_key_conflicts) == (1, 1)


@pytest.mark.parametrize(
    ("here", "quorum"), [(None, 1), (None, 2), (None, 3), (LIVE, 2), (LIVE, 3)]
)
@pytest.mark.parametrize(
    ("held", "refusal"), [(FIRST, IdempotencyKeyReused), (DELETED, IdempotencyKeyDeleted)]
)
@pytest.mark.parametrize("is_sure", [True, False])
@virtually
async def test_create_is_rejected_even_if_only_other_replicas_know_that_its_key_is_already_used(
    here, held, refusal, quorum, is_sure
):
    """They respond before the local commit, or a node without a lease queries them first."""
    region = Region(A1)
    await region.hold(here, held, held)
    for slow in OWNERS[:1] if is_sure else OWNERS[1:]:
        region.nodes[slow].commit_s = 0.05
    if not is_sure:
        region.nodes[A1].replica.states.leased_until_s[0] = -inf
    creating = region.create(quorum, sloppy=False, has_idempotency_key=True)
    if is_sure and quorum == 1:
        # Without an election, the local replica has stored the document by then.
        assert (await creating)[1].outcome == "unknown"
    else:
        with pytest.raises(refusal):
            await creating


@virtually
async def test_coordinator_rejects_writes_when_overloaded_or_unhealthy(monkeypatch):
    """The error gives the reason, and another coordinator may accept the write."""
    monkeypatch.setattr(write_starter, "WRITES_IN_FLIGHT_MAX", 2)
    region = Region(A1)

    async def error_of_create():
        region.begin()
        try:
            _, failed, _ = await region.create(1, sloppy=True)
        except StoreError as error:
            failed = error
        assert getattr(failed, "required", 1) == 1
        return failed and type(failed)

    here = region.nodes[A1].replica
    here.disk_low = True
    assert await error_of_create() is DiskLow
    here.disk_low = False
    region.coordinator.admission.may_coordinate = False
    assert await error_of_create() is NotActiveMember
    region.coordinator.admission.may_coordinate = True
    node_state_of(here).region_states.merge({node_state_of(here).region_states.own_region: 1})
    assert await error_of_create() is Unavailable
    node_state_of(here).region_states.merge({node_state_of(here).region_states.own_region: 2})

    region.begin(a2=Fate.HANGS)
    assert (await region.create(1, sloppy=True))[1] is None
    assert await error_of_create() is None, "one is under way"
    await asyncio.sleep(0.1)
    region.begin(a2=Fate.HANGS)
    assert (await region.create(1, sloppy=True))[1] is None
    assert await error_of_create() is Overloaded
    await region.settled()
    assert await error_of_create() is None
    here._engine.is_overloaded = lambda: True
    _, failed, took_s = await region.create(3, sloppy=False)
    assert (failed is None, took_s < SOON_S) == (False, True), "its disk does not keep up"


@virtually
async def test_new_ids_are_spread_over_all_local_partitions():
    """This must hold for many partitions too. A node without partitions chooses none."""
    region = Region(A1)
    numbers = iter(range(1 << 16))
    region.coordinator._entropy = SimpleNamespace(
        random_bytes=lambda count: next(numbers).to_bytes(2, "big")[-count:]
    )
    region.placement.readable_partitions = tuple(range(5, 1005))
    assert {region.coordinator.partition_for_new_id() for _ in range(1000)} == {*range(5, 1005)}
    region.placement.readable_partitions = ()
    assert region.coordinator.partition_for_new_id() is None


@virtually
async def test_delete_batch_is_split_when_its_replicas_change():
    region = Region(A3)
    write_plan = region.placement.write_plan
    region.placement.write_plan = lambda _, sloppy: write_plan(0, sloppy=sloppy)
    ids = [region.id[:14] + bytes([128 * (number % 2), number]) for number in range(4)]
    options, results = WriteOptions(1, sloppy=False), []
    for one in ids:
        start(region.store_tombstone(one, GONE, options, region._deadline_s), results.append)
    region.placement.write_plan = write_plan
    await region.settled()
    assert [type(result) for result in results] == [WriteResult] * 4
    for number, region.id in enumerate(ids):
        assert region.having(GONE) == {*PARTITIONS[number % 2]}


@pytest.mark.parametrize("here", NODES)
@virtually
async def test_node_reads_locally_only_if_it_owns_the_partition_and_holds_its_lease(here):
    """The native core makes this check before it serves a read."""
    region = Region(here)
    replica = region.nodes[here].replica
    for sure in (True, False):
        for partition, owners in enumerate(PARTITIONS):
            assert region.coordinator.can_read_locally(partition) == (here in owners and sure)
        replica.states.leased_until_s[:] = [-inf] * len(PARTITIONS)


@pytest.mark.parametrize("here", [None, LIVE])
@pytest.mark.parametrize("there", [None, LIVE])
@pytest.mark.parametrize("regions_that_may_have_created", [[], ["b"]])
@pytest.mark.parametrize("seen", [None, VersionSeenByClient(5, b"ccc")])
@pytest.mark.parametrize("regions", [[], ["b"]])
@virtually
async def test_read_queries_other_regions_if_the_document_may_not_have_arrived_yet(
    here, there, regions_that_may_have_created, seen, regions
):
    """No region is queried if all others were declared gone."""
    region = Region(A4)
    await region.hold(here, here, here)
    asked = []
    answer = ReadResult(there, 2, 2, 3)

    async def read(*request):
        asked.append(request)
        return answer if there is not None else None

    async def read_for_session(*request):
        asked.append(request)
        return answer

    async def read_each(*_):
        return ReadResult(here, 4, 4, 6)

    region.coordinator.other_regions = SimpleNamespace(
        other_voting_regions=regions,
        regions_that_may_have_document=lambda _: regions_that_may_have_created if regions else [],
        read=read,
        read_for_session=read_for_session,
    )
    region.coordinator.each_region = SimpleNamespace(read=read_each)
    found, _, _ = await region.read(
        2, sloppy=False, version_seen_by_client=seen, quorum_in_each_region=True
    )
    assert found.record == (there if seen and not here and regions else here)
    asked.clear()
    found, _, _ = await region.read(2, sloppy=False, version_seen_by_client=seen)
    if seen is not None and regions:
        assert found is answer
        assert [request[0] for request in asked] == [region.id]
    elif here is None and regions_that_may_have_created and regions:
        assert found.record == there
        assert [request[:3] for request in asked] == [(["b"], region.id, ReadOptions(2, False))]
    else:
        assert (found.record, asked) == (here, [])


@pytest.mark.parametrize(
    ("here", "options", "partitions", "sizes"),
    [
        (A3, WriteOptions(2, sloppy=True), None, [2]),
        (A3, WriteOptions(1, sloppy=True, has_idempotency_key=True), (0, 0), [2]),
        (A3, WriteOptions(1, sloppy=True, has_idempotency_key=True), (0, 1), [1, 1]),
        (A3, WriteOptions(2, sloppy=True, has_idempotency_key=True), (0, 0), [2]),
        (A4, WriteOptions(2, sloppy=True), (0, 0), [2]),
        (A4, WriteOptions(2, sloppy=True, has_idempotency_key=True), (0, 0), [2]),
        (A3, WriteOptions(2, sloppy=False, quorum_in_each_region=True), None, [1, 1]),
    ],
)
@virtually
async def test_writes_share_a_batch_only_if_their_replicas_and_options_allow_it(
    here, options, partitions, sizes
):
    region, written = Region(here), []
    ids = [partitions and bytes(14) + bytes([128 * partitions[at], at]) for at in range(2)]

    async def write(items, *_):
        written.append(len(items))
        return items

    batch, until_s = region.coordinator.batch, region._deadline_s
    begins = [
        partial(batch, write, *item, 1, options, until_s) for item in zip("ab", ids, strict=True)
    ]
    assert await run_concurrently(map(await_callback_result, begins)) == ["a", "b"]
    assert written == sizes


@virtually
async def test_slow_replica_delays_only_its_own_documents_in_a_batch():
    region = Region(A3)
    region.begin(a5=Fate.HANGS)
    options, started_s = WriteOptions(2, sloppy=False), region.clock.monotonic_s()

    async def delete(partition):
        document_id = region.id[:14] + bytes([128 * partition, 0])
        await region.store_tombstone(document_id, GONE, options, region._deadline_s)
        return region.clock.monotonic_s() - started_s < SOON_S

    assert await run_concurrently(map(delete, (0, 1))) == [True, False]
