"""Ablations for erasure: each leaves a hash or a copy of dropped content on the disk.

An earlier mark hides a missing one. So the random histories here run with their conditions, which
may include a short erasure deadline. ``sealing`` has the ablations for the rows themselves.
"""

import sys
from functools import partial

from kvnode.replica.erasure_marks import ErasureMarks
from kvnode.replica.leaf_store import MerkleLeafStore
from kvnode.replica.records import RecordStore
from kvnode.replica.replica import Replica
from tests.simulation.ablations import ablation, collect_tests, played

test_erasure = collect_tests("tests/simulation/test_erasure.py")


def _unmarked(check):
    """Register an ablation that leaves the digests of a record unmarked."""
    return ablation("I39: .* in the row b.r", check)


def _skip_marks(patch, *callers, backdated=None):
    """Ignore the marks that these functions set; with ``backdated``, only those of one kind."""
    codes, original = {caller.__code__ for caller in callers}, ErasureMarks.note_dropped_content

    def mark(self, dropped_ms=None):
        is_of_kind = backdated in (None, dropped_ms is not None)
        if not (is_of_kind and sys._getframe(1).f_code in codes):
            original(self, dropped_ms)

    patch.setattr(ErasureMarks, "note_dropped_content", mark)


@_unmarked(played("keys"))
def erased_record_not_marked(patch):
    _skip_marks(patch, Replica._replace_record, Replica._on_content_erased)


@_unmarked(played("lifetimes", disks=0))
def expired_record_not_marked(patch):
    _skip_marks(patch, RecordStore.remove, backdated=True)


@_unmarked(partial(test_erasure.test_former_owner_erases_its_vote, 0))
def record_without_a_ttl_not_marked(patch):
    _skip_marks(patch, RecordStore.remove, backdated=False)


@_unmarked(partial(test_erasure.test_corrupt_record_is_erased_when_it_expires, 0))
def corrupt_record_not_marked(patch):
    _skip_marks(patch, RecordStore._mark_corrupt_record)


@ablation("I39: .* has digests of erased content", played("keys"))
def old_digests_kept(patch):
    patch.setattr(MerkleLeafStore, "note_dropped_content", lambda *_: None)


@ablation(
    "'a2', 'm'", partial(test_erasure.test_digest_is_erased_after_a_crash_right_after_the_take, 0)
)
def old_digests_forgotten_by_a_crash(patch):
    patch.setattr(MerkleLeafStore, "note_drops_in_any_leaf", lambda _: None)


@ablation(
    "'a1', 'h'", partial(test_erasure.test_take_erases_the_hint_that_another_replica_holds, 0)
)
def hint_outlives_a_take(patch):
    patch.setattr(Replica, "_erase_local_copies", lambda *_: None)


@ablation("'c'", partial(test_erasure.test_take_erases_the_fingerprints_of_its_keys_conflict, 0))
def fingerprint_outlives_a_take(patch):
    patch.setattr(Replica, "_erase_local_copies", lambda *_: None)
