"""Ablations for a region, a replica or a founder that returns."""

from functools import partial

from kvnode.coordinator.coordinator import Coordinator
from kvnode.coordinator.regions import CrossRegionReader
from kvnode.errors import Unavailable
from kvnode.replica import merging
from kvnode.replica.outbox import Outbox
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.response_types import FetchCaveat, FetchResponse, FetchResult
from kvnode.services.regions import catchup
from kvnode.services.regions.catchup import RegionCatchUp
from kvnode.services.regions.gone_region_tracker import GoneRegionTracker
from kvnode.services.repair.catchup import CatchUp
from kvnode.services.repair.exchange import RepairSession
from kvnode.services.repair.ledger import RepairLedger
from kvnode.store import ReadResult
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead

rejoining = collect_tests("tests/simulation/test_rejoining.py")
tests = collect_tests("tests/simulation/test_failback.py")


_RETURNS = tests.test_returning_region_is_not_ready_and_confirms_requests_until_it_has_caught_up
_RESTARTED, _RESUMED = partial(_RETURNS, 0, how="kill"), partial(_RETURNS, 0, how="pause")
_STALE = "DID NOT RAISE"


@instead(RegionCatchUp, "_may_end_return", "only the returning region", _RESTARTED)
def returning_region_is_ready_at_once(self, arrived):
    """A region takes traffic before it has the writes that it missed."""
    return True


@instead(RegionCatchUp, "_on_pause", _STALE, _RESUMED)
def paused_region_does_not_catch_up(self, paused_s):
    """A region that resumes serves from its disks until it notices its lost connections."""


@instead(CrossRegionReader, "read_confirmed", _STALE, _RESTARTED)
async def reads_of_a_returning_region_unconfirmed(self, here, *_):
    """A client that goes to a returning node directly gets an erased document."""
    return await here


@instead(Coordinator, "_copy_from_regions_ahead", _STALE, _RESTARTED)
async def keys_of_a_returning_region_unconfirmed(self, *_):
    """A returning node acknowledges a put that is discarded later."""


@instead(
    RegionCatchUp,
    "_end_return",
    _STALE,
    partial(tests.test_write_just_before_the_load_balancer_switches_back_is_seen, 0),
)
def no_handover(self, original):
    """A node stops confirming requests as soon as it is ready."""
    self._needs_handover = False
    original(self)


@instead(
    RegionCatchUp,
    "_on_cut_off",
    _STALE,
    partial(tests.test_both_sides_of_a_partition_stay_ready_and_confirm_requests, 0),
)
def healed_partition_ignored(self, original, region, now_s):
    """A region that was cut off serves from its own disks after the network has healed."""
    if self._states.is_returning:
        original(self, region, now_s)


@instead(
    RegionCatchUp,
    "_update",
    "ready too early",
    partial(tests.test_last_node_of_a_region_catches_up_when_its_quorum_returns, 0),
)
def lost_quorum_ignored(self, original):
    """A node that was its region's last one tells the others that the region has stayed."""
    self._has_quorum = lambda: True
    original(self)


@instead(
    RegionCatchUp,
    "_query_peers",
    "after 1 s still",
    partial(tests.test_restart_of_one_node_waits_for_no_other_region, 0),
)
async def restarted_node_ignores_its_peers(self):
    """One node's restart counts as the return of its region."""
    return {}


@instead(
    RegionCatchUp,
    "_is_repaired_instead",
    "catching up with region b",
    partial(tests.test_repairs_deliver_the_writes_of_a_coordinator_that_is_down, 0),
)
def stalled_watermark_not_replaced(self, region):
    """A region cannot catch up while one node of another region is down."""
    return False


@ablation(
    "catching up with region b",
    partial(tests.test_region_that_cannot_catch_up_becomes_ready_and_keeps_confirming, 0),
)
def stalled_return_never_ends(patch):
    """A region that cannot catch up stays unready."""
    patch.setattr(catchup, "READY_AFTER_STALL_S", 1e9)


@instead(
    CrossRegionReader,
    "read_regions_ahead",
    _STALE,
    partial(tests.test_unready_node_fails_a_request_that_a_slow_region_does_not_confirm, 0),
)
async def slow_region_left_out(self, original, *arguments):
    """A returning node answers from its own disk if the other region is slow."""
    found = await original(self, *arguments)
    return ReadResult(None, 0, 0, 0) if isinstance(found, Unavailable) else found


@instead(
    RegionCatchUp,
    "_has_watermark_passed",
    "ready too early",
    partial(tests.test_watermark_of_a_region_whose_clocks_are_ahead_does_not_pass_early, 0),
)
def watermark_compared_with_own_clock(self, region):
    """The watermark of a region whose clocks are ahead passes before its writes have arrived."""
    until_ms = self._unix_ms_at(self._lags[region].until_s)
    return self._watermarks.region_watermark_ms(region) >= until_ms


def _set_nx(left):
    test = rejoining.test_winner_of_set_nx_survives_the_return_of_a_gone_region
    return first_failing(partial(test, left=left), 3)


_OVERRULED = "== {'winner'}"
_BROKEN_LINK = partial(rejoining.test_node_with_one_broken_link_confirms_its_reads, 0)


@instead(merging, "would_overrule", _OVERRULED, _set_nx("live"))
def returning_records_merged(*_):
    """The earlier document of a region that was gone replaces the winner of SET NX."""
    return False


@instead(GoneRegionTracker, "_drop_undelivered_writes", _OVERRULED, _set_nx("hinted"))
def gone_region_delivers_its_hints(self):
    """A hint from before the declaration reaches a replica after its rebuild."""
    self._outbox.skip_all_entries_and_repair()


@instead(Outbox, "skip_all_entries_and_repair", _OVERRULED, _set_nx("live"))
def gone_region_ships_its_outbox(self):
    """A region that is back ships its old writes before it has been rebuilt."""


@instead(
    RepairLedger,
    "_are_enough_sources",
    _OVERRULED,
    first_failing(
        rejoining.test_returning_region_is_not_rebuilt_from_a_minority_that_lacks_the_winner
    ),
)
def gone_region_rebuilt_from_a_minority(self, partition, sources):
    """A region that is back keeps a document whose rival its only source has missed."""
    return any(sources.values())


@instead(
    RepairSession,
    "_fetch_from_replicas",
    "not in",
    first_failing(rejoining.test_rebuild_keeps_a_generation_that_one_peer_lacks),
)
def one_peer_decides_a_key(self, document_id):
    """A rebuilt replica gives up a key's latest generation for a stale peer's earlier one."""
    return {}


@instead(
    RepairSession,
    "_may_agree_later",
    "not in",
    first_failing(
        partial(
            rejoining.test_rebuild_does_not_give_way_while_a_replica_fails_to_respond,
            outcome=FetchResponse(FetchResult.UNKNOWN, None, FetchCaveat.BEHIND),
        )
    ),
)
def replica_without_a_lease_has_no_say(self, peer, response):
    """A rebuilt replica gives up a record that a peer has, and cannot report yet."""
    return isinstance(response, RpcFailure) and self._is_up(peer)


@instead(CatchUp, "_check_for_missed_writes", "'found' == 'deleted'", _BROKEN_LINK)
def broken_link_ignored(self):
    """A node answers alone although one coordinator cannot reach it."""


@instead(CatchUp, "_check_for_missed_writes", "has not been repaired", _BROKEN_LINK)
def no_repair_after_a_broken_link(self):
    """A node answers alone as soon as its link works again."""
    self._is_missing_writes = bool(self._unreachable_peers())
