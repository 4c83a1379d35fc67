"""Defines how partitions move between a region's nodes while the cluster keeps serving.

A region's *layout* lists its members, the *owners* (replicas) of each partition, and the progress
of any rebalancing. Its version number is the *epoch*. When all members have finished a phase, any
node can compute the next layout, and all get the same result. Rebalancing therefore needs no
leader, and resumes after an interruption. Below, N is the replication factor and W the write
quorum.

Rules
-----
1. Each step of a change replaces or adds at most one owner of each partition, so a larger change
   takes several steps.
2. Each step has four phases, each with its own epoch. "Old" and "new" are the owners before and
   after the step:

       phase    work                                     writes go to   acks needed   reads go to
       FILL     the new owner copies the partition       old and new    W of old      old
       LEVEL    the new owner syncs with each old one    old and new    W + 1         old
       SWITCH   reads move to the new owners             old and new    W + 1         new
       RETIRE   the departing owner hands over its       new            W of new      new
                data, and then drops it

   During a move, a partition has N + 1 replicas. A write that waits for W + 1 of them therefore
   reaches at least W old and W new owners.
3. A phase ends when every member has done its work and has *settled*. A member has settled once its
   requests from earlier phases have finished. So concurrent requests are at most one phase apart,
   and the quorums of adjacent phases overlap (``tests/unit/kvnode/topology/test_layout.py``). The
   work of LEVEL and RETIRE starts only after all members have settled, so that it includes every
   acknowledged write.
4. Every member must take part, including those that are leaving. So a change waits for a member
   that is down, and a member whose disk is lost must be replaced first.
5. Of two layouts, the one with the higher epoch is newer, and the digest breaks a tie. Only the
   first node in the member list may start a change, so two operators cannot start changes at once.
6. No tombstones are purged during a change (``kvnode.services.removal.purge``), so old and new
   owners have purged the same tombstones.
7. A step that raises N adds an owner to every partition, and removes none. The levels "quorum" and
   "all" refer to the old N in FILL and LEVEL, and to the new N from SWITCH on. A majority of the
   new owners overlaps every majority of the old ones. So in SWITCH, only a W below a majority needs
   the extra acknowledgement.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 4.1 (one server at a time,
so that majorities overlap); McKenney and Slingwine, "Read-Copy Update", PDCS 1998 (waiting until
all have passed a quiescent state); Cassandra's pending ranges (W + pending acknowledgements).
"""

import hashlib
from collections.abc import Container, Mapping, Sequence
from enum import IntEnum
from functools import cached_property
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from kvnode.topology.claim import assign_owners
from kvnode.topology.ids import NodeId, PartitionId
from kvnode.topology.ring import MovingPartitionOwners, Owners, Ring
from kvnode.topology.settings import COPIES_MAX, NODES_MAX, NodeSettings, Placement

ADDED_REGION_EPOCH: Final = 2
_DIGEST_BYTES: Final = 8
_OWNER_FIELD_NAMES: Final = ("old", "new", "target")
_MemberIndex = Annotated[int, Meta(ge=0)]


class RebalancePhase(IntEnum):
    """The phases of one rebalancing step.

    The numbers are used on the wire and on disk. The names appear in the admin API's JSON.
    """

    #: No rebalancing is in progress.
    STABLE = 0
    #: The new owner copies the partition.
    FILL = 1
    #: The new owner runs anti-entropy repair with each old owner.
    LEVEL = 2
    #: Reads move to the new owners.
    SWITCH = 3
    #: The departing owner hands over its data, and then drops it.
    RETIRE = 4


class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True, dict=True):
    """A region's members, and the owners of each partition.

    Raises:
        ValueError: The fields are inconsistent. Decoding reports this as
            ``msgspec.ValidationError``.
    """

    region: str
    #: Increases with each phase. A new cluster's layout has epoch 1.
    epoch: Annotated[int, Meta(ge=1, lt=1 << 62)]
    phase: RebalancePhase
    #: The replication factor at the end of the whole change. See also ``copies_in_effect``.
    copies: Annotated[int, Meta(ge=1)]
    members: Annotated[tuple[NodeSettings, ...], Meta(min_length=1, max_length=NODES_MAX)]
    #: The owners of each partition before the current rebalancing step.
    old: Owners
    #: The owners after the current rebalancing step. Equal to ``old`` when the phase is STABLE.
    new: Owners
    #: The owners at the end of the whole change, which may take further steps.
    target: Owners
    #: The nodes that the current layout change adds to the region.
    joining: tuple[NodeId, ...] = ()
    #: The nodes that the current layout change removes from the region.
    leaving: tuple[NodeId, ...] = ()

    def __post_init__(self) -> None:
        ids = frozenset(self.ids)
        if len(ids) != len(self.members):
            raise ValueError(f"the layout of region {self.region} lists a member twice")
        if not len(self.old) == len(self.new) == len(self.target):
            raise ValueError(
                "the layout is inconsistent: its fields 'old', 'new' and 'target' list owners for "
                "different numbers of partitions"
            )
        for owners in (self.old, self.new, self.target):
            for partition, replicas in enumerate(owners):
                if not ids.issuperset(replicas):
                    raise ValueError(
                        f"partition {partition} is assigned to a node that is not a member"
                    )
        if self.phase is RebalancePhase.STABLE and self.old != self.new:
            raise ValueError(
                "the layout is marked as stable (not rebalancing), but its old and new partition "
                "owners differ"
            )

    @property
    def is_last_rebalance_step(self) -> bool:
        """Whether the rebalancing is complete after the current step.

        This compares each partition's owners after the current step (``new``) with its owners at
        the end of the whole rebalancing (``target``). The order of the owners is ignored.
        """
        pairs = zip(self.new, self.target, strict=True)
        return all(frozenset(replicas) == frozenset(target) for replicas, target in pairs)

    @cached_property
    def ids(self) -> tuple[NodeId, ...]:
        """Ids of the members, in the order in which they joined."""
        return tuple(member.node_id for member in self.members)

    @property
    def zones(self) -> dict[NodeId, str]:
        return {member.node_id: member.zone for member in self.members}

    @property
    def partitions(self) -> int:
        return len(self.new)

    @property
    def is_stable(self) -> bool:
        return self.phase is RebalancePhase.STABLE

    @property
    def _readers(self) -> Owners:
        """The owners that serve reads in this phase."""
        return self.old if self.phase in (RebalancePhase.FILL, RebalancePhase.LEVEL) else self.new

    @property
    def copies_in_effect(self) -> int:
        """The replication factor on which this phase's quorums are based (module rule 7)."""
        return self.copies - (len(self.target[0]) - len(self._readers[0]))

    def sort_key(self) -> tuple[int, bytes]:
        """Return a sort key that orders layouts from old to new: the epoch, then the digest."""
        return self.epoch, self.digest()

    def digest(self) -> bytes:
        """Return an 8-byte hash of the epoch, phase, members and owners.

        It excludes the members' addresses, which each node takes from its own cluster file.
        """
        header = (self.region, self.epoch, self.phase, self.copies, self.ids, self.joining)
        owners = (self.leaving, self.old, self.new, self.target)
        encoded = msgspec.msgpack.encode((header, owners))
        return hashlib.blake2b(encoded, digest_size=_DIGEST_BYTES).digest()

    @cached_property
    def encoded(self) -> bytes:
        """The layout, serialized for the network and the disk.

        Owners are encoded as indices into ``members``, so that even the largest valid layout fits
        into one RPC frame.
        """
        indices = {node: index for index, node in enumerate(self.ids)}

        def as_indices(owners: Owners) -> list[list[int]]:
            return [[indices[node] for node in replicas] for replicas in owners]

        plain = msgspec.to_builtins(self)
        plain |= {name: as_indices(getattr(self, name)) for name in _OWNER_FIELD_NAMES}
        return msgspec.msgpack.encode(plain)

    def partitions_gained_by(self, node: NodeId) -> tuple[PartitionId, ...]:
        return _partitions_owned_only_in(self.new, self.old, node)

    def partitions_lost_by(self, node: NodeId) -> tuple[PartitionId, ...]:
        return _partitions_owned_only_in(self.old, self.new, node)

    def replica_moves_left(self) -> int:
        """Return the number of replicas still to be moved, including those of this step."""
        pairs = zip(self._readers, self.target, strict=True)
        return sum(len(frozenset(target) - frozenset(replicas)) for replicas, target in pairs)

    def ring(self) -> Ring:
        """Build the ring that routes requests in this phase."""
        if self.phase in (RebalancePhase.STABLE, RebalancePhase.RETIRE):
            return Ring(self.epoch, self.partitions, self.copies_in_effect, self.new)
        filling, switched = self.phase is RebalancePhase.FILL, self.phase is RebalancePhase.SWITCH
        holders: list[tuple[NodeId, ...]] = []
        moves: dict[int, MovingPartitionOwners] = {}
        for partition, (old, new) in enumerate(zip(self.old, self.new, strict=True)):
            gained = tuple(node for node in new if node not in old)
            if not gained:
                holders.append(new if switched else old)
                continue
            readers = new if switched else old
            holders.append((*readers, *(n for n in (*old, *new) if n not in readers)))
            moves[partition] = MovingPartitionOwners(readers, gained if filling else ())
        return Ring(self.epoch, self.partitions, self.copies_in_effect, tuple(holders), moves)


def _partitions_owned_only_in(here: Owners, there: Owners, node: NodeId) -> tuple[PartitionId, ...]:
    """Return the partitions that ``node`` owns in ``here`` but not in ``there``."""
    return tuple(
        PartitionId(partition)
        for partition, (replicas, others) in enumerate(zip(here, there, strict=True))
        if node in replicas and node not in others
    )


def decode_layout(encoded: bytes) -> Layout:
    """Decode the result of ``Layout.encoded``. Raises ValueError if it is malformed."""
    plain = msgspec.msgpack.decode(encoded, type=dict[str, Any])
    ids = [member.id for member in msgspec.convert(plain.get("members"), list[NodeSettings])]
    for name in _OWNER_FIELD_NAMES:
        owners = msgspec.convert(plain.get(name), list[list[_MemberIndex]])
        if any(index >= len(ids) for replicas in owners for index in replicas):
            raise ValueError("the layout assigns a partition to a node that is not a member")
        plain[name] = [[ids[index] for index in replicas] for replicas in owners]
    layout = msgspec.convert(plain, Layout)
    _check_owners(layout)
    return layout


def _check_owners(layout: Layout) -> None:
    """Raise ValueError if a layout's owner lists are invalid.

    With invalid lists, the quorums of consecutive phases might not overlap.
    """
    rows = zip(layout.old, layout.new, layout.target, strict=True)
    for partition, (old, new, target) in enumerate(rows):
        for replicas in (old, new, target):
            if not 1 <= len(replicas) <= layout.copies:
                raise ValueError(
                    f"partition {partition} has {len(replicas)} owners, "
                    f"expected 1 to {layout.copies}"
                )
            if len(frozenset(replicas)) != len(replicas):
                raise ValueError(
                    f"partition {partition} lists the same node twice as an owner: {replicas}"
                )
        if len(frozenset(new).difference(old)) > 1:
            raise ValueError(
                f"partition {partition} gains more than one owner in one rebalancing step"
            )
        if not len(old) <= len(new) <= len(target):
            raise ValueError(f"partition {partition} would lose an owner without a replacement")
    for owners in (layout.old, layout.new, layout.target):
        if len(set(map(len, owners))) != 1:
            raise ValueError("all partitions must have the same number of owners")


def build_initial_layout(
    region: str,
    members: Sequence[NodeSettings],
    partitions: int,
    copies: int,
    placement: Placement = "scattered",
) -> Layout:
    """Return the layout of a new region."""
    owners = assign_owners(members, partitions, copies, initial_placement=placement)
    return Layout(region, 1, RebalancePhase.STABLE, copies, tuple(members), owners, owners, owners)


def build_added_layout(
    members: Sequence[NodeSettings], partitions: int, copies: int, placement: Placement
) -> Layout:
    """Return the first layout of a region that is added to a running cluster.

    Its epoch is 2, so that it replaces its own nodes' placeholder (``kvnode.topology.rings``).
    """
    initial = build_initial_layout(members[0].region, members, partitions, copies, placement)
    return msgspec.structs.replace(initial, epoch=ADDED_REGION_EPOCH)


def start_layout_change(
    layout: Layout,
    *,
    add: Sequence[NodeSettings] = (),
    remove: Sequence[NodeId] = (),
    weights: Mapping[NodeId, float] | None = None,
) -> Layout:
    """Start adding, removing or reweighting nodes, and return the layout of the first phase.

    Raises:
        ValueError: The change is impossible. The message is meant for an operator.
    """
    if not layout.is_stable:
        raise ValueError(f"region {layout.region} is already rebalancing; wait for that to finish")
    wanted = dict(weights or {})
    for node in (*remove, *wanted):
        if node not in layout.ids:
            raise ValueError(f"{node} is not a member of region {layout.region}")
    members = [
        msgspec.structs.replace(member, weight=wanted.get(member.node_id, member.weight))
        for member in layout.members
    ]
    for newcomer in add:
        if newcomer.node_id in layout.ids:
            raise ValueError(f"{newcomer.id} is a member of region {layout.region} already")
        if newcomer.region != layout.region:
            raise ValueError(f"{newcomer.id} is in region {newcomer.region}, not {layout.region}")
        members.append(newcomer)
    if len(members) > NODES_MAX:
        raise ValueError(
            f"a region may have at most {NODES_MAX} nodes, counting those that are being removed"
        )
    staying = [member for member in members if member.node_id not in remove]
    if len(staying) < layout.copies:
        raise ValueError(
            f"region {layout.region} needs a node for each copy of a document, but has "
            f"replication.copies = {layout.copies} and would be left with {len(staying)}"
        )
    target = assign_owners(staying, layout.partitions, layout.copies, layout.new)
    started = msgspec.structs.replace(
        layout,
        members=tuple(members),
        target=target,
        joining=tuple(node.node_id for node in add),
        leaving=tuple(dict.fromkeys(remove)),
    )
    first = _layout_of_next_rebalance_step(started)
    # A leaving node that owns nothing may still have hints and an outbox to hand over.
    if first.is_stable and started.leaving:
        return msgspec.structs.replace(
            started, epoch=started.epoch + 1, phase=RebalancePhase.RETIRE
        )
    return first


def start_raising_copies(layout: Layout, copies: int) -> Layout:
    """Start raising the replication factor, and return the layout of the first phase.

    Raises:
        ValueError: The change is impossible. The message is meant for an operator.
    """
    if problem := find_copies_problem(layout.region, layout.copies, len(layout.members), copies):
        raise ValueError(problem)
    return start_layout_change(msgspec.structs.replace(layout, copies=copies))


def find_copies_problem(region: str, current: int, member_count: int, wanted: int) -> str:
    """Return why a region cannot get the replication factor ``wanted``, or "" if it can."""
    if wanted < current:
        return (
            f"the replication factor cannot be lowered from {current} to {wanted}; to keep fewer "
            "copies, restore a backup into a new cluster (see docs/reference/backup.md)"
        )
    if wanted > COPIES_MAX:
        return f"the replication factor can be at most {COPIES_MAX}, got {wanted}"
    if wanted > member_count:
        return (
            f"{wanted} copies need {wanted} nodes in each region, but region {region} has "
            f"{member_count}; add nodes first (see docs/operate.md)"
        )
    return ""


def next_phase_layout(layout: Layout, done: Container[NodeId]) -> Layout | None:
    """Return the layout of the next rebalancing phase, if all members have finished this one.

    ``done`` contains the members that have finished. Returns None if a member is missing from it,
    or if no rebalancing is in progress.
    """
    if layout.is_stable or not all(node in done for node in layout.ids):
        return None
    if layout.phase is RebalancePhase.RETIRE:
        return _layout_of_next_rebalance_step(layout)
    return msgspec.structs.replace(
        layout, epoch=layout.epoch + 1, phase=RebalancePhase(layout.phase + 1)
    )


def _layout_of_next_rebalance_step(layout: Layout) -> Layout:
    """Return the layout that starts the next rebalancing step, or a stable one after the last."""
    if layout.is_last_rebalance_step:
        staying = tuple(member for member in layout.members if member.node_id not in layout.leaving)
        return msgspec.structs.replace(
            layout,
            epoch=layout.epoch + 1,
            phase=RebalancePhase.STABLE,
            members=staying,
            old=layout.target,
            new=layout.target,
            joining=(),
            leaving=(),
        )
    new = tuple(map(_change_one_owner_toward_target, layout.new, layout.target, strict=True))
    return msgspec.structs.replace(
        layout, epoch=layout.epoch + 1, phase=RebalancePhase.FILL, old=layout.new, new=new
    )


def _change_one_owner_toward_target(
    replicas: tuple[NodeId, ...], target: tuple[NodeId, ...]
) -> tuple[NodeId, ...]:
    """Move a partition's replica list one step towards ``target``, by adding or replacing a node.

    If both lists already have the same nodes, ``target`` is returned.
    """
    gained = next((node for node in target if node not in replicas), None)
    if gained is None:
        return target
    if len(replicas) < len(target):
        return (*replicas, gained)
    lost = next(node for node in replicas if node not in target)
    return tuple(gained if node == lost else node for node in replicas)
