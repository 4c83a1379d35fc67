"""Records which copies faults have destroyed, so that checks know which guarantees still apply.

Rules
-----
1. A copy is destroyed when its disk is wiped, restored from an old copy or corrupted. It also
   counts as destroyed when its machine is away for so long that the others purge without it.
2. A destroyed copy no longer counts among the replicas of earlier writes.
3. A document is *lost* only if no other disk had all that was destroyed. The only guarantee for a
   lost document is that it does not reappear once it was purged.
4. A machine that is away can't know what the others purge. When it returns, it is notified and
   fenced.
"""

from collections import ChainMap
from math import inf

from kvnode.errors import CorruptRecord
from kvnode.model.codec import decode
from kvnode.model.record import Record, merge, presumes_purge_of, supersedes
from kvnode.replica.hints import decode_hint
from kvnode.replica.lifecycle import decode_purge_state
from kvnode.state.region_states import (
    first_return_counter,
    is_region_declared_gone,
    is_state_counter,
    return_counter_name,
)
from kvnode.storage.keys import (
    document_id_of,
    hint_key,
    node_or_region_in_key,
    purge_state_key,
    record_key,
    region_state_key,
)
from kvnode.topology.ids import DocumentId, NodeId

#: Prefixes of the keys of records, hints and votes.
_OF_DOCUMENTS = (b"r", b"h", b"v", b"V")
_COMMIT_MAX_S = 1.0


class Atlas:
    """The destroyed copies of one cluster.

    Args:
        disks: The disk of each node, by name.
        true_s: Virtual time.
    """

    def __init__(self, disks, true_s):
        self._disks = disks
        self._true_s = true_s
        #: When and on which machine copies of a document were destroyed, and its record till then.
        self._destroyed = {}
        #: When the last copy of a record was last destroyed, by document.
        self.lost = {}
        #: Machines without which others have purged, and whether each has been notified since.
        self._away = {}
        #: For each machine that went away with others, those machines.
        self._together = {}
        #: When each machine last counted as absent, or lost its disk.
        self._absent_s = {}
        #: By machine and partition, when it was last rebuilt; infinity while it is fenced.
        self._rebuilt_s = {}

    def destroys(self, machine):
        """Record that everything on a disk is about to be destroyed."""
        self._absent_s[machine] = self._true_s()
        gone = self._together.get(machine, (machine,))
        others = [name for name in self._disks if name not in gone]
        keys = [key for key in self._disks[machine].values if key[:1] in _OF_DOCUMENTS]
        for document_id in dict.fromkeys(document_id_of(key) for key in keys):
            self._note(machine, document_id)
            held = self._merged(document_id, [machine])
            if held is not None and not covers(self._merged(document_id, others), held):
                self.lost[document_id] = self._true_s()

    def damages(self, machine, document_id):
        """Record the corruption of a record. Returns False if it is the last readable copy."""
        others = [name for name in self._disks if name != machine]
        held = self._merged(DocumentId(document_id), [machine])
        if held is None or not covers(self._merged(DocumentId(document_id), others), held):
            return False
        self._note(machine, document_id)
        return True

    def damages_copy(self, machine, document_id, record):
        """Like ``damages``, for a record in any row. A vote has None, as it is no copy."""
        others = [name for name in self._disks if name != machine]
        if record is not None and not covers(self._merged(document_id, others), record):
            return False
        self._note(machine, document_id)
        return True

    def destroyed_since(self, document_id, start_s, machines=None):
        """How many copies of a document were destroyed since a time, on these machines or all."""
        return sum(
            at_s >= start_s and (machines is None or name in machines)
            for at_s, name, _ in self._destroyed.get(document_id, ())
        )

    def records_destroyed_since(self, document_id, start_s):
        """Return each machine that lost a copy since a time, with the encoded record it had."""
        destroyed = self._destroyed.get(document_id, ())
        return [(name, encoded) for at_s, name, encoded in destroyed if at_s >= start_s]

    def fences(self, machine, key, *, is_fenced):
        """Record the purge state that a disk stores under a partition's key."""
        if is_fenced or self._rebuilt_s.get((machine, key)) == inf:
            self._rebuilt_s[machine, key] = inf if is_fenced else self._true_s()

    def was_absent_since(self, machine, partition, start_s):
        """Whether a replica was away or without its disk since a time, or being rebuilt then."""
        rebuilt_s = self._rebuilt_s.get((machine, purge_state_key(partition)), 0.0)
        return machine in self._absent_s and max(self._absent_s[machine], rebuilt_s) >= start_s

    def go_away(self, members, machines):
        """Record that the others begin to purge without a region.

        ``machines`` also has those that may join it later. Their copies are as lost as the rest.
        """
        self._together |= dict.fromkeys(members, machines)
        for machine in members:
            self.goes_away(machine)

    def goes_away(self, machine):
        """Record that the others begin to purge without a machine."""
        self._absent_s[machine] = self._true_s()
        if self._away.get(machine, True):
            self._away[machine] = False
            self.destroys(machine)

    def is_told(self, machine):
        """Record that a machine was fenced, and so knows that the others purged without it."""
        if not self._away.get(machine, True):
            self._away[machine] = True
            # What the machine stored meanwhile is destroyed as well.
            self.destroys(machine)

    def _note(self, machine, document_id):
        encoded = self._disks[machine].values.get(record_key(document_id))
        self._destroyed.setdefault(document_id, []).append((self._true_s(), machine, encoded))

    def _merged(self, document_id, names, apart_from=None):
        merged = None
        for name in names:
            values = self._disks[name].values
            copies = [values.get(record_key(document_id))]
            for target in self._disks:
                key = hint_key(NodeId(target), document_id)
                if key in values and (name, key) != apart_from:
                    copies.append(decode_hint(values[key])[1])
            for encoded in copies:
                record = readable(document_id, encoded)
                if record is not None:
                    merged = record if merged is None else merge(merged, record)
        return merged


def readable(document_id, encoded):
    """Decode a record. Returns None if it is missing or corrupt."""
    try:
        return decode(document_id, encoded) if encoded else None
    except CorruptRecord:
        return None


def covers(held, wanted):
    """Whether ``held`` already has everything that is in ``wanted``, or wins against it."""
    return held is not None and (merge(held, wanted) is held or presumes_purge_of(wanted, held))


def deletes(tombstone, create):
    """Whether a replica applies a tombstone to this document."""
    deleted, live = Record(tombstone=tombstone), Record(create)
    return not (supersedes(deleted, live) or supersedes(live, deleted))


class Spoken:
    """Tracks which regions were declared gone, and which nodes know it.

    Args:
        region_of: The region of every machine, also of those without a disk.
    """

    def __init__(self, rings, region_of, atlas, disks, true_s):
        self._rings = rings
        self._region_of = region_of
        self._atlas = atlas
        self._disks = disks
        self._true_s = true_s
        #: The latest revision of each region that any disk knows.
        self._latest = {}
        #: Revisions and the time since when they were known. The key is a region (known to any
        #: disk) or a node of that region (known to its disk).
        self._risen = {}
        #: Regions that ``each_quorum`` may skip, each with the start and end of that period.
        self._away = []
        #: The same for regions that are new or released. These excuse no loss.
        self._idle = []
        #: The state with which each added region starts.
        self._first_words = {}

    def is_added(self, region):
        """Record that a region starts outside the cluster."""
        self._first_words[region] = 2
        self._idle.append((region, 0.0, inf))

    def is_released(self, region):
        """Record that some disk is storing a region's release, which nodes use a moment earlier."""
        self._idle.append((region, self._true_s() - _COMMIT_MAX_S, inf))

    def skipped_between(self, start_s, end_s):
        """Like ``away_between``, with the regions that were new or released."""
        idle = [region for region, s, until_s in self._idle if s <= end_s and until_s >= start_s]
        return self.away_between(start_s, end_s) + idle

    def said(self, region):
        """Record that an operator has just declared a region gone."""
        if region not in self._now_away():
            self._away.append((region, self._true_s(), inf))

    def heard(self, machine, key, value, changes, ring):
        """Check a region state that a disk is about to store. Returns the violation, if any.

        ``ring`` is the one that the machine knows. It fences a gained partition when it learns of
        it.
        """
        region, word = node_or_region_in_key(key), int.from_bytes(value, "big")
        if not is_state_counter(region):
            self._take_back(region.partition("/")[0], machine, changes)
            return None
        if word > self._latest.get(region, 0):
            self._latest[region] = word
            self._risen.setdefault(region, []).append((self._true_s(), word))
            if is_region_declared_gone(word):
                machines = [name for name, own in self._region_of.items() if own == region]
                self._atlas.go_away(self._rings.nodes_of(region), machines)
        node = NodeId(machine)
        before = _word(self._disks[machine].values, region)
        if before >= word:
            return f"{machine} forgets that {region} is at {before}"
        if self._rings.region_of[node] != region:
            self._take_back(region, machine, changes)
            return None
        self._risen.setdefault(machine, []).append((self._true_s(), word))
        believed = [
            partition
            for partition in ring.partitions_of(node)
            if not (
                state := changes.get(purge_state_key(partition))
                or self._purge_state(machine, partition)
            )
            or not decode_purge_state(state).fenced
        ]
        return f"{machine} hears of its own region and believes {believed}" if believed else None

    def forget(self, machine, values):
        """Record that a disk is about to be replaced (``DiskWatch.forget``)."""
        word = _word(values, self._region_of[machine])
        self._risen.setdefault(machine, []).append((self._true_s(), word))

    def is_lost(self, home):
        """Whether a document's home has been declared gone since the document was created."""
        first = max(home.state, self._first_words.get(home.region, 0))
        return self._latest.get(home.region, 0) > first or home.region in self._now_away()

    def is_misled(self, machine, at_s):
        """Whether a machine may return documents that others have purged.

        For a machine without a disk, all nodes of its region are checked.
        """
        region = self._region_of[machine]
        asked = [machine] if machine in self._disks else self._rings.nodes_of(region)
        latest = self._known(region, at_s)
        return any(self._known(name, at_s) < latest for name in asked)

    def away_between(self, start_s, end_s):
        """Return the regions that ``each_quorum`` may have skipped in this period."""
        return [region for region, s, until_s in self._away if s <= end_s and until_s >= start_s]

    def first_away_s(self, region, start_s):
        """Return the first time from ``start_s`` on at which a region was gone or being rebuilt."""
        periods = (period for name, *period in self._away if name == region)
        return min((max(s, start_s) for s, until_s in periods if until_s >= start_s), default=inf)

    def unaware(self):
        """For each region declared gone, list the nodes of other regions that don't know it yet."""
        return {
            region: unaware
            for region, word in self._latest.items()
            if is_region_declared_gone(word) and (unaware := self._unaware(region, word))
        }

    def _unaware(self, region, word):
        return [
            name
            for name, disk in self._disks.items()
            if self._rings.region_of[NodeId(name)] != region and _word(disk.values, region) < word
        ]

    def _now_away(self):
        return self.away_between(inf, inf)

    def _take_back(self, region, machine, changes):
        """Record that a region is back, once the nodes of all other regions know that it votes."""
        others = [
            ChainMap(changes if name == machine else {}, disk.values)
            for name, disk in self._disks.items()
            if self._region_of[name] != region
        ]
        first_word = self._first_words.get(region, 0)
        if any(_skips(values, region) or _word(values, region) < first_word for values in others):
            return
        if (new := (region, 0.0, inf)) in self._idle:
            self._idle[self._idle.index(new)] = (region, 0.0, self._true_s())
        if region in self._now_away():
            closing = next(one for one in self._away if one[0] == region and one[2] == inf)
            self._away[self._away.index(closing)] = (*closing[:2], self._true_s())

    def _known(self, whose, at_s):
        """Return the latest revision that a region or node knew at a given time."""
        return ([0] + [word for s, word in self._risen.get(whose, ()) if s <= at_s])[-1]

    def _purge_state(self, machine, partition):
        return self._disks[machine].values.get(purge_state_key(partition))


def _skips(values, region):
    """Whether a node with these rows leaves a region out, as it is gone or being rebuilt."""
    word, stage = _word(values, region), _word(values, return_counter_name(region))
    return is_region_declared_gone(word) or 0 < stage == first_return_counter(word)


def _word(values, region):
    return int.from_bytes(values.get(region_state_key(region), b""), "big")
