"""A resent put or take is recognised, and no other request is mistaken for one."""

from itertools import combinations_with_replacement

import pytest
from msgspec.structs import replace

from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.endings import Cause, Ending, Trace, decode_traces, encode_traces
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, Tombstone
from kvnode.model.repeats import (
    find_trace,
    first_result_of_put,
    is_repeated_take,
    tag_of_put,
    tag_of_take,
    with_first_arrival,
)

PUT, OTHER_PUT = tag_of_put("put"), tag_of_put("other")
TAKE, OTHER_TAKE = tag_of_take("take"), tag_of_take("other")


def document(generation, tag=b"", inherited=(), *, at_ms=1000, expires_at_ms=NEVER_EXPIRES_MS):
    attributes = encode_attributes(StoredAttributes(put_tag=tag, traces=encode_traces(inherited)))
    return Create(
        b"text", at_ms, expires_at_ms, bytes(32), attributes=attributes, generation=generation
    )


def taken(generation, tag):
    ending = Ending(Cause.TAKEN, 2000, encode_traces([Trace(generation, 2000, tag)]))
    return Record(tombstone=Tombstone(2000, 9000, True, generation, 1000, ending=ending))


def test_tag_of_a_put_depends_on_where_its_nonce_content_and_options_end():
    text = "abcdef"
    cuts = [*combinations_with_replacement(range(len(text) + 1), 2)]
    tags = {tag_of_put(text[:a], text[a:b].encode(), text[b:].encode()) for a, b in cuts}
    assert len(tags) == len(cuts)


def test_tags_are_those_of_release_0_5():
    """A request may be resent to a node of the other release, and tags are stored."""
    assert tag_of_put("nonce", b"content", b"options").hex() == "c9fa9236acab8996"
    assert tag_of_take("nonce").hex() == "bd5efb3b7535b588"


def test_request_finds_only_its_own_trace():
    held = Record(document(2, PUT, [Trace(0, 5, TAKE), Trace(1, 6, OTHER_TAKE)]))
    found = [find_trace(held, tag) for tag in (TAKE, OTHER_TAKE, PUT, OTHER_PUT, b"")]
    assert found == [Trace(0, 5, TAKE), Trace(1, 6, OTHER_TAKE), Trace(2, 1000, PUT), None, None]


def test_repeated_put_gets_its_stored_document_and_a_new_put_gets_none():
    stored = replace(document(1, PUT), fingerprint=b"1" * 16)
    assert first_result_of_put(Record(stored), document(0, PUT, at_ms=1500)) == stored
    assert first_result_of_put(Record(stored), document(0, OTHER_PUT)) is None
    assert first_result_of_put(Record(document(1)), document(0)) is None


@pytest.mark.parametrize(("expiry_ms", "first_ms"), [(1560, 160), (NEVER_EXPIRES_MS,) * 2])
def test_repeated_put_of_an_ended_document_gets_the_times_of_its_first_arrival(expiry_ms, first_ms):
    wanted, trace = document(0, PUT, at_ms=1500, expires_at_ms=expiry_ms), Trace(1, 100, PUT)
    first = replace(wanted, created_at_ms=100, expires_at_ms=first_ms, generation=1)
    ended = Tombstone(
        200, 9000, True, 1, 100, ending=Ending(Cause.TAKEN, 200, encode_traces([trace]))
    )
    for held in (Record(document(2, OTHER_PUT, [trace])), Record(tombstone=ended)):
        assert first_result_of_put(held, wanted) == first


def test_take_is_a_repeat_only_beside_its_own_trace_in_a_later_generation():
    held = Record(document(1, inherited=[Trace(0, 5, TAKE)]))
    assert is_repeated_take(held, taken(0, TAKE))
    assert not is_repeated_take(held, taken(0, OTHER_TAKE))
    assert not is_repeated_take(taken(0, TAKE), taken(0, TAKE))


@pytest.mark.parametrize("is_live", [True, False])
@pytest.mark.parametrize(
    ("generation", "is_repeat"), [(0, True), (1, True), (2, False), (3, False)]
)
def test_first_arrival_of_a_take_spares_only_later_generations(is_live, generation, is_repeat):
    """Otherwise the repeat would leave the very document alive that the take was to erase."""
    held = Record(document(2, PUT, [Trace(1, 7, OTHER_PUT)])) if is_live else taken(2, OTHER_TAKE)
    first, erasure = Trace(generation, 5, TAKE), taken(0, TAKE)
    result = with_first_arrival(held, erasure, [encode_traces([first])])
    assert is_repeated_take(result, erasure) == is_repeat
    assert {*decode_traces(result.traces)} == {*decode_traces(held.traces), *[first] * is_repeat}
    assert (result.generation, result.ending(0).cause) == (2, held.ending(0).cause)


def test_traces_of_other_requests_and_truncated_ones_change_nothing():
    held, own = Record(document(2)), encode_traces([Trace(0, 5, TAKE)])
    known = [encode_traces([Trace(0, 5, OTHER_TAKE)]), own[:-1], b""]
    assert with_first_arrival(held, taken(0, TAKE), known) == held


def test_inherited_trace_is_not_added_again():
    held = Record(document(2, inherited=[Trace(1, 9, TAKE)]))
    assert with_first_arrival(held, taken(0, TAKE), [encode_traces([Trace(0, 5, TAKE)])]) == held


def test_first_arrival_keeps_the_content_of_a_deleted_document():
    held = Record(document(2), Tombstone(2000, 9000, generation=2, created_at_ms=1000))
    result = with_first_arrival(held, taken(0, TAKE), [encode_traces([Trace(0, 5, TAKE)])])
    assert (result.create, find_trace(result, TAKE)) == (held.create, Trace(0, 5, TAKE))
