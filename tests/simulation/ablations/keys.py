"""Ablations for the elections of keys, and for their reuse."""

import asyncio
from functools import partial
from math import inf

from msgspec.structs import replace

import kvnode.client
import kvnode.replica.replica
from docservice.operations import keys
from docservice.sessions.judge import DELETED, MINORITY, READ_MORE, SERVE, START, WRITE
from kvnode.coordinator import election, forwarding
from kvnode.coordinator.ballot import Ballot
from kvnode.coordinator.election import KeyElection
from kvnode.coordinator.fast_election import KeyElections
from kvnode.coordinator.placement import PeerLatencyEstimator
from kvnode.model.generations import Proposal
from kvnode.model.record import Record, Tombstone
from kvnode.replica import reservations
from kvnode.replica.key_voter import KeyVoter
from kvnode.replica.lifecycle import ExpiryAndPurgePolicy
from kvnode.replica.probation import Probation
from kvnode.replica.replica import Replica
from kvnode.replica.votes import KeyVotes, Promises
from kvnode.rpc import failures
from kvnode.services.removal.purge import PurgeVoter
from kvnode.services.repair.vote_copier import VoteCopier
from kvnode.services.service import RunOutcome
from kvnode.services.vote_settler import VoteSettler
from tests.simulation.ablations import ablation, collect_tests, first_failing, instead, misjudging
from tests.simulation.cluster import DOCS

scenarios = collect_tests("tests/simulation/test_key_elections.py")
test_forwarding = collect_tests("tests/simulation/test_forwarding.py")
test_reused_keys = collect_tests("tests/simulation/test_reused_keys.py")
units = collect_tests("tests/unit/kvnode/model/test_generations.py")


def _scenario(name, **parameters):
    return partial(getattr(scenarios, f"test_{name}"), 0, **parameters)


@instead(
    Ballot,
    "prepare",
    "'created' == 'exists'",
    _scenario("interrupted_election_is_finished_by_the_next_create"),
)
async def open_votes_ignored(self, original, rank, **how):
    """A coordinator proposes its own document although another may have been elected."""
    await original(self, rank, **how)
    self.votes.clear()


@instead(
    election,
    "attrgetter",
    "'loser' == 'winner'",
    _scenario("vote_with_the_highest_ballot_is_finished"),
)
def lowest_ballot_finished(_):
    return lambda vote: -vote.ballot


@instead(
    KeyVoter, "accept", "'exists', 'created'", _scenario("replica_does_not_vote_below_its_promise")
)
def promises_broken(self, original, document_id, *rest):
    self._replica.promises.put(0, [document_id], [None])
    original(self, document_id, *rest)


@instead(Promises, "load_from_disk", "below its promise", units.test_promise_outlasts_a_restart)
def promises_lost_in_a_restart(self):
    """The floor starts at 0."""


@instead(Promises, "put", "below its promise", units.test_promise_outlasts_its_eviction)
def promises_lost_by_eviction(self, original, *promise):
    original(self, *promise)
    self._floor = 0


@instead(
    Proposal,
    "is_covered_by",
    "voted after the election|assert b'V",
    units.test_vote_stays_until_a_record_covers_it,
)
def elections_never_end(self, record):
    return False


@instead(
    KeyVoter,
    "accept_own_proposals",
    "'exists', 'created'",
    _scenario("fast_path_yields_to_a_ballot_that_its_own_replica_has_promised"),
)
def own_promise_not_checked_again(*_):
    return []


@instead(
    KeyVoter,
    "promise_for_unused_keys",
    "'created' == 'exists'",
    _scenario("fast_path_does_not_replace_a_vote"),
)
def fast_path_replaces_votes(self, original, *arguments):
    original(self, *arguments)
    return []


@instead(
    KeyElections,
    "_store_as_own_vote",
    "before it was durable",
    _scenario("fast_path_commits_only_once_the_coordinators_copy_is_durable"),
)
async def committed_before_the_own_vote_is_durable(self, epoch, ballot, records, positions, _):
    return positions


@instead(
    PeerLatencyEstimator,
    "hedge_delay_s",
    "waited for the hung peer",
    lambda: [
        scenarios.test_hung_peer_does_not_delay_the_fast_path(0, hung) for hung in ("a2", "a3")
    ],
)
def fast_path_not_hedged(*_):
    return inf


@instead(
    Probation,
    "__contains__",
    "'created' == 'unavailable'",
    _scenario("rebuilt_replica_does_not_vote_on_probation"),
)
def rebuilt_replicas_vote_on_keys(*_):
    return False


@instead(
    KeyVoter,
    "_require_voting_right",
    "DID NOT RAISE",
    units.test_replica_rejects_an_outdated_layout,
)
def elections_use_outdated_layouts(self, original, _, document_ids):
    original(self, self._get_layout_epoch(), document_ids)


@instead(
    Ballot,
    "prepare",
    "'exists' == 'unavailable'",
    _scenario("vote_of_a_global_election_is_not_finished_in_one_region"),
)
async def global_votes_finished_in_one_region(self, original, rank, **how):
    await original(self, rank, **how)
    self.votes = [replace(vote, is_global=False) for vote in self.votes]


@instead(
    keys,
    "_majority_in_every_region",
    "Counter",
    _scenario("create_only_put_has_one_winner_in_all_regions"),
)
def create_only_puts_elected_in_one_region(original, settings):
    return replace(original(settings), quorum_in_each_region=False)


@instead(
    KeyVoter,
    "_claim",
    "outbid each other|Counter",
    first_failing(scenarios.test_create_only_put_has_one_winner_in_all_regions),
)
def keys_not_claimed(*_):
    return True


@instead(
    Ballot,
    "write_back",
    "None == 'first'",
    _scenario("create_is_rejected_only_for_a_document_that_a_majority_has"),
)
async def rejected_for_a_minoritys_record(self, _):
    return list(self.records)


@instead(
    election,
    "with_unknown_outcome",
    "'unavailable' == 'unknown'",
    _scenario("outcome_is_unknown_once_a_replica_has_voted"),
)
def failed_election_reported_as_not_applied(error):
    return error


@instead(
    KeyElection,
    "_has_lost",
    "'created' == 'unknown'",
    _scenario("create_that_a_rival_has_finished_does_not_lose_or_repeat", is_taken=True),
)
def covered_proposals_assumed_lost(*_):
    """A document that was elected and taken is created again."""
    return True


@instead(
    KeyElection,
    "_has_lost",
    "'exists' == 'unknown'",
    _scenario("loser_is_not_rejected_for_a_document_that_was_not_elected"),
)
def any_record_assumed_elected(self, proposal, ballot):
    return ballot.record.created_at_ms != proposal.create.created_at_ms


@instead(
    election,
    "is_removed_only_by_purge",
    "'exists' == 'unknown'",
    _scenario(
        "loser_is_rejected_only_if_its_vote_cannot_outlast_the_winner", ttl_s=60, outcome="unknown"
    ),
)
def rejected_although_its_vote_may_outlast_the_winner(_):
    return True


@instead(
    kvnode.client,
    "request_with_failover",
    "'created' == 'unknown'",
    _scenario("document_service_does_not_repeat_a_put_as_the_next_generation"),
)
def put_repeated_as_the_next_generation(original, *arguments):
    *rest, fields, size_bytes, _ = arguments
    return original(*rest, fields, size_bytes, fields)


@instead(
    VoteSettler, "run_once", "still: .'a1'", _scenario("replicas_finish_an_abandoned_election")
)
async def votes_never_settled(self):
    await asyncio.sleep(0)
    return RunOutcome.IDLE


@instead(
    VoteSettler,
    "has_old_votes_in_moving_partitions",
    "left behind",
    _scenario("layout_change_waits_for_open_votes"),
)
def layout_changes_leave_votes_behind(self):
    return False


@instead(KeyVotes, "drop", "kept its vote", units.test_fenced_replica_drops_its_votes)
def fenced_replicas_keep_votes(*_):
    """A vote for a purged document could be finished."""


_BLOCKED = _scenario("key_that_format_5_has_blocked_gets_generation_1")


@instead(Ballot, "prepare", "assert None", _BLOCKED)
async def format_5_votes_ignored(self, original, rank, **how):
    await original(self, rank, **how)
    self.has_format5_vote = False


@instead(
    kvnode.replica.replica,
    "generation_of",
    "'first' is None|I41: ",
    _scenario("old_document_stays_deleted_after_its_successor_has_expired"),
)
def expired_generations_removed(_):
    return 0


_MANY_TIMES = _scenario("key_is_set_and_removed_many_times_in_one_session")


@instead(Tombstone, "deleting", "unknown|may or may not|is None", _MANY_TIMES)
def tombstones_name_the_first_generation(self, original, record):
    return original(self, Record())


_MISSED = _scenario("replica_that_missed_a_generation_does_not_hide_it")


@instead(Replica, "is_finally_deleted", "None == 'second'|needs a majority", _MISSED)
def any_tombstone_ends_a_take(self, document_id, record):
    return record is not None and record.tombstone is not None


@misjudging("None == 'third'", _MISSED)
def one_replica_proves_that_a_key_has_no_value(verdict, _, record, stage):
    return DELETED if verdict is READ_MORE and stage is MINORITY else verdict


@misjudging("None == 'third'", _MISSED)
def a_session_proves_that_a_key_has_no_value(verdict, entry, _, stage):
    return DELETED if stage is START and entry.deleted else verdict


@ablation("voted twice", partial(units.test_replica_votes_once_for_the_take_of_a_generation, False))
def replicas_vote_twice_for_a_generation(patch):
    original = reservations.Reservation
    patch.setattr(
        reservations, "Reservation", lambda *fields: original(*fields[:2], None, *fields[3:])
    )


@instead(
    ExpiryAndPurgePolicy,
    "was_purged_before_reuse",
    "purged document is back",
    partial(units.test_copy_of_a_purged_document_does_not_replace_the_next_document_of_its_key, 3),
)
def purged_documents_replace_their_successors(*_):
    return False


@instead(
    VoteCopier,
    "_adopt",
    "'created' == 'exists'",
    _scenario("rebuilt_replica_gets_its_lost_vote_back"),
)
def lost_votes_not_copied(*_):
    return True


@instead(
    ExpiryAndPurgePolicy,
    "name_tombstone_if_purging",
    "None == 'second'",
    _scenario("tombstone_of_format_5_does_not_hide_the_next_document", misses_commit=True),
)
def unnamed_tombstones_never_end(self, partition, record):
    return record


@instead(
    failures,
    "_tombstone_fields",
    "'second' is None",
    _scenario("session_of_a_rejected_create_hides_the_deleted_generation", via=DOCS),
)
def rejections_do_not_name_the_deleted_document(_):
    return ()


@misjudging(
    "has erased a document",
    _scenario("take_does_not_erase_a_document_that_a_fast_clock_has_hidden_from_it"),
)
def takes_erase_documents_that_they_hide(verdict, _, record, stage):
    return SERVE if verdict is READ_MORE and stage is START else verdict


@misjudging(
    "DID NOT RAISE",
    partial(
        test_reused_keys.test_put_is_not_acknowledged_if_its_session_shows_that_it_is_obsolete,
        0,
        last_seen="a later generation",
    ),
)
def creates_ignore_their_session(verdict, _, record, stage):
    return SERVE if stage is WRITE else verdict


@instead(
    ExpiryAndPurgePolicy,
    "keep_unpurged_tombstone",
    "the erased document has returned",
    partial(
        test_reused_keys.test_write_that_takes_a_key_for_unused_keeps_its_unpurged_tombstone,
        0,
        request_kind="create",
    ),
)
def tombstones_end_before_their_purge(*_):
    return None


@instead(
    Replica,
    "has_no_successor",
    "the key has a later document",
    partial(
        test_reused_keys.test_delete_on_a_stale_replica_removes_the_latest_generation, "expiry"
    ),
)
def deletes_trust_any_local_generation(self, live):
    return True


@instead(
    forwarding,
    "with_unknown_outcome",
    "'deleted' == 'unknown'",
    partial(test_forwarding.test_repeat_is_not_rejected_because_its_own_document_was_taken, 0),
)
def repeat_of_a_forwarded_create_may_be_rejected(error):
    return error


@instead(
    forwarding,
    "result_of_repeat",
    "told that it repeats itself",
    partial(test_forwarding.test_create_succeeds_without_the_replica, 0, fault="no response"),
)
def repeat_of_a_forwarded_create_is_a_replay(_, stored):
    return stored


@instead(
    PurgeVoter,
    "_may_gain_tombstones",
    "'first' is None",
    partial(test_reused_keys.test_purge_waits_for_the_tombstones_of_expired_generations, 0),
)
def purges_overtake_the_sweep(*_):
    return False
