"""A model test of three replicas of a partition, with any fault in the delivery of records.

The replicas, purges, trees and agreement are production code, on in-memory disks with a manual
clock. Hypothesis decides when, where and how often each message arrives. A replica may be offline
for so long that the others purge without it.
"""

import contextlib

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import kvnode.replica.merging
from kvnode.errors import ReplicaFenced, StaleCopy
from kvnode.model.codec import LifetimeFamily, decode, encode, lifetime_of
from kvnode.model.record import NEVER_EXPIRES_MS, Create, Record, Status, Tombstone, merge
from kvnode.replica.hashtree import (
    LeafRange,
    MerkleForest,
    digest_of,
    leaf_number_of,
)
from kvnode.replica.leaf_store import MerkleLeafStore
from kvnode.replica.lifecycle import ExpiryAndPurgePolicy, PurgeState
from kvnode.replica.replica import Replica
from kvnode.rpc.response_types import FetchResult
from kvnode.services.removal.purge import PurgeVoter
from kvnode.services.repair.exchange import RecordDifferences
from kvnode.services.repair.tree_reader import MerkleTreeReader
from kvnode.storage.keys import RECORD_PREFIX, TimeBucket, document_id_of
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import LifecycleSettings
from tests.support.handcranked import HandCrankedLoop
from tests.support.memory import MemoryDisk
from tests.support.replicas import memory_engine, new_replica, node_state_of
from tests.support.rings import rings_with

RETENTION_MS = 3000
#: Each clock's maximum error: half of the allowed skew between two clocks.
CLOCK_ERROR_S = 1.0
LIFE = LifecycleSettings(purge_bucket_s=1.0, clock_skew_max_s=2 * CLOCK_ERROR_S)
IDS = [bytes(14) + bytes([0, tail]) for tail in range(5)]
OWNERS = range(3)
#: A replica that is unresponsive for this long is left out of purges.
ABSENT_S = RETENTION_MS / 1000 + 2 * LIFE.clock_skew_max_s

owners = st.sampled_from(OWNERS)
documents = st.sampled_from(IDS)
several = st.lists(owners, max_size=3, unique=True)


class Clock:
    """True time plus a bounded error."""

    def __init__(self, loop):
        self._loop = loop
        self.ahead_s = 0.0

    def wall_ms(self):
        return int((10 + self._loop.now_s + self.ahead_s) * 1000)

    now_ms = wall_ms

    def monotonic_s(self):
        return self._loop.now_s

    monotonic_with_suspend_s = monotonic_s


class Owner:
    def __init__(self, loop):
        self._loop = loop
        self.disk = MemoryDisk()
        self.clock = Clock(loop)
        self.start()

    def start(self):
        engine = memory_engine(self._loop, self.disk)
        self.replica = new_replica(engine, self.clock, lifecycle=LIFE)
        self.voter = PurgeVoter(
            self.replica,
            node_state_of(self.replica).region_states,
            rings_with({"": [(NodeId("a1"),)]}),
        )
        assert self.replica.load_from_disk(), "the stored trees add up"

    @property
    def records(self):
        latest = ((one, self.replica.records.get_including_uncommitted(one)) for one in IDS)
        return {one: encoded for one, encoded in latest if encoded is not None}

    @property
    def is_fenced(self):
        return self.replica.states.fenced[0]

    def learn_purge_of(self, other):
        state = other.replica.lifecycle.purge_state(0)
        self.replica.states.merge_peer_purge_progress(
            0, state.purged_up_to_bucket, state.newest_purged_deletion_ms
        )

    def quarantined(self):
        return [one.document_id for one in self.replica.quarantine.copies(b"", len(IDS))]

    def durable(self):
        return {
            document_id_of(key): decode(document_id_of(key), encoded)
            for key, encoded in self.disk.values.items()
            if key.startswith(RECORD_PREFIX)
        }


class Lives(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.loop = HandCrankedLoop()
        self.owners = [Owner(self.loop) for _ in OWNERS]
        #: Every copy that was ever sent; each may arrive again at any time.
        self.sent = []
        self.created = {}
        #: Documents that the owners have agreed to purge.
        self.purged = {}
        #: Each replica's disk contents at the last check.
        self.held = [{} for _ in OWNERS]
        #: When the others last heard from each replica.
        self.heard_s = [0.0 for _ in OWNERS]
        #: Replicas that were left out of a purge, and those of them that are still cut off.
        self.left_out = {}
        self.away = {}

    @initialize()
    def begin(self):
        self.create(IDS[0], 0, lives_s=None, to=[0, 1, 2])

    # Clients and messages -----------------------------------------------------------------

    @precondition(lambda self: len(self.created) < len(IDS))
    @rule(document_id=documents, via=owners, lives_s=st.sampled_from([None, 1, 4]), to=several)
    def create(self, document_id, via, lives_s, to):
        if document_id in self.created:
            return
        self.created[document_id] = None
        now_ms = self.owners[via].clock.wall_ms()
        expires_at_ms = now_ms + lives_s * 1000 if lives_s else NEVER_EXPIRES_MS
        create = Create(b"text", now_ms, expires_at_ms, document_id * 2)
        self._send(document_id, Record(create=create), to)

    @rule(data=st.data(), via=owners, to=several)
    def delete(self, data, via, to):
        document_id = data.draw(st.sampled_from(list(self.created)))
        now_ms = self.owners[via].clock.wall_ms()
        tombstone = Tombstone(now_ms, now_ms + RETENTION_MS)
        self._send(document_id, Record(tombstone=tombstone), to)

    @rule(data=st.data(), to=several, commits=st.booleans())
    def deliver(self, data, to, commits):
        """Deliver a write, hint, repair or restored copy: late, duplicated or out of order.

        Tombstones arrive before their purge time, because a node that holds one for another node
        vetoes its purge.
        """
        now_ms = (10 + self.loop.now_s + 2 * CLOCK_ERROR_S) * 1000
        some = [
            (document_id, record)
            for document_id, record in self.sent
            if record.tombstone is None or now_ms < record.tombstone.purge_at_ms
        ]
        if some:
            self._arrive(*data.draw(st.sampled_from(some)), to)
            if commits:
                self.loop.run_all()

    def _send(self, document_id, record, to):
        self.sent.append((document_id, record))
        self._arrive(document_id, record, to)

    def _arrive(self, document_id, record, to):
        for one in to:
            with contextlib.suppress(StaleCopy, ReplicaFenced):
                self.owners[one].replica.merge_verified(document_id, encode(document_id, record))

    @rule(one=owners, other=owners)
    def level(self, one, other):
        """Repair two replicas from both sides, like ``kvnode.services.repair.exchange``."""
        if one == other or one in self.away or other in self.away:
            return
        for here, there in ((one, other), (other, one)):
            self.heard_s[here] = self.loop.now_s
            self.owners[here].learn_purge_of(self.owners[there])
        self.loop.run_all()
        for here, there in ((one, other), (other, one)):
            _exchange(self.owners[here].replica, self.owners[there].replica)
            self.loop.run_all()

    @rule(without=st.none() | owners)
    def level_all(self, without):
        for one in OWNERS:
            for other in range(one):
                if without not in (one, other):
                    self.level(one, other)

    # Time and crashes ---------------------------------------------------------------------

    @rule(seconds=st.sampled_from([0.5, 2.0, 9.0]))
    def wait(self, seconds):
        self.loop.run_until(self.loop.now_s + seconds)

    @rule(owner=owners, ahead_s=st.floats(-CLOCK_ERROR_S, CLOCK_ERROR_S))
    def step_clock(self, owner, ahead_s):
        self.owners[owner].clock.ahead_s = ahead_s

    @rule(owner=owners)
    def crash(self, owner):
        self.loop.timers.clear()
        for each in self.owners:  # their commits were among the timers
            each.start()
        present = [owner for one, owner in enumerate(self.owners) if one not in self.away]
        for each in present:  # a node checks in after a restart, as after an outage
            for other in present:
                each.learn_purge_of(other)

    # Purge and removal --------------------------------------------------------------------

    @rule(proposer=owners, told=several, without=st.none() | owners)
    def purge(self, proposer, told, without):
        """Purge like ``kvnode.services.removal.purge``. Some replicas may not learn the outcome."""
        if without is not None and self.loop.now_s - self.heard_s[without] <= ABSENT_S:
            without = None
        asked = [one for one in OWNERS if one not in self.away and one != without]
        if proposer not in asked or len(asked) < 2:
            return
        self.loop.run_all()
        leader = self.owners[proposer]
        proposal = leader.voter.propose(0)
        if proposal is None or leader.voter.replica_veto_reason(proposal) is not None:
            return
        for one in asked:
            self.heard_s[one] = self.loop.now_s
            if one != proposer and self.owners[one].voter.vote_on_proposal(proposal) is not None:
                return
        self.loop.run_all()
        going = [
            document_id
            for document_id, encoded in leader.records.items()
            if (lifetime := lifetime_of(encoded)).family is LifetimeFamily.DELETED
            and lifetime.expires_or_purge_at_ms // leader.replica.lifecycle.bucket_ms
            < proposal.purge_up_to_bucket
        ]
        for one in asked:
            held = self.owners[one].durable()
            assert all(id_ in held and held[id_].tombstone for id_ in going), "purged without proof"
        self.purged.update(dict.fromkeys(going))
        leader.voter.commit(proposal)
        for one in told:
            if one in asked:
                self.owners[one].learn_purge_of(leader)
        if without is not None:
            self.away[without] = self.left_out[without] = None

    @rule(proposer=owners, told=several, without=st.none() | owners, levelled=st.booleans())
    def month(self, proposer, told, without, levelled):
        """Run all steps of a purge at once, because random steps rarely produce one."""
        self.wait(9.0)
        if levelled:
            self.level_all(without)
        self.purge(proposer, told, without)
        for one in OWNERS:
            self.sweep(one)
        self.loop.run_all()

    @rule(data=st.data(), told=several, without=owners)
    def month_without(self, data, told, without):
        """Delete and purge a document while one of its replicas is offline."""
        others = [one for one in OWNERS if one != without]
        self.delete(data, others[0], others)
        self.month(others[0], told, without, levelled=True)

    @rule(data=st.data(), told=several, without=owners)
    def month_without_and_rebuild(self, data, told, without):
        """Purge while a replica is offline, and then rebuild that replica with its stale copy."""
        self.month_without(data, told, without)
        self.come_back()
        self.rebuild()

    @rule(data=st.data(), told=several, missed_by=owners)
    def month_after_missed_delete(self, data, told, missed_by):
        """Try to purge a tombstone that one replica never received, before any repair."""
        others = [one for one in OWNERS if one != missed_by]
        self.delete(data, others[0], others)
        self.month(others[0], told, None, levelled=False)

    @rule(data=st.data(), via=owners)
    def delete_and_redeliver_creates(self, data, via):
        """Deliver old creates after a delete, because ``deliver`` rarely picks that order."""
        self.delete(data, via, OWNERS)
        self.loop.run_all()
        for document_id, record in self.sent:
            if record.tombstone is None:
                self._arrive(document_id, record, OWNERS)
        self.loop.run_all()

    @precondition(lambda self: self.away)
    @rule()
    def come_back(self):
        """Bring replicas back. A node that checks in learns of purges before anything else."""
        for one in self.away:
            for other in OWNERS:
                if other not in self.away:
                    self.owners[one].learn_purge_of(self.owners[other])
        self.away.clear()

    @precondition(lambda self: any(owner.is_fenced for owner in self.owners))
    @rule()
    def rebuild(self):
        """Rebuild fenced replicas from unfenced ones, like ``kvnode.services.repair.ledger``."""
        for one in OWNERS:
            sound = [other for other in OWNERS if not self.owners[other].is_fenced]
            sound = [other for other in sound if other not in self.away]
            if self.owners[one].is_fenced and one not in self.away and sound:
                for other in sound:
                    self.level(one, other)
                self.owners[one].replica.states.set_fenced(0, False)
                self.loop.run_all()
                self.left_out.pop(one, None)

    @rule(owner=owners)
    def sweep(self, owner):
        replica = self.owners[owner].replica
        expiring, deleted = (
            replica.lifecycle.first_retained_ttl_bucket(),
            replica.lifecycle.purge_state(0).purged_up_to_bucket,
        )
        for family, first in (
            (LifetimeFamily.EXPIRING, expiring),
            (LifetimeFamily.DELETED, deleted),
        ):
            for number in replica.records.forest.bucket_numbers_before(family, 0, first):
                bucket = TimeBucket(family, 0, number)
                for document_id, _ in replica.records.expiry_entries_in_bucket(
                    bucket, b"", len(IDS)
                ):
                    replica.remove_if_expired_or_purged(
                        document_id, bucket, expiring=expiring, deleted=deleted
                    )

    # Invariants ---------------------------------------------------------------------------

    @invariant()
    def trees_are_those_of_the_records(self):
        """The incrementally updated trees equal freshly built ones, and distinguish records."""
        for owner in self.owners:
            forest = owner.replica.records.forest
            rebuilt = MerkleForest(forest.partitions, forest.bucket_ms)
            for document_id, encoded in owner.records.items():
                rebuilt.add_or_remove_record(document_id, encoded, lifetime_of(encoded))
            assert (rebuilt.total_digest, rebuilt.root_digest(0, 0, 0)) == (
                forest.total_digest,
                forest.root_digest(0, 0, 0),
            )
            assert owner.replica.records.count == len(owner.records)
        first, *others = self.owners
        for owner in others:
            roots = [each.replica.records.forest.root_digest(0, 0, 0) for each in (first, owner)]
            assert (first.records == owner.records) == (roots[0] == roots[1])

    @invariant()
    def what_an_owner_has_only_grows(self):
        """A replica loses data only if the document has ended or a purge left the replica out."""
        for one, owner in enumerate(self.owners):
            before, self.held[one] = self.held[one], owner.durable()
            held_back = owner.quarantined()
            for document_id, record in before.items():
                over = document_id in self.purged or _expires(record) or document_id in held_back
                if not over and one not in self.left_out:
                    held = self.held[one].get(document_id)
                    assert held is not None, "lost"
                    assert merge(held, record) is held, "forgotten"

    @invariant()
    def what_was_purged_does_not_come_back(self):
        present = [owner for one, owner in enumerate(self.owners) if one not in self.away]
        for owner in present:
            for document_id in self.purged:
                result, encoded = owner.replica.fetch(document_id, None)
                if result is FetchResult.FOUND and encoded is not None:
                    assert decode(document_id, encoded).tombstone is not None

    @invariant()
    def who_was_asked_is_not_untrusted(self):
        fenced = [one for one, owner in enumerate(self.owners) if owner.is_fenced]
        assert all(one in self.left_out for one in fenced), f"{fenced}, not {self.left_out}"

    def teardown(self):
        """After rebuild, repair and sweep, all replicas are equal and have lost nothing."""
        self.loop.run_all()
        for owner in self.owners:
            owner.clock.ahead_s = 0.0
        self.come_back()
        sound = [owner for one, owner in enumerate(self.owners) if one not in self.left_out]
        before = [owner.durable() for owner in sound]
        for _ in range(3):
            self.rebuild()
            self.level_all(without=None)
            for one in OWNERS:
                self.sweep(one)
            self.loop.run_all()
        self.what_was_purged_does_not_come_back()
        assert not any(owner.is_fenced for owner in self.owners)
        first, *others = [owner.durable() for owner in self.owners]
        now_ms = self.owners[0].clock.wall_ms()
        for held in others:
            # Repair skips an expired record at once, but removal waits for the clock skew.
            assert _unexpired(held, now_ms) == _unexpired(first, now_ms)
        held_back = [document_id for owner in self.owners for document_id in owner.quarantined()]
        for had in before:
            for document_id, record in had.items():
                over = document_id in self.purged or _expires(record)
                if not over and document_id not in held_back:
                    assert merge(first[document_id], record) is first[document_id]


def _exchange(here, there):
    """Run the first replica's side of a repair of the entire partition."""
    push, pull = not here.states.fenced[0], not there.states.fenced[0]
    if not (push or pull):
        return
    ours, theirs = MerkleTreeReader(here), MerkleTreeReader(there)
    first_expiring = here.lifecycle.first_unexpired_ttl_bucket()
    leaves = [LeafRange(leaf_number_of(document_id), 1) for document_id in IDS]
    buckets = [
        bucket
        for bucket in ours.bucket_digests(0) | theirs.bucket_digests(0)
        if bucket.family is not LifetimeFamily.EXPIRING or bucket.number >= first_expiring
    ]
    found = RecordDifferences()
    for place in [*leaves, *buckets]:
        here_page, there_page = (
            side.read_record_page(place, b"", None)[0] for side in (ours, theirs)
        )
        digests = {one: digest_of(one, encoded) for one, encoded in there_page.items()}
        found.add(here_page, digests, push=push, pull=pull)
    for document_id, encoded in found.records_to_push.items():
        held = there.merge_verified(document_id, encoded, vouched=True)
        if held is not None and pull:
            here.merge_verified(document_id, held, vouched=True)
    for document_id in found.ids_to_quarantine:
        here.quarantine_if_maybe_purged(document_id)
    for document_id in found.ids_to_pull:
        result, known = there.fetch(document_id, None)
        if result is FetchResult.FOUND and known is not None:
            here.merge_verified(document_id, known, vouched=True)


def _unexpired(records, now_ms):
    return {
        document_id: record
        for document_id, record in records.items()
        if record.tombstone is not None or record.status(now_ms) is Status.ACTIVE
    }


def _expires(record):
    return record.create is not None and record.create.expires_at_ms != NEVER_EXPIRES_MS


Lives.TestCase.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)
TestDocumentLifecycleModel = pytest.mark.slow(Lives.TestCase)


def _last_of(a, b):
    return b if b.create is not None and a.create is None else merge(a, b)


def _forgetful(self, bucket, newest_deleted_ms):
    return (
        self.with_purged_up_to(bucket, newest_deleted_ms)
        if bucket > self.purged_up_to_bucket
        else self
    )


def _undone(self, bucket, newest_deleted_ms):
    fenced = self.fenced or bucket > self.purge_agreed_up_to_bucket
    return PurgeState(bucket, self.purge_agreed_up_to_bucket, newest_deleted_ms, fenced)


_ADD, _ADMIT, _ADVANCE = (
    RecordDifferences.add,
    ExpiryAndPurgePolicy.classify_incoming_record,
    PurgeState.with_purged_up_to,
)
#: Safeguards to disable in the production code. The model must fail without each of them.
ABLATIONS = {
    "leaves not logged": {(MerkleLeafStore, "put"): lambda *_: None},
    "who was away for too long is believed": {(PurgeState, "merge_peer_purge"): _forgetful},
    "untrusted owners push": {
        (RecordDifferences, "add"): lambda *pages, push, pull: _ADD(*pages, push=True, pull=pull)
    },
    "what only an untrusted owner has stays": {
        (Replica, "quarantine_if_maybe_purged"): lambda *_: False
    },
    "stale copies merged": {
        (ExpiryAndPurgePolicy, "classify_incoming_record"): lambda *one, vouched: _ADMIT(
            *one, vouched=True
        )
    },
    "promised whatever is held": {(PurgeVoter, "_tombstones_digest"): lambda *_: 0},
    "purged without promises": {
        (PurgeVoter, "replica_veto_reason"): lambda *_: None,
        (PurgeVoter, "vote_on_proposal"): lambda *_: None,
    },
    "promises forgotten": {(PurgeState, "with_purge_agreed_up_to"): lambda self, _: self},
    "purges undone": {(PurgeState, "merge_peer_purge"): _undone},
    "newest deletion not told": {
        (PurgeState, "with_purged_up_to"): lambda self, bucket, _: _ADVANCE(self, bucket, 0)
    },
    "a create beats a tombstone": {(kvnode.replica.merging, "merge"): _last_of},
}
FIRST, *OTHERS = ABLATIONS


@pytest.mark.slow
@pytest.mark.parametrize(
    "missing", [FIRST, *(pytest.param(one, marks=pytest.mark.long) for one in OTHERS)]
)
def test_model_test_finds_a_violation_when_a_safeguard_is_disabled(missing, monkeypatch):
    """It must do so within its normal number of examples. Shrinking is turned off."""
    for (owner, name), instead in ABLATIONS[missing].items():
        monkeypatch.setattr(owner, name, instead)
    hurried = settings(
        Lives.TestCase.settings,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
        report_multiple_bugs=False,
    )
    with pytest.raises(AssertionError):
        run_state_machine_as_test(Lives, settings=hurried)
