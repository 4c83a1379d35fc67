"""One repair exchange makes two replicas equal, for any contents and any page size."""

from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from kvnode.model.codec import LifetimeFamily, encode, lifetime_of
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.lifecycle import PurgeState
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import (
    DifferingRoot,
    FetchResponse,
    FetchResult,
    MergeDiscrepancy,
    MergeResponse,
)
from kvnode.services.repair import exchange, tree_reader
from kvnode.services.repair.exchange import RepairAborted
from kvnode.storage.keys import TimeBucket, expiry_index_key
from kvnode.topology.ids import DocumentId, id_from_idempotency_key, partition_of
from tests.support.owners import virtually
from tests.support.repair_exchange import HERE, PARTITIONS, THERE, Two, join

#: A time that the clock of these tests never reaches.
LATER_MS = 10**9
#: A few leaves with several records each, at both ends of both partitions.
TAILS = [b"\x00\x00", b"\x00\x01", b"\x7f\xff", b"\x80\x00", b"\xff\xff"]

ID = DocumentId(bytes(16))
ALONE = Record(Create(b"", 1, 0, b"c" * 32, b"f" * 16))

Pair = tuple[Record | None, Record | None]


@pytest.fixture(params=[1, 2, 7, exchange.PAGE_ENTRIES])
def page(request, monkeypatch):
    monkeypatch.setattr(exchange, "PAGE_ENTRIES", request.param)
    monkeypatch.setattr(tree_reader, "PAGE_ENTRIES", request.param)
    return request.param


def drawn(random, count):
    documents = {}
    for number in range(count):
        expires_ms = random.choice([0, LATER_MS + number])
        body = Create(b"%d" % number, 10 + number, expires_ms, b"c" * 32, b"f" * 16)
        states = [None, Record(body), Record(body, Tombstone(20 + number, LATER_MS + number))]
        one, other = random.choice(states[1:]), random.choice(states)
        if random.random() < 0.5:
            one, other = other, one
        document_id = DocumentId(random.randbytes(14) + random.choice(TAILS))
        documents[document_id] = (one, other)
    return documents


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_one_exchange_makes_both_replicas_equal(seed, page):
    """No record is sent unnecessarily, and nothing is left for the next repair."""
    documents = drawn(Random(seed), 300)
    two = Two(documents)
    first = await two.compare()
    assert two.here.replica._engine.is_all_durable(), "what counts is on the disk"
    assert two.wrong() == []
    assert first.repaired_partitions == [0, 1]
    assert first.stats.compared_partition_count == PARTITIONS
    unlike = sum(one != other for one, other in documents.values())
    assert unlike <= first.stats.pushed + first.stats.pulled <= 2 * unlike
    two.wire.sent.clear()
    second = await two.compare()
    assert second.repaired_partitions == [0, 1]
    assert two.wire.sent == [(THERE, Op.COMPARE)], "one request says that all is equal"


async def test_exchange_stops_at_its_bandwidth_limit():
    two = Two(drawn(Random(1), 600))
    left = 1

    def allowance():
        nonlocal left
        left -= 1
        return left

    rounds = 0
    while two.wrong():
        left, rounds, before = 1, rounds + 1, len(two.wrong())
        found = await two.compare(allowance)
        assert len(two.wrong()) < before
        assert not {*found.repaired_partitions} & {*found.unfinished_partitions}
        assert {*found.repaired_partitions} | {*found.unfinished_partitions} == {0, 1}
        assert rounds < 20
    assert rounds > 2


async def test_live_documents_older_than_the_last_tombstone_purge_are_still_repaired():
    """Both nodes are replicas, so a record on either was not purged and is not a stale copy."""
    two = Two(drawn(Random(3), 200))
    for owner in (two.here, two.there):
        owner.replica.states.set_purge_state(1, PurgeState(1, 1, newest_purged_deletion_ms=10**7))
    found = await two.compare()
    assert (two.wrong(), found.repaired_partitions) == ([], [0, 1])
    assert not any(two.there.replica.quarantine.counts.values())


async def test_replica_learns_of_a_missed_tombstone_purge_from_the_first_repair_response():
    """No other message is needed. The replica had promised the purge, so it is not fenced."""
    two = Two({})
    two.there.replica.states.set_purge_state(0, PurgeState(5, 5, 99))
    two.here.replica.states.set_purge_state(0, PurgeState(0, 5, 0))
    found = await two.compare()
    assert two.here.replica.lifecycle.purge_state(0) == PurgeState(5, 5, 99)
    assert found.repaired_partitions == [0, 1]
    assert two.wire.sent == [(THERE, Op.COMPARE)]
    assert found._compare_merkle_root(DifferingRoot(0, 4, 99, 0, False)) == (0, False), (
        "both must be purged alike"
    )


async def test_former_replica_pushes_records_and_pulls_none():
    two = Two({ID: (ALONE, None), DocumentId(b"\x01" * 16): (None, ALONE)})
    two.here.replica.states.owns = lambda _: False
    found = await two.compare()
    assert (found.stats.pushed, found.repaired_partitions) == (1, [0, 1])


@pytest.mark.parametrize("mine", [True, False])
async def test_in_flight_requests_are_limited_in_number_and_bytes(mine, monkeypatch):
    monkeypatch.setattr(exchange, "_RECORDS_PER_BATCH", 4)
    monkeypatch.setattr(exchange, "_PREFETCHED_PAGES", 3)
    ids = [DocumentId(bytes(15) + bytes([number])) for number in range(10)]
    two = Two(dict.fromkeys(ids, (ALONE, None) if mine else (None, ALONE)))
    request, under_way, most = two.wire.request, Counter(), Counter()

    def counted(node, op, deadline_s, fields, size_bytes, on_outcome):
        def answered(outcome):
            under_way[op] -= 1
            on_outcome(outcome)

        under_way[op] += 1
        most[op] = max(most[op], under_way[op])
        request(node, op, deadline_s, fields, size_bytes, answered)

    two.wire.request = counted
    found = await two.compare(lambda: 0)
    assert (found.repaired_partitions, found.unfinished_partitions) == ([1], [0])
    assert two.wrong() == [one.hex() for one in ids[4:]]
    assert (most[Op.PAGE], most[Op.FETCH]) == (3, 0 if mine else 4)


@pytest.mark.parametrize("deleted_ms", [None, 3])
async def test_received_records_are_durable_when_the_exchange_completes(deleted_ms):
    """This covers both fetched records and those returned in response to a push."""
    mine, other = (Record(tombstone=Tombstone(ms, LATER_MS)) for ms in (2, deleted_ms or 2))
    two = Two({ID: (mine, other) if deleted_ms else (None, ALONE)})
    assert (await two.compare()).repaired_partitions == [0, 1]
    assert two.here.replica._engine.is_all_durable()
    assert two.wrong() == []


async def test_only_buckets_that_differ_are_listed():
    ending = Record(Create(b"", 1, LATER_MS, b"c" * 32, b"f" * 16))
    deleted = Record(tombstone=Tombstone(2, LATER_MS))
    two = Two({ID: (ending, None), bytes(15) + b"\x01": (deleted, deleted)})
    number = LATER_MS // two.here.replica.lifecycle.bucket_ms
    # An index row may be all that is left of a record.
    two.here.disk.apply(
        {expiry_index_key(TimeBucket(LifetimeFamily.EXPIRING, 0, number), ID): bytes(8)}
    )
    found = await two.compare()
    assert [op for _, op in two.wire.sent].count(Op.PAGE) == found.stats.pushed == 1
    with pytest.raises(ValueError, match="partition"):
        found._compare_merkle_root(DifferingRoot(-1, 9, 9, 0, False))


def store_expired(owner, document_id, generation=0):
    """Store a record that has expired by LATER_MS, and has yet to be swept."""
    create = Create(b"", 2, 3, b"c" * 32, b"f" * 16, generation=generation)
    encoded = encode(document_id, Record(create))
    owner.replica.records.put(document_id, encoded, lifetime_of(encoded), None)


@pytest.mark.parametrize("is_mine", [True, False])
@pytest.mark.parametrize("predecessor", [None, ALONE])
async def test_later_generations_are_the_only_expired_records_to_be_repaired(is_mine, predecessor):
    once, reused = (id_from_idempotency_key(bytes(16), "", key) for key in ("once", "reused"))
    two = Two({}, now_ms=LATER_MS)
    holder, other = (two.here, two.there) if is_mine else (two.there, two.here)
    if predecessor:
        other.join(reused, predecessor)
    for document_id, generation in ((ID, 0), (once, 0), (reused, 1)):
        store_expired(holder, document_id, generation)
    found = await two.compare()
    assert found.repaired_partitions == [0, 1]
    assert other.stored(reused).generation == 1
    if not predecessor:
        assert found.stats.pushed + found.stats.pulled == 1


async def test_expired_records_do_not_use_up_the_rate_limit_before_a_delete():
    deleted = Record(tombstone=Tombstone(2, 2 * LATER_MS))
    two = Two({ID: (None, deleted)}, now_ms=LATER_MS)
    for number in range(4 * exchange._RECORDS_PER_BATCH):
        store_expired(two.there, id_from_idempotency_key(bytes(16), "", str(number)))
    await two.compare(allowance=lambda: 0)
    assert two.wrong() == []


async def test_records_held_only_by_a_fenced_replica_are_quarantined():
    """They may have been purged. Records too new for that are kept, and served again later."""
    new = Record(Create(b"", 10**8, 0, b"c" * 32, b"f" * 16))
    late, later = DocumentId(bytes(16)), DocumentId(b"\x01" * 16)
    two = Two({late: (ALONE, None), later: (new, None)})
    await two.here.replica.disk.wait_until_durable()
    two.here.replica.states.set_purge_state(
        0, PurgeState(1, 1, newest_purged_deletion_ms=10**7, fenced=True)
    )
    two.there.replica.states.set_purge_state(0, PurgeState(1, 1, newest_purged_deletion_ms=10**7))
    found = await two.compare()
    assert (found.stats.quarantined, found.stats.pushed) == (1, 0)
    assert [two.here.stored(one) for one in (late, later)] == [None, new]
    assert two.here.replica.quarantine.state_of(late) == "asked"


@pytest.mark.parametrize("what", ["purge", "fence"])
async def test_concurrent_purge_or_fencing_aborts_the_repair(what):
    """A record that was requested earlier may belong to a purged document."""
    two = Two({DocumentId(bytes([number]) * 16): (None, ALONE) for number in range(3)})
    fetch, replica = two.there._handlers[Op.FETCH], two.here.replica

    def overtaken(*request):
        if what == "purge":
            replica.states.set_purge_state(0, PurgeState(9, 9, 99))
        fetch(*request)

    two.there._handlers[Op.FETCH] = overtaken
    if what == "fence":
        two.documents |= {DocumentId(bytes(15) + b"\x01"): (ALONE, None)}
        two.here.join(DocumentId(bytes(15) + b"\x01"), ALONE)
        page = two.there._handlers[Op.PAGE]
        two.there._handlers[Op.PAGE] = lambda *one: (replica.states.set_fenced(0, True), page(*one))
        with pytest.raises(RepairAborted, match="possibly outdated"):
            await two.compare()
        assert two.there.stored(bytes(15) + b"\x01") is None
        return
    found = await two.compare()
    assert (found.repaired_partitions, found.stats.pulled) == ([1], 0)


async def test_record_corrupted_in_transit_is_repaired_by_the_next_exchange():
    ids = [DocumentId(bytes([number]) * 16) for number in range(5)]
    mine = [DocumentId(bytes([number]) * 16) for number in (6, 7, 8)]
    deleted = Record(tombstone=Tombstone(2, LATER_MS))
    records = dict.fromkeys(ids, (None, ALONE)) | dict.fromkeys(mine, (ALONE, None))
    two = Two(records | {DocumentId(b"\x09" * 16): (deleted, deleted)})
    fetch, merge_all, spent = two.there._handlers[Op.FETCH], two.there._handlers[Op.MERGE], []

    def damaged(answer, request_id, _, fields):
        if fields[0] == ids[2]:
            answer.reply(request_id, FetchResponse(FetchResult.FOUND, b"damaged"), 0)
        else:
            fetch(answer, request_id, _, fields)

    def refuse_one(answer, request_id, *_):
        answer.reply(request_id, MergeResponse([MergeDiscrepancy(0, None, "busy", "not now")]), 0)

    two.there._handlers |= {Op.FETCH: damaged, Op.MERGE: refuse_one}
    found = await two.compare(spend=spent.append)
    assert (found.repaired_partitions, found.stats.pulled, found.stats.pushed) == ([1], 4, 2)
    assert sum(spent) == found.stats.size_bytes == 3683
    two.there._handlers |= {Op.FETCH: fetch, Op.MERGE: merge_all}
    for is_full in (True, False):
        two.here.replica._engine.is_overloaded = lambda is_full=is_full: is_full
        found = await two.compare()
        assert (found.repaired_partitions == [0, 1], found.stats.pulled) == (
            not is_full,
            not is_full,
        )


async def test_partition_is_not_marked_repaired_if_the_peer_stops_serving_it_meanwhile():
    two = Two({DocumentId(b"\xff" * 16): (None, ALONE)})
    two.there._handlers[Op.FETCH] = lambda answer, request_id, *_: answer.reply(
        request_id, FetchResponse(FetchResult.UNKNOWN, None), 0
    )
    assert (await two.compare()).repaired_partitions == [0]


@pytest.mark.parametrize("lost", [Op.MERGE, Op.FETCH])
async def test_partition_is_not_marked_repaired_if_a_message_was_lost(lost, monkeypatch):
    """Otherwise a rebuilding node would wrongly conclude that it has all records."""
    monkeypatch.setattr(exchange, "_RECORDS_PER_BATCH", 1)
    mine = {DocumentId(bytes(16)): (ALONE, None)}
    others = {DocumentId(b"\xff" * 16): (None, ALONE)}
    two = Two(mine | others)
    two.wire.losing.add(lost)
    found = await two.compare()
    assert found.repaired_partitions == ([1] if lost is Op.MERGE else [0])
    two.wire.losing.clear()
    again = await two.compare()
    assert again.repaired_partitions == [0, 1]
    moved = (found.stats.pushed + again.stats.pushed, found.stats.pulled)
    assert (moved[0], moved[1] + again.stats.pulled) == (1, 1)
    assert two.wrong() == []
    two.wire.losing.add(Op.COMPARE)
    with pytest.raises(RepairAborted, match="unreachable: it is gone"):
        await two.compare()


def with_another(random, answer):
    if isinstance(answer, list) and answer and random.random() < 0.9:
        at = random.randrange(len(answer))
        return [*answer[:at], with_another(random, answer[at]), *answer[at + 1 :]]
    return random.choice([None, -1, 1 << 48, 0.5, "text", b"", b"bytes", [], [0], [[0]]])


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("op", [Op.COMPARE, Op.BUCKETS, Op.TREE, Op.PAGE, Op.FETCH])
async def test_malformed_response_is_treated_as_a_lost_peer(op, seed):
    """Any other error would stop the node, and an invalid request would close the connection."""
    random, refused = Random(seed), []
    two = Two(drawn(random, 6))
    serve = two.there.serve

    def serve_oddly(asked, fields, on_outcome):
        def alter(answer):
            on_outcome(with_another(random, answer) if asked is op else answer)

        try:
            serve(asked, fields, alter)
        except (ValueError, TypeError) as error:
            refused.append(error)
            on_outcome(RpcFailure("unreachable", "protocol error", may_have_executed=True))

    two.there.serve = serve_oddly
    with suppress(RepairAborted):
        await two.compare()
    assert refused == []


@pytest.mark.parametrize("fenced", [HERE, THERE])
async def test_fenced_replica_receives_records_but_sends_none(fenced):
    """Its records may have been deleted everywhere else, so no peer trusts them."""
    documents = drawn(Random(2), 100)
    two = Two(documents)
    doubted = two.here if fenced is HERE else two.there
    sound = two.there if fenced is HERE else two.here
    for partition in range(PARTITIONS):
        doubted.replica.states.set_fenced(partition, True)
    found = await two.compare()
    number = 1 if fenced is HERE else 0
    for document_id, records in documents.items():
        known = records[number]
        assert sound.stored(document_id) == known
        if known is not None:
            assert doubted.stored(document_id) == join(*records)
    assert found.partitions_fenced_on_peer == ([] if fenced is HERE else [0, 1])
    assert found.repaired_partitions == ([0, 1] if fenced is HERE else [])
    for partition in range(PARTITIONS):
        sound.replica.states.set_fenced(partition, True)
    two.wire.sent.clear()
    await two.compare()
    assert two.wire.sent == [(THERE, Op.COMPARE)], "neither has anything to believe"


@pytest.mark.parametrize("is_fenced", [False, True])
def test_repair_pauses_for_clients_unless_it_rebuilds_the_partition(is_fenced):
    @virtually
    async def check():
        leaves = 200
        ids = [DocumentId(bytes(14) + leaf.to_bytes(2, "big")) for leaf in range(leaves)]
        two = Two(dict.fromkeys(ids, (None, ALONE)))
        two.here.replica.states.set_fenced(0, is_fenced)
        started_s = two.clock.monotonic_s()
        await two.compare()
        took_s = two.clock.monotonic_s() - started_s
        assert two.wrong() == []
        assert (took_s >= leaves / exchange._PAGES_PER_PAUSE * exchange._PAUSE_S) != is_fenced

    check()


@pytest.mark.parametrize("is_mine", [True, False])
async def test_rebuild_compares_a_generation_that_is_swept_meanwhile(is_mine):
    """Its tombstone is in a bucket that did not exist when the buckets were compared."""
    key = id_from_idempotency_key(bytes(16), "", "key")
    two = Two({}, now_ms=LATER_MS)
    holder, partition = two.here if is_mine else two.there, partition_of(key, PARTITIONS)
    store_expired(holder, key, generation=1)
    bucket = holder.replica.records.find_bucket_in_expiry_index
    two.there.replica.states.set_purge_state(partition, PurgeState(1, 1, 5))
    two.here.replica.states.set_purge_state(partition, PurgeState(1, 1, 5, fenced=True))
    request = two.wire.request

    def sweep_before_page(node, op, *rest):
        if op is Op.PAGE and not holder.stored(key).tombstone:
            assert holder.replica.remove_if_expired_or_purged(
                key, bucket(key), expiring=1, deleted=0
            )
        holder.replica.disk.call_when_durable(lambda: request(node, op, *rest))

    two.wire.request = sweep_before_page
    assert partition in (await two.compare()).repaired_partitions
    assert two.here.stored(key) == two.there.stored(key)
    assert (two.here.stored(key) is None) == is_mine
