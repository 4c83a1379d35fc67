"""Ablations of the safeguards for layout changes."""

from functools import partial

import msgspec

from kvnode.coordinator.coordinator import Coordinator
from kvnode.replica.replica import Replica
from kvnode.services.layout.departure import Departure
from kvnode.services.layout.phases import LayoutPhaseService
from kvnode.services.layout.transfer import PartitionTransfer
from kvnode.services.membership.former_disks import FormerDisks
from kvnode.services.repair.handoff import Handoff
from kvnode.services.repair.ledger import RepairLedger
from kvnode.topology.layout import Layout, RebalancePhase
from kvnode.topology.ring import Ring
from tests.simulation.ablations import (
    ablation,
    collect_tests,
    first_failing,
    instead,
    trusting_replicas,
)

test_former_disks = collect_tests("tests/simulation/test_former_disks.py")
test_rebalancing = collect_tests("tests/simulation/test_rebalancing.py")
test_rebalancing_safety = collect_tests("tests/simulation/test_rebalancing_safety.py")


_KNOWN = partial(
    test_rebalancing.test_delete_is_visible_across_a_network_partition_during_rebalancing,
    after_s=1.0,
)
_LAST = test_rebalancing.test_write_stored_only_on_the_old_replica_reaches_the_new_one
_SHOWN = test_rebalancing.test_quorum_reads_are_monotonic_during_rebalancing
_UNDER_WAY = (
    test_rebalancing_safety.test_write_in_flight_during_a_phase_change_reaches_the_new_replica
)
_UNHEARD = test_rebalancing_safety.test_old_replica_rejects_writes_from_an_outdated_coordinator
_GIVEN = (
    test_rebalancing_safety.test_old_replica_hands_over_the_only_copy_of_a_record_before_dropping_it
)
_HINTED = partial(
    test_rebalancing_safety.test_hint_for_an_old_replica_is_sent_to_a_current_one, killed=False
)
_EMPTY = (
    test_rebalancing_safety.test_wiped_node_is_not_rebuilt_from_a_new_replica_that_is_still_empty
)
_OLD = test_rebalancing.test_node_on_an_old_disk_snapshot_does_not_use_its_stale_layout


@instead(Ring, "extra_write_acks_during_move", "I3", first_failing(_KNOWN))
def no_extra_ack_during_rebalancing(self, partition):
    """A write needs only W of the N + 1 replicas of a moving partition."""
    return 0


@instead(Layout, "ring", "I3", trusting_replicas(first_failing(_KNOWN)))
def new_replica_read_before_it_is_filled(self, original):
    """Reads query the new replica instead of the old one as soon as a layout change starts."""
    made = original(self)
    if self.phase is not RebalancePhase.FILL:
        return made
    moves = {
        partition: msgspec.structs.replace(move, replicas_serving_reads=self.new[partition])
        for partition, move in made.moving_partitions.items()
    }
    return msgspec.structs.replace(made, moving_partitions=moves)


@ablation("I3", trusting_replicas(first_failing(_LAST)))
def level_phase_repair_skipped(patch):
    """A new replica serves reads without the writes acknowledged while it was being filled."""
    _without_work(patch, RebalancePhase.LEVEL)


@instead(Coordinator, "_write_read_result_to_quorum", "a later one misses", first_failing(_SHOWN))
async def read_write_back_skipped(self, *_):
    """A read during a layout change does not write its result to the other quorum."""


@instead(Replica, "merge_verified", "I19", first_failing(_UNHEARD))
def non_replica_accepts_writes(self, original, *args, **named):
    """A node stores every record that it receives, even for partitions that it does not own."""
    owned, self.states.owns = self.states.owns, lambda _: True
    try:
        return original(self, *args, **named)
    finally:
        self.states.owns = owned


@instead(
    LayoutPhaseService,
    "is_layout_recent_enough_for",
    "I1: absent",
    trusting_replicas(first_failing(_OLD)),
)
def stale_layout_used_after_restart(self, peer):
    """A node on an old copy of its disk uses the layout that it finds there."""
    return True


@instead(PartitionTransfer, "__init__", "I3", first_failing(_UNDER_WAY))
def repair_starts_with_writes_in_flight(self, original, *args, all_finished_earlier_requests):
    """A new replica starts its repair in phase LEVEL while earlier writes are still in flight."""
    original(self, *args, all_finished_earlier_requests=lambda: True)


@ablation("I23", first_failing(_GIVEN))
def partition_dropped_without_repair(patch):
    """An old replica drops a partition without first repairing the new replicas from it."""
    _without_work(patch, RebalancePhase.RETIRE)


@instead(Handoff, "_is_stored_locally", "I23", first_failing(_HINTED))
def hints_for_former_owners_dropped(self, document_id, record):
    """Hints are dropped when their target ceases to be an owner."""
    return True


@instead(RepairLedger, "fence", "believes that there is nothing", first_failing(_EMPTY))
def new_replicas_not_fenced(self, original, partitions):
    """A new replica serves partitions whose data it has not received yet."""
    gained = self._rings.layouts[self._rings.region_of[self._node]].partitions_gained_by(self._node)
    original(self, [one for one in partitions if one not in gained])


@ablation(
    "still has content",
    first_failing(test_former_disks.test_a_node_has_erased_its_files_when_it_has_left),
)
def node_leaves_without_erasing(patch):
    """A layout change does not wait for the leaving node to erase its files."""
    patch.setattr(Departure, "is_pending", False)


@instead(
    FormerDisks,
    "own_disk_was_replaced",
    "as unwiped",
    first_failing(test_former_disks.test_a_replaced_disk_is_named_until_it_is_confirmed_as_wiped),
)
def replaced_disk_is_not_recorded(self, incarnation):
    """A node that finds its disk empty does not record the disk that it had before."""


def _without_work(patch, phase):
    review = PartitionTransfer.layout_changed

    def nothing_left(self):
        review(self)
        if self._layout.phase is phase:
            self._repair_peers_by_partition = dict.fromkeys(self._repair_peers_by_partition, ())

    patch.setattr(PartitionTransfer, "layout_changed", nothing_left)
