"""A home decides a take alone only in the state that its document has recorded."""

from itertools import product
from types import SimpleNamespace

import pytest

from kvnode.coordinator import homes
from kvnode.coordinator.voters import RegionVoters
from kvnode.errors import HomeUnavailable, RejectedByRegion, Unavailable
from kvnode.model.attributes import Home, StoredAttributes, encode_attributes
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, Tombstone
from kvnode.state.region_states import RegionStates
from kvnode.topology.ids import id_from_idempotency_key, parse_document_id, secret_id


def states_with(counter):
    """Return the states as region a sees them, with a counter for region b."""
    states = RegionStates(SimpleNamespace(put=lambda *_: None), "a", ["b"])
    states.merge({"b": counter})
    return states


def context_with(counter=0):
    return SimpleNamespace(
        rings=SimpleNamespace(by_region={"a": None, "b": None}),
        node_state=SimpleNamespace(region_states=states_with(counter)),
    )


def document(home):
    attributes = encode_attributes(StoredAttributes(home=home))
    return Record(Create(b"text", 1, NEVER_EXPIRES_MS, bytes(32), attributes=attributes))


@pytest.mark.parametrize(("recorded", "current"), [*product((0, 2, 4), (0, 1, 2, 4))])
def test_home_decides_only_in_the_recorded_state_and_is_lost_in_a_later_one(recorded, current):
    """A restore into a new cluster leaves a higher recorded state, which hides later losses."""
    home = Home("b", recorded)
    deciding = homes.deciding_region(home, context_with(current))
    assert deciding == ("b" if recorded == current else None)
    assert homes.is_lost(home, states_with(current)) == (current > recorded)


def test_take_needs_every_region_without_a_known_home():
    assert homes.deciding_region(None, context_with()) is None
    assert homes.deciding_region(Home("elsewhere", 0), context_with()) is None
    assert not homes.is_lost(None, states_with(1))


def test_new_document_records_the_state_of_its_home_unless_that_is_gone():
    for home, expected in (("a", Home("a", 0)), ("b", Home("b", 2)), (None, None)):
        stored = homes.with_current_home_state(document(home), states_with(2))
        assert homes.home_of(stored) == expected
    with pytest.raises(RejectedByRegion, match="stele region back b"):
        homes.with_current_home_state(document("b"), states_with(1))


def test_record_without_content_has_no_home():
    assert homes.home_of(None) is homes.home_of(Record(tombstone=Tombstone(1, 2))) is None


def test_only_another_region_is_reported_as_an_unavailable_home():
    errors = [homes.unavailable_error_class(home, context_with()) for home in "ab"]
    assert errors == [Unavailable, HomeUnavailable]


def test_take_of_any_document_but_no_secret_notifies_the_replicas_outside_its_home(monkeypatch):
    def electorate_of(*_, is_global):
        regions = "abc" if is_global else "a"
        voters = [RegionVoters(name, 1, (f"{name}1", f"{name}2"), 2) for name in regions]
        return SimpleNamespace(regions=voters)

    monkeypatch.setattr(homes, "electorate_of", electorate_of)
    keyed = id_from_idempotency_key(bytes(16), "", "key")
    plain = parse_document_id("019b76da-a800-7abc-9def-0123456789ab")
    for document_id in (keyed, plain):
        assert homes.replicas_to_notify(context_with(), document_id, "b") == [
            "a1",
            "a2",
            "c1",
            "c2",
        ]
    assert homes.replicas_to_notify(context_with(), secret_id(1, bytes(10)), "b") == []
