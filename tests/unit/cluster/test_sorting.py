"""An external sort returns every row in order, however many levels it needs."""

from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from cluster import sorting


@given(st.lists(st.tuples(st.tuples(st.text(max_size=2), st.integers()), st.binary())))
@example([(("\ud800", number % 7 << 70), b"") for number in range(100)])
def test_rows_come_back_sorted(rows):
    tiny = patch.multiple(sorting, _BATCH_BYTES=1000, _BLOCK_BYTES=500, _RUNS_PER_LEVEL_MAX=2)
    with tiny, sorting.SortedSpool() as spool:
        for row in rows:
            spool.add(*row)
        assert [*spool] == [*spool] == sorted(rows)
