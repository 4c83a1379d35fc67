"""Ablations that undo fixes of real bugs, for the yardstick (``tests.simulate.yardstick``).

The yardstick calls a replaced function and its replacement side by side. So each ablation in
``FIXES`` must replace only functions without side effects.
"""

from functools import partial
from math import inf

from msgspec.structs import replace

import kvnode.client
from docservice.sessions import rules as session_rules
from docservice.sessions import session
from docservice.sessions.judge import START
from kvnode.clocks.guard import ClockGuard
from kvnode.clocks.steady import Certainty
from kvnode.coordinator import forwarding, handlers
from kvnode.key_rules import options_for_repeat
from kvnode.model.record import Tombstone, TombstoneMark
from kvnode.replica import replica
from tests.simulation.ablations import (
    ablation,
    clocks,
    collect_tests,
    failback,
    instead,
    keys,
    requests,
    reuse,
)

test_forwarding = collect_tests("tests/simulation/test_forwarding.py")
test_generations = collect_tests("tests/unit/kvnode/model/test_generations.py")
test_receipts = collect_tests("tests/simulation/test_receipts.py")
test_reused_keys = collect_tests("tests/simulation/test_reused_keys.py")
test_sessions = collect_tests("tests/simulation/test_sessions.py")
test_skewed_expiry = collect_tests("tests/simulation/test_skewed_expiry.py")
test_guard = collect_tests("tests/unit/kvnode/clocks/test_guard.py")


@ablation(
    "assert",
    partial(
        test_generations.test_only_a_delete_before_the_expiry_holds_a_key_in_any_order_with_erasures,
        5,
    ),
)
def erasure_of_an_expired_document_has_no_mark(patch):
    """After an erasure, the delete of an expired document holds its key."""
    naming, deleting = Tombstone.naming, Tombstone.deleting

    def unmarked(self, record):
        named = naming(self, record)
        if record is None or named.generation or not record.has_expired(self.deleted_at_ms):
            return named
        is_marked = record.tombstone is not None and record.tombstone.expiry_mark is not None
        return named if is_marked else named.with_mark(TombstoneMark.NONE)

    def marked(self, record):
        deleted = deleting(self, record)
        is_late = deleted.expiry_mark is not None and record.has_expired(self.deleted_at_ms)
        return deleted.with_mark(TombstoneMark.EXPIRED) if is_late else deleted

    patch.setattr(Tombstone, "naming", unmarked)
    patch.setattr(Tombstone, "deleting", marked)


@instead(
    session_rules,
    "judge",
    "this take has erased a document",
    partial(
        test_skewed_expiry.test_take_does_not_erase_a_document_that_its_session_has_seen_expire,
        0,
        "a1",
        "a2",
    ),
)
def take_allows_for_no_skew(original, entry, record, stage, now_ms, skew_ms, **options):
    """A take erases a value that it then hides, because its session has just seen it expire."""
    # The entry counts from the start of its second, not from the end.
    late_ms = skew_ms + 1000 if stage is START else 0
    return original(entry, record, stage, now_ms + late_ms, skew_ms, **options)


@ablation(
    "assert|I40: ",
    partial(test_forwarding.test_repeat_of_a_put_at_level_one_stores_no_second_generation, 0),
)
def repeat_needs_no_election(patch):
    """A slow put and its repeat store the same document as two generations."""

    def unelected(options):
        return replace(options_for_repeat(options), level=options.level)

    for module in (kvnode.client, forwarding):
        patch.setattr(module, "options_for_repeat", unelected)


@instead(
    handlers,
    "require_recent_timestamp",
    "DID NOT RAISE",
    partial(
        test_receipts.test_create_dated_before_an_order_that_only_its_coordinator_has_dropped, 0
    ),
)
def permanent_documents_may_have_any_date(original, encoded, guard, _):
    """An erasure order that has expired only on the coordinator erases a later document."""
    original(encoded, guard, inf)


@instead(
    replica.Replica,
    "is_finally_deleted",
    "it was deleted or has expired",
    partial(test_reused_keys.test_tombstone_that_a_put_has_missed_does_not_end_a_take, 0, 1),
)
def tombstone_of_a_later_generation_is_final(self, original, document_id, record):
    """A replica that has a delete reports a key as deleted, although a put has reused it."""
    return original(self, document_id, record) or bool(
        record and record.tombstone and record.generation
    )


@instead(
    session,
    "_merge_entries_of_id",
    "DID NOT RAISE",
    partial(
        test_sessions.test_session_keeps_the_delete_of_a_document_that_is_dated_after_its_purge, 0
    ),
)
def session_takes_any_id_for_reusable(_, a, b):
    """A session drops the delete of a document that is dated in the future."""
    return session.merge_entries(a, b)


@instead(
    ClockGuard,
    "clock_probe_reply",
    "ClockState.AHEAD",
    test_guard.test_restarted_node_learns_of_a_jump_from_a_witness_that_distrusts_its_own_clock,
)
def jump_of_unknown_size_counts_as_downtime(self, original, membership_hash):
    """A restarted node dates an erasure order by a clock that has jumped ahead."""
    reply = original(self, membership_hash)
    return (
        replace(reply, is_jump_witnessed=False, certainty=Certainty.UNKNOWN)
        if self.is_wrong
        else reply
    )


#: The commit of each fix, oldest first, and the ablation that undoes it.
FIXES = {
    "177fcdbd": reuse.new_node_trusts_its_wall_clock,
    "0ab558ca": reuse.deletes_end_with_the_ttl,
    "4b8b33bb": erasure_of_an_expired_document_has_no_mark,
    "cc28deba": failback.returning_records_merged,
    "ce463a94": take_allows_for_no_skew,
    "e4097edd": repeat_needs_no_election,
    "e50507c2": clocks.downtime_of_a_peer_hides_a_backward_jump,
    "92673997": permanent_documents_may_have_any_date,
    "233efcf5": requests.absence_decided_by_the_proposer_alone,
    "7319f0e7": keys.creates_ignore_their_session,
    "eb722ee7": tombstone_of_a_later_generation_is_final,
    "cfe9a122": session_takes_any_id_for_reusable,
    "56bed9c1": jump_of_unknown_size_counts_as_downtime,
    "f115b4ac": keys.purges_overtake_the_sweep,
}
