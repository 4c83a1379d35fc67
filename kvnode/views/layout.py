"""The admin API's view of a layout change: its progress, the staged changes, and the plan.

``kvnode.topology.layout`` explains layouts.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Final

import msgspec
from msgspec.structs import replace

from kvnode.topology.ids import NodeId
from kvnode.topology.layout import Layout, Phase
from kvnode.topology.ring import Owners
from kvnode.topology.settings import NodeSettings
from kvnode.views.formatting import listed

IN_WORDS: Final[Mapping[Phase, str]] = {
    Phase.STABLE: "stable",
    Phase.FILL: "copying data to the new replicas",
    Phase.LEVEL: "comparing the new replicas with the old ones",
    Phase.SWITCH: "switching reads to the new replicas",
    Phase.RETIRE: "old replicas are handing over and deleting their data",
}


class MemberShare(msgspec.Struct, frozen=True):
    """How many partitions one node owns, before a change of owners and after it."""

    id: str
    zone: str
    weight: float
    now: int
    at_end: int
    joining: bool = False
    leaving: bool = False
    #: Partitions that a planned change would bring it and take from it.
    gained: int = 0
    lost: int = 0


class RegionLayout(msgspec.Struct, frozen=True):
    """A region's members and the phase of its layout change."""

    region: str
    epoch: int
    phase: str
    in_words: str
    #: Replicas that are yet to be moved.
    moves_left: int
    members: list[MemberShare]

    @property
    def is_stable(self) -> bool:
        return self.phase == Phase.STABLE.name.lower()

    @property
    def ids(self) -> list[str]:
        return [member.id for member in self.members]


class Staged(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes that an operator has staged; also the body of ``POST /admin/layout/stage``."""

    add: tuple[NodeSettings, ...] = ()
    remove: tuple[NodeId, ...] = ()
    weights: dict[NodeId, float] = {}

    def __bool__(self) -> bool:
        return bool(self.add or self.remove or self.weights)

    def joined(self, more: "Staged") -> "Staged":
        """These changes together with ``more``, which wins where both name the same node.

        To remove a node that is only staged to be added cancels the addition.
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
        return Staged(tuple(added.values()), tuple(removed), weights)


class LayoutView(msgspec.Struct):
    """Response to ``GET /admin/layout``."""

    node: str
    region: str
    #: The only node at which a change of this region can begin.
    begins_at: str
    #: Why this node is not an active member: it is joining or leaving. Empty if it is active.
    outside: str
    regions: dict[str, RegionLayout]
    #: Replicas that the whole change of this region moves.
    moves_total: int
    #: How long the present phase has lasted, and how much of its part this node has done.
    phase_s: float
    done: int
    total: int
    #: Members that have not finished the phase: by node id, what is missing.
    waits_for: dict[str, str]
    #: Descriptions of the data that this node has yet to hand over.
    held_back: list[str]
    #: Nodes of other regions that may not know this region's layout yet.
    unaware: list[str]
    #: For how long this node has seen no progress; 0: there is some.
    still_s: float
    staged: Staged = Staged()

    @property
    def own(self) -> RegionLayout:
        return self.regions[self.region]


class PlanView(msgspec.Struct, frozen=True):
    """Response to ``POST /admin/layout/plan``: what a commit would do. It changes nothing."""

    region: str
    #: Epoch of the layout that would be changed. The commit must name it.
    epoch: int
    #: Replicas that would be moved, and the steps of four phases that this takes.
    moves: int
    steps: int
    partitions: int
    nodes: list[MemberShare]


class CommitRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Body of ``POST /admin/layout/commit``."""

    epoch: int


def shown(layout: Layout) -> RegionLayout:
    return RegionLayout(
        region=layout.region,
        epoch=layout.epoch,
        phase=layout.phase.name.lower(),
        in_words=IN_WORDS[layout.phase],
        moves_left=0 if layout.is_stable else layout.moves_left(),
        members=_shares(layout, layout.new if layout.is_stable else layout.ring().owners),
    )


def planned(before: Layout, first: Layout) -> PlanView:
    """What a change would do, given the present layout and the first layout of the change."""
    gained: Counter[NodeId] = Counter()
    lost: Counter[NodeId] = Counter()
    moved_of_partition = [0]
    for own, target in zip(before.new, first.target, strict=True):
        gaining = [node for node in target if node not in own]
        gained.update(gaining)
        lost.update(node for node in own if node not in target)
        moved_of_partition.append(len(gaining))
    return PlanView(
        region=before.region,
        epoch=before.epoch,
        moves=sum(moved_of_partition),
        steps=max(moved_of_partition),
        partitions=before.partitions,
        nodes=[
            replace(one, gained=gained[NodeId(one.id)], lost=lost[NodeId(one.id)])
            for one in _shares(first, before.new)
        ],
    )


def unrelieved(view: PlanView) -> str:
    """Explain why the joining nodes take no load from some others, or return "" if they do.

    With as many zones as copies, each zone has one copy of every document. Then a node shares load
    only with nodes of its own zone.
    """
    staying = [one for one in view.nodes if not one.leaving]
    joining = [one for one in staying if one.joining]
    zones = dict.fromkeys(one.zone for one in staying)
    copies = sum(one.at_end for one in staying) / view.partitions
    joined = {one.zone for one in joining}
    others = [one for one in staying if one.zone not in joined]
    if not joining or not others or len(zones) != copies:
        return ""
    relieved = [one.id for one in staying if one.zone in joined and not one.joining]
    new = listed([one.id for one in joining])
    relieves = "relieves" if len(joining) == 1 else "relieve"
    whom = f"only {listed(relieved)}, in the same zone" if relieved else "no other node"
    missing = listed([zone for zone in zones if zone not in joined])
    return (
        f"{new} {relieves} {whom}: there are as many zones as copies, so each zone holds a copy of "
        f"every document. To relieve {listed([one.id for one in others])} too, add a node in "
        f"{missing} or in a new zone"
    )


def copies_in_one_zone(zone_count: int, copies: int) -> int:
    """Return how many copies of a document must share a zone, at least."""
    return -(-copies // zone_count)


def zone_warning(members: Sequence[MemberShare], copies: int) -> str:
    """Warn if the leaving members make more copies share a zone than before. Else empty."""
    before = dict.fromkeys(member.zone for member in members if not member.joining)
    after = dict.fromkeys(member.zone for member in members if not member.leaving)
    if not after:
        return ""
    shared = copies_in_one_zone(len(after), copies)
    if shared <= copies_in_one_zone(len(before), copies):
        return ""
    emptied = [zone for zone in before if zone not in after]
    return (
        f"warning: zone{'s' * (len(emptied) > 1)} {listed(emptied)} will have no nodes, so "
        f"{shared} of the {copies} copies of each document will share a zone and can fail "
        f"together. Add a node in zone {emptied[0]} to separate them again."
    )


def moved(views: Sequence[LayoutView]) -> int:
    """Replicas that are in their new places, including those filled in the present step."""
    newest = max(views, key=lambda view: view.own.epoch)
    done = max(view.moves_total for view in views) - newest.own.moves_left
    here = [view for view in views if view.own.epoch == newest.own.epoch]
    if newest.own.phase == "fill":
        return done + sum(view.done for view in here)
    return done + sum(view.total for view in here) if newest.own.phase == "level" else done


def in_words(view: LayoutView) -> str:
    waits = "; ".join(
        f"{why}: {listed([name for name, its in view.waits_for.items() if its == why])}"
        for why in dict.fromkeys(view.waits_for.values())
    )
    return view.own.in_words + (f" ({waits})" if waits else "")


def _shares(layout: Layout, owners: Owners) -> list[MemberShare]:
    now, at_end = (Counter(chain.from_iterable(each)) for each in (owners, layout.target))
    return [
        MemberShare(
            *(one.id, one.zone, one.weight, now[one.node_id], at_end[one.node_id]),
            joining=one.node_id in layout.joining,
            leaving=one.node_id in layout.leaving,
        )
        for one in layout.members
    ]
