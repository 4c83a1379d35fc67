"""Failure detection on connections: deadlines, heartbeats, probes and their timers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.rpc.connection import Connection, RpcFailure
from kvnode.rpc.frames import FrameDecoder, encode_frame
from kvnode.rpc.liveness import (
    FRAME_TIMEOUT_S,
    HEARTBEAT_INTERVAL_S,
    HEARTBEAT_TIMEOUT_S,
    PROBE_TIMEOUT_S,
    SUSPECT_PEER_TIMEOUT_S,
)
from kvnode.rpc.operations import Op
from kvnode.rpc.timers import COALESCING_INTERVAL_S, DeadlineTracker, TimerCoalescer
from tests.support.handcranked import HandCrankedLoop
from tests.support.peers import handshake_of
from tests.support.wire import RAW_MERGE, raw_response

TICK_S = 0.5


class Entry:
    def __init__(self, loop, deadline_s, then=lambda: None):
        self.deadline_s = deadline_s
        self.expired_s = []
        self._loop = loop
        self._then = then

    def expire(self):
        self.expired_s.append(self._loop.now_s)
        self._then()


def new_sweep(*more):
    loop = HandCrankedLoop()
    return loop, DeadlineTracker(loop.as_loop, loop, TICK_S, *more)


@given(st.lists(st.tuples(st.floats(0, 5), st.floats(0, 5), st.booleans()), max_size=12))
def test_each_deadline_fires_once_and_on_time_unless_cancelled(entries):
    """Otherwise a response that arrives at the deadline would cause two outcomes."""
    loop, sweep = new_sweep()
    added = []
    for added_s, deadline_s, taken_out in sorted(entries):
        loop.run_until(added_s)
        entry = Entry(loop, deadline_s)
        number = sweep.add(entry)
        if taken_out:
            assert sweep.pop(number) is entry
        added.append((entry, number, added_s, taken_out))
    loop.run_until(20.0)
    for entry, number, added_s, taken_out in added:
        assert sweep.pop(number) is None
        if taken_out:
            assert entry.expired_s == []
            continue
        (expired_s,) = entry.expired_s
        due_s = max(added_s, entry.deadline_s)
        assert due_s <= expired_s <= due_s + TICK_S + 1e-9
    assert len(sweep) == 0


def test_all_deadlines_share_one_timer_that_stops_when_idle():
    """This avoids a timer per request, and lets an idle node sleep."""
    loop, sweep = new_sweep()
    assert loop.timers == []
    sweep.pop(sweep.add(Entry(loop, 10.0)))
    loop.run_until(10.0 + TICK_S)
    assert loop.timers == []
    entries = [Entry(loop, loop.now_s) for _ in range(100)]
    for entry in entries:
        sweep.add(entry)
    assert len(loop.timers) == 1, "and starts again with the next entry"
    loop.run_until(10.0 + 2 * TICK_S)
    assert all(len(entry.expired_s) == 1 for entry in entries)


def test_pending_requests_are_scanned_once_per_timeout_period_if_no_response_is_late(monkeypatch):
    """Nearly all responses are on time, and each scan visits every pending request."""
    looks, sweeps = [], DeadlineTracker._sweep
    monkeypatch.setattr(DeadlineTracker, "_sweep", lambda one: (looks.append(1), sweeps(one)))
    loop, sweep = new_sweep()
    for number in range(1, 1001):
        sweep.pop(sweep.add(Entry(loop, loop.now_s + 10.0)))
        loop.run_until(number / 10)
    assert 9 <= len(looks) <= 11


def test_overdue_response_is_reported_as_slow_before_the_request_times_out():
    """The caller need not wait the full timeout for an unresponsive peer."""
    told = []
    loop, sweep = new_sweep(lambda gave_up: told.append((loop.now_s, gave_up)), 2.0)
    sweep.pop(sweep.add(Entry(loop, 5.0)))
    loop.run_until(3.0)
    assert told == []
    sweep.add(Entry(loop, 8.0))
    loop.run_until(30.0)
    assert told == [(5.0, False), (7.0, False), (8.0, True)]


def test_timeout_callback_may_add_and_cancel_deadlines():
    """A write that has timed out sends further requests, which have deadlines too."""
    loop, sweep = new_sweep()
    later, victim = Entry(loop, 0.0), Entry(loop, 0.0)
    sweep.add(Entry(loop, 0.0, lambda: (sweep.pop(victim_number), sweep.add(later))))
    victim_number = sweep.add(victim)
    loop.run_until(TICK_S)
    assert (victim.expired_s, later.expired_s) == ([], [])
    loop.run_until(2 * TICK_S)
    assert len(later.expired_s) == 1


def test_draining_returns_pending_deadlines_in_order_without_firing_them():
    """A closed connection reports its own reason to each request."""
    loop, sweep = new_sweep()
    entries = [Entry(loop, deadline_s) for deadline_s in (3.0, 1.0, 2.0)]
    for entry in entries:
        sweep.add(entry)
    assert sweep.pop_all() == entries
    loop.run_until(10.0)
    assert [entry.expired_s for entry in entries] == [[], [], []]
    assert len(sweep) == 0


@given(st.floats(0, COALESCING_INTERVAL_S), st.floats(0, 1e6), st.floats(0, 1e6), st.floats(0, 100))
def test_timer_coalescing_shifts_timers_only_slightly(phase_s, one_s, now_s, pause_s):
    """A heartbeat is never late. A service may run early or late, but never without a pause."""
    coalescing = TimerCoalescer(phase_s)
    assert now_s - COALESCING_INTERVAL_S <= coalescing.round_down_to_interval(now_s) <= now_s
    moved_s = coalescing.align_delay_s(now_s, pause_s)
    assert -COALESCING_INTERVAL_S < moved_s - pause_s <= COALESCING_INTERVAL_S / 2 + 1e-6
    assert min(pause_s, 0.01) - 1e-6 <= moved_s <= pause_s * 1.2 + 1e-6
    if pause_s >= 0.9 * COALESCING_INTERVAL_S:
        steps = (coalescing.round_down_to_interval(one_s) - now_s - moved_s) / COALESCING_INTERVAL_S
        assert steps == pytest.approx(round(steps), abs=1e-3)


LATENCY_S = 0.001


class End:
    """One side of an in-memory link, acting as the transport and the owner of its connection."""

    def __init__(self, loop, name, *, dialer):
        self.loop = loop
        self.hangs = self.is_cut = False
        self.answers = True
        self.sent = 0
        self.silent_at_s = []
        self.closed_for = ""
        self.closed_at_s = 0.0
        self._held = []
        handshake = handshake_of(name, dialer=dialer)
        coalescing = TimerCoalescer(0.033) if name == "a2" else None
        self.connection = Connection(loop.as_loop, loop, handshake, self, coalescing=coalescing)

    # asyncio.Transport

    def write(self, sent):
        self.sent += 1
        if not self.is_cut:
            self.loop.call_later(LATENCY_S, self.other.arrive, sent)

    def arrive(self, sent):
        """Receive data, or leave it in the kernel's buffer while the process hangs."""
        if self.hangs:
            self._held.append(sent)
        elif not self.closed_for:
            self.connection.data_received(sent)

    def resume(self):
        """Read what has arrived while the process hung."""
        self.hangs = False
        held, self._held = self._held, []
        for sent in held:
            self.arrive(sent)

    def abort(self):
        self.connection.connection_lost(None)

    def set_write_buffer_limits(self, **_):
        pass

    def can_write_eof(self):
        return True

    def get_write_buffer_size(self):
        return 0

    # Listener

    def on_established(self, connection, peer):
        pass

    def request_received(self, connection, message):
        if self.answers:
            connection.reply(message[1], raw_response(message[3:]), 0)

    def on_unresponsive(self, connection):
        self.silent_at_s.append(self.loop.now_s)

    def on_closed(self, connection, reason):
        self.closed_for, self.closed_at_s = reason, self.loop.now_s


def ends(dialer="a1"):
    """Return both ends of a link that is not connected yet."""
    loop = HandCrankedLoop()
    one, other = End(loop, dialer, dialer=True), End(loop, "a2", dialer=False)
    one.other, other.other = other, one
    return loop, one, other


def link(dialer="a1"):
    loop, one, other = ends(dialer)
    for end in (one, other):
        end.connection.connection_made(end)
    loop.run_until(1.0)
    one.sent = other.sent = 0
    return loop, one, other


def test_handshake_proof_is_sent_in_its_own_frame(monkeypatch):
    """Regression: the peer accepts only frames of up to 1 KiB until it has checked the proof.

    A busy node reads its peer's hello and proof together. It sends its own proof, and then
    immediately sends all messages that were queued for this peer.
    """
    answers = []
    monkeypatch.setattr(
        End,
        "on_established",
        lambda _, link, __: link.request(RAW_MERGE, 60.0, [bytes(2048)], 2048, answers.append),
    )
    loop, one, other = ends()
    one.hangs = True
    for end in (one, other):
        end.connection.connection_made(end)
    loop.run_until(0.5)
    one.resume()
    loop.run_until(1.0)
    assert (answers, one.closed_for, other.closed_for) == ([[bytes(2048)]] * 2, "", "")


def test_closing_during_connect_takes_effect_once_the_connection_is_established():
    """Regression: a node that stopped while it accepted a peer waited for that peer to leave."""
    loop, one, _ = ends()
    one.connection.close("this side stops")
    one.connection.connection_made(one)
    loop.run_until(1.0)
    assert (one.sent, one.closed_for) == (0, "this side stops")


def test_idle_connection_sends_nothing_and_has_no_timers():
    loop, one, other = link()
    loop.run_until(3600.0)
    assert (one.sent, other.sent, one.closed_for, other.closed_for) == (0, 0, "", "")
    assert [timer for timer in loop.timers if not timer.cancelled] == []


@pytest.mark.parametrize("watching", [(True, False), (False, True), (True, True)])
def test_monitored_connection_sends_one_frame_per_second_each_way(watching):
    """This holds if both sides monitor too, because one side's probe is the other's heartbeat."""
    loop, *ends = link()
    for end, watches in zip(ends, watching, strict=True):
        end.connection.set_liveness_monitoring(watches)
    loop.run_until(101.0)
    assert all(75 <= end.sent <= 115 for end in ends)
    assert not any(end.silent_at_s or end.closed_for for end in ends)
    for end in ends:
        end.connection.set_liveness_monitoring(False)
        end.sent = 0
    loop.run_until(200.0)
    assert sum(end.sent for end in ends) <= 2


@pytest.mark.parametrize("hangs_s", [1.0 + tenths / 10 for tenths in range(13)])
def test_hung_peer_is_suspected_and_then_disconnected(hangs_s):
    """It must be fast enough for all nodes to detect a cut-off region within five seconds."""
    loop, one, other = link()
    one.connection.set_liveness_monitoring(True)
    loop.run_until(hangs_s)
    other.hangs = True
    loop.run_until(10.0)
    (silent_at_s,) = one.silent_at_s
    assert (
        PROBE_TIMEOUT_S - 0.1
        <= silent_at_s - hangs_s
        <= HEARTBEAT_INTERVAL_S + PROBE_TIMEOUT_S + 0.1
    )
    assert one.closed_at_s - silent_at_s == pytest.approx(SUSPECT_PEER_TIMEOUT_S, abs=0.02)
    assert one.closed_for == f"no response to a probe for {SUSPECT_PEER_TIMEOUT_S:g} s"


def test_pending_request_does_not_delay_reporting_a_hung_peer():
    """Regression: the link was already suspect, so the hang was never reported to other nodes."""
    loop, one, other = link()
    one.connection.set_liveness_monitoring(True)
    loop.run_until(10.0)
    other.hangs = True
    for tenths in range(30):
        loop.run_until(10.0 + tenths / 10)
        one.connection.request(RAW_MERGE, loop.now_s + 5.0, [], 0, lambda _: None)
    loop.run_until(20.0)
    (silent_at_s,) = one.silent_at_s
    assert silent_at_s <= 10.0 + HEARTBEAT_INTERVAL_S + PROBE_TIMEOUT_S + 0.1
    assert one.closed_at_s <= 10.0 + 3.7


def test_probe_closes_a_dead_connection_but_not_a_live_one():
    """A single response to the probe is enough to keep the connection open."""
    loop, one, other = link()
    for _ in range(3):
        one.connection.probe_and_close_if_silent()
        loop.run_until(loop.now_s + 10.0)
    assert (one.sent, other.sent, one.closed_for) == (3, 3, "")
    one.is_cut = True
    one.connection.probe_and_close_if_silent()
    one.connection.probe_and_close_if_silent()
    loop.run_until(40.0 + SUSPECT_PEER_TIMEOUT_S)
    assert (one.sent, one.closed_for) == (
        4,
        f"no response to a probe for {SUSPECT_PEER_TIMEOUT_S:g} s",
    )


def test_peer_that_hangs_right_after_a_probe_is_disconnected_in_time():
    """A successful probe must not suspend monitoring."""
    loop, one, other = link()
    one.connection.set_liveness_monitoring(True)
    for number in range(20):
        loop.run_until(10.0 * number + 0.1 * number)
        one.connection.probe_and_close_if_silent()
        loop.run_until(loop.now_s + 0.01)
    other.hangs = True
    hangs_s = loop.now_s
    loop.run_until(hangs_s + 10.0)
    assert one.closed_at_s <= hangs_s + 3.7


def test_peer_can_be_probed_again_right_after_a_successful_probe():
    """Another node may suspect the peer just after it has responded, and will report that once."""
    loop, one, other = link()
    one.connection.probe_and_close_if_silent()
    loop.run_until(1.5)
    other.hangs = True
    one.connection.probe_and_close_if_silent()
    loop.run_until(10.0)
    assert one.closed_at_s == pytest.approx(1.5 + SUSPECT_PEER_TIMEOUT_S, abs=0.2)


@pytest.mark.parametrize(("deadline_s", "given_up_s"), [(0.5, 2.5), (5.0, 2.9), (60.0, 2.9)])
def test_unanswered_request_triggers_a_probe(deadline_s, given_up_s):
    """No other node may know that this link is dead."""
    loop, one, other = link()
    loop.run_until(100.0)
    outcomes = []
    other.is_cut = True
    one.connection.request(RAW_MERGE, 100.0 + deadline_s, [], 0, outcomes.append)
    loop.run_until(110.0)
    assert one.closed_at_s == pytest.approx(100.0 + given_up_s, abs=0.1)
    assert isinstance(outcomes[0], RpcFailure)


def test_slow_response_does_not_close_a_live_connection():
    """Even if the response never comes, a sign of life keeps the connection open."""
    loop, one, other = link()
    outcomes = []
    other.answers = False
    one.connection.request(RAW_MERGE, 60.0, [], 0, outcomes.append)
    loop.run_until(50.0)
    assert (one.closed_for, outcomes) == ("", [])


@pytest.mark.parametrize("is_doubt", [False, True])
@pytest.mark.parametrize("paused_s", [1.2, 2.4, 5.0, 600.0])
def test_local_process_pause_does_not_cause_peers_to_be_suspected(paused_s, *, is_doubt):
    """After a pause its timers fire late, before it has read the response to its last probe."""
    loop, one, _ = link()
    one.connection.set_liveness_monitoring(True)
    loop.run_until(5.5)
    sent = one.sent
    if is_doubt:
        one.connection.probe_and_close_if_silent()
    while one.sent == sent:
        loop.run_one()
    one.hangs = True
    loop.now_s += paused_s
    loop.run_until(loop.now_s + 0.001)
    one.resume()
    loop.run_until(loop.now_s + 20.0)
    assert (one.silent_at_s, one.closed_for) == ([], "")


def endless(size):
    """Return the start of a frame whose length was corrupted in transit."""
    return (size).to_bytes(4, "big") + encode_frame([[Op.PULSE]])[4:]


@pytest.mark.parametrize("later", ["a request", "nothing"])
def test_frame_with_a_corrupt_length_closes_the_connection_only_once_more_data_follows(later):
    """Until more data follows, no message has been lost."""
    loop, one, other = link()
    one.write(endless(100_000))
    loop.run_until(2.0)
    if later == "nothing":
        loop.run_until(100.0)
        assert other.closed_for == ""
        return
    one.connection.request(RAW_MERGE, 3.0, [], 0, lambda _: None)
    loop.run_until(3.0 + FRAME_TIMEOUT_S)
    assert other.closed_for == f"a frame is still incomplete after {FRAME_TIMEOUT_S:g} s"


def test_document_service_sends_heartbeats_and_no_probes():
    loop, one, other = link("client/1")
    seen = []
    arrive = other.arrive

    def read(sent):
        decoder = FrameDecoder()
        decoder.feed(sent)
        seen.extend(iter(decoder.next_frame, None))
        arrive(sent)

    other.arrive = read
    one.connection.set_liveness_monitoring(True)
    one.connection.probe_and_close_if_silent()
    loop.run_until(21.0)
    assert 19 <= len(seen) <= 21
    assert not any(seen)
    other.is_cut = True
    loop.run_until(21.0 + HEARTBEAT_TIMEOUT_S)
    assert one.closed_for == f"nothing received for {HEARTBEAT_TIMEOUT_S:g} s"
