"""An intact record of a later release is never replaced or dropped, and blocks nothing."""

import crc32c
import pytest

from kvnode.errors import UnsupportedFormat
from kvnode.model.codec import NEWEST_RECORD_VERSION, LifetimeFamily, encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.rpc.response_types import FetchResult
from kvnode.services.layout import transfer
from kvnode.services.service import RunOutcome
from kvnode.storage.keys import hint_key, record_key
from kvnode.topology.ids import DocumentId
from tests.support import handoff, repair_exchange, scrubbing, shipping, transfers
from tests.support.owners import LoopClock, Owner, virtually

ID = DocumentId(bytes(16))
LIVE = Record(Create(b"secret", 1, 0, b"c" * 32))
DELETED = Record(LIVE.create, Tombstone(2, 10**9))


def later(document_id, record=DELETED):
    body = bytes([NEWEST_RECORD_VERSION + 1]) + encode(document_id, record)[5:]
    return crc32c.crc32c(body, crc32c.crc32c(document_id)).to_bytes(4, "big") + body


async def plant(owner, document_id):
    """Replace a stored record by one of a later release. Returns a check that it is still there."""
    await owner.replica.disk.wait_until_durable()
    owner.disk.apply({record_key(document_id): later(document_id)})
    return lambda: owner.disk.values.get(record_key(document_id)) == later(document_id)


@virtually
async def test_replica_does_not_merge_serve_or_remove_an_unsupported_record():
    owner = Owner(LoopClock(), 1)
    replica = owner.replica
    owner.join(ID, DELETED)
    is_kept = await plant(owner, ID)
    with pytest.raises(UnsupportedFormat):
        replica.merge_verified(ID, encode(ID, LIVE), vouched=True)
    assert replica.fetch(ID, None) == (FetchResult.UNKNOWN, None)
    (bucket,) = replica.records.forest.all_buckets()
    assert not replica.remove_if_expired_or_purged(ID, bucket, expiring=1 << 40, deleted=1 << 40)
    replica.records.remove_transferred_records([ID])
    await replica.disk.wait_until_durable()
    assert replica.records.expiry_entries_in_bucket(bucket, b"", 9) == [], (
        "or the sweep would never get past it"
    )
    await replica.rebuild_merkle_trees()
    assert is_kept()


@virtually
async def test_scrub_reports_an_unsupported_record_and_leaves_it_unchanged(monkeypatch):
    monkeypatch.setattr(scrubbing, "COUNTS", [1] * len(scrubbing.TAILS))
    disks = scrubbing.Disks()
    are_kept = [await plant(disks.here, disks.ids[family][0]) for family in LifetimeFamily]
    await disks.one_pass()
    assert all(is_kept() for is_kept in are_kept)
    assert disks.logged == ["record.unsupported"] * len(LifetimeFamily)


@pytest.mark.parametrize("side", ["here", "there"])
@virtually
async def test_anti_entropy_skips_an_unsupported_record(side):
    other = DocumentId(b"\x01" + bytes(15))
    records = (DELETED, LIVE) if side == "here" else (LIVE, DELETED)
    two = repair_exchange.Two({ID: records, other: (LIVE, None)})
    is_kept = await plant(getattr(two, side), ID)
    assert (await two.compare()).repaired_partitions == [0, 1]
    assert is_kept()
    assert two.there.stored(other) == LIVE


@virtually
async def test_unsupported_hint_is_kept_and_the_others_are_delivered():
    region, target = handoff.Region(), handoff.A2
    assert region.book.store_hint(target, ID, later(ID), lambda _: None)
    missed = await region.miss(target, 3)
    assert not region.book.store_hint(target, ID, encode(ID, LIVE), lambda _: None)
    await region.run(5.0)
    assert region.having(target, missed) == len(missed)
    assert region.nodes[handoff.A1].disk.values[hint_key(target, ID)].endswith(later(ID))


@virtually
async def test_unsupported_outbox_record_is_quarantined_and_the_others_are_shipped():
    regions, other = shipping.Regions(), DocumentId(b"\x01" + bytes(15))
    regions.shipping._log.warning = regions.shipping._log.info
    regions.outbox.append(ID, later(ID))
    regions.outbox.append(other, encode(other, LIVE))
    await regions.replica.disk.wait_until_durable()
    (batch,) = regions.shipping._build_batches()
    await regions.replica.disk.wait_until_durable()
    assert [one for one, _ in batch.records] == [other]
    assert [copy.encoded_record for copy in regions.replica.quarantine.copies(b"", 9)] == [
        later(ID)
    ]
    assert regions.outbox.pending_repairs("b")


@virtually
async def test_handover_skips_an_unsupported_record(monkeypatch):
    monkeypatch.setattr(transfer, "_HANDOVER_RECORDS_PER_RUN", 1)
    leaver, partition = transfers.Leaver(), transfers.LOST[0]
    leaver.transfer._log.warning = leaver.transfer._log.info
    ids = [leaver.put(partition, number) for number in range(3)]
    is_kept = await plant(leaver.owner, ids[0])
    works = [await leaver.transfer._hand_over_batch(partition) for _ in range(4)]
    assert works[-1] is RunOutcome.FINISHED
    assert is_kept()
    assert leaver.left(ids) == ids[:1]
