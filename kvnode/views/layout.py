"""The admin API's view of a layout change: its progress, the staged changes, and the plan.

A layout assigns a region's partitions to its nodes (``kvnode.topology.layout``). An operator
changes it by staging additions, removals and weights, and then committing them, which starts
rebalancing.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from kvnode.topology.ids import NodeId
from kvnode.topology.layout import Layout, RebalancePhase
from kvnode.topology.ring import Owners
from kvnode.topology.settings import COPIES_MAX, NodeSettings
from kvnode.views.formatting import format_list

PHASE_DESCRIPTIONS: Final[Mapping[RebalancePhase, str]] = {
    RebalancePhase.STABLE: "stable",
    RebalancePhase.FILL: "copying data to the new replicas",
    RebalancePhase.LEVEL: "comparing the new replicas with the old ones",
    RebalancePhase.SWITCH: "switching reads to the new replicas",
    RebalancePhase.RETIRE: "old replicas are handing over and deleting their data",
}


class MemberPartitionCounts(msgspec.Struct, frozen=True):
    """How many partitions one node stores now, and after the layout change."""

    id: str
    zone: str
    weight: float
    partitions_now: int = msgspec.field(name="now")
    partitions_after_change: int = msgspec.field(name="at_end")
    joining: bool = False
    leaving: bool = False
    #: The numbers of partitions that the node would gain and lose in a planned change.
    partitions_gained: int = msgspec.field(default=0, name="gained")
    partitions_lost: int = msgspec.field(default=0, name="lost")


class RegionLayout(msgspec.Struct, frozen=True):
    """A region's members and the phase of its layout change."""

    region: str
    #: The version number of the layout.
    epoch: int
    phase: str
    phase_description: str = msgspec.field(name="in_words")
    #: Replicas that are yet to be moved.
    moves_left: int
    members: list[MemberPartitionCounts]
    #: The replication factor in effect, and at the end of the change.
    copies: int = 0
    target_copies: int = 0

    @property
    def is_stable(self) -> bool:
        """Whether no layout change is in progress."""
        return self.phase == RebalancePhase.STABLE.name.lower()

    @property
    def ids(self) -> list[str]:
        return [member.id for member in self.members]


class StagedChanges(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Node additions, removals and weight changes that an operator has not yet committed.

    This is also the body of ``POST /admin/layout/stage``.
    """

    add: tuple[NodeSettings, ...] = ()
    remove: tuple[NodeId, ...] = ()
    weights: dict[NodeId, float] = {}
    #: Raises the replication factor in the same change, as far as there are nodes for it.
    copies_up_to: Annotated[int, msgspec.Meta(ge=1, le=COPIES_MAX)] | msgspec.UnsetType = (
        msgspec.UNSET
    )

    def __bool__(self) -> bool:
        return bool(self.add or self.remove or self.weights)

    def merge(self, more: StagedChanges) -> StagedChanges:
        """Return these staged changes combined with the newer changes in ``more``.

        For a node that appears in both, the newer change applies. Removing a node whose addition
        is still staged just cancels that addition.
        """
        added = {node.node_id: node for node in (*self.add, *more.add)}
        removed = dict.fromkeys((*self.remove, *more.remove))
        for node in more.add:
            removed.pop(node.node_id, None)
        for name in more.remove:
            if added.pop(name, None) is not None:
                removed.pop(name, None)
        weights = {
            name: weight
            for name, weight in {**self.weights, **more.weights}.items()
            if name not in removed
        }
        copies = (more.copies_up_to or self.copies_up_to) if added else msgspec.UNSET
        return StagedChanges(tuple(added.values()), tuple(removed), weights, copies)


class LayoutView(msgspec.Struct):
    """Response to ``GET /admin/layout``: each region's members, and the rebalancing progress."""

    node: str
    region: str
    #: The only node that can start a layout change in this region.
    change_initiator_node: str = msgspec.field(name="begins_at")
    #: Why this node is not an active member: it is joining or leaving. Empty if it is active.
    not_active_member_reason: str = msgspec.field(name="outside")
    regions: dict[str, RegionLayout]
    #: The number of replicas that this region's layout change moves in total.
    moves_total: int
    #: How long the current phase of the layout change has lasted.
    phase_elapsed_s: float = msgspec.field(name="phase_s")
    #: The number of partitions that this node has finished in the current phase.
    done: int
    #: The number of partitions that this node must process in the current phase.
    total: int
    #: By node id, why a member has not finished the phase.
    wait_reason_by_node: dict[str, str] = msgspec.field(name="waits_for")
    #: Descriptions of the data that this node has yet to hand over.
    data_left_to_hand_over: list[str] = msgspec.field(name="held_back")
    #: Nodes of other regions that may not know this region's layout yet.
    nodes_with_outdated_layout: list[str] = msgspec.field(name="unaware")
    #: Seconds since this node last saw progress (0 = the change is progressing).
    since_last_progress_s: float = msgspec.field(name="still_s")
    staged: StagedChanges = StagedChanges()

    @property
    def own_region_layout(self) -> RegionLayout:
        return self.regions[self.region]


class LayoutPlanView(msgspec.Struct, frozen=True):
    """Response to ``POST /admin/layout/plan``: the effects of committing the staged changes."""

    region: str
    #: The epoch of the layout that would be changed. The commit must specify it.
    epoch: int
    #: The number of partition replicas that would move to another node.
    replica_move_count: int = msgspec.field(name="moves")
    #: The number of steps that the change needs. A step moves at most one replica of each
    #: partition.
    step_count: int = msgspec.field(name="steps")
    partitions: int
    nodes: list[MemberPartitionCounts]


class LayoutCommitRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /admin/layout/commit``."""

    epoch: int


class CopiesRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /admin/layout/copies``."""

    copies: Annotated[int, msgspec.Meta(ge=1, le=COPIES_MAX)]


def to_region_layout(layout: Layout) -> RegionLayout:
    """Convert a layout into its admin API representation."""
    return RegionLayout(
        region=layout.region,
        epoch=layout.epoch,
        phase=layout.phase.name.lower(),
        phase_description=describe_phase(layout),
        moves_left=0 if layout.is_stable else layout.replica_moves_left(),
        members=_member_partition_counts(
            layout, layout.new if layout.is_stable else layout.ring().owners
        ),
        copies=layout.copies_in_effect,
        target_copies=layout.copies,
    )


def describe_phase(layout: Layout) -> str:
    """Describe the phase of a layout change to an operator."""
    copies = len(layout.new[0])
    if copies == len(layout.old[0]):
        return PHASE_DESCRIPTIONS[layout.phase]
    is_last = layout.phase is RebalancePhase.RETIRE
    work = "finishing" if is_last else PHASE_DESCRIPTIONS[layout.phase]
    return f"adding copy {copies} of {layout.copies}: {work}"


def plan_layout_change(before: Layout, first: Layout) -> LayoutPlanView:
    """Compute how many replicas a layout change would move, in total and for each node.

    Args:
        before: The current layout.
        first: The layout with which the change would start. Its ``target`` attribute is the
            assignment of partitions to nodes after the whole change.
    """
    gained: Counter[NodeId] = Counter()
    lost: Counter[NodeId] = Counter()
    moves_by_partition = [0]
    for current, target in zip(before.new, first.target, strict=True):
        gaining = [node for node in target if node not in current]
        gained.update(gaining)
        lost.update(node for node in current if node not in target)
        moves_by_partition.append(len(gaining))
    return LayoutPlanView(
        region=before.region,
        epoch=before.epoch,
        replica_move_count=sum(moves_by_partition),
        step_count=max(moves_by_partition),
        partitions=before.partitions,
        nodes=[
            replace(
                share,
                partitions_gained=gained[NodeId(share.id)],
                partitions_lost=lost[NodeId(share.id)],
            )
            for share in _member_partition_counts(first, before.new)
        ],
    )


def uneven_load_note(view: LayoutPlanView) -> str:
    """Return a note if the planned new nodes would reduce the load only in their own zones.

    This happens if the number of zones equals the replication factor. Each zone then has one copy
    of every document, so a new node takes over data only from the nodes of its own zone. Returns ""
    in all other cases, and if every zone gets a new node.
    """
    staying = [member for member in view.nodes if not member.leaving]
    joining = [member for member in staying if member.joining]
    zones = dict.fromkeys(member.zone for member in staying)
    copies = sum(member.partitions_after_change for member in staying) / view.partitions
    joined_zones = {member.zone for member in joining}
    others = [member for member in staying if member.zone not in joined_zones]
    if not joining or not others or len(zones) != copies:
        return ""
    relieved = [
        member.id for member in staying if member.zone in joined_zones and not member.joining
    ]
    joining_ids = format_list([member.id for member in joining])
    relieves = "relieves" if len(joining) == 1 else "relieve"
    beneficiaries = (
        f"only {format_list(relieved)}, in the same zone" if relieved else "no other node"
    )
    missing = format_list([zone for zone in zones if zone not in joined_zones])
    return (
        f"{joining_ids} {relieves} {beneficiaries}: there are as many zones as copies, so each "
        "zone holds a copy of every document. To relieve "
        f"{format_list([member.id for member in others])} too, add a node in {missing} or in "
        "a new zone"
    )


def max_copies_per_zone(zone_count: int, copies: int) -> int:
    """Return the most replicas of one document that share a zone, if they are spread evenly."""
    return -(-copies // zone_count)


def reduced_zone_redundancy_warning(members: Sequence[MemberPartitionCounts], copies: int) -> str:
    """Return a warning if removing nodes would put more copies of a document in the same zone.

    Otherwise the result is empty.
    """
    before = dict.fromkeys(member.zone for member in members if not member.joining)
    after = dict.fromkeys(member.zone for member in members if not member.leaving)
    if not after:
        return ""
    shared = max_copies_per_zone(len(after), copies)
    if shared <= max_copies_per_zone(len(before), copies):
        return ""
    emptied = [zone for zone in before if zone not in after]
    return (
        f"warning: zone{'s' * (len(emptied) > 1)} {format_list(emptied)} will have no nodes, so "
        f"{shared} of the {copies} copies of each document will share a zone and can fail "
        f"together. Add a node in zone {emptied[0]} to separate them again."
    )


def count_moved_replicas(views: Sequence[LayoutView]) -> int:
    """Count the partition replicas that the current layout change has moved so far."""
    newest = max(views, key=lambda view: view.own_region_layout.epoch)
    done = max(view.moves_total for view in views) - newest.own_region_layout.moves_left
    current = [
        view for view in views if view.own_region_layout.epoch == newest.own_region_layout.epoch
    ]
    if newest.own_region_layout.phase == "fill":
        return done + sum(view.done for view in current)
    return (
        done + sum(view.total for view in current)
        if newest.own_region_layout.phase == "level"
        else done
    )


def describe_layout_change_phase(view: LayoutView) -> str:
    """Describe the phase of a layout change, and the nodes for which it waits."""
    reasons = view.wait_reason_by_node
    waits = "; ".join(
        f"{why}: {format_list([name for name, reason in reasons.items() if reason == why])}"
        for why in dict.fromkeys(reasons.values())
    )
    return view.own_region_layout.phase_description + (f" ({waits})" if waits else "")


def _member_partition_counts(layout: Layout, owners: Owners) -> list[MemberPartitionCounts]:
    now, at_end = (
        Counter(chain.from_iterable(assignment)) for assignment in (owners, layout.target)
    )
    return [
        MemberPartitionCounts(
            *(member.id, member.zone, member.weight, now[member.node_id], at_end[member.node_id]),
            joining=member.node_id in layout.joining,
            leaving=member.node_id in layout.leaving,
        )
        for member in layout.members
    ]
