"""Ablations for erasure: each removes one call that marks a key range for rewriting.

An earlier mark of the same range hides a missing one. So the random histories here run with their
conditions, which may include a short erasure deadline.
"""

import sys
from functools import partial

from kvnode.replica.conflicts import IdempotencyConflictLog
from kvnode.replica.erasure_marks import ErasureMarks
from kvnode.replica.format5_votes import Format5Votes
from kvnode.replica.hints import Hints
from kvnode.replica.outbox import Outbox
from kvnode.replica.quarantine import Quarantine
from kvnode.replica.records import RecordStore
from kvnode.replica.replica import Replica
from kvnode.replica.votes import KeyVotes
from kvnode.services.removal.erased_copy_cleaner import ErasedCopyCleaner
from tests.simulation.ablations import ablation, collect_tests, played

test_antientropy = collect_tests("tests/simulation/test_antientropy.py")
test_erasure = collect_tests("tests/simulation/test_erasure.py")


def _unmarked(prefix, check):
    """Register an ablation that leaves a row with this key prefix unmarked."""
    return ablation(f"I39: .* in the row b.{prefix}", check)


def _skip_marks(patch, *callers, backdated=None):
    """Ignore the marks that these functions set; with ``backdated``, only those of one kind."""
    codes = {caller.__code__ for caller in callers}

    def unless_skipped(original):
        def mark(self, place, dropped_ms=None):
            is_of_kind = backdated in (None, dropped_ms is not None)
            if not (is_of_kind and sys._getframe(1).f_code in codes):
                original(self, place, dropped_ms)

        return mark

    for name in ("mark_range_for_rewrite", "mark_record_for_rewrite"):
        patch.setattr(ErasureMarks, name, unless_skipped(getattr(ErasureMarks, name)))


@_unmarked("r", played("keys"))
def erased_record_not_marked(patch):
    _skip_marks(patch, Replica._mark_dropped_content)


@_unmarked("r", played("lifetimes", disks=0))
def expired_record_not_marked(patch):
    _skip_marks(patch, RecordStore.remove, backdated=True)


@_unmarked("r", partial(test_antientropy.test_rebalancing_alone_transfers_all_moved_partitions, 0))
def record_without_a_ttl_not_marked(patch):
    _skip_marks(patch, RecordStore.remove, backdated=False)


@_unmarked("r", played("lifetimes", drain=0, transient=0))
def repaired_corrupt_record_not_marked(patch):
    _skip_marks(patch, RecordStore.replace_corrupt)


@_unmarked("r", partial(test_erasure.test_corrupt_record_is_erased_when_it_expires, 0))
def expired_corrupt_record_not_marked(patch):
    _skip_marks(patch, RecordStore.remove_corrupt)


@_unmarked("V", played("keys"))
def deleted_vote_not_marked(patch):
    _skip_marks(patch, KeyVotes.drop)


@_unmarked("V", partial(test_erasure.test_vote_is_erased_when_another_replaces_it, 0))
def replaced_vote_not_marked(patch):
    _skip_marks(patch, KeyVotes.put)


@_unmarked("v", partial(test_erasure.test_vote_of_format_5_is_erased_with_its_document, 0))
def deleted_format5_vote_not_marked(patch):
    _skip_marks(patch, Format5Votes.delete_vote)


@_unmarked("v", partial(test_erasure.test_former_owner_erases_its_vote, 0))
def format5_vote_of_a_former_owner_not_marked(patch):
    _skip_marks(patch, Format5Votes.drop_for_unowned_partitions)


@_unmarked("h", played("keys"))
def removed_hint_not_marked(patch):
    _skip_marks(patch, Hints.remove_hint)


@_unmarked("h", played("histories"))
def erased_hint_not_marked(patch):
    _skip_marks(patch, Hints.store_hint)


@_unmarked("w", played("regions", keys=1, more_nodes=1))
def shipped_outbox_entry_not_marked(patch):
    _skip_marks(patch, Outbox.delete_acknowledged_entries)


@_unmarked(
    "w",
    partial(
        test_erasure.test_erasure_removes_content_from_hints_and_outbox_while_targets_are_down, 0
    ),
)
def erased_outbox_entry_not_marked(patch):
    """The cleaner marks the range again, to backdate the mark, so either call is enough."""
    _skip_marks(patch, Outbox.replace_record, ErasedCopyCleaner._drop_copy_content)


@_unmarked("q", partial(test_erasure.test_quarantined_copy_is_erased_once_it_is_merged, 0))
def merged_quarantined_copy_not_marked(patch):
    _skip_marks(patch, Quarantine.remove)


@_unmarked("c", partial(test_erasure.test_fingerprints_of_a_conflict_leave_the_disks, 0))
def erased_conflict_not_marked(patch):
    _skip_marks(patch, IdempotencyConflictLog.erase_fingerprints)


@_unmarked("c", partial(test_erasure.test_oldest_conflict_is_erased_when_the_log_overflows, 0))
def evicted_conflict_not_marked(patch):
    _skip_marks(patch, IdempotencyConflictLog.record)
