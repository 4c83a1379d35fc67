"""The checker of total losses accepts every legal restore, and detects each kind of violation."""

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scripts.recovery.ledger import (
    Ledger,
    Restored,
    Rule,
    Value,
    Write,
    count_writes,
    find_violations,
)

REPORTED_S, READ_S = 10, 100
OLD, NEW = Value("old", "id"), Value("new", "id")


def broken_rules(ledger, values, reported_s=REPORTED_S, **found):
    restored = Restored(values, READ_S, READ_S + 2, **found)
    return [violation.rule for violation in find_violations(ledger, reported_s, restored)]


def expiring(at_s):
    return OLD._replace(expires_s=at_s)


@given(st.lists(st.booleans(), max_size=8), st.data())
def test_accepts_exactly_the_states_since_the_reported_time(are_puts, data):
    values = [Value(str(at), "id") if is_put else None for at, is_put in enumerate(are_puts)]
    ledger = Ledger({"key": [Write(value, at) for at, value in enumerate(values)]})
    states, reported_s = [None, *values], data.draw(st.integers(0, len(values)))
    for state in states:
        is_accepted = not broken_rules(ledger, {"key": state}, reported_s)
        assert is_accepted == (state in states[reported_s:])


@pytest.mark.parametrize(
    ("writes", "found", "rules"),
    [
        ([Write(OLD, 9)], None, [Rule.LOST]),
        ([Write(OLD, 1), Write(None, 9)], OLD, [Rule.RESURRECTED]),
        ([Write(OLD, 1), Write(None, 2), Write(NEW, 11)], OLD, [Rule.RESURRECTED]),
        ([Write(OLD, 11)], NEW, [Rule.FOREIGN]),
        ([Write(OLD, 1)], OLD._replace(id="other"), [Rule.CHANGED]),
        ([Write(expiring(500), 1)], OLD, [Rule.CHANGED]),
        ([Write(expiring(99), 1)], expiring(99), [Rule.EXPIRED]),
        ([Write(expiring(103), 1)], None, [Rule.LOST]),
        # It expires during the reads.
        ([Write(expiring(101), 1)], None, []),
        ([Write(expiring(101), 1)], expiring(101), []),
        # The outcome of the last write is unknown.
        ([Write(Value("old"))], expiring(500), []),
        ([Write(Value("old"))], None, []),
        ([Write(OLD, 1), Write(None)], OLD, []),
        ([Write(OLD, 1), Write(None)], None, []),
    ],
)
def test_checks_a_key(writes, found, rules):
    assert broken_rules(Ledger({"key": writes}), {"key": found}) == rules


@pytest.mark.parametrize(("found", "contents"), [(OLD, ()), (None, {"old"})])
def test_backed_up_erasure_must_hold_even_after_the_reported_time(found, contents):
    ledger = Ledger({"key": [Write(OLD, 1), Write(None, 11)]}, {"old": "ann"}, {"bob"})
    assert not broken_rules(ledger, {"key": found}, contents=contents)
    ledger.backed_up_subjects.add("ann")
    assert broken_rules(ledger, {"key": found}, contents=contents) == [Rule.ERASURE_UNDONE]
    assert not broken_rules(ledger, {"key": None})


def test_detects_a_working_ticket():
    assert broken_rules(Ledger(), {}, working_tickets=["ticket"]) == [Rule.TICKET]


def test_detects_a_key_that_was_not_read():
    assert broken_rules(Ledger({"key": [Write(None, 1)]}), {}) == [Rule.UNREAD]


@pytest.mark.parametrize(("first", "second"), [(OLD, None), (None, OLD)])
def test_next_restore_must_preserve_the_restored_state(first, second):
    ledger = Ledger({"key": [Write(OLD, 11)]})
    ledger.continue_from({"key": first})
    assert not broken_rules(ledger, {"key": first})
    assert broken_rules(ledger, {"key": second})


def test_counts_only_acknowledged_writes_since_the_last_restore():
    ledger = Ledger({"key": [Write(None, at_s) for at_s in (-inf, 1, 2, 10, inf)]})
    assert count_writes(ledger, REPORTED_S) == {"before": 2, "after": 1}
