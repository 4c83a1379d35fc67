"""Quorum counting matches a reference implementation."""

from hypothesis import example, given
from hypothesis import strategies as st

from kvnode.coordinator.quorum import QuorumState, ReadTally, WriteTally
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
