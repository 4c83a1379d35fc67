"""Each ablation removes one rule of the read lease, and names the scope that must show it."""

from functools import partialmethod
from math import inf

from docservice import consistency
from kvnode.coordinator import revocation
from kvnode.coordinator.quorum import ReadTally
from kvnode.replica import read_leases
from kvnode.replica.partition_states import PartitionStates
from kvnode.replica.read_leases import LeaseGrants
from kvnode.services.repair import lease_holder
from kvnode.services.repair.lease_holder import LeaseHolder
from tests.model.ablations import Ablation
from tests.model.leases.search import SCOPES, SERVED, STUCK

ABLATIONS = {}


def _ablation(scope, fault=SERVED):
    def register(patch):
        ABLATIONS[patch.__name__] = Ablation(patch, SCOPES[scope], fault)
        return patch

    return register


def _instead(owner, name, scope, fault=SERVED):
    """Register a function that replaces a method, and gets the original after ``self``."""

    def register(wrapper):
        def patch(monkeypatch):
            monkeypatch.setattr(owner, name, partialmethod(wrapper, getattr(owner, name)))

        ABLATIONS[wrapper.__name__] = Ablation(patch, SCOPES[scope], fault)
        return wrapper

    return register


# Deletes and reads ------------------------------------------------------------------------


@_ablation("slow-messages")
def delete_needs_no_majority(patch):
    patch.setattr(consistency, "majority_if_safe", lambda options, _: options)


@_ablation("slow-messages")
def delete_revokes_no_lease(patch):
    patch.setattr(revocation, "find_revocation", lambda *_: None)


@_ablation("slow-messages")
def one_witness_confirms_a_revocation(patch):
    find = revocation.find_revocation
    patch.setattr(revocation, "find_revocation", lambda *how: find(*how)._replace(required=1))


@_ablation("slow-messages")
def one_replica_overlaps_every_majority(patch):
    patch.setattr(lease_holder, "covering_count_of", lambda *_: 1)


@_instead(ReadTally, "may_miss_delete", "slow-messages")
def read_without_a_lease_needs_no_peer(_self, _original):
    return False


@_instead(ReadTally, "add_caveat", "lost-disk")
def replica_on_probation_confirms_a_read(self, original, node, **_):
    original(self, node, is_on_probation=False)


@_instead(PartitionStates, "read_caveat", "holder-restart")
def replica_that_has_stepped_aside_answers_alone(_self, _original, _partition):
    return None


# Grantors ---------------------------------------------------------------------------------


@_instead(LeaseGrants, "revoke", "slow-messages")
def revocation_does_not_outlast_a_grant(self, original, holders, done):
    original(self, holders, lambda: None)
    done()


@_instead(LeaseGrants, "revoke", "slow-messages")
def revocation_keeps_the_term(self, original, holders, done):
    original(self, holders, done)
    self._revocation_counts.clear()


@_instead(LeaseGrants, "start", "grantor-restart")
def start_keeps_the_term(self, original, _process_id):
    original(self, b"the same in every process")


@_ablation("grantor-restart")
def start_forgets_earlier_grants(patch):
    patch.setattr(read_leases, "RESTART_GUARD_S", 0.0)


@_instead(LeaseGrants, "grant", "lost-disk")
def replica_on_probation_grants_a_lease(self, original, holder, request):
    self._states.may_vote = lambda _: True
    return original(self, holder, request)


@_ablation("slow-messages")
def clocks_must_run_at_the_same_rate(patch):
    patch.setattr(read_leases, "_CLOCK_RATE_FACTOR", 1.0)


# The holder -------------------------------------------------------------------------------


@_instead(LeaseHolder, "_record_grant", "slow-messages")
def lease_counts_from_the_response(self, original, peer):
    peer.asked_s = self._now_s()
    original(self, peer)


@_instead(LeaseHolder, "_on_response", "slow-messages")
def any_response_is_a_grant(self, original, peer, _sent_term, outcome):
    original(self, peer, getattr(outcome, "term", b""), outcome)


@_instead(LeaseHolder, "_request_missing_repairs", "slow-repairs")
def repair_from_before_the_term_counts(self, original, peer):
    if (running := self._ledger._repair) is not None:
        peer.mark = min(peer.mark, running.number - 1)
    original(self, peer)


@_instead(LeaseHolder, "_request_missing_repairs", "slow-repairs")
def repair_counts_before_it_is_durable(self, original, peer):
    original(self, peer)
    if not peer.unrepaired:
        self._on_repaired(peer, peer.term, peer.mark)


@_instead(LeaseHolder, "_on_response", "slow-messages", STUCK)
def lost_request_is_never_repeated(self, original, peer, sent_term, outcome):
    original(self, peer, sent_term, outcome)
    peer.is_asked = not hasattr(outcome, "term")


@_instead(LeaseHolder, "check", "slow-repairs", STUCK)
def complete_repair_is_never_noticed(_self, _original):
    pass


# The last node ----------------------------------------------------------------------------


@_instead(LeaseHolder, "_stands_in", "last-node")
def refusal_needs_no_repair(_self, _original, _refusing, _lease):
    return True


@_ablation("last-node")
def refusal_counts_for_ever(patch):
    patch.setattr(lease_holder, "REFUSAL_VALID_S", inf)


@_ablation("last-node")
def refusal_outlasts_the_guard_of_a_start(patch):
    patch.setattr(read_leases, "RESTART_GUARD_S", 1.25 * read_leases.LEASE_S)


@_instead(LeaseHolder, "_on_dial_refused", "last-node")
def repair_from_before_the_first_refusal_counts(self, original, node, dialled_s):
    self._peers[node].refuses_until_s = inf
    original(self, node, dialled_s)


@_instead(LeaseHolder, "_on_dial_refused", "slow-dials")
def refusal_counts_from_its_report(self, original, node, _dialled_s):
    original(self, node, self._now_s())


@_instead(PartitionStates, "is_in_every_majority", "last-node-aside")
def last_node_answers_although_it_has_stepped_aside(self, _original, partition):
    return self._now_s() < self.read_leases[partition].sole_until_s
