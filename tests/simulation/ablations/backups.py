"""Ablations of the safeguards that keep a backup complete, and free of erased content."""

from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec.structs import replace

from cluster.backup.format.scope import ErasureScope
from cluster.backup.nodes.queries import PartitionQueries
from cluster.backup.writer import comparing, erasing, working_index
from cluster.backup.writer.comparing import BackupComparison
from kvnode.replica.records import RecordStore
from kvnode.services.backup import reading, restoring
from kvnode.services.backup.lines import record_to_line
from kvnode.services.backup.reading import BackupReader
from kvnode.services.backup.restoring import Restorer
from kvnode.services.removal import document_plan
from tests.simulation.ablations import collect_tests, instead
from tests.simulation.ablations.following import run_test

test_backup = collect_tests("tests/simulation/test_backup.py")
test_backup_forgetting = collect_tests("tests/simulation/test_backup_forgetting.py")
test_backup_generations = collect_tests("tests/simulation/test_backup_generations.py")
test_backup_secrets = collect_tests("tests/simulation/test_backup_secrets.py")
test_restore = collect_tests("tests/simulation/test_restore.py")


@instead(
    reading,
    "record_to_line",
    "deleted and there",
    partial(test_backup.test_backup_contains_every_write_acknowledged_before_it_started, 0),
)
def deletions_left_out(document_id, encoded):
    """The backup records deleted documents without marking them as deleted."""
    return replace(record_to_line(document_id, encoded), deleted_at_ms=None)


@instead(
    PartitionQueries,
    "fetch_hints",
    "only a fallback node has it",
    partial(test_backup.test_backup_includes_documents_stored_only_as_hints, 0),
)
async def hints_left_out(self):
    """The backup reads only replicas and ignores hints."""
    return {}


@instead(
    BackupReader,
    "_is_absent_on_majority",
    r"\[BackupLine\(.* == \[\]",
    partial(test_backup.test_incremental_backups_together_equal_the_cluster_state, 0),
)
def purges_left_out(*_):
    """A document that the cluster has purged stays in the backup."""
    return False


@instead(
    ErasureScope,
    "covers",
    "erased content is left",
    partial(
        test_backup_forgetting.test_no_trace_is_left_and_other_documents_are_intact, 0, is_lost=True
    ),
)
def backup_erases_only_what_the_cluster_reports(*_):
    return False


def random_generations(directory):
    with pytest.MonkeyPatch.context() as patch:
        test_backup_generations.test_backup_follows_any_history_of_generations(0, directory, patch)


def in_temporary_directory(check, *arguments):
    def run():
        with TemporaryDirectory() as directory:
            check(*arguments, Path(directory))

    return run


@instead(
    working_index,
    "is_older",
    "lacks the newest",
    in_temporary_directory(
        test_backup_generations.test_backup_never_goes_back_to_an_earlier_generation, "live"
    ),
)
def earlier_generations_backed_up(*_):
    """The backup takes whatever record the cluster has for a key."""
    return False


@instead(
    comparing,
    "is_derived_from_key",
    "an expired key has content",
    in_temporary_directory(
        test_backup_generations.test_first_backup_skips_a_stale_generation_whose_successor_has_just_expired
    ),
)
def ended_buckets_ignored(_):
    """The backup trusts a stale replica if no Merkle tree shows the key's next generation."""
    return False


@instead(
    erasing,
    "_version_digests_to_keep",
    "wrong traces",
    in_temporary_directory(random_generations),
)
def replaced_content_kept(original, newest):
    """The backup removes a document's content only if it has seen the erasing tombstone."""
    return original(newest) if newest.content is None else None


@instead(
    reading,
    "is_secret_id",
    "the backup has a live secret",
    in_temporary_directory(
        lambda directory: test_backup_secrets.test_hints_of_secrets_are_left_out(
            0, tmp_path=directory
        )
    ),
)
def live_secrets_backed_up(_):
    return False


@instead(
    Restorer,
    "_without_unproven_causes",
    "a restored status is false",
    partial(
        test_backup_secrets.test_restore_reports_no_cause_from_a_region_that_missed_the_take, 0
    ),
)
async def causes_of_secrets_restored(_self, records):
    """A restore trusts how a backup says that a secret has ended."""
    return records


@instead(
    document_plan,
    "is_secret_id",
    "a lost secret counts as withdrawn",
    partial(test_backup_secrets.test_erasure_of_a_lost_secret_does_not_claim_a_withdrawal, 0),
)
def lost_secrets_erased_like_documents(_):
    return False


def _back_up_an_expired_value(*, is_swept):
    with TemporaryDirectory() as directory:
        test_backup_generations.test_full_backup_has_the_erasure_behind_an_expired_value(
            0, tmp_path=Path(directory), has_ended=True, is_swept_during_run=is_swept
        )


@instead(
    BackupComparison,
    "_back_up_unswept_generations",
    "lacks the expired generation",
    partial(_back_up_an_expired_value, is_swept=False),
)
async def unswept_generations_left_out(*_):
    pass


@instead(
    BackupComparison,
    "_back_up_moved_generations",
    "lacks the expired generation",
    partial(_back_up_an_expired_value, is_swept=True),
)
async def swept_generations_left_out(*_):
    pass


def _back_up_during_a_delete():
    with TemporaryDirectory() as directory:
        test_backup_generations.test_complete_backup_has_a_document_whose_delete_is_not_durable(
            0, tmp_path=Path(directory), is_first_run=False
        )


@instead(RecordStore, "watch_keys", "lacks the document", _back_up_during_a_delete)
def uncommitted_delete_hides_its_document(self, name, partitions):
    self.key_watches.start(name, partitions)


def _back_up_during_a_stalled_delete():
    tests = test_backup_generations
    with TemporaryDirectory() as directory:
        tests.test_backup_is_incomplete_while_a_delete_is_stalled_on_every_replica(
            0, tmp_path=Path(directory)
        )


@instead(BackupReader, "_has_stalled_delete", "vouches for", _back_up_during_a_stalled_delete)
def stalled_delete_ignored(*_):
    return False


@instead(
    working_index.WorkingIndex,
    "add_hinted",
    "has undone the delete",
    run_test(
        test_backup.test_hint_on_a_node_that_is_cut_off_undoes_no_delete, erase=True, ttl_s=None
    ),
)
def hint_is_not_compared_with_the_backups_tombstones(self, row):
    self.add(row)


@instead(
    restoring,
    "is_derived_from_key",
    "the erasure is undone",
    partial(test_restore.test_restore_onto_an_old_disk_erases_a_document_with_a_future_date, 0),
)
def future_date_makes_any_document_a_later_one(document_id):
    return True


@instead(
    BackupReader,
    "_reports_tree",
    r"\[0, 1, 2, 3\]",
    run_test(
        test_backup.test_backup_needs_a_majority_of_the_old_owners_while_a_new_one_is_filled,
        down=("a1", "a2"),
    ),
)
def new_owner_counts_towards_a_backups_majority(self, partition):
    return self._states.may_read(partition)
