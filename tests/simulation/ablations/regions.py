"""Ablations for cross-region replication, regions declared gone, and replaced hosts that return."""

import asyncio
from functools import partial

import pytest

from docservice.operations.reads import Reads
from kvnode.coordinator.ballot import Ballot
from kvnode.coordinator.coordinator import Coordinator
from kvnode.coordinator.handlers import CoordinatorHandlers
from kvnode.coordinator.regions import CrossRegionReader, EachQuorumCoordinator, _RegionResult
from kvnode.coordinator.write import Write
from kvnode.model.codec import decode
from kvnode.replica.outbox import Outbox
from kvnode.replica.partition_states import PartitionStates
from kvnode.replica.replica import Replica
from kvnode.rpc.handshake import Handshake
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import DONE
from kvnode.services.background import BackgroundServices
from kvnode.services.regions import repair, shipping
from kvnode.services.regions.gone_region_tracker import GoneRegionTracker
from kvnode.services.regions.repair import RegionRepair
from kvnode.services.regions.shipping import CrossRegionShipper
from kvnode.services.removal.purge import TombstonePurger
from kvnode.services.repair.ledger import RepairLedger
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.rings import Rings
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead, played

test_lifecycle = collect_tests("tests/simulation/test_lifecycle.py")
test_region_loss = collect_tests("tests/simulation/test_region_loss.py")
test_regions = collect_tests("tests/simulation/test_regions.py")
test_undelivered_erasures = collect_tests("tests/simulation/test_undelivered_erasures.py")


_DIES = test_regions.test_crashed_coordinator_ships_acknowledged_writes_after_restart
_HOLE = test_regions.test_batch_is_resent_if_its_receiver_crashes
_OVERFLOWS = test_regions.test_outbox_overflow_schedules_and_completes_repairs
_FALLBACK = (
    test_regions.test_overflowing_cross_region_outbox_keeps_a_write_that_is_stored_only_as_a_hint
)
_LOST = test_regions.test_lost_outbox_schedules_a_full_cross_region_repair
_HINTED = (
    test_regions.test_repair_for_a_lost_outbox_includes_a_delete_that_only_another_nodes_hint_has
)
_PURGE = test_regions.test_a_purge_waits_for_a_region_that_is_cut_off
_POWER = test_regions.test_region_power_loss_during_a_batch_loses_no_write
_FOUND = test_regions.test_new_document_is_readable_from_another_region
_EACH_REGION = test_regions.test_write_at_level_each_quorum_is_immediately_readable_in_every_region
_ASLEEP = test_regions.test_conflicting_creates_never_both_succeed_if_one_coordinator_is_paused
_UNTRUSTED = test_regions.test_fenced_remote_replicas_do_not_count_towards_a_quorum
_BLOCKED = test_undelivered_erasures.test_a_partition_without_a_majority_delays_no_erasure
_THREE = test_regions.test_shipped_writes_are_not_forwarded_to_a_third_region


@instead(Outbox, "append", "assert|still", first_failing(_DIES))
def outbox_entry_written_after_response(self, original, document_id, record):
    """The outbox entry is written after the coordinator's copy instead of in the same batch."""
    asyncio.get_running_loop().call_later(0.5, original, self, document_id, record)


@instead(CrossRegionShipper, "_send_batch", "I20|still", first_failing(_HOLE))
def cursor_moved_when_sent(self, original, target, batch):
    """A batch counts as acknowledged as soon as it is sent."""
    self._outbox.acknowledge(self._target_region, batch.last_outbox_entry)
    return original(self, target, batch)


@ablation("still has", first_failing(_BLOCKED))
def rejected_batch_blocks_the_outbox(patch):
    """Nothing is sent after a batch in which one record has no majority."""
    patch.setattr(shipping, "_RECORD_ERROR_CODES", ())


@instead(Coordinator, "store_on_running_replicas", "still has", first_failing(_BLOCKED))
async def delete_without_majority_is_not_stored(self, document_id, encoded, deadline_s):
    """A partition's last running replica does not receive deletes from other regions."""


@instead(CoordinatorHandlers, "_store_cross_region_batch", "I20|still", first_failing(_POWER))
async def batch_acknowledged_before_it_is_stored(self, pairs, deadline_s):
    """The other region acknowledges a batch before its owners have stored it."""
    for document_id, encoded in pairs:
        self._coordinator.store_from_other_region(document_id, encoded, deadline_s)
    return DONE, 0


@instead(Outbox, "schedule_repair", "I20|still|none is owed", first_failing(_OVERFLOWS))
def outbox_overflow_schedules_no_repair(self, region, partition, since_ms):
    """No repair is scheduled for the entries that a full outbox drops."""


@ablation("I20", first_failing(_OVERFLOWS))
def watermark_ignores_pending_repairs(patch):
    """The watermark advances although cross-region repairs are still pending."""
    patch.setattr(Outbox, "watermark_ms", Outbox._oldest_unsent_ms)


@instead(Outbox, "watermark_ms", "I20", first_failing(_HOLE))
def watermark_ignores_the_outbox(self, region):
    """The watermark advances although writes are still waiting in the outbox."""
    return self._now_ms()


@instead(Outbox, "schedule_full_repair", "I20|assert", first_failing(_LOST))
def lost_outbox_schedules_no_repair(self):
    """A node that lost its disk, and so its outbox, schedules no cross-region repair."""


@instead(RegionRepair, "_peers_that_may_have_hints", "DID NOT RAISE", first_failing(_HINTED))
def repair_ignores_the_hints_of_other_nodes(self):
    """The watermark passes a delete that was in another node's hints during the repair."""
    return []


@ablation("I20|still", first_failing(_OVERFLOWS))
def repair_covers_only_one_replica(patch):
    """A repair between two replicas counts as a repair of all replicas."""
    for asking in (RegionRepair, RepairLedger):
        make = asking.__init__

        def made(self, *args, make=make, **named):
            make(self, *args, **named)
            self._rings = _LastOwner(self._rings)

        patch.setattr(asking, "__init__", made)


class _LastOwner:
    """Rings in which a partition has one owner in each region."""

    def __init__(self, rings):
        self._rings = rings

    def __getattr__(self, name):
        return getattr(self._rings, name)

    def owners_in_region(self, region, partition):
        return self._rings.owners_in_region(region, partition)[-1:]


@instead(repair, "deliver_records_to_replicas", "assert", first_failing(_FALLBACK))
async def outbox_entry_dropped_before_delivery(_merges, records, _deadline_s):
    """A record leaves the outbox even if no replica has stored it."""
    return [None] * len(records)


@instead(TombstonePurger, "_find_veto", "I6|I4|assert", first_failing(_PURGE))
def purged_without_the_other_region(self, original, partition, answers, aware, absent):
    """A purge does not wait for a region that can't be reached."""
    mine = [one for one in answers if self._rings.region_of[one[0]] == self._region]
    with pytest.MonkeyPatch.context() as alone:
        alone.setattr(Rings, "other_regions", lambda rings, node: [])
        return original(self, partition, mine, aware, absent)


@instead(Write, "__init__", r"assert \d{3,} == ", first_failing(_THREE))
def shipped_writes_forwarded(self, original, *args, **named):
    """Writes received from another region are added to the outbox again."""
    original(self, *args, **{**named, "from_replica": False})


@instead(
    CrossRegionReader,
    "regions_that_may_have_document",
    "is absent in the other",
    first_failing(_FOUND),
)
def local_miss_treated_as_absent(self, document_id):
    """A document that this region lacks gets a 404, even if it may still be in transit."""
    return []


@instead(
    EachQuorumCoordinator,
    "_send_to_other_regions",
    "assert|is absent|still",
    first_failing(_EACH_REGION),
)
async def each_quorum_acknowledged_early(self, original, op, document_id, request, *rest):
    """A write at ``each_quorum`` is acknowledged when it is on its way to the other regions."""
    if op is not Op.WRITE_HERE:
        return await original(self, op, document_id, request, *rest)
    asking = asyncio.ensure_future(original(self, op, document_id, request, *rest))
    asking.add_done_callback(lambda done: done.exception())
    here = decode(document_id, request.record)
    return [
        _RegionResult(region, 2, 2, 3, here)
        for region in self._context.node_state.region_states.other_active_regions
    ]


@instead(Ballot, "__init__", "both bodies were acknowledged|I9", first_failing(_ASLEEP))
def elected_in_one_region_only(self, original, *args, is_global):
    """At ``each_quorum``, only the coordinator's region votes on conflicting creates."""
    original(self, *args, is_global=False)


@instead(PartitionStates, "is_trusted", "DID NOT RAISE", first_failing(_UNTRUSTED))
def fenced_replicas_serve_remote_reads(self, partition):
    """A replica that is being rebuilt serves reads from other regions."""
    return True


@instead(Replica, "merge_verified", "DID NOT RAISE", first_failing(_UNTRUSTED))
def fenced_replicas_acknowledge_remote_writes(self, original, *what, vouched=False):
    """A replica that is being rebuilt acknowledges writes from other regions."""
    return original(self, *what, vouched=True)


_CALM = test_region_loss.test_healthy_region_declared_gone_stops_serving_until_readmitted
_WRONG = test_region_loss.test_wrongly_declaring_a_region_gone_resurrects_nothing
_BACK = test_region_loss.test_lost_region_is_fully_rebuilt_when_it_returns
_OLD_HINT = test_lifecycle.test_isolated_node_does_not_serve_an_old_hint_of_a_purged_document


@ablation("I22.*know nothing", partial(_CALM, 1))
def purged_before_all_know_region_is_gone(patch):
    """A purge skips a region that was declared gone before all nodes have learned that."""
    patch.setattr(GoneRegionTracker, "_send_region_states", lambda self, only=None: None)
    patch.setattr(GoneRegionTracker, "peer_agrees_on_region_states", lambda self, peer: True)


@instead(GoneRegionTracker, "may_communicate", "nobody takes it|I4|assert", first_failing(_WRONG))
def writes_from_gone_region_accepted(self, peer):
    """Writes from a region that was declared gone are stored."""
    return True


@instead(GoneRegionTracker, "__init__", "I22.*believes", first_failing(_WRONG))
def gone_region_not_fenced(self, original, context, **callbacks):
    """A node does not fence its partitions when its region is declared gone or back."""
    original(self, context, **callbacks | {"fence_all": lambda: None})


@instead(Outbox, "_schedule_repair_of_all_partitions", "assert 0 == 16", first_failing(_BACK))
def returning_region_not_repaired(self, region, since_ms):
    """No repair is scheduled for the writes that a region missed while it was declared gone."""


@instead(Replica, "record_from_hints", "DID NOT RAISE Unavailable", first_failing(_OLD_HINT))
def hints_of_purged_documents_served(self, _, document_id):
    """A node serves a document from a hint, although it may have been purged since."""
    return self.hints.merge_hints_for_document(document_id, 0)


@instead(
    BackgroundServices,
    "flush_hints",
    "which a former host has acknowledged, is nowhere",
    played("returns", transient=0),
)
async def replaced_host_keeps_its_hints(self, original, within_s, dismissed_by):
    """A replaced host exits without handing off the writes that it accepted while isolated."""
    if not dismissed_by:
        await original(self, within_s, dismissed_by)


@ablation("former-.* goes on", played("returns", transient=0))
def replaced_hosts_not_detected(patch):
    """Peers check neither address nor process, so a replaced host passes for its replacement."""
    patch.setattr(ClusterRegistry, "node_address_if_moved", lambda self, node, place: None)
    unsaid = property(lambda self: b"", lambda self, process: None)
    patch.setattr(Handshake, "peer_process_id", unsaid, raising=False)


@instead(Reads, "_read_other_regions", "I100: ", played("regions", lookups=1, transient=0))
async def id_of_a_key_is_not_looked_up(*_):
    """A read by id misses a new document of a client until its region has that document."""
