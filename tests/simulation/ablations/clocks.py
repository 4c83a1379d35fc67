"""Ablations of the safeguards against wrong clocks."""

from functools import partial

import msgspec
from msgspec.structs import replace

from kvnode import client
from kvnode.clocks import guard
from kvnode.clocks.guard import ClockGuard
from kvnode.clocks.states import ClockState
from kvnode.clocks.steady import Certainty, ClockJump
from kvnode.coordinator import coordinator
from kvnode.coordinator.write import DocumentWrite
from kvnode.model.codec import DELETED, EXPIRING
from kvnode.replica.lifecycle import ExpiryAndPurgePolicy, IncomingRecordDecision
from kvnode.replica.outbox import Outbox
from kvnode.replica.partition_states import PartitionStates
from kvnode.replica.watermarks import Watermarks
from kvnode.services.membership.clocks import ClockSkewMonitor
from kvnode.services.removal import erasure_coordinator
from kvnode.services.removal.cutoff import Search
from kvnode.services.removal.erasure_coordinator import ErasureCoordinator
from kvnode.services.removal.sweep import Sweep
from tests.simulation.ablations import ablation, collect_tests, instead, played
from tests.simulation.clocks import HOUR_S

test_clock_guard = collect_tests("tests/unit/kvnode/clocks/test_guard.py")
test_clocks = collect_tests("tests/simulation/test_clocks.py")
test_receipts = collect_tests("tests/simulation/test_receipts.py")
test_wiped_clocks = collect_tests("tests/simulation/test_wiped_clocks.py")


_HISTORIES = played("clocks", purges=1, transient=0)
_LEAP = partial(test_clocks.test_forward_jump_of_all_clocks_removes_no_data, 0, restarts=True)
_FUTURE_MARK = partial(
    test_clocks.test_future_tombstone_purge_timestamp_is_reset_without_fencing_any_node,
    0,
    60.0,
)
_DEADLINE = partial(
    test_clocks.test_no_tombstone_is_purged_early_while_the_purge_timestamp_is_in_the_future, 0
)
_WATERMARKS = partial(
    test_clocks.test_future_replication_watermarks_are_rewound_after_the_clocks_are_corrected, 0
)
_NEW_DISK = partial(test_clocks.test_wiped_node_removes_no_data_during_an_unconfirmed_clock_jump, 0)
_WRONG_START = partial(
    test_clocks.test_a_node_that_starts_with_a_wrong_clock_is_never_ready, 0, 5 * HOUR_S, wiped=True
)


@instead(ClockJump, "advance_confirmation_wait", "I5: |I30: ", _HISTORIES)
def jumps_confirmed_at_once(*_):
    """The wall clock is trusted immediately after any jump."""


@ablation(
    "DID NOT RAISE",
    partial(test_clocks.test_writes_accepted_after_all_clocks_jump_back_are_not_lost, 0),
)
def ttls_accepted_after_a_backward_jump(patch):
    """A TTL lasts too long if the new time is right."""
    for module in (coordinator, client):
        patch.setattr(module, "dating_error", lambda *_: None)


@instead(
    ClockGuard,
    "now_ms",
    "DID NOT RAISE",
    partial(test_clocks.test_expired_document_is_not_served_after_all_clocks_jump_back, 0, "a1"),
)
def time_follows_a_backward_jump(self, original):
    return min(original(self), self.wall_ms())


@instead(
    coordinator,
    "require_clock_independent_result",
    "I31: ",
    partial(test_clocks.test_node_with_a_wrong_clock_does_not_decide_on_expiry, 0),
)
def expiry_decided_by_a_wrong_clock(fetched, *_):
    """A node that knows that its clock is wrong serves all reads."""
    return fetched


@instead(ClockGuard, "_update_skew_warning", "'a2' in", _WRONG_START)
def peer_clocks_not_compared(*_):
    """Clock skew between nodes is never detected."""


@instead(ClockGuard, "restore_saved_state", "downtime", _LEAP)
def jumps_confirmed_by_a_restart(*_):
    """A node trusts its clock after a restart."""


@instead(ClockGuard, "record_clock_probe_reply", "'a3'", _NEW_DISK)
def new_disks_miss_earlier_jumps(self, peer, sent_ms, reply):
    """A node without a checkpoint does not learn of a clock jump that preceded its start."""
    self.record_peer_time(peer, sent_ms, reply.wall_ms)
    if not self.is_proven:
        self.accept_current_time()


@instead(
    DocumentWrite,
    "_was_quarantined_or_ignored",
    "DID NOT RAISE",
    partial(test_clocks.test_write_is_not_acknowledged_if_replicas_discard_it_as_too_old, 0),
)
def disregarded_writes_acknowledged(*_):
    """Owners that quarantine a document, or ignore a tombstone, count toward W."""
    return False


@instead(PartitionStates, "reset_future_purge_progress", "after .* s still", _FUTURE_MARK)
def future_purge_marks_kept(_):
    """A purge mark in the future stays there."""
    return 0


@instead(Sweep, "_oldest_time_buckets_to_keep", r"\[\] == ", _DEADLINE)
def tombstones_swept_before_their_deadline(self, partition, first_retained_ttl_bucket):
    """The sweep removes every tombstone below the purge mark, even before its deadline."""
    state = self._replica.lifecycle.purge_state(partition)
    return {
        EXPIRING: first_retained_ttl_bucket,
        DELETED: 0 if state.fenced else state.purged_up_to_bucket,
    }


@instead(ExpiryAndPurgePolicy, "classify_incoming_record", r"== \[\]", _DEADLINE)
def tombstones_dropped_before_their_deadline(self, original, partition, lifetime, vouched):
    """A new tombstone below the purge mark is acknowledged and not stored."""
    is_below = (
        lifetime.expires_or_purge_at_ms // self.bucket_ms
        < self.purge_state(partition).purged_up_to_bucket
    )
    if lifetime.family is DELETED and is_below:
        return IncomingRecordDecision.OBSOLETE
    return original(self, partition, lifetime, vouched=vouched)


@instead(
    ExpiryAndPurgePolicy,
    "may_be_purged",
    r"== \[\]",
    partial(test_clocks.test_deleted_document_with_a_future_timestamp_is_not_resurrected, 0),
)
def future_documents_treated_as_new(self, partition, lifetime):
    """A rebuilt node keeps a document that is dated after every purged deletion."""
    return (
        self.classify_incoming_record(partition, lifetime, vouched=False)
        is IncomingRecordDecision.MAYBE_PURGED
    )


@ablation("a majority of its replicas do not have it", _WATERMARKS)
def future_watermarks_kept(patch):
    """Watermarks in the future are not rewound after the clocks are corrected."""
    patch.setattr(Outbox, "reset_future_timestamps", lambda *_: None)
    patch.setattr(Watermarks, "reset_future_timestamps", lambda *_: None)


@instead(
    erasure_coordinator,
    "choose_cutoff",
    "has just been erased",
    partial(
        test_receipts.test_erasure_during_a_jump_of_all_clocks_does_not_block_later_documents,
        0,
        "subject",
    ),
)
def orders_dated_by_a_jumped_clock(original, search, clock):
    """After the clocks are corrected, a cutoff in the future blocks the subject's creates."""
    return original(search, clock._replace(state=ClockState.DOWNTIME))


def _restart_after_a_jump(how):
    return partial(test_receipts.test_restart_does_not_hide_a_clock_jump_from_an_erasure, 0, how)


@instead(ClockGuard, "record_clock_probe_reply", "an hour ahead", _restart_after_a_jump("was down"))
def jump_seen_by_peers_counts_as_downtime(self, original, peer, sent_ms, reply):
    original(
        self,
        peer,
        sent_ms,
        replace(reply, is_jump_witnessed=False, certainty=Certainty.LOWER_BOUND),
    )


@instead(ClockGuard, "restore_saved_state", "an hour ahead", _restart_after_a_jump("all restart"))
def jump_before_a_restart_counts_as_downtime(self, original, stored):
    original(self, replace(stored, is_jump_witnessed=False))


_HIDDEN = partial(test_clock_guard.test_downtime_of_a_peer_does_not_hide_a_backward_jump, 30)


@instead(guard, "is_better", "== -40000", _HIDDEN)
def downtime_of_a_peer_hides_a_backward_jump(ours, our_jump_ms, _, their_jump_ms, tolerance_ms):
    return ours is Certainty.UNKNOWN or abs(their_jump_ms) + tolerance_ms < abs(our_jump_ms)


@instead(
    ClockGuard,
    "restore_saved_state",
    "seconds_until_confirmed",
    test_clock_guard.test_restarts_do_not_shorten_the_wait_after_a_backward_jump,
)
def downtime_shrinks_a_backward_jump(self, original, stored):
    original(self, replace(stored, jump_awaiting_confirmation_ms=0))


@instead(
    erasure_coordinator,
    "choose_cutoff",
    "the cutoff is too early",
    partial(test_receipts.test_cut_off_node_that_starts_with_a_slow_clock_issues_no_order, 0),
)
def orders_dated_by_an_unverified_clock(original, search, clock):
    return original(search, clock._replace(has_agreed_with_peers=True))


@instead(
    ClockSkewMonitor,
    "_detect_new_cluster",
    "the jump is confirmed",
    partial(test_wiped_clocks.test_wiped_region_does_not_confirm_a_jump_for_the_others, 0, False),
)
def wiped_region_counts_as_a_new_cluster(self):
    self._clock_guard.record_new_cluster(has_all_members=True)


@instead(
    ClockGuard,
    "record_new_cluster",
    "the last copy is removed|I5: ",
    partial(test_wiped_clocks.test_wiped_majority_does_not_confirm_a_jump_for_the_last_copy, 0),
)
def presumed_time_counts_as_proven(self, original, has_all_members):
    original(self, has_all_members=True)


@instead(
    ErasureCoordinator,
    "_unheard_regions",
    "an hour ahead",
    partial(test_wiped_clocks.test_wiped_region_issues_no_order_by_its_own_clocks, 0),
)
def orders_dated_by_a_wiped_region(_):
    return ()


@ablation(
    "an hour ahead",
    partial(
        test_receipts.test_nodes_that_restart_with_fast_clocks_do_not_outvote_a_running_node, 0
    ),
)
def orders_dated_by_a_restarted_majority(patch):
    """The running node's steady time and the spread of the clocks each prevent the order."""
    patch.setattr(guard, "is_better", lambda ours, *_: ours is Certainty.UNKNOWN)
    patch.setattr(Search, "clock_spread_ms", property(lambda _: 0))


@instead(
    ClockGuard,
    "earliest_possible_now_for",
    "a live document is removed|I5: ",
    partial(test_wiped_clocks.test_presumed_time_removes_no_document_from_before_its_start, 0),
)
def presumed_time_applies_to_every_document(self, original, _):
    return original(self, self.now_ms())


@instead(
    ClockGuard,
    "restore_saved_state",
    "the wait starts again",
    partial(test_wiped_clocks.test_wait_of_new_disks_continues_after_a_restart, 0),
)
def wait_of_a_new_disk_is_not_saved(self, original, saved):
    original(self, msgspec.structs.replace(saved, unproven_waited_ms=0))
