"""Ablations that undo the fixes of the corpus's product bugs (``tests.simulate.corpus``)."""

from functools import partial

from msgspec.structs import replace

from docservice.operations import deletes
from docservice.operations.takes import Takes
from docservice.sessions.loss import LossCheck
from kvnode.admin import erasure_routes
from kvnode.coordinator.keyed import IdempotentCreates
from kvnode.errors import Unavailable
from kvnode.replica.lifecycle import ExpiryAndPurgePolicy
from kvnode.replica.replica import Replica
from kvnode.rpc import connection
from kvnode.services.membership.clocks import ClockSkewMonitor
from kvnode.services.repair import exchange
from kvnode.views import verdict
from tests.simulation.ablations import ablation, collect_tests, instead
from tests.simulation.ablations.backups import in_temporary_directory
from tests.simulation.checker.history import Kind
from tests.support.owners import virtually

clocks = collect_tests("tests/simulation/test_clocks_at_start.py")
jumps = collect_tests("tests/simulation/test_replay_after_jumps.py")
keyed = collect_tests("tests/unit/kvnode/coordinator/test_keyed.py")
lifecycle = collect_tests("tests/unit/kvnode/replica/test_lifecycle.py")
missed = collect_tests("tests/simulation/test_missed_documents.py")
reuse = collect_tests("tests/simulation/test_reuse_across_regions.py")
waits = collect_tests("tests/simulation/test_waits.py")

_ERASED_LATER = "the replay has erased a later document"
_MISSING_KEY = jumps.test_replay_spares_the_next_document_of_a_missing_key
_PAUSED_SERVICE = waits.test_request_that_a_paused_service_was_sending_erases_nothing


@instead(
    erasure_routes,
    "erase_documents",
    _ERASED_LATER,
    in_temporary_directory(_MISSING_KEY, 0, "running"),
)
async def cutoff_of_a_missing_key_includes_a_jump(original, node, request, operator):
    """A key that is not found while all clocks are ahead gets a cutoff in the future."""
    return replace(await original(node, request, operator), clock_lead_ms=0)


@instead(
    erasure_routes,
    "erase_documents",
    _ERASED_LATER,
    in_temporary_directory(_MISSING_KEY, 0, "down"),
)
async def cutoff_of_a_missing_key_includes_downtime(original, node, request, operator):
    """Only a jump that the node has witnessed is left out of a missing key's cutoff."""
    guard = node.state.clock_guard
    lead_ms = max(0, guard.jump_ms) if guard.is_jump_witnessed else 0
    return replace(await original(node, request, operator), clock_lead_ms=lead_ms)


@instead(
    verdict,
    "_with_clock_cutoff",
    _ERASED_LATER,
    in_temporary_directory(jumps.test_first_replay_of_a_failed_erasure_fixes_its_cutoff, 0),
)
def failed_erasure_keeps_its_cutoff(_, target, at_ms):
    """The cutoff of a run without a result is final, although the clocks were ahead."""
    return replace(target, created_until_ms=at_ms)


@instead(
    ExpiryAndPurgePolicy,
    "inherit_purge_time",
    "is swept without a purge",
    lifecycle.test_replica_keeps_a_tombstone_when_an_expired_successor_arrives,
)
def late_successor_is_swept_at_once(self, partition, old, new):
    """A value that has long expired replaces a key's tombstone, and then leaves no trace."""
    return new


@instead(
    connection, "deduct_delay", "destroyed", partial(_PAUSED_SERVICE, 0, Kind.TAKE, "partly sent")
)
def delays_of_a_connection_extend_a_take(message, delay_s):
    """A take from a service that was paused in the middle of a frame keeps its whole timeout."""


@instead(
    exchange,
    "_possible_later_generations",
    r"\[1, 1, 1\]",
    partial(reuse.test_repair_delivers_a_delete_whose_successor_has_expired, 0),
)
def repair_skips_expired_generations(ours, theirs):
    """A repair counts as complete without a delete whose only evidence has expired."""
    return {}, {}


@instead(
    ClockSkewMonitor,
    "_store_clock_checkpoint_if_due",
    "seconds_until_confirmed",
    partial(clocks.test_corrected_step_back_is_not_applied_to_a_later_one, 0, False),
)
def end_of_a_backward_jump_is_stored_late(self, original):
    """The checkpoint keeps a jump that has been corrected."""
    self._has_stored_backward_jump = False
    original(self)


@ablation(
    "DID NOT RAISE",
    partial(missed.test_delete_that_cannot_cover_the_document_of_its_session_is_rejected, 0),
)
def delete_that_cannot_read_stores_any_tombstone(patch):
    """A delete is acknowledged with a tombstone that does not cover its session's document."""
    find = deletes.Deletes._find_generation_to_delete

    async def find_or_guess(self, wanted):
        try:
            return await find(self, wanted)
        except Unavailable:
            return None, True

    patch.setattr(deletes.Deletes, "_find_generation_to_delete", find_or_guess)


@instead(
    Takes,
    "_fail_for_missing_document",
    "deleted|expired|no document",
    partial(missed.test_take_reports_no_older_document_than_its_session_has_set, 0),
)
async def take_reports_a_state_older_than_its_session(self, wanted, entry, taken):
    """A take reports a key's earlier tombstone to a session that has set the key again."""
    return self._acknowledge(wanted, entry, taken)


@instead(
    Replica,
    "is_finally_deleted",
    "DID NOT RAISE",
    partial(missed.test_take_does_not_trust_a_delete_that_has_found_no_document, 0),
)
def delete_that_found_no_document_ends_a_take(self, original, document_id, record):
    """A take in a region that is cut off reports a key as deleted, although it has a value."""
    tombstone = record and record.tombstone
    found_nothing = bool(tombstone) and tombstone.created_at_ms == tombstone.deleted_at_ms
    return found_nothing or original(self, document_id, record)


@instead(
    LossCheck,
    "confirm_lack",
    "DID NOT RAISE",
    partial(missed.test_delete_of_a_future_id_outlasts_the_return_of_a_gone_region, 0),
)
async def future_id_is_unused_if_no_reachable_replica_has_it(self, document_id, lacks, deadline_s):
    """The delete of a future id stores nothing, although a gone region has the document."""
    fetched = await self._store.read_uncounted(document_id, self._everywhere, deadline_s)
    return fetched if lacks(fetched.record) else None


@instead(
    IdempotentCreates,
    "_may_reuse",
    "elected",
    partial(
        virtually(
            keyed.test_replay_that_meets_an_expired_successor_is_elected_if_it_may_reuse_keys
        ),
        True,
    ),
)
def replayed_put_is_rejected_by_an_expired_successor(self, original, held, options):
    """A put that repeats a stale copy is rejected, although the replicas show a free key."""
    return not held.generation and original(self, held, options)
