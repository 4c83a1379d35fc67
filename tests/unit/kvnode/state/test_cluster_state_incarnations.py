"""Peers detect a wiped or restored disk, however often its node has restarted since.

The tests run the production check-in code with lost disks and lost responses.
"""

from functools import partial
from itertools import count

import pytest
import structlog
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from kvnode.errors import CorruptBlock
from kvnode.rpc.connection import RpcFailure, parse_outcome
from kvnode.rpc.operations import MALFORMED_RESPONSE_CODE, Op
from kvnode.rpc.request_types import INCARNATION_ID_BYTES
from kvnode.rpc.response_types import CheckinResponse
from kvnode.services.membership.lease_manager import LeaseManager
from kvnode.state.cluster_state import (
    HISTORY_LENGTH_MAX,
    Incarnation,
    Incarnations,
    KnownStarts,
    decode_incarnations,
)
from kvnode.storage.identity import DatabaseIdentity, begin_incarnation, increase_incarnation
from kvnode.storage.keys import IDENTITY_KEY
from kvnode.topology.ids import NodeId
from kvnode.topology.ring import Ring
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine, new_replica
from tests.support.rings import rings_with
from tests.support.wire import fields_of, received

NODE = NodeId("a3")
PEERS = (NodeId("a1"), NodeId("a2"))
RING = Ring(1, 1, 3, ((NODE, *PEERS),))
EMPTY = {IDENTITY_KEY: DatabaseIdentity("0" * 32, NODE, 1).encode()}
_WRITE = b"w"
#: The number of check-in messages after which the peer has recorded the new incarnation.
_WHOLE = 4

peers = st.sampled_from(PEERS)


class Disk:
    """A disk, and an engine on it that commits only when the test says so."""

    def __init__(self, values):
        self.durable = MemoryDisk()
        self.durable.apply(dict(values))
        self.die()

    def die(self):
        self.loop = HandCrankedLoop()
        self.engine = memory_engine(self.loop, self.durable)

    def writes(self):
        return {key for key in self.durable.values if key.startswith(_WRITE)}


class DisksThatAreLost(RuleBasedStateMachine):
    """One node of three, which crashes repeatedly and whose disk is wiped, copied and restored.

    The model tracks the writes on the disk in the incarnation that each peer last confirmed. A node
    that trusts its disk and is confirmed by a peer must still have those writes.
    """

    def __init__(self):
        super().__init__()
        self.numbers = count(1)
        self.peers = {peer: Disk({}) for peer in PEERS}
        self.seen = {peer: set() for peer in PEERS}
        self.written = set()
        self.disk = Disk(EMPTY)
        self.copies = [EMPTY]
        self.start()
        for peer in PEERS:
            self.starts_and_checks_in(0, peer, _WHOLE, True)
        self.is_written_to()

    def start(self):
        self.confirmed = {}
        self.disk.die()
        engine, clock = self.disk.engine, self.disk.loop
        incarnation_id = next(self.numbers).to_bytes(INCARNATION_ID_BYTES, "big")
        identity = begin_incarnation(
            engine, DatabaseIdentity("0" * 32, NODE, 1), incarnation_id, lambda: None
        )
        clock.run_all()
        self.replica = new_replica(engine, clock)
        self.replica.load_from_disk()
        self.lease_manager = LeaseManager(
            context_of(
                NODE,
                replica=self.replica,
                rings=rings_with({"a": RING.owners}),
                incarnation=Incarnation(identity.incarnation, incarnation_id),
                transport=self,
                clock=clock,
                log=structlog.wrap_logger(None, processors=[_say_nothing]),
            ),
            increase_incarnation=partial(increase_incarnation, engine, identity, incarnation_id),
            lease_s=1e9,
            grace_s=0.0,
        )

    @rule(teller=peers)
    def tell_each_other(self, teller):
        listener = self.peers[PEERS[1 - PEERS.index(teller)]]
        for node, remembered in Incarnations(self.peers[teller].engine).newest_peer_incarnations():
            assert node == NODE
            Incarnations(listener.engine).store_gossiped_incarnation(node, remembered)
        listener.loop.run_all()

    @rule(
        starts=st.integers(0, 2),
        peer=peers,
        messages=st.sampled_from([_WHOLE, *range(_WHOLE)]),
        commits=st.booleans(),
    )
    def starts_and_checks_in(self, starts, peer, messages, commits):
        """Check in with one peer until a message is lost.

        The node's writes may not be durable yet.
        """
        for _ in range(starts):
            self.start()
        self.messages_left, self.asked = messages, peer
        self.lease_manager.peer_connected(peer)
        if commits:
            self.disk.loop.run_all()

    def request(self, peer, op, _, request, __, heard):
        """Implement ``Transport``: deliver the request and the response, unless they are lost."""
        fields = fields_of(op, request)
        assert op is Op.CHECKIN
        there = self.peers[peer]
        if not self._arrives():
            heard(RpcFailure("timeout", "the request is lost", may_have_executed=True))
            return
        remembered = Incarnations(there.engine).record_peer_start_unless_stale(
            NODE, Incarnation(*fields[0]), [*map(Incarnation._make, fields[1])]
        )
        there.loop.run_all()  # durable before it responds
        if not remembered:
            if not self.replica.states.fenced[0]:
                missing = self.seen[peer] - self.disk.writes()
                assert not missing, f"{peer} believes a disk that lacks {missing}"
            self.seen[peer] = self.disk.writes()
            self.confirmed[peer] = None
        if self._arrives():
            heard(received(op, CheckinResponse(remembered, [], [])))
        else:
            heard(RpcFailure("timeout", "the answer is lost", may_have_executed=True))

    def connected(self, peer):
        """Implement ``Transport``: only the peer of the current check-in is connected."""
        return peer == self.asked

    def _arrives(self):
        self.messages_left -= 1
        return self.messages_left >= 0

    @precondition(lambda self: self.replica.states.is_trusted(0))
    @rule()
    def is_written_to(self):
        """Store a write that other nodes also have, so that it can be rebuilt."""
        key = _WRITE + next(self.numbers).to_bytes(8, "big")
        self.written.add(key)
        for peer in self.confirmed:
            self.seen[peer].add(key)
        self.disk.engine.put(key, b"")
        self.disk.loop.run_all()

    @precondition(
        lambda self: (
            not self.lease_manager.partitions_without_lease and self.replica.states.fenced[0]
        )
    )
    @rule()
    def is_rebuilt(self):
        for key in sorted(self.written):
            self.disk.engine.put(key, b"")
        self.replica.states.set_fenced(0, False)
        self.disk.loop.run_all()

    @rule()
    def is_copied(self):
        """Copy the disk while the node is stopped. The copy lacks the restart that follows."""
        self.disk.die()
        self.copies.append(dict(self.disk.durable.values))
        self.start()

    @rule(data=st.data())
    def is_replaced(self, data):
        self.disk = Disk(data.draw(st.sampled_from(self.copies)))
        self.start()


def _say_nothing(*_):
    raise structlog.DropEvent


TestLostDiskDetection = pytest.mark.slow(DisksThatAreLost.TestCase)
TestLostDiskDetection.settings = settings(max_examples=60, stateful_step_count=30)


def test_node_whose_disk_has_no_record_of_its_previous_start_fails_the_checkin():
    incarnations = Incarnations(Disk({}).engine)
    first, later = Incarnation(1, b"the 1st."), Incarnation(9, b"another.")
    assert incarnations.record_peer_start_unless_stale(NODE, first, []) == []
    assert incarnations.record_peer_start_unless_stale(NODE, later, []) == [first]
    assert incarnations.record_peer_start_unless_stale(
        NODE, later, [Incarnation(1, b"unknown.")]
    ) == [first]
    assert incarnations.record_peer_start_unless_stale(NODE, first, []) == [], (
        "the same incarnation may come again"
    )
    assert incarnations.record_peer_start_unless_stale(NODE, later, [first]) == []
    assert incarnations.record_peer_start_unless_stale(NODE, first, []) == [later, first, later]


def test_history_of_a_peer_is_limited_and_lies_between_its_latest_starts():
    incarnations = Incarnations(Disk({}).engine)
    *earlier, met, heard, new = (Incarnation(n, b"a start.") for n in range(2 * HISTORY_LENGTH_MAX))
    assert incarnations.record_peer_start_unless_stale(NODE, met, earlier) == []
    incarnations.store_gossiped_incarnation(NODE, heard)
    reported = incarnations.record_peer_start_unless_stale(NODE, new, [])
    assert reported == [met, *earlier[-HISTORY_LENGTH_MAX:], heard]
    assert KnownStarts.from_list(reported).latest == [met, heard]
    assert incarnations.record_peer_start_unless_stale(NODE, new, [met, heard]) == []


def test_incarnation_number_from_the_wire_must_fit_in_64_bits():
    for number in (0, (1 << 64) - 1):
        response = parse_outcome(Op.CHECKIN, [[[number, b"the 1st."]], [], []])
        assert response.unknown_incarnations == [Incarnation(number, b"the 1st.")]
    # msgpack has no larger number.
    failure = parse_outcome(Op.CHECKIN, [[[-1, b"the 1st."]], [], []])
    assert failure.code == MALFORMED_RESPONSE_CODE
    with pytest.raises(CorruptBlock):
        decode_incarnations(b"")


def test_node_start_learned_by_gossip_does_not_replace_a_start_that_was_observed_directly():
    """The gossip may describe an old copy of the disk, accepted by a peer that was offline."""
    disk = Disk({})
    incarnations = Incarnations(disk.engine)
    met, heard, older = (
        Incarnation(7, b"the 7th."),
        Incarnation(8, b"another."),
        Incarnation(5, b"the 5th."),
    )
    incarnations.record_peer_start_unless_stale(NODE, met, [])
    incarnations.store_gossiped_incarnation(NODE, older)
    assert incarnations.record_peer_start_unless_stale(NODE, heard, []) == [met]
    disk.loop.run_all()
    assert incarnations.newest_peer_incarnations() == [(NODE, met)]
    incarnations.store_gossiped_incarnation(NODE, heard)
    incarnations.store_gossiped_incarnation(NODE, Incarnation(8, b"a third."))
    disk.loop.run_all()
    assert incarnations.newest_peer_incarnations() == [(NODE, heard)], "the newest"
    assert incarnations.record_peer_start_unless_stale(NODE, heard, []) == [met]
    assert incarnations.record_peer_start_unless_stale(NODE, Incarnation(9, b"the 9th."), []) == [
        met,
        heard,
    ]
    incarnations.store_gossiped_incarnation(NODE, later := Incarnation(10, b"the 10th"))
    assert incarnations.record_peer_start_unless_stale(NODE, Incarnation(11, b"the 11th"), []) == [
        met,
        later,
    ]


def test_copied_disk_stays_unverified_until_a_peer_confirms_that_it_is_up_to_date():
    """Rule 5, across several restarts, and with a copy of the copy."""
    disk = Disk({})
    known = [Incarnation(number, b"start%03d" % number) for number in range(7)]

    def started(number, place, now_ms):
        disk.loop.run_all()
        disk.die()
        incarnations = Incarnations(disk.engine)
        incarnations.detect_copied_disk(place, now_ms, number)
        incarnations.record_own_incarnation(known[number])
        disk.loop.run_all()
        return incarnations

    assert started(0, b"", 10).copy_detected_ms == 0, "this file system can't tell"
    for number in (1, 2):
        assert started(number, b"here", 10 + number).copy_detected_ms == 0
    for number in (3, 4):
        assert started(number, b"there", 20).copy_detected_ms == 20
    incarnations = started(5, b"elsewhere", 30)
    assert incarnations.copy_detected_ms == 30
    incarnations.store_gossiped_incarnation(PEERS[0], known[1])
    incarnations.store_gossiped_incarnation(PEERS[1], known[1])
    disk.loop.run_all()
    assert incarnations.newest_peer_incarnations(PEERS[0]) == [(PEERS[1], known[1])], (
        "it may have forgotten a later one"
    )
    for number in (3, 4, 5):
        incarnations.verify_disk_against_peer([known[number]])
        assert incarnations.copy_detected_ms == 30, "that is an incarnation of the copy"
    incarnations.verify_disk_against_peer([])
    incarnations = started(6, b"elsewhere", 40)
    assert incarnations.copy_detected_ms == 30

    incarnations.verify_disk_against_peer([known[5], known[2]])
    assert incarnations.copy_detected_ms == 0
    assert [node for node, _ in incarnations.newest_peer_incarnations(PEERS[0])] == [*PEERS]
    assert (
        incarnations.newest_peer_incarnations(PEERS[0], PEERS[:1])
        == incarnations.newest_peer_incarnations()[:1]
    )
    incarnations = started(6, b"elsewhere", 50)
    assert incarnations.copy_detected_ms == 0
    incarnations = started(6, b"again", 60)
    incarnations.verify_disk_against_peer([Incarnation(9, b"unknown.")])
    assert incarnations.copy_detected_ms == 0, "it is untrusted for that"
