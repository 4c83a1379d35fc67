"""A timeline fits on a screen, and counts each event in the interval that has it."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from cluster.recovery.timeline import Timeline


@given(st.lists(st.integers(0, 5_000) | st.integers(0, 400 * 86_400_000), max_size=200))
def test_rows_are_few_and_exact(times_ms):
    timeline = Timeline()
    for at_ms in times_ms:
        timeline.add(at_ms)
    width_ms = 1000 * timeline.width_s
    expected = Counter(at_ms - at_ms % width_ms for at_ms in times_ms)
    assert timeline.rows() == sorted(expected.items())
    assert len(expected) <= 16
    assert width_ms == 1000 or len({at_ms // 1000 for at_ms in times_ms}) > 16
