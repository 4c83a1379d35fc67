"""Frames, pages and batches are limited in bytes, so records of 1 MB fit through each of them."""

import asyncio
from random import Random

import pytest

from kvnode.errors import StoreError
from kvnode.model.codec import RECORD_BYTES_MAX, decode, encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.replica import MERGE_BYTES_PER_COMMIT_MAX
from kvnode.rpc import connection, dispatch
from kvnode.rpc.batches import RECORDS_MAX, parse_record_pairs, unpack_batch
from kvnode.rpc.dispatch import RequestTasks
from kvnode.rpc.frames import FRAME_BYTES_MAX, FrameDecoder, encode_frame
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import DONE
from kvnode.runtime.ports import SCAN_PAGE_BYTES
from kvnode.services.repair import exchange
from kvnode.storage.keys import HINT_PREFIX, scan_prefix_skipping_corruption
from tests.support import handoff, repair_exchange, scrubbing, shipping
from tests.support.large_records import CONTENT, ids, large
from tests.support.owners import LoopClock, Owner, virtually
from tests.support.peers import pair
from tests.support.wire import raw_response

LATER_MS = 10**9
#: The size limit of one page of a scan.
PAGE_BYTES_MAX = SCAN_PAGE_BYTES + RECORD_BYTES_MAX


def watch_scans(replica):
    """Return a list that gets the size of each page that the replica's engine reads."""
    engine, sizes = replica._engine, []
    salvage = engine.scan_skipping_corruption

    def watched(*arguments):
        found = salvage(*arguments)
        sizes.append(sum(len(value) for _, value in found.key_value_pairs))
        return found

    engine.scan_skipping_corruption = watched
    return sizes


@pytest.fixture
async def peers():
    dialler, acceptor = await pair()
    yield dialler, acceptor
    await dialler.transport.close()
    await acceptor.transport.close()


async def test_oversized_request_fails_without_affecting_others(peers):
    dialler, _ = peers
    asked = [dialler.ask("a2", one) for one in (b"before", [bytes(FRAME_BYTES_MAX)], b"after")]
    assert await asked[1].lost() == ("too-large", False)
    assert [await asked[0].outcome(), await asked[2].outcome()] == [[b"before"], [b"after"]]


async def test_oversized_reply_fails_its_request_but_keeps_the_connection_open(peers):
    dialler, acceptor = peers
    acceptor.answer = lambda link, message: link.reply(
        message[1], raw_response([bytes(message[3])]), 0
    )
    assert await dialler.ask("a2", FRAME_BYTES_MAX).lost() == ("unreachable", True)
    assert await dialler.ask("a2", 1).outcome() == [bytes(1)]


async def test_large_replies_are_dropped_while_the_send_buffer_is_full(peers, monkeypatch):
    monkeypatch.setattr(connection, "UNSENT_REPLY_BYTES_MAX", -1)
    dialler, _ = peers
    assert await dialler.ask("a2", CONTENT).lost() == ("unreachable", True)
    assert await dialler.ask("a2", b"small").outcome() == [b"small"]


@pytest.mark.parametrize("seed", range(20))
def test_frames_are_decoded_however_the_stream_is_split(seed):
    random, decoder, found = Random(seed), FrameDecoder(FRAME_BYTES_MAX), []
    frames = [[[Op.MERGE, bytes(random.choice([0, 5, 300]))]] for _ in range(8)]
    stream = b"".join(map(encode_frame, frames))
    while stream:
        size = random.choice([1, 7, 100, 700])
        decoder.feed(stream[:size])
        stream = stream[size:]
        found += iter(decoder.next_frame, None)
    assert (found, decoder.has_partial_frame) == (frames, False)


async def test_total_size_of_requests_in_flight_is_limited():
    class Answers(list):
        def reply(self, request_id, *_):
            self.append(request_id)

        def reply_with_error(self, _, code, __):
            self.append(code)

    async def operation():
        return DONE, 0

    requests, answers = RequestTasks(), Answers()
    for request_id in (1, 2):
        requests.start(answers, request_id, operation(), dispatch.IN_FLIGHT_BYTES_MAX)
    for _ in range(3):
        await asyncio.sleep(0)
    requests.start(answers, 3, operation(), dispatch.IN_FLIGHT_BYTES_MAX)
    await asyncio.sleep(0)
    assert answers == ["overloaded", 1, 3]


@virtually
async def test_batch_delete_of_large_documents_is_split_into_several_commits():
    """The deletes come from a repairing peer, so the response would also list every document."""
    owner, commits = Owner(LoopClock(), 1), []
    for document_id in ids(12):
        owner.join(document_id, large())
    await owner.replica.disk.wait_until_durable()
    apply = owner.disk.apply

    def measured(changes, stored):
        commits.append(sum(len(value or b"") for value in changes.values()))
        apply(changes, stored)

    owner.disk.apply = measured
    tombstone, done = Tombstone(2, LATER_MS), asyncio.get_running_loop().create_future()
    deletes = [(one, encode(one, Record(tombstone=tombstone))) for one in ids(12)]
    owner.replica.merge_all(deletes, done.set_result, sender_purged=0)
    held = await done
    assert not any(isinstance(one, StoreError) for one in held.values())
    assert sum(map(len, held.values())) < FRAME_BYTES_MAX
    assert {decode(ids(12)[at], one).tombstone for at, one in held.items()} == {tombstone}
    assert {owner.stored(one).tombstone for one in ids(12)} == {tombstone}
    assert max(commits) <= MERGE_BYTES_PER_COMMIT_MAX + RECORD_BYTES_MAX


@pytest.mark.parametrize("expires_at_ms", [0, LATER_MS])
@virtually
async def test_repair_reads_and_sends_large_records_in_small_batches(expires_at_ms, monkeypatch):
    """All are in one leaf or bucket. Some are only local, some on both sides, some only remote."""
    record, batches = large(expires_at_ms), []
    sides = [(record, None)] * 7 + [(record, record)] * 2 + [(None, record)] * 14
    two = repair_exchange.Two(dict(zip(ids(len(sides)), sides, strict=True)))
    scans = watch_scans(two.here.replica), watch_scans(two.there.replica)
    for name in ("_push_records", "_pull_records"):

        def counted(self, batch, *, send=getattr(exchange.RepairSession, name), **named):  # noqa: B008
            batches.append(len(batch))
            return send(self, batch, **named)

        monkeypatch.setattr(exchange.RepairSession, name, counted)
    found = await two.compare()
    assert (two.wrong(), found.repaired_partitions) == ([], [0, 1])
    assert (found.stats.pushed, found.stats.pulled) == (7, 14)
    assert sorted(batches)[-2] <= 3, "only the first fetches are made without knowing the size"
    assert max(max(sizes) for sizes in scans) <= PAGE_BYTES_MAX


@virtually
async def test_large_hints_are_read_in_pages_and_all_delivered(monkeypatch):
    monkeypatch.setattr(handoff, "MISSED", large())
    region, target = handoff.Region(), handoff.A2
    missed, scans = await region.miss(target, 8), watch_scans(region.replica)
    assert region.book.ids_in_partition(target, 0, b"", 100) == missed
    assert len([*scan_prefix_skipping_corruption(region.replica._engine, HINT_PREFIX)]) == len(
        missed
    )
    await region.run(0.05)
    assert region.having(target, missed) == len(missed)
    assert max(scans) <= PAGE_BYTES_MAX


@virtually
async def test_each_shipped_batch_fits_in_a_frame():
    regions, shipped = shipping.Regions(batch_bytes_max=512 * 1024), []
    medium = Record(Create(CONTENT[:400_000], 1, 0, b"c" * 32))
    for document_id, record in zip(ids(8), [medium, large()] * 4, strict=True):
        regions.outbox.append(document_id, encode(document_id, record))
    await regions.replica.disk.wait_until_durable()
    scans = watch_scans(regions.replica)
    for batch in regions.shipping._build_batches():
        codec, packed = regions.shipping._batch_packer.pack(batch.records)
        assert encode_frame([[Op.SHIP, 1, 5000, codec, packed]])
        shipped += [one for one, _ in parse_record_pairs(unpack_batch(codec, packed), RECORDS_MAX)]
    assert shipped == ids(8)
    assert max(scans) <= PAGE_BYTES_MAX


@virtually
async def test_scrub_checks_a_bucket_of_large_records_in_several_steps(monkeypatch):
    monkeypatch.setattr(scrubbing, "COUNTS", [0] * len(scrubbing.TAILS))
    disks = scrubbing.Disks()
    records = disks.here.replica.records
    for document_id in ids(7):
        disks.here.join(document_id, large(LATER_MS))
    (bucket,) = records.forest.all_buckets()
    right = records.forest.digest_of_bucket(bucket)
    records.forest.xor_into_bucket_digest(bucket, 1)
    await disks.here.replica.disk.wait_until_durable()
    units, durable, run_once = [], records.get_durable, disks.scrub.run_once
    records.get_durable = lambda one: units[-1].append(one) or durable(one)
    disks.scrub.run_once = lambda: units.append([]) or run_once()
    await disks.one_pass()
    assert (records.forest.digest_of_bucket(bucket), disks.logged) == (right, ["bucket.corrected"])
    assert max(map(len, units)) == 3
