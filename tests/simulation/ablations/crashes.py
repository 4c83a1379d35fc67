"""Ablations of the safeguards that matter only if a node crashes between two steps."""

from kvnode.services.removal.purge import TombstonePurger
from kvnode.state.cluster_state import Incarnations
from tests.simulation.ablations import ablation, instead
from tests.simulation.ablations.requests import hint_dropped_without_acknowledgement
from tests.simulation.crash_points import Point, Strike, cut, steps_of


def cut_at(operation, how, *names, stride=1):
    """Return a check that injects one kind of crash into an operation, at successive steps."""

    def check():
        for step in steps_of(operation)[::stride]:
            cut(Point(operation, Strike(how, names), step))

    return check


@ablation("I15: ", cut_at("hints of an owner", "power", "a1", stride=3))
def hint_released_when_it_was_sent(patch):
    """The target may lose power before the hint is on its disk."""
    hint_dropped_without_acknowledgement(patch)


@instead(TombstonePurger, "_run_proposals", "I22: ", cut_at("purge", "power", "a1", stride=50))
async def purged_before_promises(self, original, proposals):
    """The proposer purges before it has collected the promises of the other replicas."""
    for proposal in proposals:
        self._voter.commit(proposal)
    await self._replica.disk.wait_until_durable()
    await original(self, proposals)


@instead(
    Incarnations,
    "record_peer_start_unless_stale",
    "I22: ",
    cut_at("rebuild of an empty disk", "power", "a3", stride=11),
)
def incarnations_compared_by_number_only(self, original, peer, incarnation, known):
    """Peers compare only start counts, so a wiped disk can catch up by restarting."""
    later = [one for one in self._stored_starts(peer).latest if one.number < incarnation.number]
    return original(self, peer, incarnation, [*known, *later])
