"""Batched merge requests: each sender gets the outcome of its own record exactly once."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.merges import BATCH_DELAY_S, NON_URGENT_BATCH_DELAY_S, MergeBatcher
from kvnode.rpc.operations import MERGE_RECORDS_MAX, Op
from kvnode.rpc.peer_batches import BATCH_BYTES_MAX
from kvnode.topology.ids import NodeId
from kvnode.topology.ring import ReplicaTarget
from tests.support.handcranked import HandCrankedLoop
from tests.support.wire import fields_of, parsing

A2, A3, A4 = NodeId("a2"), NodeId("a3"), NodeId("a4")
TARGETS = [
    ReplicaTarget(A2),
    ReplicaTarget(A3),
    ReplicaTarget(A3, hint_for=A2),
    ReplicaTarget(A3, hint_for=A4),
]


class Wire:
    def __init__(self):
        #: (node, hint_for, [(id, record), ...], deadline_s, on_outcome).
        self.requests = []
        self.patience = []

    def request(self, node, op, deadline_s, request, size_bytes, on_outcome):
        fields = fields_of(op, request)
        hint_for, deferrable, _, flat = fields
        assert op is Op.MERGE
        assert size_bytes >= sum(map(len, flat)) / 2
        pairs = list(zip(flat[::2], flat[1::2], strict=True))
        self.patience.append(deferrable)
        self.requests.append((node, hint_for, pairs, deadline_s, parsing(op, on_outcome)))


class Told:
    def __init__(self):
        self.outcomes = []

    def on_replica_response(self, target, discrepancies):
        self.outcomes.append((target, discrepancies))


class Sending:
    def __init__(self):
        self.loop = HandCrankedLoop()
        self.wire = Wire()
        self.merges = MergeBatcher(self.loop.as_loop, self.wire)

    def send(self, target, record=b"r", deadline_s=1.0, *, deferrable=True):
        """Send one record, whose bytes are also its id."""
        told = Told()
        self.merges.send([target], [record, record], deadline_s, told, awaited=not deferrable)
        return told

    def outcomes(self, answer, count):
        """Return the outcomes that senders get when their shared request gets this response."""
        told = [self.send(TARGETS[0]) for _ in range(count)]
        self.loop.run_all()
        (request,) = self.wire.requests
        request[-1](answer)
        return [one.outcomes for one in told]


records = st.binary(max_size=3)


@given(st.lists(st.tuples(st.sampled_from(TARGETS), records, st.floats(0, 9)), max_size=12))
def test_records_queued_together_for_one_target_are_sent_in_order_in_one_request(sent):
    """Direct writes and hints use separate requests, as the receiver treats them differently."""
    sending = Sending()
    for target, record, deadline_s in sent:
        sending.send(target, record, deadline_s)
    assert sending.wire.requests == [], "the tick is not over"
    sending.loop.run_all()
    requests = {(node, hint_for): rest for node, hint_for, *rest in sending.wire.requests}
    assert len(requests) == len(sending.wire.requests)
    for target in TARGETS:
        mine = [(record, deadline_s) for one, record, deadline_s in sent if one == target]
        if mine:
            pairs, latest_s, _ = requests.pop((target.node, target.hint_for))
            assert pairs == [(record, record) for record, _ in mine]
            assert latest_s == max(deadline_s for _, deadline_s in mine)
    assert requests == {}


@given(st.lists(st.none() | st.binary(max_size=3) | st.sampled_from(["code"]), min_size=1))
def test_each_sender_gets_the_outcome_of_its_record_once(rows):
    answer = [
        [index, None, row, "why"] if isinstance(row, str) else [index, row, None, None]
        for index, row in enumerate(rows)
        if row is not None
    ]
    told = Sending().outcomes([answer or None], len(rows))
    for row, ((target, discrepancies),) in zip(rows, told, strict=True):
        held = discrepancies.get(0)
        assert target == TARGETS[0]
        if isinstance(row, str):
            assert (held.code, held.may_have_executed) == (row, False)
        else:
            assert held == row


@given(
    st.lists(st.tuples(st.integers(1, 4), st.booleans()), min_size=1, max_size=5),
    st.sets(st.integers(0, 19)),
)
def test_each_sender_in_a_shared_batch_gets_only_its_own_results(groups, others):
    """Groups and single records share a request, and their results must not be mixed up."""
    sending, told, count = Sending(), [], 0
    for size, is_alone in groups:
        if is_alone:
            told.append((count, 1, sending.send(ReplicaTarget(A2))))
            count += 1
        else:
            group = Told()
            flat = [b"r", b"r"] * size
            sending.merges.send([ReplicaTarget(A2), ReplicaTarget(A3)], flat, 1.0, group)
            told.append((count, size, group))
            count += size
    sending.loop.run_all()
    rows = [[at, b"%d" % at, None, None] for at in sorted(others) if at < count]
    for node, _, pairs, _, on_outcome in sending.wire.requests:
        if node == A2:
            assert len(pairs) == count
            on_outcome([rows or None])
    for first, size, one in told:
        own = {at - first: b"%d" % at for at in range(first, first + size) if at in others}
        assert one.outcomes == [(ReplicaTarget(A2), own)]


_anything = st.recursive(
    st.none() | st.integers(-1, 3) | st.binary(max_size=2) | st.text(max_size=2),
    lambda inner: st.lists(inner, max_size=5),
    max_leaves=12,
)


@pytest.mark.slow
@given(st.lists(_anything, max_size=3))
def test_every_sender_gets_an_outcome_even_for_a_malformed_or_lost_response(answer):
    """A write that is not told of the failure would wait until its deadline."""
    assert list(map(len, Sending().outcomes(answer, 3))) == [1, 1, 1]
    lost = RpcFailure("timeout", "no answer in time", may_have_executed=True)
    assert Sending().outcomes(lost, 2) == [[(TARGETS[0], {0: lost})]] * 2


def test_batch_is_sent_early_when_it_reaches_its_size_limit():
    """The number of records is limited too, as each may get a full document in the response."""
    sending = Sending()
    for _ in range(5):
        sending.send(TARGETS[0], bytes(BATCH_BYTES_MAX // 2))
    for _ in range(2 * MERGE_RECORDS_MAX + 1):
        sending.send(TARGETS[1])
    sending.loop.run_all()
    sizes = {}
    for node, _, pairs, *_ in sending.wire.requests:
        sizes.setdefault(node, []).append(len(pairs))
    assert sum(sizes[A2]) == 5
    assert max(sizes[A2]) <= 2
    assert sizes[A3] == [MERGE_RECORDS_MAX, MERGE_RECORDS_MAX, 1]


def test_first_record_is_sent_at_once_and_later_ones_are_batched():
    """Ticks are short under load, so one request per tick would mean one per record."""
    sending = Sending()
    sending.send(TARGETS[0], b"0")
    sending.loop.run_until(sending.loop.now_s)
    assert [pairs for _, _, pairs, *_ in sending.wire.requests] == [[(b"0", b"0")]]

    for number in (b"1", b"2", b"3"):
        sending.send(TARGETS[0], number)
        sending.loop.run_until(sending.loop.now_s + NON_URGENT_BATCH_DELAY_S / 4)
    assert len(sending.wire.requests) == 1
    sending.loop.run_all()
    assert [len(pairs) for _, _, pairs, *_ in sending.wire.requests] == [1, 3]

    sending.loop.run_until(sending.loop.now_s + 2 * NON_URGENT_BATCH_DELAY_S)
    sending.send(TARGETS[0], b"4")
    sending.loop.run_until(sending.loop.now_s)
    assert len(sending.wire.requests) == 3


@given(st.lists(st.booleans(), min_size=1, max_size=5))
def test_batch_may_be_delayed_only_if_none_of_its_records_is_urgent(patience):
    """A create that needs this replica for its quorum must not wait for those that don't."""
    sending = Sending()
    for deferrable in patience:
        sending.send(TARGETS[0], deferrable=deferrable)
    sending.loop.run_all()
    assert sending.wire.patience == [all(patience)]


def test_urgent_record_flushes_deferred_records():
    """They are sent in its batch or at the same time, so no record overtakes another."""
    sending = Sending()
    sending.send(TARGETS[0])
    sending.loop.run_until(sending.loop.now_s)
    sending.send(TARGETS[0], b"deferrable")
    sending.send(TARGETS[1], b"urgent", deferrable=False)
    sending.loop.run_until(sending.loop.now_s + BATCH_DELAY_S)
    assert len(sending.wire.requests) == 3


def test_flush_sends_deferred_records_at_once():
    """This happens before a write is acknowledged, as the coordinator may die right after."""
    sending = Sending()
    sending.merges.flush()
    sending.send(TARGETS[0])
    sending.loop.run_until(sending.loop.now_s)
    sending.send(TARGETS[0], b"waits")
    sending.merges.flush()
    assert [pairs for _, _, pairs, *_ in sending.wire.requests][1:] == [[(b"waits", b"waits")]]
    sending.loop.run_all()
    assert len(sending.wire.requests) == 2
