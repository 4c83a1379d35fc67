"""A replica reserves a document for one take at a time, and votes for at most one."""

import asyncio
from unittest.mock import Mock

import pytest

from kvnode.errors import Overloaded
from kvnode.model.codec import encode
from kvnode.model.record import Record
from kvnode.replica import reservations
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
