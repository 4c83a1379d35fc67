"""The estimated bounds on a peer's clock skew always contain the true skew."""

from hypothesis import given
from hypothesis import strategies as st

from kvnode.clocks.skew import ClockSkewsByPeer
from kvnode.topology.ids import NodeId

PEER = NodeId("a2")
_delays_ms = st.floats(0, 5000)


def exchange(skews, at_ms, ahead_ms, there_ms, back_ms):
    sent, read, received = at_ms, at_ms + there_ms + ahead_ms, at_ms + there_ms + back_ms
    skews.observe(PEER, int(sent // 1), int(received // 1), int(read // 1))


@given(
    st.floats(-100_000, 100_000),
    st.lists(st.tuples(st.floats(0, 10_000), _delays_ms, _delays_ms), min_size=1),
)
def test_estimated_skew_bounds_contain_the_true_skew_for_any_network_delay(ahead_ms, exchanges):
    skews = ClockSkewsByPeer()
    for at_ms, there_ms, back_ms in exchanges:
        exchange(skews, at_ms, ahead_ms, there_ms, back_ms)
        skew = skews.get(PEER)
        assert abs(ahead_ms / 1000 - skew.peer_ahead_s) <= skew.uncertainty_s + 1e-6
        assert skew.min_absolute_offset_s <= abs(ahead_ms) / 1000 + 1e-6


@given(_delays_ms, _delays_ms, st.floats(10_100, 1e6))
def test_clock_step_is_detected_by_the_next_measurement(there_ms, back_ms, set_by_ms):
    """This holds even if fast earlier round trips gave very narrow bounds."""
    skews = ClockSkewsByPeer()
    exchange(skews, 0.0, 0.0, 0.1, 0.1)
    before = skews.get(PEER)
    assert before.min_absolute_offset_s <= 0.01
    exchange(skews, 1000.0, set_by_ms, there_ms, back_ms)
    skew = skews.get(PEER)
    assert skew.min_absolute_offset_s > 0.05
    assert abs(set_by_ms / 1000 - skew.peer_ahead_s) <= skew.uncertainty_s + 1e-6


def test_slow_round_trip_does_not_widen_the_skew_bounds():
    """A node that pauses for a minute during a round trip must not blame its peer's clock."""
    skews = ClockSkewsByPeer()
    exchange(skews, 0.0, 40.0, 0.4, 0.4)
    quick = skews.get(PEER)
    assert quick.uncertainty_s <= 0.002
    exchange(skews, 1000.0, 40.0, 60_000.0, 0.4)
    assert skews.get(PEER) == quick


def test_measurement_that_spans_a_local_clock_jump_is_ignored():
    """The clock was set back, so the response seems to arrive before the request was sent."""
    skews = ClockSkewsByPeer()
    skews.observe(PEER, 5000, 4000, 4500)
    assert skews.get(PEER) is None


def test_second_measurement_narrows_the_clock_skew_estimate_to_the_overlap_of_both_ranges():
    skews = ClockSkewsByPeer()
    skews.observe(PEER, 100, 100, 150)
    skews.observe(PEER, 200, 200, 252)
    assert (found := skews.get(PEER)) == (51, 51)
    assert found.min_absolute_offset_s == 0.051
    skews.observe(PEER, 300, 300, 353)
    assert skews.get(PEER) == (52, 54)
