"""Ablations for the follower of a backup, by the numbered rules of its modules."""

import asyncio
import os
from functools import partial
from inspect import signature
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from cluster.backup.format.manifest import BackupLayer
from cluster.backup.nodes.marks import MarkedNodes
from cluster.backup.restore import salvaging, startup
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.backup.writer import follow_loop, following, lineage, target
from cluster.backup.writer.cleaning import Cleaner
from cluster.backup.writer.comparing import BackupComparison
from cluster.backup.writer.following import Follower
from cluster.backup.writer.target import Target, layer_name
from cluster.backup.writer.working_index import WorkingIndex
from cluster.keys.key_file import BackupKeys
from kvnode.replica.erasure_orders import ErasureOrders
from kvnode.services.backup import followed, reading
from kvnode.services.backup.followed import FollowedBackup
from kvnode.services.backup.reading import BackupReader
from kvnode.services.removal.erasure_coordinator import ErasureCoordinator
from kvnode.views.backup import DELETED
from tests.simulation.ablations import ablation, collect_tests, instead, played
from tests.simulation.following.applications import BackedUpErasures

follower = collect_tests("tests/simulation/test_backup_follower.py")
loops = collect_tests("tests/unit/cluster/backup/writer/test_follow_loop.py")
losses = collect_tests("tests/simulation/test_backup_after_loss.py")
nodes = collect_tests("tests/simulation/test_backed_up.py")
scenarios = collect_tests("tests/simulation/test_following.py")


def run_test(test, **parameters):
    """Return a check that runs a test with its fixtures. A follower's error fails it too."""

    def check():
        with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "fsync", lambda _: None)
            given = {"seed": 0, "tmp_path": Path(directory), "monkeypatch": patch} | parameters
            try:
                test(**{name: given[name] for name in signature(test).parameters})
            except BackupError as error:
                raise AssertionError(error) from error

    return check


_RANDOM = played("following", one_node=1, transient=0)
_IDLE = run_test(follower.test_expired_document_is_fetched_once, is_reused=False)
_STANDBY = run_test(follower.test_second_follower_stands_by_while_the_other_works)
_SHARES_TIME = partial(
    loops.test_updates_clean_up_and_other_commands_all_get_time, interval_s=5, update_s=0.1
)
_only_in_backup = partial(
    run_test, follower.test_content_that_only_the_backup_has_stops_confirmations_until_a_restore
)
_beside_lost_cluster = partial(
    run_test, scenarios.test_no_run_beside_a_lost_cluster_undoes_an_erasure
)


# cluster.backup.writer.following


@instead(
    lineage,
    "check_identity",
    "a foreign backup has changed",
    run_test(scenarios.test_backup_of_another_cluster_is_left_alone),
)
def foreign_backup_is_updated(*_):
    """Rule 1."""


@instead(MarkedNodes, "find_changed_partitions", "I102: ", _RANDOM)
async def changed_roots_are_ignored(self, original, roots):
    """Rule 2."""
    return [changed for changed in await original(self, roots) if changed not in roots]


@instead(
    Follower,
    "_needs_commit",
    "an idle update writes",
    run_test(scenarios.test_idle_updates_change_no_file),
)
def idle_update_writes_a_manifest(*_):
    """Rule 2."""
    return True


@instead(
    BackupReader,
    "_read_roots",
    "I102: ",
    run_test(scenarios.test_update_saves_a_document_that_is_only_a_hint),
)
def equal_roots_hide_a_hint(self, original):
    """Rule 2."""
    return replace(original(self), unsettled=[])


@instead(
    DirectoryStorage,
    "may_be_locked",
    "DID NOT RAISE",
    run_test(follower.test_idle_update_confirms_nothing_while_another_run_writes),
)
def idle_update_overtakes_another_writer(*_):
    """Rule 2."""


@instead(
    following,
    "_describe_incomplete",
    "'a3' in ''",
    run_test(follower.test_changes_are_saved_but_not_confirmed_while_a_node_is_down),
)
def update_is_complete_without_a_node(original, storage, verdict):
    """Rule 3."""
    return original(storage, replace(verdict, unread={}))


@instead(
    following,
    "_describe_incomplete",
    "'has lost 1 document' in ''",
    _only_in_backup(is_reused=False, is_deleted=False),
)
def update_is_complete_despite_lost_documents(original, storage, verdict):
    """Rule 3."""
    return original(storage, replace(verdict, may_be_behind=False))


@instead(
    Target,
    "require_intact",
    "DID NOT RAISE",
    run_test(follower.test_refuses_a_missing_old_foreign_or_incomplete_target),
)
def update_is_complete_without_its_files(*_):
    """Rule 3."""


@instead(
    Follower,
    "_needs_commit",
    "\\.erased",
    run_test(follower.test_changes_are_saved_but_not_confirmed_while_a_node_is_down),
)
def incomplete_update_saves_nothing(self, original, session, state, marked, new):
    """Rule 4."""
    return new.verdict.is_complete and original(self, session, state, marked, new)


@instead(Follower, "_open_session", "changed during an update", _STANDBY)
def state_outlives_another_writer(self, original, manifest):
    """Rule 5."""
    return self._session or original(self, manifest)


@instead(Follower, "_should_stand_by", "'stands by' in ''", _STANDBY)
async def second_follower_competes(*_):
    """Rule 6."""


@instead(Cleaner, "start_clean_up", "I107: .* is left", _RANDOM)
def erased_content_is_never_cleaned_up(*_):
    """Rule 7."""


@instead(
    Follower,
    "update",
    "'may be corrupt' in ''",
    run_test(follower.test_corrupt_backup_is_not_confirmed_and_stops_growing),
)
def corrupt_backup_is_confirmed(self, original, client):
    """Rule 8."""
    self._failed_read_count, self.suspicion.reason = 0, ""
    return original(self, client)


# cluster.backup.writer.lineage


@instead(
    lineage,
    "check_cluster_is_current",
    "is ahead of the cluster",
    run_test(follower.test_recovers_from_a_failure_after_any_write, is_killed=True),
)
def crash_between_the_three_steps_looks_like_a_loss(original, storage, state, commit):
    """Rule 1."""
    original(storage, replace(state, reserved=state.commit), commit)


@instead(lineage, "check_cluster_is_current", "I108: ", _beside_lost_cluster(is_rolled_back=False))
def emptied_cluster_is_followed(*_):
    """Rule 2."""


@instead(
    lineage,
    "check_cluster_is_current",
    "DID NOT RAISE",
    run_test(
        follower.test_refuses_a_cluster_that_is_behind_until_it_is_restored, loss="rolled back"
    ),
)
def rolled_back_cluster_is_followed(*_):
    """Rule 2."""


@instead(
    lineage,
    "check_target_is_current",
    "DID NOT RAISE",
    run_test(follower.test_refuses_a_missing_old_foreign_or_incomplete_target),
)
def old_copy_of_the_target_is_updated(*_):
    """Rule 3."""


@instead(
    lineage,
    "next_state",
    "a fork is followed",
    run_test(scenarios.test_fork_of_the_backup_is_not_mistaken_for_its_successor),
)
def commit_numbers_have_a_fixed_stride(original, state, commit, _):
    """Rule 4."""
    return original(state, commit, 0)


@instead(
    lineage,
    "check_is_followed",
    "DID NOT RAISE",
    run_test(follower.test_another_target_needs_a_take_over_which_works_once),
)
def any_target_takes_over(*_):
    """Rule 5."""


@instead(
    lineage,
    "check_may_adopt",
    "DID NOT RAISE",
    run_test(
        follower.test_adopts_an_ordinary_backup_only_if_the_cluster_has_all_of_it, lacks="delete"
    ),
)
def backup_is_adopted_by_a_cluster_that_lacks_a_delete(*_):
    """Rule 6."""


@instead(
    lineage,
    "check_cluster_knows_backup",
    "DID NOT RAISE",
    run_test(
        follower.test_adopts_an_ordinary_backup_only_if_the_cluster_has_all_of_it, lacks="nothing"
    ),
)
def backup_is_adopted_by_a_cluster_that_knows_none(*_):
    """Rule 6."""


@instead(
    BackupKeys,
    "find_dropped",
    "DID NOT RAISE",
    run_test(follower.test_rotates_keys_but_never_drops_a_recipient),
)
def follower_drops_a_recipient(*_):
    """Rule 7."""
    return ()


@instead(
    lineage,
    "check_is_encrypted",
    "DID NOT RAISE",
    run_test(scenarios.test_secure_cluster_gets_no_plaintext_backup_by_accident),
)
def follower_writes_plaintext(*_):
    """Rule 7."""


# cluster.backup.writer.follow_loop


@ablation("<= ", _SHARES_TIME)
def clean_up_blocks_updates(patch):
    """Rule 1."""
    patch.setattr(follow_loop, "_clean_up", lambda busy, *_: busy.clean_up(600))


@ablation(r"< \(0\.9", _SHARES_TIME)
def lock_is_never_free(patch):
    """Rule 2."""
    patch.setattr(follow_loop, "_PAUSE_RATIO", 0)


@ablation("DID NOT RAISE", loops.test_wrong_target_is_fatal_only_before_the_first_complete_update)
def wrong_target_is_waited_out(patch):
    """Rule 3."""
    patch.setattr(follow_loop, "WrongTarget", ())


@ablation(">= ", partial(_SHARES_TIME, interval_s=7))
def loop_stops_without_a_last_update(patch):
    """Rule 4."""

    async def until_stopped(busy, connect, interval_s, stop, report):
        never = asyncio.Event()
        task = asyncio.create_task(
            follow_loop.keep_following(busy, connect, interval_s, never, report)
        )
        await stop.wait()
        task.cancel()
        await asyncio.wait([task])

    patch.setattr("tests.unit.cluster.backup.writer.test_follow_loop.keep_following", until_stopped)


# cluster.backup.writer.working_index and cluster.backup.writer.comparing


@instead(
    MarkedNodes,
    "find_changed_partitions",
    "I102: ",
    run_test(scenarios.test_write_whose_commit_outlasts_an_update_is_saved),
)
async def nodes_root_is_remembered(self, original, roots):
    """Rule 4 of the working index."""
    # The root that a node reported in the last update counts as saved.
    seen = vars(self.client._cluster).setdefault("seen_roots", {})
    changed = await original(self, {key: seen.get(key) for key in roots})
    for response in (await self._fetch_roots()).values():
        seen.update(response.roots)
    return changed


@instead(WorkingIndex, "known_partitions", " not in ", _IDLE)
def expired_documents_are_fetched_again(self, original):
    """Rule 3 of the working index."""
    return {key: known._replace(expired={}) for key, known in original(self).items()}


@instead(
    BackupComparison,
    "_list_records",
    "I103: ",
    run_test(scenarios.test_erasure_of_a_document_that_was_deleted_long_ago_is_saved),
)
async def recent_tombstones_are_taken_for_all(self, original, node, ranges, digests):
    """Rule 11 of the comparison."""
    await self._list_recent_tombstones(node, ranges)
    guessed = {bucket: digest for bucket, digest in self._listings if bucket.family == DELETED}
    return await original(self, node, ranges, {**digests, **guessed})


@instead(
    WorkingIndex,
    "remove_expired",
    "not followed: .*has lost",
    run_test(scenarios.test_following_resumes_once_a_lost_document_has_expired),
)
def expired_documents_count_as_lost(*_):
    """Rule 4 of the comparison."""
    return []


@instead(
    WorkingIndex,
    "_note_outdated",
    "'has lost 1 document' in ''",
    _only_in_backup(is_reused=True, is_deleted=False),
)
def newer_generation_in_the_backup_is_not_lost(*_):
    """Rule 1 of the working index."""


@instead(
    BackupComparison,
    "_is_purged_in_future",
    "'has lost 1 delete' in ''",
    _only_in_backup(is_reused=False, is_deleted=True),
)
def recoverable_document_is_not_lost(*_):
    """Rule 5 of the comparison."""


@instead(
    BackupComparison,
    "_search_replicas_for_outdated",
    "a false alarm",
    run_test(losses.test_stale_replica_is_no_rollback, change="delete", holder="a3"),
)
async def one_replica_speaks_for_all(*_):
    """Rule 5 of the comparison."""


@instead(
    BackupComparison,
    "_back_up_recreated_keys",
    "is not saved",
    run_test(losses.test_key_that_is_set_again_after_its_tombstone_was_lost_is_saved),
)
async def lost_tombstone_hides_a_later_document(*_):
    """Rule 10 of the comparison."""


# cluster.backup.writer.target and cluster.backup.writer.cleaning


@instead(
    Target,
    "require_unchanged",
    "can't be read",
    run_test(scenarios.test_clean_up_leaves_the_files_of_an_ordinary_run_alone),
)
def clean_up_ignores_another_writer(*_):
    """Rule 1 of both."""


@instead(
    target,
    "require_all_files",
    "I101: ",
    run_test(scenarios.test_manifest_never_lists_a_file_that_has_vanished),
)
def manifest_is_written_without_its_files(*_):
    """Rule 2 of the target."""


@instead(Target, "new_layer_name", "I101: ", _RANDOM)
def layer_names_are_reused(self, at_ms):
    """Rule 3 of the target."""
    return layer_name(at_ms, "1")


@instead(
    Cleaner,
    "_remove_content",
    "erased content is left",
    run_test(scenarios.test_erasure_during_a_clean_up_is_applied_by_the_next),
)
def clean_up_claims_later_layers(self, original, *arguments):
    """Rule 2 of the cleaner."""
    count = yield from original(self, *arguments)
    layers = [replace(layer, erasure_applied=True) for layer in self._target.manifest.layers]
    self._target.replace_layers(0, len(layers), layers)
    return count


@instead(
    Cleaner,
    "start_clean_up",
    "I104: ",
    run_test(scenarios.test_clean_up_on_a_host_whose_clock_is_ahead_keeps_a_live_document),
)
def clean_up_trusts_its_hosts_clock(self, original, now_ms, info):
    """Rule 3 of the cleaner."""
    original(self, now_ms, replace(info, now_ms=now_ms))


@instead(
    Cleaner,
    "_updates_to_merge",
    "I106: ",
    run_test(scenarios.test_layers_are_merged_without_a_clean_up),
)
def updates_are_never_merged(*_):
    """Rule 4 of the cleaner."""
    return []


# kvnode.services.backup.followed; ``backed_up`` has its rules 4 and 5


@instead(
    FollowedBackup,
    "confirm",
    "DID NOT RAISE",
    run_test(nodes.test_only_the_followed_backup_counts_and_none_is_reported_as_none),
)
async def any_backup_advances_the_followed_time(self, original, request):
    """Rule 1."""
    await self.follow(request)
    return await original(self, request)


@instead(
    FollowedBackup,
    "reserve",
    "0, 0. == ",
    run_test(nodes.test_commit_number_is_durable_and_never_decreases),
)
async def commit_number_is_not_durable(self, request):
    """Rule 2."""
    self._open_mark(request)
    self._registry.backup_commits[request.backup_id] = request.commit
    return self.report()


@instead(
    FollowedBackup,
    "_open_mark",
    "DID NOT RAISE",
    run_test(nodes.test_restarted_node_needs_a_new_mark, wait_s=0),
)
def mark_outlasts_its_process(self, request):
    """Rule 3."""
    return msgpack.decode(bytes.fromhex(request.mark), type=followed._Mark)


@instead(
    FollowedBackup,
    "_time_of",
    "Obtained: ",
    run_test(nodes.test_lag_counts_from_the_mark_across_clock_jumps_and_restarts, jump_s=0),
)
def followed_time_is_that_of_the_confirmation(self, _):
    """Rule 6."""
    return self._clock.now_ms()


# Ordinary runs, erasures and secrets


@ablation(
    "claims a lost delete",
    run_test(losses.test_runs_between_a_loss_and_the_restore_keep_the_time_of_the_backup),
)
def run_that_finds_lost_documents_advances_the_time(patch):
    patch.setattr(BackupLayer, "has_all_writes_to_ms", property(lambda layer: layer.complete_to_ms))


@instead(FollowedBackup, "coverage_of", "I103: ", _RANDOM)
def erasure_is_backed_up_at_once(self, original, order_id):
    """A node reports ``backed_up`` without an update after its drop."""
    return (found := original(self, order_id)) and replace(found, is_covered=True)


@instead(
    ErasureCoordinator,
    "erase_subject",
    "not backed up",
    run_test(scenarios.test_erasure_after_the_take_of_the_last_document_waits_for_the_backup),
)
def missing_subject_is_not_recorded(self, original, *arguments, **_):
    """The application has nothing to poll while the backup still has a taken document."""
    return original(self, *arguments)


@instead(
    BackedUpErasures,
    "_poll_or_repeat",
    "I103: ",
    run_test(scenarios.test_erasure_that_is_lost_with_the_disks_is_repeated),
)
async def application_compares_times(self, original, erasure):
    """The followed time passes an erasure that was lost with the disks."""
    if erasure.state is None:
        await original(self, erasure)
    followed_ms = self._cluster.nodes["a1"].serving.followed_backup.report().complete_to_ms or 0
    erasure.state = replace(erasure.state, is_backed_up=followed_ms > erasure.state.requested_at_ms)


@instead(reading, "is_secret_id", "I105: ", _RANDOM)
def follower_saves_secrets(*_):
    """A restore would make a ticket valid again."""


@instead(
    ErasureOrders,
    "note_restored",
    "I103: ",
    run_test(
        scenarios.test_erasure_before_a_restore_does_not_vouch_for_a_document_from_a_fast_clock
    ),
)
def restored_document_counts_as_a_later_one(*_):
    """An order from before a restore claims to have searched the restored documents."""


# Disasters that leave an old disk or a damaged file

_DAMAGE = run_test(
    scenarios.test_damage_to_any_one_file_restores_nothing_erased_and_is_counted, case=0
)


@instead(
    BackupComparison,
    "_is_behind",
    "I104: ",
    run_test(scenarios.test_run_takes_no_rollback_for_a_purge),
)
def run_takes_a_rollback_for_a_purge(*_):
    return False


@instead(salvaging._Gap, "may_override", "I112: ", _DAMAGE)
def salvage_only_skips_the_damaged_file(*_):
    """The file's tombstones are lost, so earlier layers bring their documents back."""


@instead(
    salvaging,
    "_lists_tombstones",
    "I112: ",
    run_test(scenarios.test_salvage_restores_a_key_whose_old_tombstone_left_the_index),
)
def salvage_takes_a_dropped_tombstone_for_a_change(*_):
    return False


@instead(startup, "check_key", "I113: ", _DAMAGE)
def verification_ignores_the_secret(original, *arguments):
    """A recovery key passes if it decrypts."""
    return original(*arguments)._replace(restores_everything=True)
