"""Ablations for the reads of a replica that has missed or lost writes."""

from functools import partial
from math import inf

from kvnode.coordinator import coordinator, read
from kvnode.coordinator.quorum import ReadTally
from kvnode.replica import pauses
from kvnode.replica.partition_states import PartitionStates
from kvnode.replica.pauses import PauseDetector
from kvnode.services.membership.gossip import Gossip
from kvnode.services.repair import catchup
from kvnode.services.repair.catchup import CatchUp
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.repair.probation import ProbationReview
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead
from tests.support import coordinators

test_coordinator = collect_tests("tests/unit/kvnode/coordinator/test_coordinator.py")
tests = collect_tests("tests/simulation/test_stale_reads.py")


_FAST_PATH = "the fast path would serve it"
_SERVED = "'found' == '(deleted|unavailable)'"
_QUORUM = partial(
    tests.test_replica_rebuilt_from_a_stale_peer_does_not_count_toward_a_read_quorum, 0
)
_CONFIRMED = partial(tests.test_coordinator_confirms_the_response_of_a_replica_that_is_behind, 0)


def _returns(how):
    test = tests.test_returning_node_confirms_its_reads_until_a_repair_has_caught_it_up
    return first_failing(partial(test, how=how), 2)


@instead(CatchUp, "start", _FAST_PATH, _returns("restarted"))
def started_node_trusts_its_disk(self):
    """A node that has started answers alone as soon as it has a lease."""


@instead(CatchUp, "_on_pause", _FAST_PATH, _returns("paused briefly"))
def pauses_ignored(self, paused_s):
    """A process that resumes answers alone."""


@ablation(_FAST_PATH, _returns("paused briefly"))
def pauses_noticed_only_by_the_timer(patch):
    """A read that runs before the first timer after a pause is answered alone."""
    patch.setattr(pauses, "_AWAKE_FOR_S", inf)


@instead(PauseDetector, "__init__", _FAST_PATH, _returns("suspended"))
def suspension_not_counted_as_a_pause(self, original, clock):
    """Pauses are measured with a clock that stops while the machine is suspended."""
    original(self, clock)
    self._now_s = clock.monotonic_s


@instead(
    Gossip,
    "query_lost_peer",
    "I110: |assert not True",
    partial(
        tests.test_node_notices_at_once_that_only_its_link_to_a_coordinator_broke, 0, "a1", "a2"
    ),
)
def lost_peer_queried_only_later(self, peer):
    """A link that closes and soon reopens leaves a replica unaware of the deletes it has missed."""


_SHORT_BREAK = partial(tests.test_node_confirms_its_reads_after_a_break_too_short_to_ask_others, 0)


@ablation(_SERVED, partial(_SHORT_BREAK, is_noticed=True))
def short_breaks_ignored(patch):
    """A replica answers alone if its link reopens before it has heard from the other nodes."""
    patch.setattr(catchup, "_SHORT_BREAK_S", 0.0)


@ablation(_SERVED, partial(_SHORT_BREAK, is_noticed=False))
def replaced_links_ignored(patch):
    """A replica answers alone after a break that only the coordinator has noticed."""
    patch.setattr(catchup, "inf", 0.0)


@instead(CatchUp, "_is_cut_off", _FAST_PATH, _returns("cut off"))
def network_partitions_ignored(self, partition):
    """A node that was cut off answers alone as soon as the network heals."""
    return False


@instead(PauseDetector, "is_reconnecting", f"{_FAST_PATH}|{_SERVED}", _returns("paused"))
def dropped_connections_mean_dead_peers(self):
    """A resumed node answers alone until its peers have connected again."""
    return False


@instead(RepairLedger, "was_repaired_since", "is not None|is None", _returns("cut off"))
def caught_up_without_a_repair(self, partition, peer, since):
    """A node counts as caught up at the next check, although no repair has run."""
    return True


@ablation(
    _SERVED, partial(tests.test_repairs_do_not_count_before_a_late_coordinator_has_connected, 0)
)
def late_peers_do_not_restart_the_repairs(patch):
    """A repair counts although some coordinators still skipped this node."""
    patch.setattr(catchup, "RECONNECT_WINDOW_S", 0.0)


@instead(
    CatchUp,
    "_awaits_first_links",
    _SERVED,
    partial(tests.test_started_node_confirms_its_reads_while_a_coordinator_still_backs_off, 0),
)
def unconnected_coordinators_count_as_down(self):
    """A node that has started answers alone while a running coordinator still skips it."""
    return False


@instead(
    coordinator,
    "wait_for_any_replica",
    _SERVED,
    partial(tests.test_started_node_reads_no_hint_before_the_replicas_have_connected, 0),
)
async def started_node_reads_from_fallback_nodes(context, partition, deadline_s):
    """A node that has just started returns a hint, because no replica has connected yet."""


@instead(
    ReadTally,
    "awaits_confirmation",
    _SERVED,
    partial(tests.test_hedged_read_returns_no_hint_while_the_replicas_are_merely_slow, 0),
)
def hints_need_no_confirmation(self, original):
    """A hedged read returns a fallback node's hint while the replicas have yet to respond."""
    return self.caveat_count > 0 and original(self)


@instead(ReadTally, "add_caveat", _SERVED, _CONFIRMED)
def caveats_ignored(self, node, *, is_on_probation):
    """A coordinator relies on a replica that reports that it is behind."""


@ablation(
    "assert False",
    partial(tests.test_node_that_is_too_busy_for_its_timers_does_not_count_as_paused, 0),
)
def busy_node_counts_as_paused(patch):
    """Reads check for a pause so rarely that the time between two checks looks like a pause."""
    patch.setattr(pauses, "_AWAKE_FOR_S", pauses.PAUSE_MIN_S)


@instead(
    PartitionStates,
    "may_answer_alone",
    "assert not True",
    partial(tests.test_node_stops_answering_alone_at_once, 0, cause="fence"),
)
def right_to_answer_alone_never_withdrawn(self, partition):
    """The right to answer alone survives a fence."""
    return True


@instead(ReadTally, "depends_on_probation", _SERVED, _QUORUM)
def probation_counts_toward_read_quorums(self):
    """A rebuilt replica and the stale replica that it was rebuilt from form a read quorum."""
    return False


@instead(
    ProbationReview,
    "_review",
    "'unavailable' == 'found'",
    partial(tests.test_rebuilt_replica_counts_for_reads_while_another_region_is_cut_off, 0),
)
def reads_wait_for_all_regions(self, original, partition):
    """A replica counts for reads only once it may vote again."""
    original(self, partition)
    if partition in self._replica.states.probation:
        self._replica.states.probation.excluded_from_reads.add(partition)


@ablation(
    "assert {",
    partial(
        test_coordinator.test_tombstones_of_an_earlier_generation_do_not_spare_a_read_its_repair,
        coordinators.A1,
        is_deleted=True,
    ),
)
def any_generations_tombstone_counts(patch):
    """A read skips its repair if a quorum has tombstones, even of earlier generations."""
    patch.setattr(read, "supersedes", lambda *_: False)
