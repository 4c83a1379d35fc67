"""The mark of a tombstone that was written although no document was found."""

from hypothesis import given
from hypothesis import strategies as st

from kvnode.model.record import Record, Tombstone, merge


@given(st.integers(0, 2**48), st.integers(0, 2**40), st.booleans())
def test_blind_mark_survives_a_merge_with_the_unmarked_tombstone(at_ms, retention_ms, erased):
    unmarked = Tombstone(at_ms, at_ms + retention_ms, erased)
    blind = unmarked.as_blind()
    assert blind.is_blind
    assert 0 <= blind.purge_at_ms - unmarked.purge_at_ms < 1000
    assert merge(Record(tombstone=unmarked), Record(tombstone=blind)).tombstone == blind
