"""For requests, hints, and what matters only on the second page or at the second try."""

from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

import kvnode.codec
import kvnode.coordinator.write
import kvnode.node
import kvnode.replica.replica
from docservice.client import AsyncClient, wire
from kvnode.coordinator.context import RequestContext
from kvnode.coordinator.fast_election import FastElection
from kvnode.coordinator.keyed import KeyedCreates
from kvnode.coordinator.placement import Placement
from kvnode.coordinator.quorum import ReadTally, WriteTally
from kvnode.coordinator.read import Read
from kvnode.coordinator.write import DocumentWrite, Write
from kvnode.errors import Unavailable
from kvnode.record import merge
from kvnode.replica.hints import Hints
from kvnode.replica.replica import Replica
from kvnode.rpc import liveness
from kvnode.rpc.operations import FetchResult, Op
from kvnode.rpc.timers import DeadlineSweep
from kvnode.rpc.transport import Transport
from kvnode.services.delivery import deliver
from kvnode.services.regions.watermark_tree import WatermarkTree
from kvnode.services.removal.purge import Purge
from kvnode.services.repair import handoff
from kvnode.services.repair.exchange import RepairSession
from kvnode.services.repair.handoff import Handoff
from kvnode.storage.commit import Engine
from kvnode.storage.identity import begin_incarnation
from kvnode.storage.keys import hint_key
from kvnode.storage.recovery import replacement
from kvnode.topology.membership import Membership
from kvnode.topology.ring import Target
from tests.simulation import (
    test_antientropy,
    test_handoff,
    test_keys,
    test_lifecycle,
    test_membership,
    test_programs,
    test_reading,
    test_regions,
    test_ringchange,
)
from tests.simulation.ablations import ablation, first_failing, instead, played, without_comparing
from tests.simulation.histories import random_history
from tests.support.memory import MemoryEngine
from tests.unit import test_silence


@instead(Engine, "barrier", "I18: ", played(random_history, 0))
def acknowledged_before_it_is_durable(self, done, *, deferrable=False):
    """A write is acknowledged at the end of the tick, and not after its commit."""
    self._loop.call_soon(done)


@instead(replacement, "truncate_torn", "a power cut costs", played(random_history, 4))
def torn_writes_taken_for_damage(*_, **__):
    """The unfinished write of a power cut stays in the log, so the database is put aside."""
    return []


@instead(handoff, "deliver", "I15: ", played(random_history, 1))
async def hint_dropped_without_acknowledgement(*to_whom):
    """A hint counts as delivered once it was sent."""
    return [None for _ in await deliver(*to_whom)]


@instead(
    Hints,
    "release",
    "I15: ",
    partial(test_handoff.test_a_hint_that_grew_while_delivered_is_delivered_again, 0),
)
def newer_hint_dropped_with_the_one_that_was_delivered(
    self, original, target, document_id, value, fate
):
    """If a newer write joins a hint during its delivery, the hint is released all the same."""
    latest = self._engine.latest(hint_key(target, document_id))
    return original(self, target, document_id, latest or value, fate)


@instead(
    Hints,
    "schedule_repair",
    "nowhere that it is lost",
    partial(test_handoff.test_every_hint_older_than_the_window_is_dropped_and_owed, 0),
)
def lost_hints_not_remembered(*_):
    """A hint is given up, and no comparison is owed for it."""


@instead(
    Handoff,
    "_is_stored_locally",
    "I1: ",
    partial(test_handoff.test_a_document_that_only_hints_hold_outlasts_the_window, 0),
)
def overdue_hints_dropped_unasked(self, document_id, record):
    """A hint that has expired is given up before any owner has its document."""
    return True


@ablation(
    "still: . are held",
    partial(test_handoff.test_hints_that_their_target_refuses_hold_up_no_others, 0),
)
def refused_hints_sent_again_and_again(patch):
    """Each batch begins with the first hint that is held, even if its target has refused it."""
    original = Hints.page_after
    patch.setattr(
        Hints, "page_after", lambda self, target, _, limit: original(self, target, b"", limit)
    )


@instead(
    Hints,
    "restore",
    "0 == 2",
    partial(test_handoff.test_a_holder_that_is_restarted_still_has_its_hints, 0),
)
def hints_forgotten_at_restart(*_):
    """Hints stay in the database, but a restarted node does not know of them."""


@instead(
    MemoryEngine,
    "get",
    "DID NOT RAISE DocumentNotFound",
    partial(test_reading.test_what_a_power_cut_could_take_away_is_not_read, 0),
)
def reads_of_what_is_not_durable(self, key):
    """A read returns what a crash can still destroy."""
    changes = self._disk.values | self.batch_in_flight | self._pending
    return changes.get(key)


@instead(ReadTally, "__init__", "I2: ", played(random_history, 0))
def absence_guessed_from_one_replica(self, original, required, copies, askable):
    """Only R replicas have to say "absent", even if that is no majority."""
    original(self, required, copies, askable)
    self.absent_required = required


@instead(Replica, "fetch", "I2: ", played(random_history, 0))
def absence_vouched_for_by_anybody(self, original, document_id, known):
    """A fallback node that holds no hint may say "absent"."""
    result, encoded = original(self, document_id, known)
    return (FetchResult.ABSENT if result is FetchResult.UNKNOWN else result), encoded


@instead(WriteTally, "acknowledge", "I18: ", played(random_history, 1))
def node_counted_twice(self, node, *, hint):
    """A replica and a hint on one disk count as two acknowledgements."""
    self.open_count -= 1
    self.acked += 1
    self.hints += hint


@instead(WriteTally, "acknowledge", "I18: ", played(random_history, 3))
def hints_counted_as_replicas(self, original, node, *, hint):
    """The answer does not say which acknowledgements were hints."""
    original(self, node, hint=False)


@instead(kvnode.replica.replica, "merge", "I5: ", played(random_history, 3))
def create_beats_tombstone(a, b):
    """The later write wins, whatever it is."""
    return b if b.create is not None and a.create is None else merge(a, b)


@instead(KeyedCreates, "_elect", "I8: |I9: |I12: ", played(random_history, 10))
async def election_skipped(self, document_id, record, *_):
    """In the strong mode too, two bodies under one key are merged without an election."""
    return record


@ablation("I8: |I9: |I12: ", played(random_history, 10))
def keys_taken_for_unused(patch):
    """A create under a key is written like any other, without a look at the key or a vote."""
    patch.setattr(KeyedCreates, "needs_election", lambda *_: False)
    patch.setattr(KeyedCreates, "_is_unused_here", lambda *_: True)


_RACE = partial(test_keys.test_of_two_bodies_that_race_at_most_one_is_ever_acknowledged, write=2)


@instead(Replica, "vote_for_new", "I8: |I9: |I12: |'created', 'created'", first_failing(_RACE))
def fast_election_ignores_other_votes(self, original, pairs):
    """A peer stores the record of a fast election although it has voted for another body."""
    original(self, pairs)
    return []


@instead(
    FastElection,
    "start",
    "no durable vote",
    first_failing(test_keys.test_a_record_is_sent_only_after_its_coordinators_vote_is_durable),
)
def record_sent_before_the_vote_is_durable(self, original):
    """A power cut can take the coordinator's vote away, so another body may win too."""
    original(self)
    self._context.loop.call_soon(self._send)


@instead(
    KeyedCreates,
    "_create_after_fast_election",
    "unavailable|I12: ",
    first_failing(test_keys.test_a_fast_election_whose_responses_are_lost_has_an_unknown_outcome),
)
async def failed_fast_election_reported_as_not_applied(self, *arguments):
    """Peers may have stored the record, but the client is told that nothing was written."""
    return await self._look_up_and_create(*arguments)


@instead(Replica, "vote", "I9: |I12: ", played(random_history, 10))
def votes_changed(self, original, document_id, fingerprint, done):
    """A replica votes for any body that it is asked about, even after voting for another."""
    original(self, document_id, fingerprint, lambda voted, held: done(fingerprint, held))


@instead(
    Read,
    "_repair",
    "a majority of its replicas do not have it",
    partial(test_reading.test_a_quorum_read_that_found_a_lone_copy_spreads_it, 0),
)
def stale_replicas_not_repaired(self, merged, *_, **__):
    """Reads report stale replicas as repaired without repairing them."""
    stale = [node for node, record in self._seen if record != merged]
    self._seen, self._unrepaired = [], len(stale)
    for node in stale:
        self._context.loop.call_soon(self.on_sent, Target(node), {})


@ablation("I12: ", played(random_history, 1))
def leftovers_called_nothing(patch):
    """A write that may have been stored somewhere is reported as refused."""
    patch.setattr(kvnode.coordinator.write, "WriteTimeout", Unavailable)


@instead(DeadlineSweep, "_sweep", "I27: ", played(random_history, 0))
def deadlines_not_watched(self):
    """A request to a silent node never ends."""


@ablation("DID NOT RAISE Unavailable", partial(test_reading.test_damaged_bytes_are_never_served, 0))
def damaged_bytes_not_looked_at(patch):
    """Checksums are not compared."""
    for module in (kvnode.codec, kvnode.replica.replica):
        patch.setattr(module, "verify", lambda document_id, encoded: None)


@ablation(
    "after 10 s still: .*'deleted'",
    partial(test_reading.test_a_read_repairs_every_stale_replica_that_answered, 0),
)
def same_as_you_sent_taken_for_all_that_is_known(patch):
    """A replica that has all that was sent to it does not get what others added."""
    without_comparing(patch)
    original = Read._take

    def take(self, target, record, encoded):
        original(self, target, self._merged if record is self._first else record, encoded)

    patch.setattr(Read, "_take", take)


@instead(
    DocumentWrite,
    "_keep_hint",
    "0 == 3",
    partial(test_handoff.test_what_a_node_missed_is_delivered_when_it_is_back, 0),
)
def misses_not_remembered(self, primary):
    """No hint is kept for an owner that has no fallback node."""


@instead(
    kvnode.node,
    "begin_incarnation",
    "incarnation=1",
    partial(test_membership.test_a_dead_node_is_revived_by_its_restart, 0),
)
def incarnations_not_counted(*arguments):
    """A restarted node has the same incarnation as before."""
    return msgspec.structs.replace(begin_incarnation(*arguments), incarnation=1)


@ablation(
    "assert",
    partial(test_silence.test_local_process_pause_does_not_make_peers_suspect, 5.0, is_doubt=False),
)
def own_pause_not_excused(patch):
    """A node that was paused takes all others for silent."""
    patch.setattr(liveness, "_PAUSE_THRESHOLD_S", inf)


@instead(
    Transport,
    "doubt",
    "still connected to a5",
    partial(test_membership.test_a_node_that_hangs_is_given_up_everywhere_within_five_seconds, 0),
)
def doubts_not_heeded(self, nodes):
    """Who hears that a node is silent goes on trusting its own link to that node."""


@instead(
    Membership,
    "refute",
    "member.suspected",
    partial(test_membership.test_a_link_that_is_cut_one_way_makes_nobody_suspected, 0),
)
def doubts_not_refuted(self, incarnation, heartbeat):
    """A node that hears that it is doubted says nothing."""


healthy = first_failing(test_reading.test_the_next_request_sees_what_was_acknowledged)


@instead(ReadTally, "miss", "I29: not found", healthy)
def a_majority_is_enough_for_absence(self, original):
    """A read that finds nothing is answered as soon as a majority has nothing."""
    self.had_time = True
    original(self)


@instead(Write, "start", "I29: still there", healthy)
def a_delete_waits_for_its_level_only(self, original, **options):
    """Other owners may get the tombstone after the answer."""
    self.awaits_all = False
    original(self, **options)


@instead(RequestContext, "straggler_deadline_s", "I29: ", healthy)
def owners_have_no_time_to_answer(self, _):
    """Slow owners count as if they were not well."""
    return self.clock.monotonic_s()


_LOST = test_programs.test_a_create_whose_answers_are_lost_makes_one_document
_DEADLINE = test_programs.test_a_call_ends_at_its_deadline_however_often_it_is_repeated
_STANDS_IN = test_ringchange.test_a_node_that_has_joined_stands_in_for_one_that_fails_next
_RETURNS = test_lifecycle.test_a_purge_waits_for_a_node_that_returns_during_the_vote


@instead(
    RepairSession,
    "_send",
    "assert",
    first_failing(test_antientropy.test_a_rebuild_alone_fills_an_empty_disk, 4),
)
def comparison_stops_after_a_full_page(self, original, op, fields, size_bytes=0):
    """Of a place with more records than a page has, only the first ones are compared."""
    asked = original(self, op, fields, size_bytes)
    if op is not Op.PAGE or not fields[1]:
        return asked
    nothing = asked.get_loop().create_future()
    nothing.set_result([[]])
    return nothing


@instead(Placement, "adopt", "3 are required", partial(_STANDS_IN, 0))
def fallbacks_kept_across_a_change_of_owners(self, original, *new):
    """Who stands in for whom is still that of the last ring."""
    before = getattr(self, "_fallbacks", {})
    original(self, *new)
    self._fallbacks = before


@instead(wire, "creating", "assert", partial(_LOST, 0, test_programs.CREATES["create_many"]))
def bulk_creates_without_a_key_of_their_own(original, document, *refused):
    """The client repeats a create in a bulk request, and the server takes it for another one."""
    made = original(document, *refused)
    return {name: one for name, one in made.items() if document.key or "key" not in name}


@ablation("assert", partial(_DEADLINE, 0, test_programs.CALLS["get_many"]))
def deadline_begun_anew_by_each_retry(patch):
    """Each request of a bulk call has all the time that the call has."""
    original = AsyncClient._call
    patch.setattr(AsyncClient, "_call", lambda self, request, _=None: original(self, request))


@ablation(
    "not on its disk", partial(test_regions.test_a_watermark_is_on_disk_before_anybody_is_told, 0)
)
def watermark_told_before_it_is_durable(patch):
    """A region hears a watermark while it is still being written."""
    original = WatermarkTree._send_directly

    async def at_once():
        pass

    async def tell(self):
        replica, self._replica = self._replica, SimpleNamespace(durable=at_once)
        try:
            await original(self)
        finally:
            self._replica = replica

    patch.setattr(WatermarkTree, "_send_directly", tell)


class _Unlisted(list[Any]):
    """A list that knows what it has, but does not tell."""

    def __iter__(self):
        return iter(())


@instead(Purge, "_run_proposal", "assert|I6: ", partial(_RETURNS, 0))
async def purged_without_a_node_that_has_returned(self, original, proposal):
    """Nobody looks after the vote whether those who were not asked are still away."""
    absent = _Unlisted(Purge.absent(self))
    with pytest.MonkeyPatch.context() as during:
        during.setattr(self, "absent", lambda: absent)
        await original(self, proposal)
