"""Quorum counting matches a reference implementation."""

from itertools import product

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvnode.coordinator.quorum import QuorumState, ReadTally, WriteTally
from kvnode.model.record import Create, Record, Tombstone, VersionSeenByClient, merge_responses
from kvnode.topology.ids import NodeId

NODES = [NodeId(f"n{i}") for i in range(4)]

#: The outcome of one request: (node, "hint" | "copy" | "lost").
write_replies = st.lists(
    st.tuples(st.sampled_from(NODES), st.sampled_from(["copy", "hint", "lost"])), max_size=7
)
read_replies = st.lists(st.sampled_from(["found", "absent", "unknown"]), max_size=6)


def write_verdict(required, asked, replies):
    """Reference implementation of rules 2 and 3, which recounts all responses."""
    nodes = {node for node, reply in replies if reply != "lost"}
    if len(nodes) >= required:
        return QuorumState.REACHED
    if len(nodes) + asked - len(replies) < required:
        return QuorumState.LOST
    return QuorumState.PENDING


def read_verdict(required, copies, queryable_count, replies, straggler_wait_expired):
    """Reference implementation of rule 4, which recounts all responses."""
    found = [reply for reply in replies if reply == "found"]
    absent = replies.count("absent")
    answered = len(found) + absent
    still_open = queryable_count - len(replies)
    if found and answered >= required:
        return QuorumState.REACHED
    if (
        not found
        and absent >= required
        and absent > copies / 2
        and (straggler_wait_expired or not still_open)
    ):
        return QuorumState.REACHED
    if still_open == 0 or answered + still_open < required:
        return QuorumState.LOST
    return QuorumState.PENDING


def first_decision(verdicts):
    """Rule 1: the first verdict other than PENDING is final."""
    return next((one for one in verdicts if one is not QuorumState.PENDING), QuorumState.PENDING)


def feed(tally, node, reply):
    if reply == "lost":
        tally.fail(maybe_stored=True)
    else:
        tally.acknowledge(node, hint=reply == "hint")


@given(st.integers(1, 4), write_replies)
def test_write_ack_counting_matches_a_reference_implementation(required, replies):
    """A write needs W distinct nodes, whatever their roles and however often they respond."""
    tally, roles = WriteTally(required), {}
    for _ in replies:
        tally.add_pending()
    for count, (node, reply) in enumerate(replies, start=1):
        feed(tally, node, reply)
        if reply != "lost":
            roles.setdefault(node, reply)
        assert tally.verdict is write_verdict(required, len(replies), replies[:count])
    assert tally.pending_count == 0
    assert tally.maybe_stored_count == [reply for _, reply in replies].count("lost")
    # A coordinator that holds a replica and a hint is one disk, not two.
    assert tally.acked_by == list(roles)
    assert (tally.acked, tally.hint_count) == (len(roles), list(roles.values()).count("hint"))


@given(st.integers(1, 3), st.integers(1, 5), read_replies, st.integers(0, 7))
@example(2, 3, ["unknown", "unknown", "found"], 7)
def test_read_response_counting_matches_a_reference_implementation(
    required, copies, replies, patience
):
    queryable_count = max(len(replies), required)
    tally = ReadTally(required, copies, queryable_count)
    references = [read_verdict(required, copies, queryable_count, [], False)]
    assert tally.verdict is references[0]
    for count, reply in enumerate(replies, start=1):
        straggler_wait_expired = tally.straggler_wait_expired = count >= patience
        if reply == "found":
            tally.add_found()
        elif reply == "absent":
            tally.add_absent()
        else:
            tally.fail()
        references.append(
            read_verdict(required, copies, queryable_count, replies[:count], straggler_wait_expired)
        )
        assert tally.verdict is first_decision(references)


LIVE = Record(Create(b"x", 5, 0, b"c" * 32, b"f" * 16))
RECORDS = {"live": LIVE, "deleted": Record(LIVE.create, Tombstone(7, 10**12)), "absent": None}
#: A response's record, and who has sent it: a replica in some state, or a fallback node.
RESPONSES = [
    *product(RECORDS, ["current", "behind", "on probation"]),
    *product(["live", "deleted"], ["fallback"]),
    ("unknown", "failed"),
]


def reliable_read_verdict(required, copies, queryable_count, responses, has_seen, has_waited):
    """Reference implementation of rule 5, which recounts all responses."""
    replies = ["found" if RECORDS.get(record) else record for record, _ in responses]
    verdict = read_verdict(required, copies, queryable_count, replies, has_waited)
    senders = [sender for _, sender in responses if sender != "failed"]
    if verdict is not QuorumState.REACHED or len(senders) - senders.count("fallback") >= copies:
        return verdict
    has_more = len(responses) < queryable_count
    needed = required if "found" in replies else max(required, copies // 2 + 1)
    is_too_old = has_seen and "found" not in replies
    if is_too_old or (needed > 1 and len(senders) - senders.count("on probation") < needed):
        return QuorumState.PENDING if has_more else QuorumState.LOST
    is_live = "found" in replies and all(record != "deleted" for record, _ in responses)
    must_wait = is_live and "current" not in senders and has_more and not has_waited
    return QuorumState.PENDING if must_wait else verdict


def add_response(tally, node, name, sender):
    """Feed a tally as ``kvnode.coordinator.read`` does."""
    if sender == "failed":
        tally.fail()
        return
    tally.replica_count += sender != "fallback"
    if (record := RECORDS[name]) is None:
        tally.add_absent()
    else:
        tally.record = merge_responses([tally.record or record, record], 0)
        tally.add_found()
    if sender in ("behind", "on probation"):
        tally.add_caveat(node, is_on_probation=sender == "on probation")


@pytest.mark.parametrize("has_waited", [False, True])
@pytest.mark.parametrize("has_seen", [False, True])
@pytest.mark.parametrize(("required", "copies"), [(1, 1), (1, 2), (1, 3), (2, 3), (3, 3), (2, 5)])
def test_read_relies_only_on_responses_that_rule_5_allows(required, copies, has_seen, has_waited):
    """Every sequence of three responses, with and without a fourth node left to query."""
    seen = VersionSeenByClient(5, b"ccc") if has_seen else None
    for responses, queryable_count in product(product(RESPONSES, repeat=3), (3, 4)):
        tally = ReadTally(required, copies, queryable_count, seen)
        tally.straggler_wait_expired = tally.confirmation_wait_expired = has_waited
        for count, response in enumerate(responses, start=1):
            add_response(tally, NODES[count], *response)
            so_far = responses[:count]
            expected = reliable_read_verdict(
                required, copies, queryable_count, so_far, has_seen, has_waited
            )
            assert tally.verdict is expected, (so_far, queryable_count)
            if expected is not QuorumState.PENDING:
                break
