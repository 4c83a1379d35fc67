"""The core builds new documents and counts JSON strings exactly as Python does."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from docservice.creation import PreparedDocument, new_documents
from docservice.http.wire.bodies import count_json_strings
from kvnode.model.record import ATTRIBUTES_BYTES_MAX, CONTENT_BYTES_MAX, Create
from kvnode.native import core
from kvnode.topology.ids import id_from_idempotency_key
from tests.native.building import needs_core

pytestmark = needs_core

IDS = st.binary(min_size=16, max_size=16)
KEYS = st.text(st.characters(min_codepoint=33, max_codepoint=126), min_size=1, max_size=255)


def strings(value):
    """Count the strings in a parsed JSON value."""
    if isinstance(value, dict):
        return len(value) + sum(map(strings, value.values()))
    return sum(map(strings, value)) if isinstance(value, list) else isinstance(value, str)


@pytest.mark.slow
@given(
    value=st.recursive(
        st.text('a"\\/\n\0é😀') | st.integers() | st.none(),
        lambda inner: st.lists(inner) | st.dictionaries(st.text('a"\\é'), inner),
        max_leaves=9,
    ),
    ascii_only=st.booleans(),
)
def test_core_and_python_count_the_same_number_of_strings_in_a_json_body(value, ascii_only):
    """An object with a duplicate key has more strings than its parsed value."""
    body = json.dumps(value, ensure_ascii=ascii_only).encode()
    assert core.strings_in(body) == count_json_strings(body) == strings(value)


@pytest.mark.slow
@given(
    wanted=st.lists(
        st.builds(
            PreparedDocument,
            st.binary(max_size=200) | st.sampled_from([2048, 2049, 10_000]).map(bytes),
            st.binary(max_size=3) | st.sampled_from([200, ATTRIBUTES_BYTES_MAX]).map(bytes),
            st.sampled_from([0, 1, 10**9]),
            st.none() | KEYS,
            st.binary(max_size=3),
            st.just(0) | st.integers(0, 2**48),
        ),
        max_size=4,
    ),
    now_ms=st.integers(0, 2**48 - 1),
    random=st.binary(min_size=40, max_size=40),
    place=st.integers(0, 16).flatmap(lambda n: st.tuples(st.integers(0, 2**n - 1), st.just(2**n))),
    cluster_id=IDS,
    tenant=st.sampled_from(["", "shop", "ann#2", "t" * 300]),
    mask=IDS,
)
def test_core_and_python_build_identical_documents(
    wanted, now_ms, random, place, cluster_id, tenant, mask
):
    for key in filter(None, (new.key for new in wanted)):
        assert core.id_of_key(cluster_id, tenant, key) == id_from_idempotency_key(
            cluster_id, tenant, key
        )
    arguments = wanted, now_ms, random, *place, cluster_id, tenant, mask
    assert core.new_documents(Create, *arguments) == new_documents(*arguments)


@pytest.mark.parametrize("sizes", [(CONTENT_BYTES_MAX + 1, 0), (0, ATTRIBUTES_BYTES_MAX + 1)])
def test_core_builds_no_record_that_replicas_would_reject(sizes):
    wanted = [PreparedDocument(*map(bytes, sizes), 0, "key")]
    with pytest.raises(ValueError, match="too large"):
        core.new_documents(Create, wanted, 5, b"", 0, 1, bytes(16), "", bytes(16))
