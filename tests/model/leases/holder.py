"""``Holders`` runs the real ``LeaseHolder`` and ``PartitionStates`` on the frozen state of a1."""

from bisect import bisect_left
from enum import IntEnum
from functools import cache, partial, wraps
from math import inf
from types import SimpleNamespace
from typing import NamedTuple

from kvnode.replica.partition_states import PartitionStates
from kvnode.replica.read_leases import LEASE_S
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.response_types import LeaseTerm
from kvnode.services.repair.lease_holder import LeaseHolder, _Peer
from tests.model.leases.grantors import GRANTORS, HOLDER, RING, TICK_S, unless_past
from tests.support.handcranked import HandCrankedLoop

#: A tick on the holder's clock, which is a fifth slower than those of the grantors.
_TICK_S = TICK_S * 4 / 5
_LOST = RpcFailure("timeout", "no response", may_have_executed=True)
_PEER_FIELDS = [name for name in _Peer.__struct_fields__ if name not in ("partitions", "leases")]
_DEADLINES = [name for name in _PEER_FIELDS if name.endswith("until_s")]
_LEASE_FIELDS = ("until_s", "renew_at_s", "sole_until_s")
#: The ranks between two marks that all peers share. A peer has far fewer marks of its own.
_BAND = 16


class Tombstone(IntEnum):
    MISSING = 0
    #: It is in a commit that has not ended, so reads do not see it.
    RECEIVED = 1
    DURABLE = 2


class Repair(NamedTuple):
    """A repair that has started. It copies only what its peer had at that time."""

    peer: str
    number: int
    has_tombstone: bool


class Holder(NamedTuple):
    """The state of the holder. Times are relative to the present, and numbers are mere ranks."""

    tombstone: Tombstone
    is_aside: bool
    #: The fields of each ``_Peer``, and those of the ``ReadLease``.
    peers: tuple
    lease: tuple
    #: For each grantor, the term in the request that awaits a response, and its callback; or None.
    requests: tuple
    #: The callbacks that wait for the commit.
    callbacks: tuple
    latest_attempt_number: int
    #: For each grantor, the number of the last complete repair.
    completed: tuple
    requested_repairs: frozenset
    repair: Repair | None
    #: The grantor that has refused a dial which is not reported yet, and the time of that dial.
    dial: tuple | None


def _step(change):
    """Turn a method that changes the real objects into one from a ``Holder`` to the next."""

    @wraps(change)
    def step(self, holder, *arguments):
        self._load(holder)
        change(self, *arguments)
        return self._save()

    step.is_step = True
    return step


class Holders:
    """The steps of the holder. This object is also its transport, its ledger and its disk."""

    def __init__(self):
        clock = HandCrankedLoop()
        guard = SimpleNamespace(is_wrong=False)
        states = PartitionStates(self, clock, guard, None, 1, owns=lambda _: True, on_fenced=None)
        self._states, self.dialer = states, SimpleNamespace()
        unused = ("node_state", "merge_batcher", "requester", "background_throttle", "jobs", "log")
        context = SimpleNamespace(
            node_settings=SimpleNamespace(node_id=HOLDER, region="a"),
            rings=SimpleNamespace(by_region={"a": RING}),
            replica=SimpleNamespace(states=states, disk=self),
            transport=self,
            clock=clock,
            is_node_up=self.connected,
            **dict.fromkeys(unused),
        )
        self._real = LeaseHolder(context, self)
        self._peers, (self._lease,) = [*self._real._peers.values()], states.read_leases
        self._load(
            Holder(Tombstone.MISSING, False, (), (), (None, None), (), 0, (0, 0), (), None, None)
        )
        #: The state of a new process.
        self.start = self._save()
        for name, method in vars(Holders).items():
            if hasattr(method, "is_step") or name in ("has_lease", "answers_alone", "is_last"):
                setattr(self, name, cache(getattr(self, name)))

    # What the holder may do ---------------------------------------------------------------

    def has_lease(self, holder):
        self._load(holder, connected=())
        return self._states.has_read_lease(0)

    def is_last(self, holder):
        self._load(holder, connected=())
        return self._states.is_in_every_majority(0)

    def answers_alone(self, holder):
        """Whether it returns its own record if no other replica responds."""
        self._load(holder, connected=())
        states = self._states
        return states.may_answer_alone(0) if states.has_read_lease(0) else self.is_last(holder)

    # Steps --------------------------------------------------------------------------------

    @_step
    def read(self, connected):
        self._connected = connected
        self._states.has_read_lease(0)

    @_step
    def check(self, connected):
        self._connected = connected
        self._real.check()

    @_step
    def receive_response(self, peer, term):
        """``term`` is None if the request or its response is lost."""
        _, (callback, arguments) = self._requests.pop(peer)
        callback(*arguments, _LOST if term is None else LeaseTerm(term))

    @_step
    def start_repair(self, peer, has_tombstone):
        self.latest_attempt_number += 1
        self._repair = Repair(peer, self.latest_attempt_number, has_tombstone)

    @_step
    def end_repair(self, is_complete):
        (peer, number, has_tombstone), self._repair = self._repair, None
        if is_complete:
            self._completed[peer] = number
            self._requested_repairs.discard(peer)
            self._tombstone = max(self._tombstone, Tombstone(has_tombstone))

    @_step
    def step_aside(self):
        """Receive the tombstone, and the request to step aside that follows it."""
        self._tombstone, self._states.aside_count = Tombstone.RECEIVED, 1

    @_step
    def commit(self):
        self._tombstone, self._states.aside_count = Tombstone.DURABLE, 0
        callbacks, self._callbacks = self._callbacks, []
        for callback, arguments in callbacks:
            callback(*arguments)

    @_step
    def dial(self, peer):
        self._dial = peer, 0.0

    @_step
    def notice_refusal(self):
        dial, self._dial = self._dial, None
        self.on_dial_refused(*dial)

    @_step
    def drop_lease(self):
        self._lease.until_s = self._lease.renew_at_s = -inf
        for peer in self._peers:
            peer.granted_until_s = -inf
            if not peer.is_asked:
                peer.asked_s = -inf

    @_step
    def tick(self):
        for peer in self._peers:
            for name in ("asked_s", *_DEADLINES):
                setattr(peer, name, getattr(peer, name) - _TICK_S)
        for name in _LEASE_FIELDS:
            setattr(self._lease, name, getattr(self._lease, name) - _TICK_S)
        if self._dial is not None:
            peer, dialled_s = self._dial
            self._dial = peer, dialled_s - _TICK_S if dialled_s > -2 * _TICK_S else -inf

    # What the real code calls -------------------------------------------------------------

    def connected(self, peer):
        return peer in self._connected

    def predates_safe_level(self, _peer):
        return False

    def request(self, peer, _op, _deadline_s, request, _size_bytes, done):
        self._requests[peer] = request.term, _freeze(done)

    def was_repaired_since(self, _partition, peer, since):
        return self._completed[peer] > since

    def request_repair(self, _partition, peer):
        self._requested_repairs.add(peer)

    def call_when_durable(self, callback):
        if self._tombstone is Tombstone.RECEIVED:
            self._callbacks.append(_freeze(callback))
        else:
            callback()

    # Freezing -----------------------------------------------------------------------------

    def _load(self, holder, connected=GRANTORS):
        self._connected, self._tombstone = connected, holder.tombstone
        self._states.aside_count = self._states._requested_aside_count = int(holder.is_aside)
        for peer, values in zip(self._peers, holder.peers, strict=False):
            for name, value in zip(_PEER_FIELDS, values, strict=True):
                setattr(peer, name, value)
        for name, value in zip(_LEASE_FIELDS, holder.lease, strict=False):
            setattr(self._lease, name, value)
        self._requests = dict(zip(GRANTORS, holder.requests, strict=True))
        self._completed = dict(zip(GRANTORS, holder.completed, strict=True))
        self._callbacks, self._requested_repairs = [*holder.callbacks], {*holder.requested_repairs}
        self.latest_attempt_number = holder.latest_attempt_number
        self._repair, self._dial = holder.repair, holder.dial

    def _save(self):
        self._drop_past_times()
        self._renumber()
        for peer in self._peers:
            peer.unrepaired = tuple(peer.unrepaired)
        return Holder(
            self._tombstone,
            self._states.aside_count > 0,
            tuple(tuple(getattr(peer, name) for name in _PEER_FIELDS) for peer in self._peers),
            tuple(unless_past(getattr(self._lease, name)) for name in _LEASE_FIELDS),
            tuple(map(self._requests.get, GRANTORS)),
            # A peer's last callback overwrites what its earlier ones have set.
            tuple({call[1][0]: call for call in self._callbacks}.values()),
            self.latest_attempt_number,
            tuple(map(self._completed.get, GRANTORS)),
            frozenset(self._requested_repairs),
            self._repair,
            self._dial,
        )

    def _renumber(self):
        """Replace marks and attempt numbers by ranks, which all comparisons treat alike.

        Only the latest number and a refusal's mark are compared with the numbers of several peers.
        """
        refusing = [peer for peer in self._peers if peer.refuses_until_s > 0]
        shared = sorted({self.latest_attempt_number, *(peer.refusal_mark for peer in refusing)})
        for peer in self._peers:
            waiting = {at: call for at, call in enumerate(self._callbacks) if peer in call[1]}
            own = {peer.mark, peer.repaired_mark, *(values[-1] for _, values in waiting.values())}
            rank = partial(_rank, shared, sorted({*shared, *own}))
            peer.mark, peer.repaired_mark = rank(peer.mark), rank(peer.repaired_mark)
            # The lowest mark is the most lenient one, so this hides no use of an outdated mark.
            peer.refusal_mark = rank(peer.refusal_mark) if peer in refusing else 0
            self._completed[peer.node] = rank(self._completed[peer.node])
            for at, (callback, (*others, mark)) in waiting.items():
                self._callbacks[at] = callback, (*others, rank(mark))
            if self._repair is not None and self._repair.peer == peer.node:
                self._repair = self._repair._replace(number=rank(self._repair.number))
        self.latest_attempt_number = _rank(shared, shared, self.latest_attempt_number)

    def _drop_past_times(self):
        for peer in self._peers:
            for name in _DEADLINES:
                setattr(peer, name, unless_past(getattr(peer, name)))
            if peer.asked_s <= -LEASE_S:
                peer.asked_s = -inf


def _rank(shared, marks, number):
    """Return the rank of the lowest of a peer's ``marks`` that is not below a number."""
    if number < 0:
        return number
    at = bisect_left(marks, number)
    band = bisect_left(shared, marks[at])
    return _BAND * (band + 1) if marks[at] in shared else _BAND * band + 1 + at


def _freeze(callback):
    return callback.func, callback.args
