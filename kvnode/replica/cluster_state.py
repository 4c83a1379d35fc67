"""What a node's disk remembers of the cluster: incarnations, gone regions, layouts, the format.

Each start of a node is an *incarnation*. Its peers remember them, so they notice a disk that was
wiped, or restored from an old copy. Each region has a *declared state*, which is a number that only
grows. While it is even, the region takes part. While it is odd, the region is gone.

Rules
-----
1. A node gives each of its incarnations a number and a random id, and keeps them all on its disk. A
   peer remembers the last incarnation that it met, durably before it confirms it.
2. A peer confirms a new incarnation once the node knows all incarnations that the peer remembers:
   from its disk, or because it has distrusted itself for them.
3. A disk that does not know an incarnation of its own node is an old copy, or an empty one. The
   numbers alone would not show that: an old copy that starts several times catches up with them.
4. Peers tell each other the incarnations that they remember. One that was only heard of is kept
   beside the last one that was met, and never in its place: it may be that of an old copy, which
   another peer believed because it did not know better.
5. When all disks are replaced by old copies at once, no peer remembers a later incarnation. But a
   node finds that its files are a copy (``kvnode.storage.disk``), and is then in doubt. The doubt
   ends when a peer that is not in doubt remembers an incarnation of the node from before that. By
   rule 2 that peer would also name a later one. A node in doubt does not tell a peer of the peer's
   own incarnations. When all nodes are in doubt, only an operator can decide.
6. Nodes keep the larger of two states, so they may arrive late, twice, in another order or not at
   all, and no operator undoes by accident what another one has said since. It is 0 at first.
7. A state is stored in the same batch as everything that this node does because of it
   (``kvnode.services.regions.links``).
8. The format number only grows. It is stored in the same batch as the first record that needs it,
   or an earlier one, so a release that opens a database can read every record in it.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from kvnode.codec import version_of
from kvnode.errors import CorruptBlock, UpgradeNotFinalized
from kvnode.storage.commit import Engine
from kvnode.storage.identity import store_format, stored_format
from kvnode.storage.keys import (
    INCARNATION_PREFIX,
    LAYOUT_PREFIX,
    PLACE_KEY,
    REGION_STATE_PREFIX,
    incarnation_key,
    name_of,
    own_incarnation_key,
    region_state_key,
    scan_prefix,
)
from kvnode.storage.notes import Note
from kvnode.storage.rows import Row
from kvnode.topology.formats import RECORD_V2_FORMAT
from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Rings

INCARNATION_ID_BYTES: Final = 8
#: The beginning of the row at ``PLACE_KEY``: ``Incarnations.copied_ms`` and
#: ``Incarnations._copied_incarnation``.
_COPIED: Final = Row(">QQ")
_ROW: Final = Row(f">Q{INCARNATION_ID_BYTES}s")
#: The kind of note that holds a peer's newest incarnation on a full disk: a ``_ROW``, and its name.
_PEER: Final = "peer"


class Incarnation(NamedTuple):
    number: int
    incarnation_id: bytes


def incarnation_from_wire(field: object) -> Incarnation:
    """Read an incarnation from a message: [number, id]. Raises TypeError or ValueError."""
    if not isinstance(field, list):
        raise TypeError("not an incarnation's number and id")
    number, incarnation_id = field
    if not (isinstance(number, int) and isinstance(incarnation_id, bytes)):
        raise TypeError("not an incarnation's number and id")
    if not (0 <= number < 1 << 64 and len(incarnation_id) == INCARNATION_ID_BYTES):
        raise ValueError("an incarnation's number or id is out of range")
    return Incarnation(number, incarnation_id)


class Incarnations:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        #: When this disk was found to be a copy, as long as no peer has ended the doubt (rule 5);
        #: 0 without a doubt.
        self.copied_ms = 0
        #: The number of the incarnation at which the copy was found. A peer that remembers an
        #: earlier one has known the files before they were copied.
        self._copied_incarnation = 0

    def detect_copy(self, place: bytes, now_ms: int, incarnation: int) -> None:
        """Find out by the files' place whether they are a copy. To be called once, at start."""
        row = self._engine.latest(PLACE_KEY)
        if row is not None:
            self.copied_ms, self._copied_incarnation = _COPIED.unpack_from(row)
            if row[_COPIED.size :] == place:
                return
            if not self.copied_ms:
                self._copied_incarnation = incarnation
            self.copied_ms = now_ms
        elif not place:
            return
        self._engine.put(PLACE_KEY, _COPIED.pack(self.copied_ms, self._copied_incarnation) + place)

    def vouched_for(self, remembered: Sequence[Incarnation]) -> None:
        """Note what a peer that is not in doubt itself remembers of this node (rule 5)."""
        if any(
            incarnation.number < self._copied_incarnation or not self.knows(incarnation)
            for incarnation in remembered
        ):
            self.trust()

    def trust(self) -> None:
        """End the doubt: the disk is the latest one, or the node knows what it lacks."""
        row = self._engine.latest(PLACE_KEY)
        if self.copied_ms and row is not None:
            self.copied_ms = 0
            self._engine.put(PLACE_KEY, bytes(_COPIED.size) + row[_COPIED.size :])

    def meet(
        self, peer: NodeId, incarnation: Incarnation, known: Sequence[Incarnation]
    ) -> list[Incarnation]:
        """Confirm a peer's incarnation and remember it, if it knows all earlier ones (rule 2).

        Otherwise these are returned.
        """
        remembered = self._remembered(peer)
        unknown = [one for one in remembered if one != incarnation and one not in known]
        if not unknown and remembered != [incarnation]:
            self._remember(peer, [incarnation])
        return unknown

    def when_remembered(self, peer: NodeId, done: Callable[[], None]) -> None:
        """Call ``done`` when a peer's newest incarnation is durable, even on a full disk."""
        key = incarnation_key(peer)
        row, note = self._engine.latest(key), None
        if row is not None and row != self._engine.get(key):
            note = Note(_PEER, _ROW.pack(*decode_incarnations(row)[-1]) + peer.encode())
        self._engine.barrier_or_note(note, done)

    def restore(self) -> None:
        """Remember the incarnations that earlier runs met while the disk was full."""

        def put(noted: bytes) -> None:
            self.hear(NodeId(noted[_ROW.size :].decode()), Incarnation(*_ROW.unpack_from(noted)))

        self._engine.replay_notes(_PEER, put)

    def hear(self, peer: NodeId, incarnation: Incarnation) -> None:
        """Remember an incarnation of a peer that another node has met (rule 4)."""
        remembered = self._remembered(peer)
        if all(one.number < incarnation.number for one in remembered):
            self._remember(peer, [*remembered[:1], incarnation])

    def told(
        self, listener: NodeId | None = None, peers: Collection[NodeId] | None = None
    ) -> list[tuple[NodeId, Incarnation]]:
        """Return the newest incarnation that is remembered of some peers, or of all.

        A node in doubt leaves out that of the listener (rule 5).
        """
        if peers is None:
            peers = [name_of(key) for key, _ in scan_prefix(self._engine, INCARNATION_PREFIX)]
        met = [(node, self._remembered(node)) for node in sorted(peers)]
        found = [(node, incarnations[-1]) for node, incarnations in met if incarnations]
        return [one for one in found if one[0] != listener or not self.copied_ms]

    def knows(self, incarnation: Incarnation) -> bool:
        return self._engine.latest(own_incarnation_key(*incarnation)) is not None

    def learn(self, incarnation: Incarnation) -> None:
        """Store an incarnation of this node, in one batch with the doubts that it causes."""
        self._engine.put(own_incarnation_key(*incarnation), b"")

    def _remembered(self, peer: NodeId) -> list[Incarnation]:
        """Return the incarnation of a peer that was met last, then the newest heard of since."""
        row = self._engine.latest(incarnation_key(peer))
        return decode_incarnations(row) if row is not None else []

    def _remember(self, peer: NodeId, incarnations: Sequence[Incarnation]) -> None:
        self._engine.put(
            incarnation_key(peer), b"".join(_ROW.pack(*incarnation) for incarnation in incarnations)
        )


def decode_incarnations(row: bytes) -> list[Incarnation]:
    incarnations = [Incarnation(*fields) for fields in _ROW.iter_unpack(row)]
    if not incarnations:
        raise CorruptBlock("a peer is remembered without an incarnation")
    return incarnations


#: The largest declared state that is accepted. Operators will never need so many.
REVISION_MAX: Final = (1 << 32) - 1
_DECLARED_ROW: Final = Row(">Q")


def is_gone(declared: int) -> bool:
    return declared % 2 == 1


class RegionStates:
    def __init__(self, engine: Engine, own: str, others: Sequence[str]) -> None:
        self._engine = engine
        self._others = tuple(others)
        self.own = own
        #: By region; those of which no operator has spoken are missing.
        self.declared: dict[str, int] = {}
        #: How often ``take`` raised any of them since this process began.
        self.changes = 0

    def declared_of(self, region: str) -> int:
        return self.declared.get(region, 0)

    def is_gone(self, region: str) -> bool:
        return is_gone(self.declared_of(region))

    @property
    def is_own_gone(self) -> bool:
        return self.is_gone(self.own)

    @property
    def others(self) -> list[str]:
        return [region for region in self._others if not self.is_gone(region)]

    @property
    def gone(self) -> list[str]:
        return [region for region in (self.own, *self._others) if self.is_gone(region)]

    def take(self, declared: Mapping[str, int]) -> list[str]:
        """Take over later states. Returns the regions whose state changed."""
        risen = [region for region, state in declared.items() if state > self.declared_of(region)]
        for region in risen:
            self.declared[region] = declared[region]
            self._engine.put(region_state_key(region), _DECLARED_ROW.pack(declared[region]))
        self.changes += bool(risen)
        return risen

    def restore(self) -> None:
        for key, value in scan_prefix(self._engine, REGION_STATE_PREFIX):
            (self.declared[name_of(key)],) = _DECLARED_ROW.unpack(value)


class ClusterFormat:
    """The cluster's format number, as far as this node knows it (``kvnode.topology.formats``)."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.number = stored_format(engine)
        #: Whether records of version 2 may be written, and TAKE may be sent.
        self.allows_v2 = self.number >= RECORD_V2_FORMAT

    def require_v2(self, feature: str) -> None:
        """Raise UpgradeNotFinalized unless the cluster may use a feature, such as "erasure"."""
        if not self.allows_v2:
            raise UpgradeNotFinalized(
                f"{feature} needs cluster format {RECORD_V2_FORMAT}, and this cluster has format "
                f"{self.number}: upgrade every node, then run `stele upgrade finalize`"
            )

    def admit(self, encoded: bytes) -> None:
        """Raise UpgradeNotFinalized if this database must not hold a verified record (rule 8)."""
        if not self.allows_v2 and version_of(encoded) > 1:
            self.require_v2("an erased, binary or large document, or one with attributes,")

    def raise_to(self, number: int) -> bool:
        """Put a higher number in the current batch. Returns whether it is higher."""
        if number <= self.number:
            return False
        store_format(self._engine, number)
        self.number, self.allows_v2 = number, number >= RECORD_V2_FORMAT
        return True


def restore_layouts(engine: Engine, rings: Rings) -> None:
    """Put stored layouts that are newer into ``rings``, before anything is derived from these."""
    for _, encoded in scan_prefix(engine, LAYOUT_PREFIX):
        try:
            if layout := rings.newer(encoded):
                rings.adopt(layout)
        except ValueError as error:
            raise CorruptBlock(f"a layout is damaged: {error}") from error
