"""``Electorate``: the replicas that vote on a take or in a key's election, and their quorums."""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from kvnode.coordinator.context import CoordinatorContext
from kvnode.errors import Unavailable
from kvnode.topology.ids import NodeId, partition_of
from kvnode.views.formatting import format_count


class RegionVoters(NamedTuple):
    """The replicas in one region that vote, and how many of their votes are needed."""

    region: str
    layout_epoch: int
    voters: tuple[NodeId, ...]
    required_votes: int

    def count_voters_among(self, nodes: Iterable[NodeId]) -> int:
        return sum(map(self.voters.__contains__, nodes))


class Electorate(NamedTuple):
    """A document's voting replicas, by region. The regions are sorted by name."""

    regions: Sequence[RegionVoters]

    @property
    def voters_with_epochs(self) -> list[tuple[NodeId, int]]:
        """Each voter, with the epoch of its region's layout."""
        return [(node, group.layout_epoch) for group in self.regions for node in group.voters]

    @property
    def required_votes(self) -> int:
        return sum(group.required_votes for group in self.regions)

    def is_majority(self, nodes: Collection[NodeId]) -> bool:
        """Return whether ``nodes`` include a majority of the replicas in each of the regions."""
        for group in self.regions:
            if group.count_voters_among(nodes) < group.required_votes:
                return False
        return True

    def build_error(
        self, kind: type[Unavailable], counted: Collection[NodeId], why: str, *notes: str
    ) -> Unavailable:
        """Build an error whose message has the counts of the regions that lack a majority."""
        shortfalls = [
            f"region {group.region} reached {count} of "
            f"{format_count(group.required_votes, 'required replica')}"
            for group in self.regions
            if (count := group.count_voters_among(counted)) < group.required_votes
        ]
        detail = "; ".join([why, *shortfalls, *notes])
        return kind(detail, acked=len(counted), required=self.required_votes)


def electorate_of(
    context: CoordinatorContext, document_id: bytes, *, is_global: bool
) -> Electorate:
    """Return a document's voters in every voting region if ``is_global``, or else in this one."""
    states = context.node_state.region_states
    others = states.other_voting_regions if is_global else ()
    return electorate_in(context, document_id, [states.own_region, *others])


def electorate_in(
    context: CoordinatorContext, document_id: bytes, regions: Iterable[str]
) -> Electorate:
    """Return a document's voters in some regions.

    While the partition is moving between nodes, one more vote is needed, as for writes.
    """
    partition = partition_of(document_id, context.rings.partitions)
    found = []
    for region in sorted(regions):
        ring = context.rings.by_region[region]
        required = (
            len(ring.replicas_serving_reads(partition)) // 2
            + 1
            + ring.extra_write_acks_during_move(partition)
        )
        found.append(
            RegionVoters(region, ring.epoch, ring.replicas_counted_in_quorum(partition), required)
        )
    return Electorate(found)
