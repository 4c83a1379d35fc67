"""The numbers of a run's lines are collected in any order."""

import random
from itertools import pairwise

from hypothesis import example, given
from hypothesis import strategies as st

from cluster.access_search.evidence import Numbering
from kvnode.views.access_log import AccessLine


@given(st.lists(st.integers(1, 20)))
@example(random.Random(0).choices(range(1, 1000), k=2000))
def test_spans_have_exactly_the_numbers_that_were_added(numbers):
    numbering = Numbering()
    for number in numbers:
        numbering.add(AccessLine("", "a1", "key-run", number, "read", "ok"))
    spans = [range(span.first.number, span.last.number + 1) for span in numbering.spans()]
    assert [number for span in spans for number in span] == sorted({*numbers})
    assert all(before.stop < after.start for before, after in pairwise(spans))
