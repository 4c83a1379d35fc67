"""A replica reserves a document for one take at a time, and votes for at most one."""

import asyncio
from unittest.mock import Mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvnode.errors import Overloaded
from kvnode.model.codec import encode
from kvnode.model.endings import Cause, Ending
from kvnode.model.record import Record
from kvnode.replica import reservations, spare_votes
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S, TakeReservations
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import ReserveResult
from tests.support.generations import ID, Voter, deletion_of, document
from tests.support.owners import virtually

OURS, THEIRS = b"1" * 16, b"2" * 16


def takes_of(voter):
    return TakeReservations(voter.replica, voter.clock, lambda: 1)


def reserve(takes, token, document_id=ID):
    return takes.reserve(document_id, token, 1, None, duration_s=3600)[0]


@pytest.mark.parametrize("event", [None, "expiry", "release", "probation"])
@virtually
async def test_take_gets_a_vote_only_while_its_reservation_holds(event):
    voter, record = Voter(), Record(document(1))
    await voter.store(record)
    takes = takes_of(voter)
    assert reserve(takes, OURS) is ReserveResult.GRANTED
    assert reserve(takes, THEIRS) is ReserveResult.BUSY
    takes.release(ID, THEIRS)
    if event == "release":
        takes.release(ID, OURS)
    elif event == "expiry":
        await asyncio.sleep(TAKE_TIMEOUT_MAX_S)
    elif event == "probation":
        voter.replica.states.probation.start(0)
    tombstone = encode(ID, deletion_of(record, 2, erased=True))
    votes = [
        await voter.call(takes.store_tombstone_and_vote, ID, token, tombstone)
        for token in (THEIRS, OURS, OURS)
    ]
    assert votes == [False, event is None, False]


@pytest.mark.parametrize("tokens", [(OURS, THEIRS), (THEIRS, OURS)])
@virtually
async def test_holder_or_contender_gets_the_only_vote_by_coming_first(tokens):
    voter, record = Voter(), Record(document(1))
    await voter.store(record)
    takes = takes_of(voter)
    assert (reserve(takes, OURS), reserve(takes, THEIRS)) == (
        ReserveResult.GRANTED,
        ReserveResult.BUSY,
    )
    tombstone = encode(ID, deletion_of(record, 2, erased=True))
    votes = [await voter.call(takes.store_tombstone_and_vote, ID, one, tombstone) for one in tokens]
    assert votes == [True, False]
    assert not takes.is_reserved(ID)


KEYLESS_ID = bytes(16)


def tombstone_of(document_id, record, cause=Cause.TAKEN):
    tombstone = deletion_of(record, record.created_at_ms + 1, erased=True).tombstone
    ending = Ending(cause, tombstone.deleted_at_ms)
    return encode(document_id, Record(tombstone=replace(tombstone, ending=ending)))


async def merge(voter, document_id, encoded):
    await voter.call(voter.replica.merge_all, [(document_id, encoded)])


@pytest.mark.parametrize("document_id", [ID, KEYLESS_ID])
@pytest.mark.parametrize("has_document", [True, False])
@pytest.mark.parametrize("event", [None, "restart", "probation", "withdrawal", "displacement"])
@virtually
async def test_reservation_that_its_tombstone_has_overtaken_gets_the_spare_vote(
    document_id, has_document, event, monkeypatch
):
    monkeypatch.setattr(spare_votes, "SPARE_VOTES_MAX", 1)
    voter, record = Voter(), Record(document(1))
    if has_document:
        await merge(voter, document_id, encode(document_id, record))
    if event == "withdrawal":
        await merge(voter, document_id, tombstone_of(document_id, record, Cause.DELETED))
    with monkeypatch.context() as patch:
        patch.setattr(voter.replica.states, "may_vote", lambda _: event != "probation")
        await merge(voter, document_id, tombstone := tombstone_of(document_id, record))
    if event == "restart":
        voter.restart()
    elif event == "displacement":
        await merge(voter, other := bytes(15) + b"x", tombstone_of(other, record))
    takes, votes = takes_of(voter), []
    for token in (OURS, THEIRS, OURS):
        reserve(takes, token, document_id)
        votes += [await voter.call(takes.store_tombstone_and_vote, document_id, token, tombstone)]
    assert votes == [event is None, False, False]


_STEPS = st.tuples(
    st.sampled_from(["create", "copy", "reserve", "consume", "take", "release", "restart"]),
    st.sampled_from([OURS, THEIRS]),
    st.integers(0, 1),
)


@given(st.booleans(), st.lists(_STEPS, max_size=14))
@example(True, [("take", OURS, 0), ("copy", OURS, 1), ("take", THEIRS, 0)])
@virtually
async def test_replica_votes_once_per_document_in_any_order_of_messages(has_key, steps):
    voter, document_id, voted = Voter(), ID if has_key else KEYLESS_ID, []
    takes = takes_of(voter)
    for step, token, number in steps:
        generation = number if has_key else 0
        record = Record(document(1 + 2 * generation, generation=generation))
        tombstone = tombstone_of(document_id, record)
        if step in ("create", "copy"):
            encoded = tombstone if step == "copy" else encode(document_id, record)
            await merge(voter, document_id, encoded)
        elif step == "release":
            takes.release(document_id, token)
        elif step == "restart":
            voter.restart()
            takes = takes_of(voter)
        if step in ("reserve", "take"):
            reserve(takes, token, document_id)
        if step in ("consume", "take") and await voter.call(
            takes.store_tombstone_and_vote, document_id, token, tombstone
        ):
            voted.append(generation)
    assert len(voted) == len(set(voted))


@virtually
async def test_contender_counts_as_a_reservation_until_it_expires():
    takes = takes_of(Voter())
    reserve(takes, OURS)
    reserve(takes, THEIRS)
    takes.release(ID, OURS)
    assert takes.is_reserved(ID)
    await asyncio.sleep(TAKE_TIMEOUT_MAX_S + 1)
    assert not takes.is_reserved(ID)


@virtually
async def test_limit_counts_neither_repeated_nor_expired_reservations(monkeypatch):
    monkeypatch.setattr(reservations, "RESERVATIONS_MAX", 1)
    takes = takes_of(Voter())
    assert reserve(takes, OURS) is reserve(takes, OURS) is ReserveResult.GRANTED
    with pytest.raises(Overloaded):
        reserve(takes, OURS, bytes(16))
    await asyncio.sleep(TAKE_TIMEOUT_MAX_S + 1)
    assert reserve(takes, OURS, bytes(16)) is ReserveResult.GRANTED


@pytest.mark.parametrize(
    "fields", [[OURS, 1, "text"], [OURS, 1.5, None], [b"short", 1, None], ["1" * 16, 1, None]]
)
@virtually
async def test_malformed_request_reserves_nothing(fields):
    takes = takes_of(Voter())
    with pytest.raises((TypeError, ValueError)):
        takes.handlers()[Op.RESERVE](Mock(), 0, 1.0, [ID, *fields])
    assert reserve(takes, THEIRS) is ReserveResult.GRANTED
