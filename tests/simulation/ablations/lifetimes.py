"""Ablations of the safeguards for purges, and for stale or lost disks."""

from functools import partial
from math import inf
from unittest.mock import ANY

from msgspec.structs import astuple

from kvnode.model.codec import LifetimeFamily
from kvnode.replica.lifecycle import ExpiryAndPurgePolicy, IncomingRecordDecision, PurgeState
from kvnode.replica.partition_states import PartitionStates
from kvnode.rpc.requests import Requester
from kvnode.rpc.response_types import PromiseResponse
from kvnode.services.membership import lease_manager
from kvnode.services.membership.lease_manager import LeaseManager
from kvnode.services.removal.purge import PurgeProposal, PurgeVoter, TombstonePurger
from kvnode.services.removal.sweep import Sweep
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.repair.scrub import Scrub
from kvnode.state.cluster_state import Incarnations
from tests.simulation.ablations import (
    ablation,
    collect_tests,
    first_failing,
    instead,
    played,
    trusting_replicas,
)
from tests.simulation.machine import COMMIT_LATENCY_S

test_antientropy = collect_tests("tests/simulation/test_antientropy.py")
test_leases = collect_tests("tests/simulation/test_leases.py")
test_lifecycle = collect_tests("tests/simulation/test_lifecycle.py")


_AWAY = partial(
    test_lifecycle.test_long_absent_node_is_fenced_and_resurrects_nothing,
    commit_latency_s=COMMIT_LATENCY_S,
)
_PAUSED = partial(test_leases.test_long_absent_node_serves_no_purged_document, away="paused")
_ALONE = test_lifecycle.test_delete_known_only_to_a_returning_node_is_not_lost
_PROMISED = (
    test_lifecycle.test_replica_that_voted_for_a_tombstone_purge_is_not_fenced_after_a_power_cut
)
_STARTED_OFTEN = test_lifecycle.test_stale_disk_is_fenced_even_after_many_isolated_restarts
_BACKUP = (
    test_lifecycle.test_hint_on_an_old_disk_is_quarantined_and_not_served_if_its_document_was_purged
)
_CUT_OFF = test_lifecycle.test_isolated_replica_purges_nothing
_KNOWS_MORE = test_leases.test_restarted_node_waits_for_all_connected_peers_to_verify_its_disk
_MISSED_AN_INCARNATION = (
    test_leases.test_node_on_an_old_disk_copy_is_fenced_by_a_peer_that_knows_its_restart_from_gossip
)
_PUSHED = test_lifecycle.test_stale_copy_pushed_during_a_purge_does_not_resurrect_the_document
_DAMAGED = test_antientropy.test_corrupt_document_is_eventually_purged_after_it_is_deleted


@ablation("I6: ", first_failing(test_lifecycle.test_purge_waits_for_a_down_node))
def purged_without_proof(patch):
    """Replicas agree to a purge without checking their records or querying other nodes."""
    patch.setattr(PurgeVoter, "replica_veto_reason", lambda self, proposal: None)
    patch.setattr(Requester, "send_all", _answer_yes)


@instead(
    PartitionStates, "purge_progress", "I6: ", played("lifetimes", absences=1, no_hints=1, drain=0)
)
def promises_reported_as_purges(self):
    """A peer that has agreed to a purge counts as one that has purged."""
    every = enumerate(map(self._lifecycle.purge_state, range(self._partitions)))
    return [
        [one, state.purge_agreed_up_to_bucket, state.newest_purged_deletion_ms]
        for one, state in every
    ]


@ablation(
    "rebuilding 16 partitions",
    partial(test_lifecycle.test_two_wiped_replicas_are_rebuilt_from_the_third, 0),
)
def rebuild_waits_for_fenced_replicas(patch):
    """A rebuild finishes only after a repair with every replica, including fenced ones."""
    ended = RepairLedger.finish_attempt
    patch.setattr(RepairLedger, "finish_attempt", lambda *noted: ended(*noted[:-1]))


async def _answer_yes(self, nodes, op, fields):
    return [(node, PromiseResponse(None, [])) for node in nodes]


@instead(ExpiryAndPurgePolicy, "classify_incoming_record", "ORPHAN: 1>: 0", first_failing(_BACKUP))
def stale_copies_merged(self, partition, ending, vouched):
    """A replica stores stale copies of purged documents as if they were new."""
    return IncomingRecordDecision.STORE


@instead(PurgeState, "merge_peer_purge", "which is gone", first_failing(_AWAY))
def unpromised_purge_adopted(self, bucket, newest_deleted_ms):
    """A node adopts a purge to which it has never agreed."""
    return (
        self.with_purged_up_to(bucket, newest_deleted_ms)
        if bucket > self.purged_up_to_bucket
        else self
    )


@instead(
    TombstonePurger, "_handle_purge_proposal", "it forgot its promise", first_failing(_PROMISED)
)
def promise_before_it_is_durable(self, connection, request_id, _, request):
    """A replica sends its promise before it is durable, so a power loss can erase it."""
    veto = self._voter.vote_on_proposal(PurgeProposal(*astuple(request)[:-1]))
    connection.reply(request_id, PromiseResponse(veto, self.long_absent_nodes()), 0)


@instead(
    Sweep, "_oldest_time_buckets_to_keep", "DID NOT RAISE DocumentDeleted", first_failing(_ALONE)
)
def fenced_tombstones_swept(self, partition, first_retained_ttl_bucket):
    """A fenced replica sweeps tombstones before the other replicas have received them."""
    state = self._replica.lifecycle.purge_state(partition)
    return {
        LifetimeFamily.EXPIRING: first_retained_ttl_bucket,
        LifetimeFamily.DELETED: state.purged_up_to_bucket,
    }


@instead(
    Incarnations,
    "record_peer_start_unless_stale",
    r"events\('node.fenced'\)",
    first_failing(partial(_STARTED_OFTEN, wiped=False)),
)
def later_incarnations_not_remembered(self, peer, incarnation, known):
    """Peers don't remember incarnations, so a node may come back with any disk."""
    return []


@ablation(
    "which is gone",
    partial(test_lifecycle.test_old_disk_serves_nothing_while_no_peer_can_check_it, 0),
)
def reads_served_without_a_lease(patch):
    """A node serves reads from its disk before its peers have confirmed that it is current."""
    always = property(lambda self: [inf] * 16, lambda self, _: None)
    patch.setattr(PartitionStates, "leased_until_s", always, raising=False)


@instead(
    lease_manager,
    "lease_expiry_s",
    "deleted while a3 was away",
    trusting_replicas(first_failing(_PAUSED)),
)
def leases_never_expire(answered_s, lease_s):
    """A node that was confirmed once trusts its disk for ever."""
    return _ever(answered_s)


@instead(
    LeaseManager,
    "_must_wait_for_peer_confirmation",
    "a majority of its replicas do not have it",
    first_failing(_KNOWS_MORE),
)
def check_in_trusts_first_response(self, peer, now_s):
    """A check-in accepts the first response, although another replica has newer information."""
    return False


@instead(
    Incarnations,
    "newest_peer_incarnations",
    "a1 has not heard",
    first_failing(_MISSED_AN_INCARNATION),
)
def incarnations_not_gossiped(*_):
    """Each node knows only the incarnations that it has seen directly."""
    return []


@instead(
    TombstonePurger, "_has_majority", r"\[\] == \['a3'\]|\(\[\], None\)", first_failing(_CUT_OFF)
)
def purged_by_a_minority(self, region, partition, missing):
    """An isolated node treats all other nodes as absent and purges alone."""
    return True


@instead(PartitionStates, "purged_up_to_bucket", r"\['a\d'\] == \[\]", first_failing(_PUSHED))
def purge_in_transit_ignored(self, document_id):
    """A record from another replica is accepted even if it was purged while in transit."""
    return ANY


@instead(Scrub, "_check_bucket", "after 120 s still: ", first_failing(_DAMAGED))
def buckets_not_corrected(self, bucket):
    """The scrub does not correct the digests of buckets, so owners never agree on a purge."""


def _ever(answered_s):
    return inf if any(sent_s is not None for sent_s in answered_s) else -inf
