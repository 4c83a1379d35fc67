"""The spans of a run's numbers are merged, and their list is limited."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from cluster.access_search.evidence import Span, list_spans
from kvnode.views.access_log import AccessLine


def spans_of(numbers):
    lines = (AccessLine("", "a1", "key-run", number, "read", "ok") for number in sorted(numbers))
    return list_spans(Span(line, line) for line in lines)


@given(st.lists(st.integers(1, 20)))
def test_spans_have_exactly_the_numbers_that_were_added(numbers):
    spans = [range(span.first.number, span.last.number + 1) for span in spans_of(numbers)]
    assert [number for span in spans for number in span] == sorted({*numbers})
    assert all(before.stop < after.start for before, after in pairwise(spans))


def test_a_run_with_many_gaps_keeps_its_ends_and_counts_the_rest():
    spans = spans_of(range(1, 2000, 2))
    assert (spans[0].first.number, spans[-1].last.number) == (1, 1999)
    assert (len(spans), spans[-1].omitted_count) == (100, 900)
