"""Writes reach another region in order and in batches, despite failures."""

import asyncio
import zlib
from itertools import pairwise
from random import Random

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.model.codec import HEADER_BYTES, encode
from kvnode.model.record import Record, Tombstone
from kvnode.rpc.batches import (
    CODEC_UNCOMPRESSED,
    CODEC_ZLIB,
    RECORDS_MAX,
    UNPACKED_BYTES_MAX,
    BatchPacker,
    parse_record_pairs,
    unpack_batch,
)
from kvnode.services.regions import shipping
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import record_key
from kvnode.topology.ids import DocumentId, partition_of
from tests.support.owners import virtually
from tests.support.shipping import B1, B2, PARTITIONS, Regions

pairs = st.lists(st.tuples(st.binary(min_size=16, max_size=16), st.binary(max_size=300)))


@given(st.lists(pairs, min_size=1, max_size=4))
def test_batches_round_trip_through_packing(batches):
    packer = BatchPacker()
    for batch in batches:
        assert parse_record_pairs(unpack_batch(*packer.pack(batch)), 1024) == batch


def test_only_compressible_batches_are_compressed():
    """After an incompressible batch, compression is skipped for a while and then tried again."""
    packer, noise = BatchPacker(), Random(1).randbytes(5000)
    texts = [(bytes(16), b"a text like all others " * 100)]

    assert packer.pack(texts)[0] == CODEC_ZLIB
    assert packer.pack([(bytes(16), noise)])[0] == CODEC_UNCOMPRESSED
    assert packer.pack(texts)[0] == CODEC_UNCOMPRESSED
    assert [packer.pack(texts)[0] for _ in range(80)][-1] == CODEC_ZLIB


@given(codec=st.integers(-1, 3) | st.none(), batch=st.binary(max_size=60) | st.none())
def test_malformed_batch_raises_only_value_or_type_error(codec, batch):
    try:
        parse_record_pairs(unpack_batch(codec, batch), 1024)
    except ValueError, TypeError:
        return


@pytest.mark.parametrize(
    "batch",
    [
        zlib.compress(msgpack.packb([b"\0" * (UNPACKED_BYTES_MAX + 1)])),
        zlib.compress(msgpack.packb([]))[:-1],
        zlib.compress(msgpack.packb({})),
        b"",
    ],
    ids=["a bomb", "truncated", "no list", "nothing"],
)
def test_rejects_oversized_or_truncated_compressed_batches(batch):
    """A few bytes must not expand to gigabytes, and half a batch must not pass as complete."""
    with pytest.raises(ValueError, match="batch"):
        unpack_batch(CODEC_ZLIB, batch)


def test_rejects_a_batch_with_too_many_records():
    """Each record needs an operation, and a node has a limited number of those."""
    with pytest.raises(TypeError, match="but the limit is"):
        parse_record_pairs([bytes(16), b""] * 3, 2)


@virtually
async def test_all_writes_arrive_in_order():
    regions = Regions(batch_bytes_max=1000)
    written = await regions.write(500) + await regions.write(100, here=False)
    works = [await regions.shipping.run_once()]
    while regions.outbox.backlog_count("b"):
        works.append(await regions.shipping.run_once())
    assert len(works) > 1
    assert works == [RunOutcome.BUSY] * (len(works) - 1) + [RunOutcome.IDLE]
    assert regions.arrived == written
    assert regions.shipping.shipped_count == len(written)
    assert len({*regions.asked}) > 1, "some are sent ahead of the answers"
    assert max(regions.sizes) < 20
    assert await regions.shipping.run_once() is RunOutcome.IDLE
    assert {node for node, _ in regions.asked} == {B1}


@virtually
async def test_shipping_prefers_the_record_in_the_outbox_entry_to_the_local_replicas_copy():
    """The local copy may be fenced, and may have missed a delete."""
    regions = Regions()
    ((document_id, _),) = await regions.write(1)
    deleted = encode(document_id, Record(tombstone=Tombstone(2, 9)))
    regions.outbox.append(document_id, deleted)
    await regions.replica.disk.wait_until_durable()
    await regions.shipping.run_once()
    assert regions.arrived[-1] == (document_id, deleted)


@virtually
async def test_a_batch_has_a_bounded_number_of_records():
    regions = Regions()
    written = await regions.write(RECORDS_MAX + 1)
    while regions.outbox.backlog_count("b"):
        await regions.shipping.run_once()
    assert regions.sizes == [RECORDS_MAX, 1]
    assert regions.arrived == written


@virtually
async def test_failed_batch_is_retried_on_the_next_node_without_gaps():
    """The delay grows with each failure, and is reset by a success."""
    regions, written = Regions(), []
    for failures in (7, 2):
        written += await regions.write(30)
        regions.told.clear()
        regions.asked.clear()
        regions.losing = failures
        while regions.outbox.backlog_count("b"):
            await regions.shipping.run_once()
            await asyncio.sleep(0.01)
        waits_s = [fields["wait_s"] for event, fields in regions.told if "postponed" in event]
        assert waits_s == [0.5, 1.0, 2.0, 4.0, 8.0, 10.0, 10.0][:failures]
        asked_s = [at_s for _, at_s in regions.asked]
        assert [b - a for a, b in pairwise(asked_s)] == pytest.approx(waits_s, abs=0.03)
        assert all(one != other for (one, _), (other, _) in pairwise(regions.asked))
    assert regions.arrived == written
    assert regions.traced == []


@virtually
async def test_shipping_service_sleeps_until_a_write_arrives():
    """It also sleeps if the region was declared gone, because no writes are queued for it."""
    regions = Regions()
    for gone in (False, True):
        if gone:
            await regions.write(1)
            regions.up.clear()
            regions.outbox.remove_region("b")
        asleep = [await regions.shipping.run_once() for _ in range(2)]
        await asyncio.sleep(100.0)
        assert not any(one.done() for one in asleep if isinstance(one, asyncio.Future))
        await regions.write(1)
        assert all(isinstance(one, asyncio.Future) and one.done() for one in asleep)
        await regions.shipping.run_once()
        await asyncio.sleep(2.0)
        await regions.shipping.run_once()


@virtually
async def test_nothing_is_sent_while_no_remote_node_is_reachable():
    regions = Regions()
    await regions.write(1)
    regions.up.clear()
    assert await regions.shipping.run_once() is RunOutcome.IDLE
    assert regions.asked == []
    regions.up.add(B2)
    await regions.shipping.run_once()
    assert [node for node, _ in regions.asked] == [B2]


@virtually
async def test_shipping_skips_missing_records_and_schedules_a_repair_for_corrupt_ones():
    regions = Regions()
    written = await regions.write(5)
    damaged, gone = written[1][0], written[3][0]
    regions.disk.values[record_key(damaged)] = b"damaged"
    regions.replica.records.remove_transferred_records([DocumentId(gone)])
    await regions.replica.disk.wait_until_durable()
    await regions.shipping.run_once()
    assert regions.arrived == [written[0], written[2], written[4]]
    assert regions.outbox.backlog_count("b") == 0
    owed = [debt.partition for debt in regions.outbox.pending_repairs("b")]
    assert owed == [partition_of(damaged, PARTITIONS)]


@virtually
async def test_trace_context_is_propagated_with_shipped_writes(monkeypatch):
    monkeypatch.setattr(shipping, "SPAN_CONTEXTS_PER_MESSAGE_MAX", 3)
    regions = Regions(batch_bytes_max=600)
    await regions.write(12)
    of = {number: bytes([number]) * 24 for number in (1, 3, 4, 5, 6, 12)}
    regions.contexts |= of
    regions.losing = 1
    await regions.shipping.run_once()
    await asyncio.sleep(1.0)
    assert "timeout" in {code for _, code in regions.ended}
    regions.ended.clear()
    regions.traced.clear()
    await regions.shipping.run_once()
    await asyncio.sleep(0.1)
    assert regions.outbox.backlog_count("b") == 0
    sent = b"".join(context for context, _ in regions.ended)
    assert b"".join(regions.traced) == b"".join(
        bytes(reversed(sent[first : first + 24])) for first in range(0, len(sent), 24)
    )
    assert {code for _, code in regions.ended} == {""}
    assert {(one["peer"], one["region"]) for one in regions.noted} == {(B1, "b"), (B2, "b")}
    assert max(map(len, regions.traced)) <= 3 * 24
    (_, fields) = regions.told[-1]
    assert fields["trace_ids"] == [context[:16].hex() for context in of.values()]


@virtually
async def test_shipping_is_logged_at_most_once_per_second():
    regions = Regions()
    works = []
    for count in (1, 2, 3, 0, 4):
        await regions.write(count)
        works.append(await regions.shipping.run_once())
        await asyncio.sleep(0.3)
    assert works[1:4] == [RunOutcome.IDLE] * 3, "it comes back to tell the rest"
    regions.outbox.read = None  # Nothing is left to be read.
    for _ in range(2):
        await asyncio.sleep(1.0)
        await regions.shipping.run_once()
    assert [fields["documents"] for _, fields in regions.told] == [1, 9]
    assert regions.shipping.shipped_count == 10
    assert regions.shipping.shipped_bytes == regions.sent_bytes
    assert "trace_ids" not in regions.told[0][1]


@virtually
async def test_each_shipping_step_sends_a_limited_number_of_batches(monkeypatch):
    """Batches are pipelined, and the last one may refer to records that no longer exist."""
    monkeypatch.setattr(shipping, "_BATCHES_PER_ROUND", 5)
    regions = Regions(batch_bytes_max=HEADER_BYTES + 1)
    written = await regions.write(12)
    began_s = regions.clock.monotonic_s()
    works = [await regions.shipping.run_once() for _ in range(3)]
    assert works == [RunOutcome.BUSY, RunOutcome.BUSY, RunOutcome.IDLE]
    assert regions.sizes == [1] * 12
    # Four batches are sent at once and take 10 ms together. The others follow.
    assert regions.clock.monotonic_s() - began_s == pytest.approx(0.05)
    (last, _), asked = (await regions.write(1))[0], len(regions.asked)
    regions.replica.records.remove_transferred_records([DocumentId(last)])
    await regions.replica.disk.wait_until_durable()
    await regions.shipping.run_once()
    assert (regions.outbox.backlog_count("b"), len(regions.asked)) == (0, asked)
    assert regions.arrived == written


async def test_ending_the_trace_spans_of_a_cancelled_batch_does_not_raise():
    """No caller is waiting for the response any more."""
    answer = asyncio.get_running_loop().create_future()
    answer.cancel()
    shipping._end_trace_spans([None], answer)
