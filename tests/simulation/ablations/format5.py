"""Ablations for the election of cluster format 5, which runs until an upgrade is finalized."""

import re
from functools import partial

from kvnode.coordinator.format5 import creates, election
from kvnode.coordinator.format5.creates import Format5Elections
from kvnode.coordinator.format5.fast_election import OneRoundKeyElection
from kvnode.coordinator.format5.voter import Format5Voter
from kvnode.replica.format5_votes import Format5Votes
from tests.simulation import test_idempotency_keys, test_rebalancing_safety, test_regions
from tests.simulation.ablations import first_failing, instead
from tests.simulation.formats import in_format

_RACE = partial(
    test_idempotency_keys.test_at_most_one_of_two_racing_creates_is_acknowledged, write=2
)
_FSYNC = test_idempotency_keys.test_coordinator_fsyncs_its_own_vote_before_sending_a_keyed_create
_LOST = test_idempotency_keys.test_keyed_create_has_an_unknown_outcome_if_replica_responses_are_lost
_PAUSED = test_regions.test_conflicting_creates_never_both_succeed_if_one_coordinator_is_paused
_MOVING = test_rebalancing_safety.test_only_one_conflicting_create_succeeds_while_a_replica_is_added
_TWO_WINNERS = "both bodies were acknowledged|I9"
_BOTH_CREATED = r"heard \['created', 'created'\]"


def _played(test):
    return in_format(5)(first_failing(test))


@in_format(5)
def _race_until_both_are_acknowledged():
    """Skip the seeds in which the race only stores two bodies, which is the weaker violation."""
    for seed in range(60):
        try:
            _RACE(seed)
        except AssertionError as error:
            if re.search(_BOTH_CREATED, str(error)):
                raise


@instead(Format5Voter, "vote_for_new_records", _BOTH_CREATED, _race_until_both_are_acknowledged)
def fast_election_ignores_other_votes(self, original, pairs):
    """A peer stores the record of a fast election although it voted for different content."""
    original(self, pairs)
    return []


@instead(OneRoundKeyElection, "start", "no durable vote", _played(_FSYNC))
def record_sent_before_the_vote_is_durable(self, original):
    """A power loss can erase the coordinator's vote, so a conflicting create may also win."""
    original(self)
    self._context.loop.call_soon(self._send_records_to_peers)


@instead(Format5Elections, "_retry", "unavailable|I12: ", _played(_LOST))
async def failed_fast_election_reported_as_not_applied(self, *arguments):
    """Peers may have stored the record, but the client is told that nothing was written."""
    return await self.create(*arguments)


@instead(Format5Votes, "cast", _BOTH_CREATED, _race_until_both_are_acknowledged)
def replicas_vote_twice(self, original, document_id, fingerprint, *, counts):
    """A replica votes for every create of a key, even after voting for a different one."""
    original(self, document_id, fingerprint, counts=counts)
    return fingerprint


@instead(creates, "hold_election_in_each_region", _TWO_WINNERS, _played(_PAUSED))
async def only_one_region_votes(context, *arguments):
    """At ``each_quorum``, only the coordinator's region votes on conflicting creates."""
    return await election.hold_election(context, context.placement.ring, *arguments)


@instead(election, "election_verdict", _TWO_WINNERS, _played(_MOVING))
def ties_decided_while_voters_change(original, fingerprint, votes, voters, **_):
    """A new replica's vote counts as if the set of voters had never changed."""
    return original(fingerprint, votes, voters)
