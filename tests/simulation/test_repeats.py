"""Puts and takes that arrive twice, and the causes that tombstones report."""

import asyncio
from contextlib import suppress

import pytest
from msgspec.structs import replace

from docservice.operations.keys import KeyNotFound, object_quorums
from docservice.outcomes import ConditionFailed, DocumentDeleted, DocumentNotFound, TakeRepeated
from kvnode.coordinator import election
from kvnode.errors import IdempotencyKeyReused, WriteTimeout
from kvnode.model.endings import Cause
from kvnode.model.generations import propose_successor
from kvnode.model.record import Record
from kvnode.replica.orphan_traces import OrphanTraces
from kvnode.replica.reservations import TakeReservations
from kvnode.rpc.operations import Op
from kvnode.topology.settings import LifecycleSettings
from tests.simulation.clients import SimSession, id_of_key
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.conditions import USUAL
from tests.simulation.run import simulated
from tests.simulation.support.interception import intercept
from tests.simulation.support.takes import secret

_REUSING = replace(USUAL, reuses_deleted_keys=True)
_BUCKET_S = 10.0
_LIFECYCLE = LifecycleSettings(
    tombstone_retention_s=45.0, purge_bucket_s=_BUCKET_S, sweep_interval_s=1.0
)
_PUT, _TAKE = "nonce of the put", "nonce of the take"


def _put(cluster, via, content, nonce="", **how):
    quorums = object_quorums(cluster.machines[via].settings_in_effect)
    return cluster.put(via, "key", content, quorums, nonce=nonce, **how)


async def _cause(cluster, via, document_id, **how):
    with pytest.raises(DocumentDeleted) as gone:
        await cluster.read(via, document_id, read=2, sloppy=False, **how)
    return gone.value.ending.cause


@pytest.mark.parametrize(("via", "create_only"), [("a2", True), (DOCS, False)])
@simulated(conditions=_REUSING)
async def test_repeats_change_nothing_while_the_key_is_reused(cluster, via, create_only):
    cluster.watch.has_complete_history = True
    await _put(cluster, "a1", "zeroth")
    await cluster.take_key("a1", "key")
    first = await _put(cluster, "a1", "first", _PUT, create_only=create_only)

    async def repeat_put():
        again = await _put(cluster, via, "first", _PUT, create_only=create_only)
        assert again.stored_document.generation == 1, "the repeated put has stored a document"
        assert again.stored_document.created_at_ms == first.stored_document.created_at_ms

    await repeat_put()
    await cluster.take_key("a1", "key", nonce=_TAKE)
    for later in ("second", "third", None):
        await repeat_put()
        with pytest.raises(TakeRepeated):
            await cluster.take_key(via, "key", nonce=_TAKE)
        if later == "third":
            assert (await cluster.take_key("a3", "key")).stored_document.content == b"second"
        if later:
            await _put(cluster, "a3", later)
    assert (await cluster.take_key("a3", "key")).stored_document.content == b"third"


@simulated()
async def test_nonce_of_another_put_is_no_repeat(cluster):
    await _put(cluster, "a1", "first", _PUT)
    with pytest.raises(IdempotencyKeyReused):
        await _put(cluster, "a2", "other content", _PUT)


@simulated(seeds=3)
async def test_repeat_is_recognised_although_it_first_meets_a_delete_that_missed_the_take(cluster):
    # The repair after the start would spread the tombstone.
    await asyncio.sleep(10.0)
    document_id = await secret(cluster)
    first, second, _ = cluster.owners(document_id)
    is_apart = True
    for op in (Op.MERGE, Op.RESERVE, Op.CONSUME):
        intercept(cluster, first, op, lambda send, _: is_apart or send())
        intercept(cluster, second, op, lambda send, peer: peer == first or send())
    await cluster.delete(first, document_id, write=1)
    await cluster.take(second, document_id, nonce=_TAKE)
    is_apart = False
    with pytest.raises(TakeRepeated):
        await cluster.take(first, document_id, nonce=_TAKE)


@simulated()
async def test_take_stays_the_cause_after_a_delete_that_has_missed_it(cluster):
    cluster.watch.has_complete_history = True
    document_id = await secret(cluster)
    await cluster.lose("a3")
    await cluster.take("a1", document_id)
    await asyncio.sleep(1)
    await cluster.delete("a2", document_id, write=2, erase=True)
    await cluster.restart("a3")
    for via in ("a3", DOCS):
        assert await _cause(cluster, via, document_id) is Cause.TAKEN


@simulated()
async def test_take_without_a_winner_is_reported_like_any_other(cluster):
    """So the cause cannot be read as a delivery."""
    document_id = await secret(cluster)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TakeReservations, "_vote", lambda *_: False)
        with pytest.raises(WriteTimeout):
            await cluster.take("a1", document_id, nonce=_TAKE)
    with pytest.raises(DocumentDeleted, match="may have delivered it"):
        await cluster.read("a2", document_id, read=2)
    with pytest.raises(TakeRepeated):
        await cluster.take("a2", document_id, nonce=_TAKE)


@simulated()
async def test_session_that_has_seen_the_delete_still_gets_the_cause(cluster):
    document_id, session = await secret(cluster), SimSession()
    await cluster.delete("a1", document_id, write=3, session=session)
    assert await _cause(cluster, "a2", document_id, session=session) is Cause.DELETED


@simulated(settings_of())
async def test_delete_does_not_explain_a_tombstone_from_before_format_7(cluster):
    old = await secret(cluster)
    with pytest.MonkeyPatch.context() as patch:
        # The takes of that time stored no ending.
        patch.setattr("docservice.operations.takes.new_ending", lambda *_: None)
        await cluster.take("a1", old)
    await asyncio.sleep(1)
    assert cluster.nodes["a1"].stored(old).tombstone.ending is None
    for via in ("a1", DOCS):
        assert await _cause(cluster, via, old) is Cause.UNKNOWN
    # The take is unknown to a later delete, which must not claim that nobody has read the document.
    await cluster.delete("a1", old, write=3)
    assert await _cause(cluster, "a1", old) is Cause.UNKNOWN


@simulated(settings_of(lifecycle=_LIFECYCLE))
async def test_expiry_is_reported_until_its_bucket_ends_and_a_take_until_its_purge(cluster):
    """A status page relies on this: within the retention time, a 404 cannot follow a take."""

    async def report(key):
        """Return the cause, or None for a 404, after a late take and a late withdrawal."""
        with suppress(DocumentDeleted, DocumentNotFound):
            await cluster.take("a2", id_of_key(key))
        with suppress(KeyNotFound, ConditionFailed):
            await cluster.delete_key("a3", key, quorums, if_match=key, erase=True)
        with suppress(DocumentNotFound):
            return await _cause(cluster, "a1", id_of_key(key))
        return None

    def now_s():
        return cluster.nodes["a1"].clock.wall_ms() / 1000

    quorums, keys = object_quorums(cluster.settings), ("expired", "reused", "taken")
    await cluster.put("a1", "reused", "earlier", quorums, ttl_s=1)
    await asyncio.sleep(2 * _BUCKET_S - now_s() % _BUCKET_S - _BUCKET_S / 2)
    for key in keys:
        await cluster.put("a1", key, key, quorums, ttl_s=1)
    await cluster.take_key("a1", "taken")
    for seconds in (1.5, 1.5):
        await asyncio.sleep(seconds)
        assert [await report(key) for key in keys] == [Cause.EXPIRED, Cause.EXPIRED, Cause.TAKEN]
    await asyncio.sleep(_LIFECYCLE.tombstone_retention_s - 6)
    assert [await report(key) for key in keys] == [None, Cause.EXPIRED, Cause.TAKEN]


@pytest.mark.parametrize("has_successor_ended", [False, True])
@pytest.mark.parametrize("has_lagging_replica", [False, True])
@simulated(conditions=_REUSING)
async def test_repeat_is_recognised_after_a_put_that_missed_the_take(
    cluster, has_lagging_replica, has_successor_ended
):
    """A put that finds a document expired may elect the next one while a take is erasing it."""
    first = Record((await _put(cluster, "a1", "first")).stored_document)
    await asyncio.sleep(1)
    await cluster.take_key("a1", "key", nonce=_TAKE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(election, "propose_successor", lambda new, _: propose_successor(new, first))
        if has_lagging_replica:
            # Only the replica that misses the next document still knows of the take.
            patch.setattr(OrphanTraces, "note_merge", lambda *_: None)
            cluster.kill("a3")
        await _put(cluster, "a1", "second")
        if has_successor_ended:
            await cluster.take_key("a1", "key")
    await asyncio.sleep(1)
    cluster.kill("a1", "a2")
    await cluster.restart(*(("a2", "a3") if has_lagging_replica else ("a1", "a2")))
    with pytest.raises(TakeRepeated):
        await cluster.take_key("a2", "key", nonce=_TAKE)
    if not has_successor_ended:
        assert (await cluster.take_key("a3", "key")).stored_document.content == b"second"
