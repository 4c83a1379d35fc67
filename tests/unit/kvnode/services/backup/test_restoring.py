"""A replica accepts a batch from a backup, replicates it, and counts the outcomes."""

import asyncio
from functools import partial

import pytest

from kvnode.errors import MalformedAdminRequest
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.replica.lifecycle import PurgeState
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import MergeDiscrepancy, MergeResponse
from kvnode.services.backup import restoring
from kvnode.services.backup.lines import record_to_line
from kvnode.services.backup.restoring import Restorer
from kvnode.storage import commit
from kvnode.storage.keys import RECORD_PREFIX, record_key
from kvnode.topology.ids import NodeId, format_document_id, id_from_idempotency_key
from kvnode.topology.settings import HttpSettings
from kvnode.views.backup import (
    RECORDS_PER_RESTORE_BATCH_MAX,
    BackupLine,
    RestoreBatch,
    RestoreResult,
)
from tests.support.context import context_of
from tests.support.owners import Fate, LoopClock, Owner, Wire, virtually
from tests.support.replicas import node_state_of
from tests.support.rings import rings_with

NODES = A1, A2, A3, B1, B2 = [NodeId(name) for name in ("a1", "a2", "a3", "b1", "b2")]
DOCUMENT = bytes(16)
KEY_ID = id_from_idempotency_key(bytes(16), "", "key")
#: Before and after the time at which these tests run.
EARLY_MS, LATER_MS = 1_000, 10**9
ALIVE = Record(Create(b"text", EARLY_MS, 0, bytes(32)))
#: A different create with the same key.
TWIN = Record(Create(b"other", EARLY_MS - 1, 0, b"c" * 32))
GONE = Record(None, Tombstone(EARLY_MS + 1, LATER_MS))
GONE_LATER = Record(None, Tombstone(EARLY_MS + 2, LATER_MS + 1))
#: A tombstone whose retention period is over.
FORGOTTEN = Record(None, Tombstone(EARLY_MS + 1, EARLY_MS + 2))
EXPIRED = Record(Create(b"text", EARLY_MS, EARLY_MS + 1, bytes(32)))
#: The key's next document.
NEXT = Record(Create(b"next", EARLY_MS + 60_000, 0, b"n" * 32))
#: The longest duration of a request.
REQUEST_MS = 2_000


class Cluster:
    """Three replicas in region a and two in region b. The first one receives the batches."""

    def __init__(self):
        clock = LoopClock()
        self.owners = {node: Owner(clock, 1, regions=("a", "b")) for node in NODES}
        self.wire = Wire(self.owners)
        self.replica = self.owners[A1].replica
        self.restoring = Restorer(
            context_of(
                A1,
                replica=self.replica,
                rings=rings_with({"a": [(A1, A2, A3)], "b": [(B1, B2)]}),
                merge_batcher=self.wire.merges(),
                http=HttpSettings(request_timeout_ms=REQUEST_MS),
                clock=clock,
            )
        )

    async def take(self, *documents, complete_to_ms=0, first_id=DOCUMENT):
        records = [
            (number.to_bytes(16, "big"), encode(number.to_bytes(16, "big"), record))
            for number, record in enumerate(documents, int.from_bytes(first_id))
        ]
        lines = [record_to_line(*one) for one in records]
        found = await self.restoring.restore_batch(RestoreBatch(lines, complete_to_ms))
        assert self.replica._engine.is_all_durable() or not self.wire.sent, (
            "what it has is on its disk"
        )
        return found


@pytest.mark.parametrize(
    ("brought", "here", "there", "outcome"),
    [
        (ALIVE, None, None, "restored"),
        (ALIVE, None, TWIN, "superseded"),
        (ALIVE, None, GONE, "still_deleted"),
        (ALIVE, ALIVE, None, "already_present"),
        (ALIVE, TWIN, None, "superseded"),
        (ALIVE, ALIVE, TWIN, "superseded"),
        (TWIN, ALIVE, None, "restored"),
        (EXPIRED, None, None, "expired"),
        (ALIVE, ALIVE, GONE, "still_deleted"),
        (ALIVE, GONE, None, "still_deleted"),
        (GONE, None, ALIVE, "deletions"),
        (GONE, ALIVE, GONE_LATER, "deletions"),
    ],
)
@virtually
async def test_restore_reports_an_outcome_per_document_and_replicas_converge(
    brought, here, there, outcome
):
    cluster = Cluster()
    for node, record in ((A1, here), (A3, there)):
        if record is not None:
            cluster.owners[node].join(DOCUMENT, record)
    assert await cluster.take(brought) == RestoreResult(**{outcome: 1})
    expected = brought
    for record in (here, there):
        expected = merge(expected, record) if record is not None else expected
    assert cluster.owners[A1].stored(DOCUMENT) == expected
    assert cluster.owners[A3].stored(DOCUMENT) == expected


@pytest.mark.parametrize(
    ("down", "region"), [([A2], ""), ([A2, A3], "a"), ([B1], "b"), ([B1, A2], "b")]
)
@virtually
async def test_restore_needs_a_majority_in_each_region(down, region):
    """A replica that missed it gets a pending repair, and the operator is told why to resend."""
    cluster = Cluster()
    cluster.wire.fates.update(dict.fromkeys(down, Fate.GONE))
    found = await cluster.take(ALIVE, GONE)
    if region:
        why = f"too few replicas in region {region} stored them ({down[0]}: it is gone)"
        assert found == RestoreResult(failed=2, reason=why)
    else:
        assert found == RestoreResult(restored=1, deletions=1)
    assert {one.target_node for one in cluster.replica.hints.pending_repairs()} == {*down}
    assert [cluster.wire.sent.count((node, Op.MERGE)) for node in down] == [1] * len(down)


@pytest.mark.parametrize("after_s", [0.0, 1.0])
@virtually
async def test_restore_does_not_wait_for_a_region_declared_gone(after_s):
    """This holds even if that happens during a request to one of its replicas."""
    cluster = Cluster()
    cluster.wire.fates[B1] = Fate.HANGS
    give_up = partial(node_state_of(cluster.replica).region_states.merge, {"b": 1})
    if after_s:
        asyncio.get_running_loop().call_later(after_s, give_up)
    else:
        give_up()
    assert await cluster.take(ALIVE) == RestoreResult(restored=1)
    assert ((B1, Op.MERGE) in cluster.wire.sent) == bool(after_s)


@virtually
async def test_node_that_is_fenced_or_low_on_disk_space_accepts_no_restored_documents():
    """It may have lost deletes, so the documents must go to another replica."""
    cluster = Cluster()
    cluster.replica.states.set_fenced(0, True)
    why = "a1 is not a replica of these documents, or is still joining or fenced"
    assert await cluster.take(ALIVE, GONE) == RestoreResult(failed=2, reason=why)
    cluster.replica.states.may_read = [True, False].__getitem__
    assert cluster.restoring._unavailable_reason({0, 1}) == why, "it must be sure of all"
    cluster.replica.disk_low = True  # other nodes would send it the same documents
    full = RestoreResult(failed=1, reason="a1 is low on disk", is_disk_full=True)
    assert await cluster.take(ALIVE) == full
    assert cluster.wire.sent == []


@pytest.mark.parametrize(
    ("trusted_again_s", "why"),
    [(0.0005, "could not store every"), (9.0, "is not a replica of these documents")],
)
@virtually
async def test_document_is_not_counted_as_restored_if_the_replica_becomes_fenced(
    trusted_again_s, why
):
    cluster = Cluster()
    cluster.owners[A1].join(DOCUMENT, ALIVE)
    fence = partial(cluster.replica.states.set_fenced, 0)
    cluster.replica.require_write_capacity = lambda: fence(True)
    asyncio.get_running_loop().call_later(trusted_again_s, fence, False)
    found = await cluster.take(ALIVE, ALIVE)
    assert (found.restored, found.failed, why in found.reason) == (1, 1, True)


@virtually
async def test_retries_to_an_overloaded_replica_stop_at_the_deadline():
    """The restore command resends the documents, and cannot wait forever."""
    cluster = Cluster()
    for node in (A2, A3):
        cluster.owners[node].replica._engine.is_overloaded = lambda: True
    async with asyncio.timeout(2 * restoring.DELIVERY_TIMEOUT_S):
        found = await cluster.take(ALIVE)
    assert found.failed == 1
    assert "the disk cannot keep up" in found.reason
    tries = cluster.wire.sent.count((A2, Op.MERGE))
    assert tries == pytest.approx(restoring.DELIVERY_TIMEOUT_S / restoring._RETRY_DELAY_S, rel=0.1)


@pytest.mark.parametrize(
    ("brought", "here", "spare_ms", "outcome"),
    [
        (ALIVE, None, 0, "skipped_as_possibly_deleted"),
        (ALIVE, None, 1, "restored"),
        (ALIVE, ALIVE, 0, "already_present"),
        (FORGOTTEN, None, 1, "expired"),
    ],
)
@virtually
async def test_restore_skips_a_document_that_may_have_been_deleted_and_purged_since_the_backup(
    brought, here, spare_ms, outcome
):
    """The delete may have been in flight during the backup, and dated by a clock that is ahead."""
    cluster = Cluster()
    if here is not None:
        cluster.owners[A1].join(DOCUMENT, here)
    for owner in cluster.owners.values():
        owner.replica.states.set_purge_state(
            0, PurgeState(1, 1, newest_purged_deletion_ms=EARLY_MS)
        )
    sure_ms = EARLY_MS + cluster.replica.lifecycle.clock_skew_max_ms + REQUEST_MS
    found = await cluster.take(brought, complete_to_ms=sure_ms + spare_ms)
    assert found == RestoreResult(**{outcome: 1})
    expected = brought if outcome in {"restored", "already_present"} else None
    assert [owner.stored(DOCUMENT) for owner in cluster.owners.values()] == [expected] * len(NODES)
    assert cluster.replica.quarantine.state_of(DOCUMENT) is None


@pytest.mark.slow
@pytest.mark.parametrize("is_purged", [True, False])
@pytest.mark.parametrize("here", [NEXT, merge(NEXT, GONE_LATER)], ids=["live", "deleted"])
@pytest.mark.parametrize("brought", [ALIVE, GONE, merge(ALIVE, GONE)], ids=["live", "bare", "both"])
@virtually
async def test_restore_never_changes_the_later_document_of_a_reused_key(brought, here, is_purged):
    """The key was free again after a purge, or because the cluster had lost the document."""
    cluster = Cluster()
    for owner in cluster.owners.values():
        owner.join(KEY_ID, here)
        if is_purged:
            owner.replica.states.set_purge_state(
                0, PurgeState(1, 1, newest_purged_deletion_ms=EARLY_MS)
            )
    assert await cluster.take(brought, first_id=KEY_ID) == RestoreResult(superseded=1)
    assert [owner.stored(KEY_ID) for owner in cluster.owners.values()] == [here] * len(NODES)


@virtually
async def test_restore_adds_no_purged_content_to_the_tombstone_of_a_later_document():
    """Otherwise ``stele recover`` would return the purged content."""
    cluster = Cluster()
    cluster.owners[A1].join(DOCUMENT, GONE_LATER)
    cluster.replica.states.set_purge_state(0, PurgeState(1, 1, newest_purged_deletion_ms=EARLY_MS))
    assert await cluster.take(ALIVE) == RestoreResult(still_deleted=1)
    assert cluster.owners[A1].stored(DOCUMENT) == GONE_LATER


@virtually
async def test_replicas_quarantine_a_restored_document_that_predates_their_last_purge():
    """The document is in their quarantine, so resending it would change nothing."""
    cluster = Cluster()
    for node in (A2, A3):
        cluster.owners[node].replica.states.set_purge_state(
            0, PurgeState(1, 1, newest_purged_deletion_ms=EARLY_MS)
        )
    assert await cluster.take(ALIVE) == RestoreResult(restored=1)
    for node in (A2, A3):
        assert cluster.owners[node].replica.quarantine.state_of(DOCUMENT) is not None


@virtually
async def test_restore_applies_backpressure_for_slow_disks(monkeypatch):
    """Few records wait in memory for any batch size, and a busy replica gets them later."""
    monkeypatch.setattr(commit, "PENDING_BYTES_MAX", 0)
    cluster, written = Cluster(), []
    for owner in cluster.owners.values():
        owner.commit_s = 0.1
    disk = cluster.owners[A1].disk
    apply = disk.apply

    def count(changes, stored):
        written.append(sum(key.startswith(RECORD_PREFIX) for key in changes))
        apply(changes, stored)

    disk.apply = count
    assert await cluster.take(*[ALIVE] * 200) == RestoreResult(restored=200)
    assert sum(written) == 200
    assert max(written) <= restoring._RECORDS_PER_EVENT_LOOP_TURN


@pytest.mark.parametrize("how", ["block", "bytes"])
@virtually
async def test_restore_replaces_a_record_that_is_corrupt_on_all_replicas(how):
    cluster, key = Cluster(), record_key(DOCUMENT)
    for owner in cluster.owners.values():
        owner.join(DOCUMENT, ALIVE)
        await owner.replica.disk.wait_until_durable()
        if how == "block":
            owner.disk.damaged.add(key)
        else:
            owner.disk.values[key] = owner.disk.values[key][:-1]
    assert await cluster.take(ALIVE) == RestoreResult(restored=1)
    assert [owner.stored(DOCUMENT) for owner in cluster.owners.values()] == [ALIVE] * len(NODES)


@virtually
async def test_restore_ignores_a_corrupt_record_in_the_response_of_a_replica():
    cluster = Cluster()
    cluster.owners[A2]._handlers[Op.MERGE] = lambda answers, *_: answers.reply(
        0, MergeResponse([MergeDiscrepancy(0, b"damaged")]), 0
    )
    assert await cluster.take(ALIVE) == RestoreResult(restored=1)
    assert cluster.owners[A1].stored(DOCUMENT) == ALIVE


@virtually
async def test_oversized_or_invalid_batch_is_rejected_entirely():
    cluster = Cluster()
    line = BackupLine(format_document_id(DOCUMENT), "text", EARLY_MS)
    for lines, why in (
        ([line] * (RECORDS_PER_RESTORE_BATCH_MAX + 1), "too many"),
        ([line, BackupLine("x")], "invalid document id"),
    ):
        with pytest.raises(MalformedAdminRequest, match=why):
            await cluster.restoring.restore_batch(RestoreBatch(lines))
    assert cluster.replica.records.count == 0
    # The batch is merged in pieces, so that client requests need not wait for all of it.
    merge_verified, loop, at_once = cluster.replica.merge_verified, asyncio.get_running_loop(), [0]

    def counted(*record, **how):
        at_once[-1] += 1
        if at_once[-1] == 1:
            loop.call_soon(at_once.append, 0)
        return merge_verified(*record, **how)

    cluster.replica.merge_verified = counted
    longest = RestoreBatch([line] * RECORDS_PER_RESTORE_BATCH_MAX)
    assert await cluster.restoring.restore_batch(longest) == RestoreResult(
        restored=1, already_present=RECORDS_PER_RESTORE_BATCH_MAX - 1
    )
    assert max(at_once) <= 2 * restoring._RECORDS_PER_EVENT_LOOP_TURN
    assert loop.time() < 1.0
