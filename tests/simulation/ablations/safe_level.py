"""Ablations for the requests that name no level."""

from functools import partial
from math import inf

from docservice.operations import deletes
from kvnode.coordinator import fast_take, take, write
from kvnode.coordinator.quorum import ReadTally
from kvnode.coordinator.regions import EachQuorumCoordinator
from kvnode.coordinator.write import Write
from kvnode.replica import read_leases
from kvnode.replica.partition_states import PartitionStates
from kvnode.replica.read_leases import LeaseGrants
from kvnode.services.removal.erasure_coordinator import ErasureCoordinator
from kvnode.services.repair import lease_holder
from kvnode.services.repair.lease_holder import LeaseHolder
from tests.simulation import clients
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead, played

tests = collect_tests("tests/simulation/test_safe_level.py")
erasures = collect_tests("tests/simulation/test_erasure_majority.py")

_SERVED = "'found'"
_CUT_OFF = partial(tests.test_node_that_is_cut_off_serves_no_ended_document, 0, "delete", "a3")
_BROKEN_LINK = first_failing(
    partial(
        tests.test_grantor_ends_the_lease_of_a_replica_that_the_coordinator_cannot_reach,
        ending="delete",
    ),
    3,
)
_SECOND_COPY = partial(tests.test_create_has_one_copy_only_once_no_other_node_is_connected, 0)
_ERASURE = partial(tests.test_erasure_waits_for_each_region_that_is_reachable, 0)


@instead(PartitionStates, "has_read_lease", _SERVED, _CUT_OFF)
def safe_reads_need_no_lease(self, partition):
    """A replica that is cut off answers alone."""
    return True


@instead(ReadTally, "may_miss_delete", _SERVED, _CUT_OFF)
def unconfirmed_document_returned(self):
    """A replica without a lease returns its own copy if no peer responds."""
    return False


@instead(
    PartitionStates,
    "safe_read_caveat",
    _SERVED,
    partial(tests.test_node_that_is_no_replica_relies_only_on_a_replica_with_a_lease, 0),
)
def missing_lease_not_reported(self, document_id):
    """A coordinator relies on a replica that has no lease."""
    return self.read_caveat_for_document(document_id)


@instead(write, "find_revocation", _SERVED, _BROKEN_LINK)
def leases_never_revoked(*_):
    """A delete is acknowledged while a replica that it has missed renews its lease."""


@instead(write, "find_revocation", "I3: ", played("safe", flicker=1))
def leases_never_revoked_in_random_histories(*_):
    """The same, found by the checker."""


@instead(LeaseGrants, "revoke", _SERVED, _BROKEN_LINK)
def revocation_does_not_wait(self, original, holders, done):
    """A grantor confirms a revocation before its last grant has expired."""
    original(self, holders, lambda: None)
    done()


@instead(LeaseGrants, "revoke", _SERVED, _BROKEN_LINK)
def revocation_keeps_the_term(self, original, holders, done):
    """A holder renews its lease after a revocation, without any repair."""
    original(self, holders, done)
    self._revocation_counts.clear()


@instead(LeaseHolder, "_on_response", _SERVED, _BROKEN_LINK)
def new_term_accepted_without_a_repair(self, original, peer, sent_term, outcome):
    """A holder adopts a new term at once."""
    original(self, peer, sent_term, outcome)
    peer.repaired_term = peer.term


@ablation(
    _SERVED,
    first_failing(tests.test_restarted_grantor_honours_the_grants_of_its_earlier_process, 3),
)
def grants_forgotten_at_a_start(patch):
    """A grantor that has just started confirms a revocation at once."""
    patch.setattr(read_leases, "RESTART_GUARD_S", 0.0)


@instead(
    LeaseHolder, "__init__", "'found' == ", partial(tests.test_suspend_counts_against_the_lease, 0)
)
def lease_stops_during_a_suspend(self, original, context, ledger):
    """A lease is measured with a clock that stops while the machine is suspended."""
    original(self, context, ledger)
    self._now_s = self._states._now_s = context.clock.monotonic_s


@instead(
    LeaseGrants,
    "grant",
    _SERVED,
    first_failing(tests.test_replica_that_may_have_lost_the_tombstone_grants_no_lease, 2),
)
def rebuilt_replica_grants_leases(self, original, holder, request):
    """A replica on probation vouches for tombstones that it has lost."""
    self._states.may_vote = lambda _: True
    try:
        return original(self, holder, request)
    finally:
        del self._states.may_vote


@ablation(
    "b'old' == b'new'", partial(tests.test_put_ends_the_leases_that_a_failed_delete_has_left, 0)
)
def put_ends_no_leases(patch):
    """A replica serves a key's old value after a failed delete and a successful put."""
    patch.setattr(write, "generation_of", lambda _: 0)


@instead(
    LeaseHolder,
    "_stands_in",
    _SERVED,
    partial(tests.test_last_node_that_has_missed_a_delete_serves_nothing, 0),
)
def last_node_needs_no_repair(self, refusing, lease):
    """A node serves as soon as the ports of its peers are closed."""
    return True


@ablation(_SERVED, partial(tests.test_last_node_stops_serving_once_its_peers_may_have_run_again, 0))
def refusal_counts_for_ever(patch):
    """A node that was the last one keeps serving while it is cut off."""
    patch.setattr(lease_holder, "REFUSAL_VALID_S", inf)


@instead(
    PartitionStates,
    "is_in_every_majority",
    "'found' == ",
    partial(tests.test_last_node_is_not_current_while_it_has_stepped_aside, 0),
)
def last_node_serves_while_aside(self, partition):
    """The last node returns a document whose tombstone waits for its disk."""
    return self._now_s() < self.read_leases[partition].sole_until_s


@instead(
    LeaseHolder,
    "forget_terms",
    "assert not True",
    partial(tests.test_replica_that_has_rejected_a_delete_needs_a_repair_for_its_next_lease, 0),
)
def lease_outlasts_a_rejected_delete(self):
    """A replica that has stepped aside for a delete, and then rejected it, keeps its lease."""


@instead(
    deletes.Deletes,
    "finish_recent_delete",
    _SERVED,
    partial(tests.test_repeat_that_finds_a_key_deleted_ends_the_leases, 0, "delete"),
)
async def repeated_delete_ends_no_leases(self, document_id, found, options, deadline_s):
    """A replica serves a key after the repeat of a failed delete has found its tombstone."""


@ablation(_SERVED, partial(tests.test_repeat_that_finds_a_key_deleted_ends_the_leases, 0, "take"))
def losing_take_ends_no_leases(patch):
    """The same after a take."""
    patch.setattr(take, "AWAITED_COPY", take.STRICT_MAJORITY_WRITE)


@instead(
    lease_holder,
    "covering_count_of",
    "'found' != 'found'",
    partial(
        tests.test_node_that_has_missed_the_switch_to_three_copies_serves_no_deleted_document, 0
    ),
)
def moving_partition_keeps_its_lease(ring, partition):
    """One of two replicas answers alone while the others count a third."""
    return read_leases.covering_count(len(ring.replicas_serving_reads(partition)))


@instead(Write, "lacks_second_copy", "assert 1 > 1", _SECOND_COPY)
def create_acknowledged_with_one_copy(self, tally):
    """A create does not wait for a second node."""
    return False


@ablation(
    "DID NOT RAISE",
    partial(tests.test_node_that_is_cut_off_neither_deletes_nor_creates_a_chosen_key, 0),
)
def no_majority_for_safe_writes(patch):
    """A node that is cut off deletes documents."""
    for module in (deletes, clients):
        patch.setattr(module, "majority_if_safe", lambda options, _: options)


@instead(EachQuorumCoordinator, "send_ahead", "DID NOT RAISE", partial(_ERASURE, "erasing delete"))
async def erasure_left_to_the_outbox(self, records, deadline_s):
    """Another region serves a document after its erasing delete."""


@ablation("DID NOT RAISE", partial(_ERASURE, "take at home"))
def take_at_home_left_to_the_outbox(patch):
    """Another region serves a document after its take."""
    for module in (take, fast_take):
        patch.setattr(module, "replicas_to_notify", lambda *_: [])


@instead(
    ErasureCoordinator,
    "_end_leases",
    "assert not True",
    partial(erasures.test_erasure_ends_the_read_lease_of_a_node_that_it_cannot_reach, 0),
)
async def erasure_ends_no_leases(self, outcomes, deadline_s):
    """A node that an erasure has missed goes on answering alone."""
