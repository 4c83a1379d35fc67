"""The memory of kept secrets, and the reservations that the attempts of one take share."""

import asyncio
from hashlib import sha256
from itertools import permutations

import pytest

from docservice.operations.tickets import TICKET_RANDOM_BYTES, new_secret_id
from kvnode.capacity.capacity import Capacity
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone
from kvnode.replica.kept_documents import REPEAT_WINDOW_S, KeptDocuments
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S, TakeReservations
from kvnode.rpc.response_types import ReserveResult
from kvnode.rpc.secret_messages import Claim
from kvnode.topology.settings import HttpSettings
from tests.support.generations import Voter
from tests.support.owners import virtually

MIB = 1024 * 1024
CLAIM = b"c" * 8
TOKENS = [bytes([number]) * 16 for number in range(3)]


@virtually
async def test_large_secrets_stay_within_their_share_and_leave_space_for_small_ones():
    now_s = asyncio.get_running_loop().time
    kept = KeptDocuments(now_s)
    capacity = kept.capacity = Capacity(HttpSettings(memory_bytes_max=32 * MIB), now_s)
    for size, count, limit in [(1_000_000, 100, 2 * MIB), (4000, 1000, 4 * MIB)]:
        record = bytes(size)
        for number in range(count):
            kept.keep(b"%8d%8d" % (size, number), CLAIM, TOKENS[0], record)
        assert 0.9 * limit < capacity.reserved_bytes <= limit, "over the limit, or far below it"
    await asyncio.sleep(REPEAT_WINDOW_S + 1.1)
    assert (capacity.reserved_bytes, len(kept.entries)) == (0, 0)


@virtually
async def test_secret_that_is_kept_after_an_idle_period_leaves_memory_too():
    now_s = asyncio.get_running_loop().time
    kept = KeptDocuments(now_s)
    capacity = kept.capacity = Capacity(HttpSettings(), now_s)
    for document_id in (b"the first secret", b"after a long gap"):
        kept.keep(document_id, CLAIM, TOKENS[0], b"ciphertext")
        assert [*kept.entries] == [document_id]
        await asyncio.sleep(REPEAT_WINDOW_S + 2.1)
        assert (capacity.reserved_bytes, len(kept.entries)) == (0, 0)


class Holder:
    """A replica with one secret."""

    async def start(self):
        self.voter = voter = Voter()
        self.replica, now_ms = voter.replica, voter.clock.now_ms()
        self.replica.kept_documents.capacity = Capacity(HttpSettings(), voter.clock.monotonic_s)
        self.takes = TakeReservations(voter.replica, voter.clock, lambda: 1)
        self.id = new_secret_id(now_ms, bytes(TICKET_RANDOM_BYTES), 0, 1)
        create = Create(b"x", now_ms, now_ms + 60_000, sha256(b"x").digest())
        self.tombstone = encode(self.id, Record(None, Tombstone(now_ms, now_ms + 60_000, True)))
        await voter.call(self.replica.merge_all, [(self.id, encode(self.id, Record(create)))])
        return self

    def claim(self, token, epoch=1):
        return self.takes.claim(Claim(self.id, token, epoch, None, CLAIM), 5.0)[0]

    def vote(self, token):
        return self.voter.call(self.takes.store_tombstone_and_vote, self.id, token, self.tombstone)


@pytest.mark.parametrize("order", list(permutations(range(3))))
@pytest.mark.parametrize("released", range(4))
@virtually
async def test_attempt_releases_only_its_own_part_of_a_reservation(order, released):
    holder, tokens = await Holder().start(), [TOKENS[at] for at in order]
    for token in TOKENS:
        holder.claim(token)
    for token in tokens[:released]:
        holder.takes.release(holder.id, token)
    is_kept = holder.id in holder.replica.kept_documents.entries
    assert holder.takes.is_reserved(holder.id) == is_kept == (released < 3)
    assert [await holder.vote(token) for token in tokens] == [at >= released for at in range(3)]


@virtually
async def test_repeat_gets_no_vote_that_a_rival_has_got():
    holder = await Holder().start()
    holder.claim(TOKENS[0])
    await asyncio.sleep(TAKE_TIMEOUT_MAX_S)
    holder.takes.reserve(holder.id, TOKENS[1], 1, None, 5.0)
    assert holder.claim(TOKENS[2]) is ReserveResult.BUSY
    assert [await holder.vote(token) for token in TOKENS] == [False, True, False]
    assert holder.claim(TOKENS[2]) is ReserveResult.REFUSED


@virtually
async def test_repeat_needs_a_current_layout_and_a_replica_that_may_vote():
    holder = await Holder().start()
    holder.claim(TOKENS[0])
    assert await holder.vote(TOKENS[0])
    assert holder.claim(TOKENS[1], epoch=0) is ReserveResult.BUSY
    assert holder.claim(TOKENS[1]) is ReserveResult.REPEATED
    holder.replica.states.probation.start(0)
    assert holder.claim(TOKENS[2]) is ReserveResult.REFUSED
    assert not await holder.vote(TOKENS[1])


@virtually
async def test_secret_is_not_kept_while_its_erasure_is_being_committed():
    holder = await Holder().start()
    holder.replica.merge_verified(holder.id, holder.tombstone)
    assert holder.claim(TOKENS[0]) is ReserveResult.GRANTED
    assert not holder.replica.kept_documents.entries


@pytest.mark.parametrize("is_being_erased", [False, True])
@virtually
async def test_batch_keeps_the_record_that_it_has_read_unless_that_is_being_erased(is_being_erased):
    holder = await Holder().start()
    replica, stored = holder.replica, holder.replica.records.get_durable(holder.id)
    if is_being_erased:
        replica.merge_all([(holder.id, holder.tombstone)], lambda _: None)
    outcomes = holder.takes.reserve_all([(holder.id, CLAIM)], TOKENS[0], 1, 5.0, has_claims=True)
    assert outcomes == [(ReserveResult.GRANTED, stored)]
    kept = [(entry.claims, entry.record) for entry in replica.kept_documents.entries.values()]
    assert kept == ([] if is_being_erased else [({TOKENS[0]: CLAIM}, stored)])
