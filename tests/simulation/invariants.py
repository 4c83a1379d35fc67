"""Invariants that are checked at every commit of every disk.

Rules
-----
1. A replica's record only grows (I5): after a commit it is the join with what it was before. It
   disappears only when it has expired, when it goes into quarantine, or when it is deleted and
   every owner has its tombstone or has purged it already (I6). A fenced replica that was away
   may give up a key's record for one that another owner has. An expired secret becomes a
   tombstone, and never before its time.
2. A hint leaves a disk when its target has everything in it on disk (I15), in quarantine or not, or
   when its record has expired. It may also be dropped for its age, if an owner has it (I1), or for
   corruption. Then the same batch schedules a repair of the target, if the holder is an owner. A
   holder that has not heard that the target was replaced may give it to the former host. Then it
   remembers an incarnation that the target does not know, and so the target rebuilds its copy when
   they meet (``kvnode.services.membership.lease_manager``). A region that is declared gone or back
   drops its hints for keys.
3. No vote holds a document that its replica has erased (I42). A vote of cluster format 5 does not
   change before its document has ended, or two bodies could both be elected (I9), but a former
   owner may drop it.
4. A record is stored only by owners of its partition (I19). A former owner may still erase one.
5. A disk that was wiped or put back to an old copy is fenced once its node has found its peers
   (I22).
6. When a client learns that a write succeeded, at least as many distinct nodes as the answer says
   have it on disk, and as many of them as replicas (I18). A hint counts even if it was dropped for
   its age, or passed on for a former owner, right after it was acknowledged. So does a record that
   a fault destroyed during the request.
7. A watermark that a node sends to another region is true (I20): of every write that the node has
   logged before that time, a majority of the owners there has everything that was in the log's
   batch, unless it has ended.
8. When a disk learns that its own region was declared gone or back, it is fenced in the same batch.
   Nothing is purged without a region before the disks of all other nodes know that it was declared
   gone (I22).
9. A power cut costs no node its database, whatever was being written (I1). Peers could fill a new
   one without anybody noticing, but they may have lost power too.
10. A commit that drops content leaves the content's key range marked for erasure (I39).
11. No key seals two rows, no row is written before its key is durable, and no key is destroyed
    while its row is live (I49). ``tests.support.memory`` checks that.
12. When a retiring region is released, rule 7 holds for every write that it has accepted, and every
    other region (I120). Its disks are not watched once it has left.

Any other reason to accept a missing record needs an exemption from ``scripts.exemptions``, and a
test in ``tests/unit/simulation/test_invariants.py`` that the nearest real fault is still caught.

Violations are recorded, not raised: an exception would only disturb the process that commits.
"""

from math import inf
from operator import attrgetter

import msgspec

from kvnode.model.attributes import decode_attributes
from kvnode.model.endings import Cause, Ending
from kvnode.model.generations import is_tombstone_of_expired
from kvnode.model.record import (
    NEVER_EXPIRES_MS,
    Create,
    Record,
    Tombstone,
    merge,
    presumes_purge_of,
    supersedes,
)
from kvnode.replica.conflicts import decode_conflict_row
from kvnode.replica.erasure_orders import OrderState
from kvnode.replica.hints import decode_hint
from kvnode.replica.lifecycle import decode_purge_state
from kvnode.replica.outbox import CURSOR_ROW, ENTRY_ROW
from kvnode.replica.quarantine import _QUARANTINE_ROW_HEADER
from kvnode.replica.votes import decode_vote
from kvnode.state.cluster_state import KnownStarts, decode_incarnations
from kvnode.storage.keys import (
    ERASURE_ORDER_PREFIX,
    IDEMPOTENCY_CONFLICT_PREFIX,
    document_id_of,
    hint_key,
    hint_target_of,
    idempotency_vote_key,
    key_vote_key,
    layout_key,
    node_or_region_in_key,
    own_incarnation_key,
    peer_incarnation_key,
    pending_repair_key,
    purge_state_key,
    quarantine_key,
    record_key,
    region_state_key,
)
from kvnode.topology.ids import DocumentId, NodeId, is_derived_from_key, is_secret_id, partition_of
from kvnode.topology.layout import decode_layout
from scripts.exemptions import Exemptions
from tests.simulation.atlas import Atlas, Spoken, covers, deletes, readable
from tests.simulation.checker.checks import Bounds, Violation
from tests.simulation.checker.generations import is_expiry
from tests.simulation.checker.history import Kind
from tests.simulation.checker.holdings import Holdings
from tests.simulation.erasure_marks import unmarked_drops
from tests.simulation.machine import WALL_AHEAD_S
from tests.simulation.ports import START_MS

#: The coordinator and the client's own process check deadlines every 50 ms, and a machine's clock
#: drifts.
BOUNDS = Bounds(copies=3, clock_error_s=WALL_AHEAD_S + 0.1, late_s=0.12, start_ms=START_MS)
#: The time from a replica's response until its coordinator has committed the consequences.
_RESPONSE_DELAY_MAX_S = 2.0
#: A request that a node has accepted before it was closed is logged by then, on any clock.
_ACCEPTED_UNTIL_S = 2.0 + BOUNDS.clock_error_s


class Commit(msgspec.Struct):
    """What one commit did to one document on one machine."""

    at_s: float
    machine: str
    #: Whether it changed the machine's record; otherwise it changed a hint.
    is_record: bool
    #: Whether nothing is left of the record or hint.
    removed: bool
    what: str


class DiskWatch:
    """Checks every commit.

    Args:
        region_of: The region of every machine.
        disks: The disk of every node, by name.
        wall_ms: The latest time that the wall clock of every node has shown, by name. What happens
            now may have been decided before the clock was moved back.
        true_s: Virtual time.
    """

    def __init__(self, rings, region_of, settings, disks, wall_ms, true_s):
        self.violations = []
        self.exempt = Exemptions()
        #: Whether only the history's requests have ended documents (``checker.endings``).
        self.has_complete_history = False
        lifecycle = settings.lifecycle
        life_s = max(lifecycle.tombstone_retention_s, lifecycle.clock_skew_max_s)
        reuses = settings.documents.reuse_deleted_keys
        self.bounds = msgspec.structs.replace(
            BOUNDS,
            region_of=region_of,
            life_s=life_s,
            reuses_deleted_keys=reuses,
            expired_content_s=lifecycle.erasure_deadline_s
            + lifecycle.purge_bucket_s
            + lifecycle.clock_skew_max_s,
        )
        #: Contents that were ever durable anywhere, and documents that a request has deleted.
        self.contents = {}
        self.deleted = {}
        #: When each tombstone was first durable, by document and by its time of deletion.
        self.tombstones_s = {}
        #: When each create and each tombstone was first durable, and when each tombstone was first
        #: purged, by document.
        self.stored_s = {}
        #: For each document, the tombstones that a record has had, rather than only a hint.
        self.applied_tombstones = {}
        #: By node and id, its former tombstones, each with the latest time on any clock at its end.
        self._replaced_tombstones = {}
        self.purged_tombstones_s = {}
        #: The id and the loser's creation time of each conflict that a node has listed.
        self.listed_conflicts = set()
        #: (machine, from, until) for each time that a clock was wrong (``clocks``).
        self.wrong_clocks = []
        #: (from, until) for each time that a clock was moved, until all nodes know it is back.
        self.moved_clocks = []
        #: When and on which machine a disk was wiped or put back to an old copy.
        self.replaced_disks = []
        #: When restores into the running cluster have started.
        self.restores_s = []
        #: By machine, since when a fault has kept its clock ahead.
        self.ahead_since_s = {}
        #: When faults started or ended, in order.
        self.faults_s = []
        #: The deletes and takes whose machine was cut off from most replicas when they started.
        self.started_cut_off = set()
        #: The id and the timestamp of each erasure that has reported replicas as unread.
        self.unread_erasures = set()
        #: The ids of which some disk has quarantined a copy.
        self.quarantined_ids = set()
        #: By disk and id, the copies that were ever quarantined.
        self._quarantined = {}
        self.holdings = Holdings()
        #: All documents that ever had a content.
        self.ids_of = {}
        #: Deleted documents that have left disks, with those disks; and when the first of them did.
        self.purged = {}
        #: Like ``purged``, but including disks on which the document was deleted again.
        self._ever_purged = {}
        self.gone_s = {}
        #: When keys of deleted documents became free again.
        self.purged_s = {}
        self._retention_s = lifecycle.tombstone_retention_s
        #: When the replicas had converged after the last fault.
        self.level_s = inf
        #: When documents with a time to live expire.
        self.expires_ms = {}
        #: The same for the first document under each id, because a key may be reused.
        self._first_expires_ms = {}
        #: The creation time of the newest document that a disk has stored, by id and disk.
        self._created_ms = {}
        #: For each create that has lost a conflict on some disk, the record that replaced it.
        self._displaced_by = {}
        #: By id, the creates in outboxes. Some of them were never committed as a record.
        self._logged_creates = {}
        #: What a former owner had before it erased a record, by disk, id and erased record. Every
        #: replica does that by itself, for a TTL, a recovery window or an order, so only the
        #: earlier record must be handed over.
        self._before_own_erasure = {}
        self.atlas = Atlas(disks, true_s)
        #: The judge of erasures, in a history that has them (``checker.receipts``).
        self.receipts = None
        #: The erasure orders that some node has stored, for tests that watch no receipts.
        self._stored_orders = {}
        #: Machines whose disk was replaced and that are not fenced yet, with the time of
        #: replacement.
        self.undoubted = {}
        #: Commits by document, oldest first.
        self.commits = {}
        #: When and on which disk hints expired, by document and whether it was deleted.
        self._given_up = {}
        #: The documents for which a client has had a write acknowledged.
        self.acknowledged_ids = set()
        self._rings = rings
        self._first_layouts = dict(rings.layouts)
        self._first_rings = {region: one.ring() for region, one in rings.layouts.items()}
        #: The rings of all layouts that nodes have stored, by the bytes of the layout.
        self._stored_rings = {}
        #: All layouts, each with the time from which on it was the newest of its region on any
        #: disk.
        self.layouts = []
        self.spoken = Spoken(rings, region_of, self.atlas, disks, true_s)
        #: Outbox writes that no watermark for a region covers yet, by node and region: the time,
        #: the document, and its record on the node's disk.
        self._untold = {}
        #: Each such write with its node, if nothing else had stored it when the outbox was dropped.
        self._failed_writes = set()
        #: For each key that a replay has sent a tombstone for, its id and the time of that erasure.
        self._replays = set()
        self._window_ms = int(settings.hints.window_s * 1000)
        self._bucket_ms = int(settings.lifecycle.purge_bucket_s * 1000)
        self._disks = disks
        self._wall_ms = wall_ms
        #: Returns the latest time that a correct clock shows. None if all clocks are correct.
        self._latest_ms = None
        self._true_s = true_s
        #: When each retiring region was last closed, and the regions that have been released.
        self.closed_s, self.released = {}, set()

    def judge_by_true_time(self):
        """Check by true time, because the machines' clocks will be wrong (``clocks``)."""

        def latest_ms():
            return START_MS + 1000 * (self._true_s() + BOUNDS.clock_error_s)

        self._latest_ms = latest_ms

    def committed(self, disk, changes):
        if self.receipts is not None:
            self.receipts.committed(disk, changes)
        for key, value in changes.items():
            if value and key.startswith(ERASURE_ORDER_PREFIX) and key != ERASURE_ORDER_PREFIX:
                self._stored_orders[key] = msgspec.msgpack.decode(value, type=OrderState).order
        for key in unmarked_drops(disk, changes, self._rings.partitions):
            what = f"{disk.name} drops content without an erasure mark, in the row {key!r}"
            self._violated("I39", what, None)
        for key, value in changes.items():
            if key[:1] == b"g" and value is not None:
                self._note_retirement(node_or_region_in_key(key), int.from_bytes(value))
        if self.bounds.region_of.get(disk.name) not in self._rings.layouts.former:
            self._check_rows(disk, changes)

    def _note_retirement(self, counter, value):
        region, _, kind = counter.partition("/")
        if kind == "retirement" and value % 3 == 2:
            self.closed_s[region] = self._true_s()
        if kind == "left" and region not in self.released:
            self.released.add(region)
            self.spoken.is_released(region)
            # A later write only repeats what an election of all regions has decided.
            until_ms = START_MS + 1000 * (self.closed_s.get(region, 0) + _ACCEPTED_UNTIL_S)
            for name, other in list(self._untold):
                if self.bounds.region_of[name] == region and other not in self.away_between(
                    inf, inf
                ):
                    self._check_shipped(self._disks[name], other, until_ms, "I120")
        if kind == "left" and value == 2 and region in self._rings.layouts:
            self._rings.remove_region(region)

    def _check_rows(self, disk, changes):
        for key, value in changes.items():
            before = disk.values.get(key)
            if key[:1] in (b"r", b"V") and len(key) > 1:
                self._check_vote(disk, document_id_of(key), changes)
            match key[:1]:
                case b"r":
                    document_id = document_id_of(key)
                    aside = changes.get(quarantine_key(document_id))
                    if before and aside and aside.endswith(before):
                        self._note(disk, document_id, "quarantined record", None)
                        before = None
                    elif before and value and self._gives_way(disk, document_id, before, value):
                        before = None
                    hints = [
                        changes.get(hint_key(one, document_id)) for one in self._owners(document_id)
                    ]
                    if before and any(hint and hint.endswith(before) for hint in hints):
                        # It is kept for an owner now.
                        before = None
                    if before or value:
                        self._record_changed(disk, document_id, before, value)
                # To erase a range, LevelDB's engine may write its first key, which is no hint.
                case b"h" if len(key) > 1:
                    self._hint_changed(disk, key, before, changes)
                case prefix if prefix == IDEMPOTENCY_CONFLICT_PREFIX and value:
                    conflict = decode_conflict_row(value)
                    self.listed_conflicts.add((conflict.document_id, conflict.lost_created_at_ms))
                case b"q" if value and len(key) > 1:
                    self.quarantined_ids.add(document_id := document_id_of(key))
                    copy = readable(document_id, value[_QUARANTINE_ROW_HEADER.size :])
                    self._quarantined.setdefault((disk.name, document_id), []).append(copy)
                case b"f" if value is not None:
                    self._purge_state_changed(disk, key, decode_purge_state(value))
                # Erasing an entry's content is no new write, and the entry may be in flight.
                case b"w" if value is not None and before is None:
                    self._logged(disk, value, changes)
                case b"a" if value is not None:
                    self._told(disk, key[1:].decode(), value)
                case b"g" if value is not None:
                    ring = self._ring_known_to(disk, changes)
                    fault = self.spoken.heard(disk.name, key, value, changes, ring)
                    if fault:
                        self._violated("I22", fault, None)
                    if node_or_region_in_key(key) == self.bounds.region_of[disk.name]:
                        self._outbox_dropped(disk)
                case b"k" if value is not None:
                    layout = decode_layout(value)
                    newest = self._rings.layouts.get(layout.region, layout)
                    if layout.sort_key() > newest.sort_key():
                        self._rings.install_layout(layout)
                        self.layouts.append((self._true_s(), layout))
                case b"v" if before not in (None, value) and key == idempotency_vote_key(
                    document_id_of(key)
                ):
                    self._format5_vote_changed(disk, document_id_of(key), value)

    def _gives_way(self, disk, document_id, before, after):
        """Whether a returning replica replaces its record of a key with that of another owner."""
        if not (is_derived_from_key(document_id) and self._is_fenced(disk, document_id)):
            return False
        old, new = readable(document_id, before), readable(document_id, after)
        if None in (old, new) or merge(new, old) is new or _is_one_document(old, new):
            return False
        has_stayed = any(
            covers(
                readable(document_id, self._disks[owner].values.get(record_key(document_id))), new
            )
            for owner in self._owners(document_id)
            if owner != disk.name
        )
        has_returned = has_stayed and self._was_absent(disk.name, document_id, old)
        return self.exempt(document_id, returning_rival=has_returned)

    def _gives_way_to_expired(self, disk, key, before):
        """Whether the record of ``_gives_way`` has expired, so that nothing is stored instead."""
        document_id = document_id_of(key)
        stayed = (self._disks[owner].values.get(key) for owner in self._owners(document_id))
        return any(
            (record := readable(document_id, encoded))
            and not record.tombstone
            and self._expired(disk, record)
            and self._gives_way(disk, document_id, before, encoded)
            for encoded in stayed
        )

    def _purge_state_changed(self, disk, key, state):
        self.atlas.fences(disk.name, key, is_fenced=state.fenced)
        if state.fenced:
            self.atlas.is_told(disk.name)
            self.undoubted.pop(disk.name, None)

    def _check_vote(self, disk, document_id, changes):
        vote, encoded = (
            changes.get(key, disk.values.get(key))
            for key in (key_vote_key(document_id), record_key(document_id))
        )
        record = vote and readable(document_id, encoded)
        if record and record.create is None and record.tombstone.erased:
            if key_vote_key(document_id) in disk.rows_without_key():
                return
            create = decode_vote(document_id, vote).proposal.create
            if deletes(record.tombstone, create):
                self._violated(
                    "I42", f"{disk.name} keeps {create.content!r} in a vote", document_id
                )

    def _format5_vote_changed(self, disk, document_id, after):
        owners = {*self._owners(document_id)} & {*self._owners_by(disk, document_id)}
        if after is None and disk.name not in owners:
            return
        expires_ms = self._first_expires_ms.get(document_id, inf)
        if document_id not in self.deleted and expires_ms > self._wall_ms[disk.name]():
            self._violated("I9", f"a vote changed on {disk.name}", document_id)

    def _record_changed(self, disk, document_id, before, after):
        old, new = readable(document_id, before), readable(document_id, after)
        self._note(disk, document_id, "record", new)
        if old and old.tombstone:
            now_ms = START_MS + 1000 * (self._true_s() + BOUNDS.clock_error_s)
            self._replaced_tombstones.setdefault((disk.name, document_id), []).append((old, now_ms))
        if new is None:
            if disk.name not in self._owners(document_id):
                self._handed_over(disk, document_id, old)
                return
            if old and self._gives_way_to_expired(disk, record_key(document_id), before):
                return
            if old is None or old.tombstone is not None:
                if old and self._latest_ms and old.tombstone.purge_at_ms > self._latest_ms():
                    what = f"{disk.name} removed {describe(old)} before its deadline"
                    self._violated("I30", what, document_id)
                self._purged(disk, document_id)
            elif not (self._expired(disk, old) or self._skips_quarantine(disk, document_id, old)):
                self._violated("I5", f"{disk.name} lost its record {describe(old)}", document_id)
            return
        owners = (*self._owners(document_id), *self._owners_by(disk, document_id))
        is_erasure = before is not None and new.create is None and new.tombstone.erased
        if disk.name not in owners and not is_erasure:
            self._violated("I19", f"{disk.name} stores what it does not own", document_id)
        elif disk.name not in owners and old and self._is_own_erasure(document_id, old, new):
            # An erasure that is retried may have erased the record before.
            first = self._before_own_erasure.get((disk.name, document_id, old), old)
            self._before_own_erasure.setdefault((disk.name, document_id, new), first)
        if disk.name in self.purged.get(document_id, ()):
            # It was deleted once more.
            self.purged[document_id].remove(disk.name)
        if new.create is not None:
            self._created_ms[document_id, disk.name] = new.create.created_at_ms
        if old is None:
            return
        is_swept = old.create and _is_secret_expiry(document_id, new.tombstone)
        if is_swept and not self._expired(disk, old):
            self._violated("I5", f"{disk.name} ends a secret before its expiry", document_id)
        if merge(new, old) is new or presumes_purge_of(old, new):
            if None not in (old.create, new.create) and old.create != new.create:
                self._displaced_by[old.create] = new
            return
        another_life = new.tombstone is None and self.is_purged(disk, document_id, old)
        if old.tombstone is not None and (new.create is None or another_life):
            # It was deleted once more, or created again, in the same batch.
            self._purged(disk, document_id)
        # Otherwise it had expired, and was then deleted or created again.
        elif not (
            self._expired(disk, old)
            or self._is_stale_copy(disk, document_id, old)
            or self._is_two_merges(document_id, old, new)
        ):
            self._violated("I5", f"{disk.name} forgot {describe(old)}", document_id)

    def _is_two_merges(self, document_id, old, new):
        """Whether ``old`` can have lost to a stored rival, which ``new`` replaced in that batch.

        The merge of a key's records is not associative (``kvnode.model.record``, rule 7).
        """
        parts = *self.stored_s.get(document_id, ()), *self._logged_creates.get(document_id, ())
        rivals = (Record(part) for part in parts if not isinstance(part, Tombstone))
        return any(merge(one, old) is one and merge(new, one) is new for one in rivals)

    def _is_own_erasure(self, document_id, old, new):
        """Whether every replica that has ``old`` erases it by itself, as this one has."""
        has_expired = _is_secret_expiry(document_id, new.tombstone)
        return old.tombstone or has_expired or self._is_ordered_erased(old)

    def _is_stale_copy(self, disk, document_id, record):
        """Whether the others have purged a document's tombstone while this replica was away."""
        purged = self.purged_tombstones_s.get(document_id, ())
        is_purged = any(merge(record, Record(tombstone=one)).tombstone for one in purged)
        return is_purged and self._excused(disk.name, document_id, record)

    def _owners(self, document_id):
        return self._rings.owners(partition_of(document_id, self._rings.partitions))

    def _owners_by(self, disk, document_id):
        """The owners of a document in the layout that a node knows."""
        ring = self._ring_known_to(disk, {})
        return ring.primaries(partition_of(document_id, ring.partitions))

    def _ring_known_to(self, disk, changes):
        """The ring of a node's own region, in the layout that its disk has after ``changes``."""
        region = self._rings.region_of[NodeId(disk.name)]
        encoded = changes.get(layout_key(region)) or disk.values.get(layout_key(region))
        if encoded is None:
            return self._first_rings[region]
        if encoded not in self._stored_rings:
            self._stored_rings[encoded] = decode_layout(encoded).ring()
        return self._stored_rings[encoded]

    def _handed_over(self, disk, document_id, old):
        """Check that a node may remove a record of a partition that it no longer owns."""
        if old is None:
            return
        unerased = self._before_own_erasure.pop((disk.name, document_id, old), None)
        if (gap := self._handover_gap(disk, document_id, old)) and not self.exempt(
            document_id,
            own_erasure=unerased and not self._handover_gap(disk, document_id, unerased),
        ):
            self._violated("I23", f"{disk.name} gave up {describe(old)}, and {gap}", document_id)

    def _handover_gap(self, disk, document_id, record):
        """Describe who lacks a former owner's record. The result is empty if nobody does."""
        if self._is_fenced(disk, document_id):
            return "" if self._is_with_an_owner(document_id, record) else "no owner has it"
        partition = partition_of(document_id, self._rings.partitions)
        owners = self._rings.owners_in_region(self._rings.region_of[NodeId(disk.name)], partition)
        missing = [owner for owner in owners if not self._has_all(owner, document_id, record)]
        missing = [owner for owner in missing if not self._may_lack(owner, document_id, record)]
        missing = [owner for owner in missing if not self._will_derive(owner, document_id, record)]
        return f"{missing} lack it" if missing else ""

    def _will_derive(self, owner, document_id, wanted):
        """Whether an owner has the expired generation that its sweep turns into ``wanted``."""
        held = readable(document_id, self._disks[owner].values.get(record_key(document_id)))
        names = attrgetter("generation", "created_at_ms", "expires_at_ms")
        is_same = held is not None and names(held) == names(wanted)
        return self.exempt(document_id, own_erasure=is_same and is_tombstone_of_expired(wanted))

    def _logged(self, disk, value, changes):
        """Check that a write is in the outbox, with its record or in the same batch."""
        _, appended_at_ms, raw_id = ENTRY_ROW.unpack_from(value)
        document_id, key = DocumentId(raw_id), record_key(raw_id)
        encoded = value[ENTRY_ROW.size :] or changes.get(key, disk.values.get(key))
        # None: the document has ended, and is stored nowhere.
        record = readable(document_id, encoded)
        if record and record.create:
            self._logged_creates.setdefault(document_id, []).append(record.create)
        for region in self._rings.other_regions(NodeId(disk.name)):
            untold = self._untold.setdefault((disk.name, region), [])
            untold.append((appended_at_ms, document_id, record))

    def _outbox_dropped(self, disk):
        """Note the failed writes that only this outbox had, which no repair can deliver."""

        def is_stored(document_id, record):
            return record and (record.tombstone or record.create) in self.stored_s.get(
                document_id, ()
            )

        for region in self._rings.other_regions(NodeId(disk.name)):
            untold = self._untold.get((disk.name, region), [])
            self._failed_writes |= {(disk.name, *one) for one in untold if not is_stored(*one[1:])}

    def _told(self, disk, region, value):
        """Check a watermark that is about to be sent to another region."""
        if region not in self.released:
            self._check_shipped(disk, region, CURSOR_ROW.unpack(value)[-1], "I20")

    def _check_shipped(self, disk, region, told_ms, invariant):
        untold = self._untold.get((disk.name, region), [])
        self._untold[disk.name, region] = [entry for entry in untold if entry[0] >= told_ms]
        for appended_at_ms, document_id, record in untold:
            if appended_at_ms >= told_ms or record is None:
                continue
            partition = partition_of(document_id, self._rings.partitions)
            owners = self._rings.by_region[region].replicas_serving_reads(partition)
            missing = [
                owner
                for owner in owners
                if not self._has_all(owner, document_id, record)
                # It has arrived, even if the check of stale copies has discarded it since.
                and record not in self._quarantined.get((owner, document_id), ())
            ]
            if 2 * len(missing) >= len(owners):
                # A document from a region declared gone may be purged before the log says so, and
                # deleted again.
                is_new = self._purged_before(document_id, appended_at_ms)
                purged = () if is_new else self._ever_purged.get(document_id, ())
                missing = [
                    owner
                    for owner in missing
                    if not self.exempt(document_id, purged_meanwhile=owner in purged)
                    and not self._may_lack(owner, document_id, record)
                ]
            entry = disk.name, appended_at_ms, document_id, record
            if 2 * len(missing) >= len(owners) and not self.exempt(
                document_id,
                failed_write=entry in self._failed_writes,
                destroyed_copies=document_id in self.atlas.lost,
            ):
                what = f"{disk.name} says that {missing} are beyond {told_ms}, and they lack"
                logged = f"{describe(record)}, logged at {appended_at_ms}"
                self._violated(invariant, f"{what} {logged}", document_id)

    def _has_all(self, owner, document_id, wanted):
        """Whether an owner has a record, or validly lacks it (expired or purged)."""
        disk = self._disks[owner]
        held = readable(document_id, disk.values.get(record_key(document_id)))
        return (
            covers(held, wanted)
            or quarantine_key(document_id) in disk.values
            or owner in self.purged.get(document_id, ())
            or self._expired(disk, wanted)
            or self.is_purged(disk, document_id, wanted)
        )

    def _may_lack(self, owner, document_id, wanted):
        """Grant an exemption for a record that an owner lacks."""
        disk = self._disks[owner]
        held = readable(document_id, disk.values.get(record_key(document_id)))
        # Only the winner of a conflict is sent on. It may in turn lose to a third document.
        has_winner = covers(held, self._after_conflict(wanted))
        return self.exempt(
            document_id,
            conflict_loser=has_winner or self._has_lost_to_expired(disk, wanted),
            overdue_tombstone=self._has_ignored(owner, document_id, wanted, held),
            ordered_erasure=self._is_ordered_erased(wanted),
            replaced_value=self._is_replaced(document_id, wanted),
            absent_replica=self._was_absent(owner, document_id, wanted),
        )

    def _after_conflict(self, record):
        """Return a record whose document has lost a conflict as the winner, with its tombstone."""
        winner = self._displaced_by.get(record.create)
        return record if winner is None else merge(winner, Record(tombstone=record.tombstone))

    def _has_ignored(self, owner, document_id, wanted, held):
        """Whether a record may have met an overdue tombstone, which has been replaced since.

        A replica keeps such a tombstone until the purge, and rejects the key's later records. A
        document is excused only while the replica still reports the key as deleted.
        """
        is_deleted = held is not None and held.tombstone is not None
        return (wanted.create is None or is_deleted) and any(
            presumes_purge_of(wanted, old) and replaced_ms >= wanted.created_at_ms
            for old, replaced_ms in self._replaced_tombstones.get((owner, document_id), ())
        )

    def _is_ordered_erased(self, record):
        """Whether an erasure order may remove a live document, so its copies need not arrive."""
        if record is None or record.tombstone is not None:
            return False
        if self.receipts is not None:
            return self.receipts.may_erase(record.create)
        return any(
            record.created_at_ms <= order.created_until_ms
            and order.concerns(decode_attributes(record.create.attributes))
            for order in self._stored_orders.values()
        )

    def _is_replaced(self, document_id, record):
        """Whether a replica has stored a live document's successor, so its copies need not arrive.

        The delete that has made room for the successor has copies of its own.
        """
        if record is None or record.tombstone is not None:
            return False
        parts = self.stored_s.get(document_id, ())
        stored = (
            Record(None, part) if isinstance(part, Tombstone) else Record(part) for part in parts
        )
        return any(supersedes(later, record) for later in stored)

    def _skips_quarantine(self, disk, document_id, record):
        """Whether a record may be a stale copy, and an order forbids to keep it in quarantine.

        A fenced replica cannot tell a purged document from one that the others never had.
        """
        may_be_stale = document_id in self._ever_purged or self._is_fenced(disk, document_id)
        is_ordered = may_be_stale and self._is_ordered_erased(record)
        return self.exempt(document_id, ordered_erasure=is_ordered)

    def _is_fenced(self, disk, document_id):
        state = disk.values.get(purge_state_key(partition_of(document_id, self._rings.partitions)))
        return state is not None and decode_purge_state(state).fenced

    def _expired(self, disk, record):
        expires_at_ms = record.create.expires_at_ms if record.create is not None else 0
        return 0 < expires_at_ms <= (self._latest_ms or self._wall_ms[disk.name])()

    def _has_lost_to_expired(self, disk, record):
        """Whether a record is live, and has lost a conflict to a document that has expired."""
        return not record.tombstone and self._expired(disk, self._after_conflict(record))

    def _purged(self, disk, document_id):
        """Check that a tombstone may be removed from a disk."""
        self.purged.setdefault(document_id, []).append(disk.name)
        self._ever_purged.setdefault(document_id, {})[disk.name] = None
        self.gone_s.setdefault(document_id, self._true_s())
        # An absent owner neither got the tombstone nor voted on the purge. If it creates a document
        # under the key when the tombstone is old enough to be purged, that is a new document.
        held = readable(document_id, disk.values.get(record_key(document_id)))
        away = any(self._was_absent(one, document_id, held) for one in self._owners(document_id))
        self.purged_s.setdefault(document_id, self._true_s() - away * self._retention_s)
        if held is not None:
            purged_s = self.purged_tombstones_s.setdefault(document_id, {})
            purged_s.setdefault(held.tombstone, self._true_s())
        for region, unaware in self.spoken.unaware().items():
            if held is None or self._promised_in(region, document_id, held):
                continue
            if not all(self._excused(name, document_id, held) for name in unaware):
                what = f"{disk.name} purges without region {region}, and {unaware} know nothing"
                self._violated("I22", what, document_id)
        purged = held
        for owner in self._owners(document_id):
            if owner in self.purged[document_id]:
                continue
            encoded = self._disks[owner].values.get(record_key(document_id))
            held = readable(document_id, encoded)
            if held and (held.tombstone or (purged and supersedes(held, purged))):
                continue
            if not self.exempt(
                document_id,
                new_owner=self._came_later(owner, document_id, purged),
                purged_meanwhile=self._has_reused(owner, document_id, purged),
                # It was damaged since, and an owner's copy takes its place.
                destroyed_copies=held is None and encoded is not None,
                # A replica that was away adopts what the others have agreed to.
                absent_replica=any(
                    self._was_absent(name, document_id, purged) for name in (owner, disk.name)
                ),
            ):
                what = f"{disk.name} purges what is deleted, but {owner} has {describe(held)}"
                self._violated("I6", what, document_id)

    def _has_reused(self, owner, document_id, record):
        """Whether an owner has purged a tombstone, and has then stored the key's next document."""
        return (
            record is not None
            and record.tombstone is not None
            and owner in self._ever_purged.get(document_id, ())
            and self._created_ms.get((document_id, owner), 0) >= record.tombstone.purge_at_ms
        )

    def _came_later(self, owner, document_id, held):
        """Whether a new owner is still being filled, or was filled without the purged record.

        A purge that was agreed before a layout change may be carried out during or after the
        change.
        """
        partition = partition_of(document_id, self._rings.partitions)
        disk = self._disks[owner]
        encoded = disk.values.get(purge_state_key(partition))
        if not any(partition in layout.partitions_gained_by(owner) for _, layout in self.layouts):
            return False
        if owner in self._rings.by_region[self._rings.region_of[owner]].replicas_still_copying(
            partition
        ):
            return True
        fenced = encoded is not None and decode_purge_state(encoded).fenced
        return fenced or (held is not None and self.is_purged(disk, document_id, held))

    def _promised_in(self, region, document_id, record):
        """Whether a region's owners have promised to purge a deletion."""
        partition = partition_of(document_id, self._rings.partitions)
        bucket = record.tombstone.purge_at_ms // self._bucket_ms
        disks = [self._disks[owner] for owner in self._rings.owners_in_region(region, partition)]
        purges = [disk.values.get(purge_state_key(partition)) for disk in disks]
        return all(
            state and decode_purge_state(state).purge_agreed_up_to_bucket > bucket
            for state in purges
        )

    def is_purged(self, disk, document_id, record):
        """Whether a tombstone is older than the purge mark on a disk."""
        encoded = disk.values.get(
            purge_state_key(partition_of(document_id, self._rings.partitions))
        )
        if encoded is None or record.tombstone is None:
            return False
        return (
            record.tombstone.purge_at_ms // self._bucket_ms
            < decode_purge_state(encoded).purged_up_to_bucket
        )

    def _purged_before(self, document_id, at_ms):
        """Whether a document had been purged when a clock showed this time."""
        gone_s = self.gone_s.get(document_id, inf)
        return at_ms > START_MS + 1000 * (gone_s + BOUNDS.clock_error_s)

    def _excused(self, owner, document_id, record):
        return self.exempt(document_id, absent_replica=self._was_absent(owner, document_id, record))

    def _was_absent(self, owner, document_id, record):
        """Whether an owner has been away, or has lost its copy, since a record was first stored."""
        part = record and (record.tombstone or record.create)
        stored_s = self.stored_s.get(document_id, {})
        since_s = stored_s.get(part, 0.0)
        if record and record.tombstone:
            # A replica that erases the content of a deleted document stores no new deletion.
            unerased = msgspec.structs.replace(record.tombstone, erased=False)
            since_s = min(since_s, stored_s.get(unerased, inf))
        partition = partition_of(document_id, self._rings.partitions)
        return bool(
            owner in self.undoubted
            or self.atlas.was_absent_since(owner, partition, since_s)
            or self.atlas.destroyed_since(document_id, since_s, [owner])
            or self.bounds.region_of[owner] in self.skipped_between(since_s, inf)
        )

    def _hint_changed(self, disk, key, before, changes):
        target, document_id = hint_target_of(key), document_id_of(key)
        after = changes[key]
        new = readable(document_id, after and decode_hint(after)[1])
        self._note(disk, document_id, f"hint for {target}", new)
        if before is None:
            return
        held_at_ms, encoded = decode_hint(before)
        old = readable(document_id, encoded)
        if old is not None and covers(new, old):
            return
        faults = [*self._faults_of_dropped_hint(disk, key, before, changes)]
        is_declared = region_state_key(self.bounds.region_of[disk.name]) in changes
        if faults and not self.exempt(
            document_id,
            ordered_erasure=self._is_ordered_erased(old),
            returning_hint=is_declared and is_derived_from_key(document_id),
            replaced_value=self._is_replaced(document_id, old),
            # The target had the tombstone, but its response was slow.
            purged_meanwhile=target in self.purged.get(document_id, ())
            and faults[0][0] != "I23"
            and not self._purged_before(document_id, held_at_ms),
            destroyed_copies=self._has_just_lost(target, document_id, old),
        ):
            for invariant, fault in faults:
                what = f"{disk.name} dropped its hint {describe(old)}{fault}"
                self._violated(invariant, what, document_id)

    def _has_just_lost(self, name, document_id, record):
        """Whether a fault may have destroyed a node's copy while its response was in flight."""
        since_s = self._true_s() - _RESPONSE_DELAY_MAX_S
        return record is not None and any(
            machine == name and covers(readable(document_id, encoded), record)
            for machine, encoded in self.atlas.records_destroyed_since(document_id, since_s)
        )

    def _faults_of_dropped_hint(self, disk, key, before, changes):
        """Yield each invariant that the removal of a hint breaks, with the end of its message."""
        target, document_id = hint_target_of(key), document_id_of(key)
        held_at_ms, encoded = decode_hint(before)
        old, of_target = readable(document_id, encoded), self._disks[target]
        stored = readable(document_id, of_target.values.get(record_key(document_id)))
        if old is not None and covers(stored, old):
            return
        partition = partition_of(document_id, self._rings.partitions)
        ring = self._rings.by_region[self._rings.region_of[NodeId(disk.name)]]
        is_being_filled = target in ring.replicas_still_copying(partition)
        if is_being_filled or target not in self._owners(document_id):
            # An owner that is being filled gets the record from the others, and the holder may not
            # know yet that it is becoming an owner.
            if old is not None and not self._is_with_an_owner(document_id, old):
                yield "I23", " for one that owns nothing yet or now"
            self._note_hint_gone(disk, document_id, encoded)
            return
        if quarantine_key(document_id) in of_target.values:
            return
        if old is not None and self.is_purged(of_target, document_id, old):
            return
        debt = pending_repair_key(target, partition)
        # The node that gains the partition is yet to hear of it, or is given everything.
        is_replica = disk.name in ring.replicas_counted_in_quorum(partition)
        lacks_repair = is_replica and changes.get(debt, disk.values.get(debt)) is None
        # An expired generation still ends the earlier document that its target serves.
        if old is not None and self._expired(of_target, old):
            is_served = stored and not (stored.tombstone or self._expired(of_target, stored))
            is_earlier = is_served and stored.created_at_ms < old.created_at_ms
            if not (lacks_repair and is_earlier and stored.generation < old.generation):
                return
        if self._wall_ms[disk.name]() - held_at_ms > self._window_ms:
            if old is not None and not self._is_with_an_owner(document_id, old):
                yield "I1", " for its age, and no owner has it"
            self._note_hint_gone(disk, document_id, encoded)
        elif old is not None:
            met = peer_incarnation_key(target)
            is_replaced = _is_news(changes.get(met, disk.values.get(met)), of_target.values)
            if self.exempt(document_id, former_host=is_replaced):
                return
            yield "I15", f", but {target} has {describe(stored)}"
        # Repair skips what has expired by this clock, so a pending repair for it may be marked as
        # done in this batch.
        if lacks_repair and not (old is not None and self._expired(disk, old)):
            yield "I15", ", and says nowhere that it is lost"

    def _note_hint_gone(self, disk, document_id, encoded):
        for deleted in (False, True):
            if _has(document_id, encoded, deleted=deleted):
                gone = self._given_up.setdefault((document_id, deleted), [])
                gone.append((self._true_s(), disk.name))

    def _is_with_an_owner(self, document_id, wanted):
        """Whether an owner has a record on disk, or had it on a disk that was replaced."""
        for owner in self._owners(document_id):
            values = self._disks[owner].values
            held = readable(document_id, values.get(record_key(document_id)))
            if covers(held, wanted) or quarantine_key(document_id) in values:
                return True
        return self._expired(self._disks[owner], wanted) or self.exempt(
            document_id,
            conflict_loser=self._has_lost_to_expired(self._disks[owner], wanted),
            absent_replica=any(
                self._was_absent(owner, document_id, wanted) for owner in self._owners(document_id)
            ),
        )

    def _note(self, disk, document_id, what, record):
        says = f"{what} {describe(record)}"
        is_record = what.endswith("record")
        commit = Commit(self._true_s(), disk.name, is_record, record is None, says)
        self.commits.setdefault(document_id, []).append(commit)
        if is_record:
            self.holdings.note(document_id, disk.name, self._true_s(), record)
            if record and record.tombstone:
                self.applied_tombstones.setdefault(document_id, set()).add(record.tombstone)
        if record is not None and record.create is not None:
            self.contents[record.create.content] = document_id
            self.ids_of.setdefault(record.create.content, {})[document_id] = None
            if record.create.expires_at_ms != NEVER_EXPIRES_MS:
                self.expires_ms[document_id] = record.create.expires_at_ms
                self._first_expires_ms.setdefault(document_id, record.create.expires_at_ms)
        for part in filter(None, (record.create, record.tombstone) if record else ()):
            self.stored_s.setdefault(document_id, {}).setdefault(part, self._true_s())
        if record and record.tombstone and self._is_from_request(document_id, record.tombstone):
            self.deleted[document_id] = None
            stored_s = self.tombstones_s.setdefault(document_id, {})
            stored_s.setdefault(record.tombstone.deleted_at_ms, self._true_s())

    def _is_from_request(self, document_id, tombstone):
        """Whether a tombstone does not merely erase a document that expired or was replaced.

        The tombstone of a replaced document has the creation time of a later one.
        """
        is_expired = is_expiry(tombstone) or _is_secret_expiry(document_id, tombstone)
        return not is_expired and not any(
            part.created_at_ms == tombstone.deleted_at_ms
            and (
                part.generation > tombstone.generation
                or NEVER_EXPIRES_MS != tombstone.expires_at_ms <= part.created_at_ms
            )
            for part in self.stored_s[document_id]
        )

    def forget(self, machine, values):
        """Record that a machine's disk is about to be wiped or replaced.

        Args:
            values: The new contents.
        """
        self.atlas.destroys(machine)
        self._outbox_dropped(self._disks[machine])
        self.replaced_disks.append((self._true_s(), machine))
        if self.receipts is not None:
            self.receipts.disk_replaced(machine, values)
        self.spoken.forget(machine, values)
        if self._rings.partitions_of(NodeId(machine)) and self._is_behind(machine, values):
            self.undoubted[machine] = self._true_s()
        for document_id, commits in self.commits.items():
            record = readable(document_id, values.get(record_key(document_id)))
            self.holdings.note(document_id, machine, self._true_s(), record)
            commits[:] = [commit for commit in commits if commit.machine != machine]

    def _is_behind(self, machine, values):
        """Whether a disk with these values lacks an incarnation that some peer knows."""
        met = peer_incarnation_key(NodeId(machine))
        return any(_is_news(disk.values.get(met), values) for disk in self._disks.values())

    def lost_power(self, machine, damage):
        """Check what a node's next start recovers from its files after a power cut.

        Args:
            damage: The reason why the start discards the files as corrupt, or None.
        """
        if damage is not None:
            self._violated("I1", f"a power cut costs {machine} its database: {damage}", None)

    def acknowledged(self, operation):
        """Check a write at the moment when its client learns that it succeeded."""
        stored, document_id = operation.stored, operation.document_id
        if operation.kind is not Kind.READ:
            self.acknowledged_ids.add(document_id)
        if stored is None:
            return
        assert document_id is not None
        deleted = operation.may_delete
        away = self.skipped_between(operation.invoked_s, self._true_s())
        near = {
            name: disk
            for name, disk in self._disks.items()
            if operation.options.quorum_in_each_region or self.bounds.together(name, operation.via)
        }
        replicas = [
            name
            for name, disk in near.items()
            if _has_write(document_id, disk.values.get(record_key(document_id)), operation)
        ]
        holders = [
            name
            for name, disk in near.items()
            for target in near
            if (value := disk.values.get(hint_key(NodeId(target), document_id))) is not None
            and _has_write(document_id, decode_hint(value)[1], operation)
        ]
        # The hint existed when its holder acknowledged it, and was gone before the client got the
        # response.
        gone = self._given_up.get((document_id, deleted), [])
        former_holders = [name for at_s, name in gone if at_s >= operation.invoked_s]
        found = f"on disk at {replicas}, hints at {holders}: {operation}"
        # A region that was declared gone meanwhile may have acknowledged, but need not have.
        regions = {
            self.bounds.region_of.get(name)
            for name in near
            if self.bounds.together(name, operation.via) or self.bounds.region_of[name] not in away
        }

        def fewest_in_a_region(names):
            return min(
                sum(self.bounds.region_of.get(name) == region for name in names)
                for region in operation.homes or regions
            )

        # A coordinator can't know that a replica lost the record after it had acknowledged.
        destroyed = self.atlas.records_destroyed_since(document_id, operation.invoked_s)
        struck = {
            name
            for name, encoded in destroyed
            if name in near and name not in replicas and _has_write(document_id, encoded, operation)
        }
        is_struck = bool(struck) and (
            fewest_in_a_region(replicas) < operation.replicas
            or len({*replicas, *holders}) < stored.acked
        )
        if self.exempt(document_id, destroyed_copies=is_struck):
            replicas += struck
        fewest = fewest_in_a_region(replicas)
        node_count = len({*replicas, *holders, *former_holders})
        is_short = fewest < operation.replicas or node_count < stored.acked
        # A disk may be lost after its vote, which I34 must survive.
        is_lost = operation.won and self.atlas.destroyed_since(document_id, operation.invoked_s)
        if self.exempt(document_id, destroyed_copies=is_short and is_lost):
            return
        if fewest < operation.replicas:
            self._violated("I18", f"fewer replicas than said, {found}", document_id)
        if len({*replicas, *holders}) < stored.acked and not self.exempt(
            document_id,
            passed_hint=node_count >= stored.acked,
            # A node that has an erasure order acknowledges a key's hint, but may store nothing.
            ordered_erasure=node_count + stored.hints >= stored.acked
            and self._is_ordered_erased(stored.record),
        ):
            self._violated("I18", f"fewer nodes than said, {found}", document_id)

    def replayed(self, document_id, erased_at_ms, report):
        """Check that a replay has erased a key's document by its name, or stored no tombstone."""
        self._replays.add((document_id, erased_at_ms))
        parts = self.stored_s.get(document_id, ())
        # A real document may have the replay's timestamp too.
        documents = {
            (part.generation, part.expires_at_ms)
            for part in parts
            if isinstance(part, Create) and part.created_at_ms == erased_at_ms
        }
        is_invented = any(
            isinstance(part, Tombstone)
            and part.created_at_ms == part.deleted_at_ms == erased_at_ms
            and (part.is_blind or (part.generation, part.expires_at_ms) not in documents)
            for part in parts
        )
        # The tombstone of a generation that a later one has replaced cannot know its date.
        if is_invented and report.result in ("erased", "not_found") and not report.recovered_copies:
            self._violated("I45", "a replay stores a tombstone for a free key", document_id)

    def is_erased_again(self, document_id):
        """Grant the exemption for a purged id that has a blind tombstone again.

        An operator must have named the id. A replay must leave a key free.
        """
        purged_s = max(self.purged_tombstones_s.get(document_id, {}).values(), default=inf)
        named_s = self.receipts.first_erased_by_id_s(document_id) if self.receipts else inf
        is_covered = any(
            isinstance(part, Tombstone)
            and part.is_blind
            and stored_s > max(purged_s, named_s)
            and (document_id, part.deleted_at_ms) not in self._replays
            for part, stored_s in self.stored_s[document_id].items()
        )
        return self.exempt(document_id, erased_again=is_covered)

    def is_misled(self, machine, at_s):
        """Whether a machine may return purged documents (``Spoken``)."""
        return self.spoken.is_misled(machine, at_s)

    def away_between(self, start_s, end_s):
        """Return the regions that were gone or being rebuilt in this period (``Spoken``)."""
        return self.spoken.away_between(start_s, end_s)

    def skipped_between(self, start_s, end_s):
        """Return the regions that ``each_quorum`` may have skipped in this period."""
        return self.spoken.skipped_between(start_s, end_s)

    def holders_during(self, document_id, start_s, end_s):
        """Return the readable replicas that had a record of the document throughout a period."""
        found = {}
        readers = self._readers_during(document_id, start_s, end_s)
        for commit in self.commits.get(DocumentId(document_id), []):
            if not commit.is_record or commit.at_s >= (end_s if commit.removed else start_s):
                continue
            found[commit.machine] = None
            if commit.removed:
                del found[commit.machine]
        return [name for name in found if name in readers]

    def _readers_during(self, document_id, start_s, end_s):
        """Return the readers common to all layouts in use."""
        found = []
        for region in self._first_layouts:
            readers = self.replica_sets(document_id, region, start_s, end_s)
            found += [name for name in readers[0] if all(name in one for one in readers)]
        return found

    def replica_sets(self, document_id, region, start_s, end_s):
        """Return a region's readers in each layout in use. No node lags by more than one phase."""
        partition = partition_of(document_id, self._rings.partitions)
        later = [(at_s, one) for at_s, one in self.layouts if one.region == region]
        known = [self._first_layouts[region], *(one for at_s, one in later if at_s < end_s)]
        before = sum(at_s <= start_s for at_s, _ in later)
        return [one.ring().replicas_serving_reads(partition) for one in known[max(0, before - 1) :]]

    def _violated(self, invariant, what, document_id):
        at_s = self._true_s()
        what = f"{at_s:.4f} s: {what}"
        self.violations.append(Violation(invariant, what, document_id, at_s))


def _is_one_document(a, b):
    """Whether two records are of one document. Two regions may each create one in the same tick."""
    if a.create and b.create:
        return a.create == b.create
    return (a.generation, a.created_at_ms) == (b.generation, b.created_at_ms)


def _is_secret_expiry(document_id, tombstone):
    """Whether a tombstone is the one that replaces an expired secret, and not a request's."""
    ending = is_secret_id(document_id) and tombstone and tombstone.ending
    return bool(ending) and ending == Ending(Cause.EXPIRED, tombstone.deleted_at_ms)


def _is_news(met, values):
    """Whether a peer has seen an incarnation of a node that is missing from the node's disk."""
    found = KnownStarts.from_list(decode_incarnations(met)).latest if met is not None else []
    return any(own_incarnation_key(*incarnation) not in values for incarnation in found)


def _has(document_id, encoded, *, deleted):
    record = readable(document_id, encoded)
    return record is not None and (record.tombstone is not None or not deleted)


def _has_write(document_id, encoded, write):
    """Whether a record has the effect of an acknowledged write, or of a later generation."""
    record, written = readable(document_id, encoded), write.stored.record
    if record is None or supersedes(written, record):
        return False
    return supersedes(record, written) or record.tombstone is not None or not write.may_delete


def describe(record):
    if record is None:
        return "nothing"
    parts = []
    if record.create is not None:
        parts.append(f"{record.create.content!r} of {record.create.created_at_ms}")
    if record.tombstone is not None:
        parts.append(f"tombstone of {record.tombstone.deleted_at_ms}")
    generation = f" in generation {record.generation}" if record.generation else ""
    return " + ".join(parts) + generation
