"""Requests to one peer share a message, and each sender gets the response to its own records."""

from hypothesis import given
from hypothesis import strategies as st

from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import MERGE_RECORDS_MAX, Op
from kvnode.rpc.peer_batches import PeerBatcher
from kvnode.rpc.request_types import AcceptFirst, CreateAll
from kvnode.rpc.response_types import CreateAllResponse, CreateException, Objections
from kvnode.topology.ids import NodeId
from tests.support.handcranked import HandCrankedLoop

A2, A3 = NodeId("a2"), NodeId("a3")


class Sending:
    def __init__(self):
        self.loop, self.requests = HandCrankedLoop(), []
        self.batcher = PeerBatcher(self.loop.as_loop, self)

    def request(self, peer, _op, deadline_s, request, _size_bytes, done):
        self.requests.append((peer, deadline_s, request, done))

    def send(self, peer, op, deadline_s, request):
        outcomes = []
        self.batcher.request(peer, op, deadline_s, request, outcomes.append)
        return outcomes


def flat_of(marks):
    return [part for mark in marks for part in (b"id", b"bad" if mark else b"good")]


def marked(flat):
    return [at for at, record in enumerate(flat[1::2]) if record == b"bad"]


batches = st.lists(st.booleans(), min_size=1, max_size=4)
senders = st.tuples(st.sampled_from([A2, A3]), st.integers(1, 2), st.integers(1, 2), batches)


@given(st.lists(senders, max_size=8))
def test_equal_requests_share_a_message_and_get_their_own_positions_back(sent):
    sending = Sending()
    outcomes = [
        sending.send(peer, Op.ACCEPT_FIRST, deadline_s, AcceptFirst(1, ballot, flat_of(marks)))
        for peer, deadline_s, ballot, marks in sent
    ]
    sending.loop.run_all()
    kinds = [(peer, at_s, request.ballot) for peer, at_s, request, _ in sending.requests]
    assert sorted(kinds) == sorted({sender[:3] for sender in sent})
    for *_, request, done in sending.requests:
        done(Objections(marked(request.records)))
    assert outcomes == [[Objections(marked(flat_of(marks)))] for *_, marks in sent]


@given(st.lists(batches, min_size=1, max_size=5), st.booleans())
def test_each_sender_gets_its_own_rows_and_the_common_fields_or_the_failure(sent, fails):
    def response_to(flat):
        failure = RpcFailure("timeout", "late", may_have_executed=True)
        rows = [CreateException(at, None, ("overloaded", "", [])) for at in marked(flat)]
        return failure if fails else CreateAllResponse(rows, 2, 2, 3)

    sending = Sending()
    outcomes = [
        sending.send(A2, Op.CREATE_ALL, 1.0, CreateAll(1, 2, False, flat_of(marks)))
        for marks in sent
    ]
    sending.loop.run_all()
    [(*_, request, done)] = sending.requests
    done(response_to(request.records))
    assert outcomes == [[response_to(flat_of(marks))] for marks in sent]


def test_message_has_no_more_records_than_its_receiver_accepts():
    sending, half = Sending(), flat_of([False] * (MERGE_RECORDS_MAX // 2))
    for _ in range(3):
        sending.send(A2, Op.ACCEPT_FIRST, 1.0, AcceptFirst(1, 1, half))
    sending.loop.run_all()
    sizes = [len(request.records) // 2 for _, _, request, _ in sending.requests]
    assert sizes == [MERGE_RECORDS_MAX, MERGE_RECORDS_MAX // 2]
