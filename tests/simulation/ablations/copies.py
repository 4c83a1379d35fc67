"""Ablations of the safeguards for raising the replication factor."""

from functools import partial
from math import inf

from kvnode.coordinator import coordinator, regions, write_starter
from kvnode.coordinator.keyed import IdempotentCreates
from kvnode.rpc import request_types
from kvnode.services.layout.courier import LayoutCourier
from kvnode.services.layout.transfer import PartitionTransfer
from kvnode.services.membership.lease_manager import LeaseManager
from kvnode.topology import layout
from kvnode.topology.ring import Ring
from tests.simulation.ablations import collect_tests, first_failing, instead

properties = collect_tests("tests/unit/kvnode/topology/test_layout_raising_copies.py")
tests = collect_tests("tests/simulation/test_raising_copies.py")


_OVERLAP = properties.test_reads_overlap_the_writes_of_the_same_and_of_adjacent_phases
_VOTERS = properties.test_voting_majorities_of_adjacent_phases_overlap
_OUTDATED = first_failing(tests.test_an_outdated_document_service_gets_the_current_quorums)
_REGIONS = first_failing(tests.test_each_quorum_needs_each_regions_own_majority)
_TAKES = first_failing(tests.test_takes_work_as_soon_as_they_need_the_new_replica)
_OLD_DISK = first_failing(tests.test_a_disk_from_before_the_raise_does_not_serve_alone)
_LEASE = first_failing(
    tests.test_a_lease_expires_once_two_other_replicas_could_purge_without_the_node
)
_FOUNDER = first_failing(
    partial(
        tests.test_a_founder_with_an_empty_disk_is_rebuilt_and_does_not_serve_alone,
        knows_peers=False,
    )
)


@instead(layout, "_change_one_owner_toward_target", "no overlap", _OVERLAP)
def all_copies_added_in_one_step(replicas, target):
    """A partition goes from one owner to three at once."""
    return target


@instead(Ring, "extra_ack_below_quorum", "no overlap", _OVERLAP)
def added_replica_acknowledges_alone(self, partition):
    """A write relies on the added owner, while some nodes read all of the old ones."""
    return 0


@instead(Ring, "extra_write_acks_during_move", "no overlap of voters", _VOTERS)
def old_majority_counted_among_more_voters(self, partition):
    """The added owner votes, but the required number of votes stays the same."""
    return 0


@instead(write_starter, "fit_quorum", "an outdated quorum", _OUTDATED)
def write_quorum_of_old_factor(options, copies):
    """A write uses the number that its document service has computed."""
    return options


@instead(coordinator, "fit_quorum", "an outdated quorum", _OUTDATED)
def read_quorum_of_old_factor(options, copies):
    """A read uses the number that its document service has computed."""
    return options


@instead(IdempotentCreates, "needs_election", "no election", _OUTDATED)
def election_skipped_for_old_majority(self, options):
    """A majority of the old replication factor is mistaken for the weak mode."""
    return options.quorum > self._context.copies // 2


@instead(request_types, "quorum_field", "an outdated quorum", _OUTDATED)
def document_service_sends_no_level(options):
    """A standalone document service sends only its own number."""
    return options.quorum


@instead(regions, "_quorum_for_other_regions", "an outdated quorum", _REGIONS)
def own_majority_required_in_other_regions(options):
    """A read at ``each_quorum`` requires this region's majority everywhere."""
    return options.quorum


@instead(PartitionTransfer, "_lacks_needed_vote", "on probation", _TAKES)
def vote_required_during_probation(self):
    """Takes need a new replica that may not vote yet."""
    return False


@instead(LeaseManager, "_has_outgrown_lease", "an unlimited lease", _LEASE)
def unlimited_lease_kept(self, partition, others_before):
    """A replica keeps the lease that it had when no majority could exclude it."""
    return False


@instead(LeaseManager, "_layout_confirmation_timeout_s", "I34", _OLD_DISK)
def sole_replica_trusts_its_layout(self):
    """A node serves at once if the layout on its disk has one copy."""
    return 0.0


@instead(LeaseManager, "_layout_confirmation_timeout_s", "DID NOT RAISE", _FOUNDER)
def empty_founder_serves_at_once(self, original):
    """A node that knows of no peer does not wait for any."""
    return inf if original(self) == inf else 0.0


@instead(LayoutCourier, "deliver_if_disconnected", "a1 is alone", _FOUNDER)
async def layout_not_delivered_to_founder(self):
    """A node that rejects all its peers as unknown never learns of them."""
