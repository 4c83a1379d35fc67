"""The comparison of two recordings reports what can break a program, and nothing else."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.compatibility.differences import compare
from tests.compatibility.probes.outcomes import failure, shape

objects = st.dictionaries(
    st.sampled_from("abc"),
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.text(max_size=1),
        lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from("abc"), inner),
        max_leaves=4,
    ),
)


@given(objects)
def test_object_may_gain_a_field_but_not_lose_one(value):
    smaller, larger = {"probe": shape(value)}, {"probe": shape(value | {"new": None})}
    assert compare(smaller, larger) == []
    assert compare(larger, smaller) == ["probe: outcome.new is gone"]


@pytest.mark.parametrize(
    ("old", "new", "breaks"),
    [
        ({"replayed": False}, {"replayed": True}, True),
        (shape({"ids": ["a"]}), shape({"ids": [1]}), True),
        (shape({"ids": ["a"]}), shape({"ids": ["b", "c"]}), False),
        (shape({"at": "noon"}), {"at": None}, True),
        ({"at": None}, shape({"at": "noon"}), False),
        ({}, failure(1, "no"), True),
        (failure(1, "no"), failure(2, "no"), True),
        (failure(1, "no"), failure(1, "reworded"), False),
        (failure(1, "no"), {}, True),
    ],
)
def test_only_breaking_changes_are_differences(old, new, breaks):
    assert bool(compare({"probe": old}, {"probe": new})) == breaks
