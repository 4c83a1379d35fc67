"""A returning record is set aside exactly if it would replace a document or void a delete."""

import pytest

from kvnode.model.record import Create, Record, Tombstone
from kvnode.model.rivals import would_overrule


def live(created_ms, generation=0, expires_ms=0):
    return Record(
        Create(b"%d" % created_ms, created_ms, expires_ms, bytes(32), generation=generation)
    )


def deleted(record, at_ms):
    return Record(tombstone=Tombstone(at_ms, at_ms + 10**6, erased=True).naming(record))


@pytest.mark.parametrize(
    ("returning", "stayed", "overrules"),
    [
        pytest.param(live(10), live(20), True, id="earlier rival"),
        pytest.param(live(30, 1), live(20), True, id="higher generation"),
        pytest.param(deleted(live(10), 15), live(20), True, id="earlier delete of a rival"),
        pytest.param(deleted(live(30, 1, 40), 40), live(20), True, id="expired generation"),
        pytest.param(live(10, 1), deleted(live(20), 30), True, id="outlives a later delete"),
        pytest.param(live(30), live(20), False, id="later rival, which loses anyway"),
        pytest.param(deleted(live(20), 15), live(20), False, id="delete of the same document"),
        pytest.param(deleted(live(10), 30), live(20), False, id="later delete"),
        pytest.param(live(40, 1), live(20, 0, 30), False, id="successor after the expiry"),
        pytest.param(live(40, 1), deleted(live(20), 30), False, id="successor after the delete"),
        pytest.param(live(10), live(20, 1), False, id="predecessor"),
    ],
)
def test_would_overrule(returning, stayed, overrules):
    assert would_overrule(returning, stayed) == overrules
