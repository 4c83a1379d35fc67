"""For ended documents and doubtful disks."""

from functools import partial
from math import inf
from unittest.mock import ANY

from kvnode.codec import Family
from kvnode.replica.cluster_state import Incarnations
from kvnode.replica.lifecycle import Admission, Lifecycle, PurgeState
from kvnode.replica.replica import Replica
from kvnode.rpc.requests import Requester
from kvnode.services.membership import checkin
from kvnode.services.membership.checkin import CheckIn
from kvnode.services.removal.purge import Agreement, Purge
from kvnode.services.removal.sweep import Sweep
from kvnode.services.repair.ledger import RepairLedger
from kvnode.services.repair.scrub import Scrub
from tests.simulation import test_antientropy, test_leases, test_lifecycle
from tests.simulation.ablations import ablation, first_failing, instead, played
from tests.simulation.histories import random_lifetimes
from tests.simulation.machine import COMMIT_LATENCY_S

_AWAY = partial(
    test_lifecycle.test_a_node_that_was_away_for_too_long_is_untrusted_and_brings_nothing_back,
    commit_latency_s=COMMIT_LATENCY_S,
)
_PAUSED = partial(
    test_leases.test_a_node_that_was_away_for_long_shows_nothing_that_was_purged, away="paused"
)
_ALONE = test_lifecycle.test_a_deletion_that_only_a_returning_node_knows_of_is_not_undone
_OLD_COPY = test_lifecycle.test_a_node_on_an_old_copy_of_its_disk_brings_nothing_back
_STARTED_OFTEN = (
    test_lifecycle.test_a_disk_is_doubted_however_often_it_was_started_before_anybody_saw_it
)
_BACKUP = test_lifecycle.test_a_copy_from_a_backup_is_quarantined_and_never_served
_CUT_OFF = test_lifecycle.test_a_node_that_is_cut_off_from_all_other_owners_purges_nothing
_KNOWS_MORE = test_leases.test_a_connected_owner_that_knows_more_is_waited_for
_MISSED_AN_INCARNATION = (
    test_leases.test_an_owner_that_missed_an_incarnation_hears_of_it_from_another
)
_PUSHED = test_lifecycle.test_a_copy_that_is_pushed_while_its_document_is_purged_brings_nothing_back
_DAMAGED = test_antientropy.test_what_was_deleted_while_it_was_damaged_is_purged_in_the_end


@ablation("I6: ", first_failing(test_lifecycle.test_a_node_that_is_away_holds_up_the_purge))
def purged_without_proof(patch):
    """Owners promise a purge without looking at their records, and no other node is asked."""
    patch.setattr(Agreement, "replica_veto", lambda self, proposal: None)
    patch.setattr(Requester, "send_all", _answer_yes)


@instead(Replica, "purges", "I6: ", played(random_lifetimes, 3))
def promises_told_as_purges(self):
    """A peer that has agreed to a purge counts as one that has purged."""
    every = enumerate(map(self.lifecycle.purge_state, range(self._partitions)))
    return [[one, state.promised, state.newest_deleted_ms] for one, state in every]


@ablation(
    "16 partitions are being rebuilt",
    partial(test_lifecycle.test_two_wiped_owners_are_rebuilt_from_the_third, 0),
)
def untrusted_owners_waited_for(patch):
    """A partition is rebuilt only after a comparison with every owner, even with untrusted ones."""
    ended = RepairLedger.finish_attempt
    patch.setattr(RepairLedger, "finish_attempt", lambda *noted: ended(*noted[:-1]))


async def _answer_yes(self, nodes, op, fields):
    return [(node, [None, []]) for node in nodes]


@instead(Lifecycle, "admit", "ORPHAN: 1>: 0", first_failing(_BACKUP))
def stale_copies_merged(self, partition, ending, vouched):
    """Documents that are unknown to a replica are taken for new ones."""
    return Admission.STORE


@instead(PurgeState, "merge_mark", "which is gone", first_failing(_AWAY))
def unpromised_purges_not_minded(self, bucket, newest_deleted_ms):
    """A node adopts a purge to which it has never agreed."""
    return self.advance(bucket, newest_deleted_ms) if bucket > self.purged_up_to else self


@instead(Sweep, "_first_kept_buckets", "DID NOT RAISE DocumentDeleted", first_failing(_ALONE))
def untrusted_deletions_swept(self, partition, first_kept):
    """Deletions that only an untrusted owner knows leave its disk before others learn of them."""
    state = self._replica.lifecycle.purge_state(partition)
    return {Family.EXPIRING: first_kept, Family.DELETED: state.purged_up_to}


@instead(
    Incarnations,
    "check_in",
    r"events\('node.fenced'\)",
    first_failing(partial(_STARTED_OFTEN, wiped=False)),
)
def later_incarnations_not_remembered(self, peer, incarnation, known):
    """Peers don't remember incarnations, so a node may come back with any disk."""
    return []


@ablation("which is gone", first_failing(_OLD_COPY))
def served_before_it_is_confirmed(patch):
    """A node answers from its disk before other nodes have told it what it missed."""
    always = property(lambda self: [inf] * 16, lambda self, _: None)
    patch.setattr(Replica, "leased_until_s", always, raising=False)


@instead(checkin, "lease_end_s", "deleted while a3 was away", first_failing(_PAUSED))
def leases_that_never_end(answered_s, lease_s):
    """A node that was confirmed once trusts its disk for ever."""
    return _ever(answered_s)


@instead(
    CheckIn,
    "_may_still_confirm",
    "a majority of its replicas do not have it",
    first_failing(_KNOWS_MORE),
)
def first_answer_believed(self, peer, now_s):
    """The first answer of an owner is enough, though another one knows better."""
    return False


@instead(Incarnations, "newest_known", "a1 has not heard", first_failing(_MISSED_AN_INCARNATION))
def incarnations_not_told(*_):
    """Each node knows only the incarnations that it has met itself."""
    return []


@instead(Purge, "_has_majority", r"\[\] == \['a3'\]|\(\[\], None\)", first_failing(_CUT_OFF))
def purged_by_a_minority(self, region, partition, missing):
    """A node that is cut off takes all others for absent, and purges alone."""
    return True


@instead(Replica, "purged_up_to", r"\['a\d'\] == \[\]", first_failing(_PUSHED))
def vouched_for_ever(self, document_id):
    """What an owner vouched for is accepted, even if it was purged on the way."""
    return ANY


@instead(Scrub, "_check_bucket", "after 120 s still: ", first_failing(_DAMAGED))
def buckets_not_corrected(self, bucket):
    """The scrub does not correct the digests of buckets, so owners never agree on a purge."""


def _ever(answered_s):
    return inf if any(sent_s is not None for sent_s in answered_s) else -inf
