"""For writes to other regions, regions that were given up, and hosts that come back."""

import asyncio
from functools import partial

import pytest

from kvnode.codec import decode
from kvnode.coordinator.handlers import CoordinatorHandlers
from kvnode.coordinator.idempotency import hold_election
from kvnode.coordinator.regions import EachRegion, OtherRegions, _RegionResult
from kvnode.coordinator.write import Write
from kvnode.replica.access import AccessRegistry
from kvnode.replica.outbox import Outbox
from kvnode.replica.replica import Replica
from kvnode.rpc.handshake import Handshake
from kvnode.rpc.operations import Op
from kvnode.services.background import BackgroundServices
from kvnode.services.regions import repair
from kvnode.services.regions.links import RegionLinks
from kvnode.services.regions.repair import RegionRepair
from kvnode.services.regions.shipping import Shipping
from kvnode.services.removal.purge import Purge
from kvnode.services.repair.ledger import RepairLedger
from kvnode.topology.rings import Rings
from tests.simulation import test_partings, test_regions
from tests.simulation.ablations import ablation, first_failing, instead, played
from tests.simulation.histories import random_returns

_DIES = test_regions.test_a_coordinator_that_dies_ships_what_it_acknowledged_when_it_is_back
_HOLE = test_regions.test_a_node_that_takes_a_batch_and_dies_leaves_no_hole
_OVERFLOWS = test_regions.test_an_outbox_that_overflows_owes_comparisons_and_pays_them
_FALLBACK = test_regions.test_what_only_a_fallback_has_stays_in_its_outbox_until_an_owner_takes_it
_LOST = test_regions.test_a_node_that_loses_its_disk_with_its_outbox_owes_all_of_it
_PURGE = test_regions.test_a_purge_waits_for_a_region_that_is_cut_off
_POWER = test_regions.test_a_region_without_power_in_the_middle_of_a_batch_leaves_no_hole
_FOUND = test_regions.test_what_was_just_created_is_found_from_another_region
_EACH_REGION = test_regions.test_what_is_written_in_each_region_is_read_in_any_at_once
_ASLEEP = test_regions.test_a_body_whose_coordinator_slept_after_its_election_is_no_second_one
_UNTRUSTED = test_regions.test_untrusted_owners_elsewhere_neither_vouch_nor_acknowledge
_THREE = test_regions.test_three_regions_pass_nothing_on


@instead(Outbox, "append", "assert|still", first_failing(_DIES))
def logged_after_the_answer(self, original, document_id, record):
    """The outbox entry is not in one batch with the coordinator's copy, but written later."""
    asyncio.get_running_loop().call_later(0.5, original, self, document_id, record)


@instead(Shipping, "_send", "I20|still", first_failing(_HOLE))
def cursor_moved_when_sent(self, original, target, batch):
    """A batch counts as acknowledged as soon as it is sent."""
    self._outbox.acknowledge(self._region, batch.last)
    return original(self, target, batch)


@instead(CoordinatorHandlers, "_store_batch", "I20|still", first_failing(_POWER))
async def answered_before_a_majority_has_it(self, pairs, deadline_s):
    """The other region acknowledges a batch before its owners have stored it."""
    for document_id, encoded in pairs:
        self._coordinator.store_shipped(document_id, encoded, deadline_s)
    return [], 0


@instead(Outbox, "schedule_repair", "I20|still|none is owed", first_failing(_OVERFLOWS))
def dropped_in_silence(self, region, partition, since_ms):
    """Entries that a full outbox drops are not compared later."""


@ablation("I20", first_failing(_OVERFLOWS))
def watermark_without_debts(patch):
    """A region is told that it has everything while comparisons are still owed."""
    patch.setattr(Outbox, "watermark_ms", Outbox._oldest_ms)


@instead(Outbox, "watermark_ms", "I20", first_failing(_HOLE))
def watermark_without_the_log(self, region):
    """A region is told that it has everything while writes wait in the outbox."""
    return self._now_ms()


@instead(Outbox, "schedule_full_repair", "I20|assert", first_failing(_LOST))
def lost_logs_not_owed(self):
    """A node that has lost its disk tells the others that it has nothing left to send."""


@ablation("I20|still", first_failing(_OVERFLOWS))
def paid_by_one_comparison(patch):
    """One comparison between two owners counts for all owners."""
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

    def owners_in(self, region, partition):
        return self._rings.owners_in(region, partition)[-1:]


@instead(repair, "deliver", "assert", first_failing(_FALLBACK))
async def dropped_before_an_owner_has_it(_merges, records, _deadline_s):
    """A record leaves the outbox though perhaps no owner has it."""
    return [None] * len(records)


@instead(Purge, "_find_veto", "I6|I4|assert", first_failing(_PURGE))
def purged_without_the_other_region(self, original, partition, answers, aware):
    """A purge does not wait for a region that can't be reached."""
    mine = [one for one in answers if self._rings.region_of[one[0]] == self._region]
    with pytest.MonkeyPatch.context() as alone:
        alone.setattr(Rings, "other_regions", lambda rings, node: [])
        return original(self, partition, mine, aware)


@instead(Write, "__init__", r"assert \d{3,} == ", first_failing(_THREE))
def passed_on(self, original, *args, **named):
    """Writes from another region are logged for the other regions as well."""
    original(self, *args, **{**named, "shipped": False})


@instead(OtherRegions, "possible_origins", "is absent in the other", first_failing(_FOUND))
def misses_taken_for_absence(self, document_id):
    """A document that no node of this region has is a 404, however new its id is."""
    return []


@instead(EachRegion, "_request_all", "assert|is absent|still", first_failing(_EACH_REGION))
async def answered_before_each_region_has_it(self, original, op, document_id, fields, *rest):
    """A write at ``each_quorum`` is acknowledged when it is on its way to the other regions."""
    if op is not Op.WRITE_HERE:
        return await original(self, op, document_id, fields, *rest)
    asking = asyncio.ensure_future(original(self, op, document_id, fields, *rest))
    asking.add_done_callback(lambda done: done.exception())
    here = decode(document_id, fields[1])
    return [
        _RegionResult(region, 2, 2, 3, here)
        for region in self._context.replica.region_states.others
    ]


@instead(EachRegion, "elect", "both bodies were acknowledged|I9", first_failing(_ASLEEP))
async def elected_in_one_region_only(self, document_id, fingerprint, deadline_s):
    """At ``each_quorum`` only the owners in the coordinator's region choose between two bodies."""
    ring = self._rings.by_region[self._region]
    return await hold_election(self._context, ring, document_id, fingerprint, deadline_s)


@instead(Replica, "is_readable", "DID NOT RAISE", first_failing(_UNTRUSTED))
def untrusted_copies_elsewhere_count(self, partition):
    """A replica that is being rebuilt vouches for what it has when other regions ask."""
    return True


@instead(Replica, "merge_verified", "DID NOT RAISE", first_failing(_UNTRUSTED))
def untrusted_copies_elsewhere_acknowledged(self, original, *what, vouched=False):
    """A replica that is being rebuilt acknowledges writes from other regions."""
    return original(self, *what, vouched=True)


_CALM = test_partings.test_a_wrong_word_is_heard_by_all_and_its_region_untrusted
_WRONG = test_partings.test_a_wrong_word_brings_nothing_back_to_life
_BACK = test_partings.test_a_lost_region_that_is_back_is_rebuilt_and_owed_everything

_WHATEVER = test_partings.test_whatever_befalls_a_region_that_is_given_up_nothing_comes_to_life


@ablation("I22.*know nothing", partial(_CALM, 0))
def purged_before_all_know(patch):
    """A purge goes on without a region that was given up, though some nodes don't know that yet."""
    patch.setattr(RegionLinks, "_send_states", lambda self, only=None: None)
    patch.setattr(RegionLinks, "knows_region_states", lambda self, peer: True)


@instead(RegionLinks, "may_talk", "nobody takes it|I4|assert", first_failing(_WRONG))
def taken_from_a_region_that_is_gone(self, peer):
    """Writes from a region that was given up are stored."""
    return True


@instead(RegionLinks, "__init__", "I22.*believes", first_failing(_WRONG))
def believed_after_its_region_was_given_up(self, original, context, fence_all):
    """A node that learns that its region was given up, or is back, distrusts nothing."""
    original(self, context, fence_all=lambda: None)


@instead(Outbox, "_schedule_all_partitions", "assert 0 == 16", first_failing(_BACK))
def nothing_owed_to_a_region_that_is_back(self, region, since_ms):
    """A region that is back is told that it has everything that was written meanwhile."""


@instead(Replica, "hinted", "I4: back after it was purged", lambda: _WHATEVER(51))
def hints_of_purged_documents_believed(self, _, document_id):
    """A node answers from a hint, though the document may have been purged meanwhile."""
    return self.hints.merged(document_id, 0)


@instead(
    BackgroundServices,
    "flush_hints",
    "which a former host has acknowledged, is nowhere",
    played(random_returns, 0, ["b"]),
)
async def hints_of_a_former_host_forgotten(self, original, within_s, dismissed_by):
    """A node that was replaced ends, and keeps to itself what it took while it was cut off."""
    if not dismissed_by:
        await original(self, within_s, dismissed_by)


@ablation("former-.* goes on", played(random_returns, 0, ["b"]))
def former_hosts_taken_for_their_successors(patch):
    """Nobody compares where a node is with where it was, or one process with another."""
    patch.setattr(AccessRegistry, "successor", lambda self, node, place: None)
    unsaid = property(lambda self: b"", lambda self, process: None)
    patch.setattr(Handshake, "peer_process", unsaid, raising=False)
