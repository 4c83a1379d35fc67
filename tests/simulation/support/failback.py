"""Waits until a region that was cut off has caught up."""

from tests.simulation.cluster import settings_of
from tests.simulation.convergence import unready_reasons
from tests.simulation.support.regions import A, B
from tests.support.levels import quorums_at_level_one

TWO = settings_of(regions="ab")
QUORUMS = quorums_at_level_one(TWO)


def unready(cluster, names):
    nodes = [cluster.nodes[name] for name in names]
    reasons = {
        node.name: ["starts"] if node.documents is None else unready_reasons(node.serving)
        for node in nodes
    }
    return {name: found for name, found in reasons.items() if found}


def consulting(cluster, names):
    return [name for name in names if cluster.nodes[name].serving.replica.states.regions_ahead]


async def settled(cluster, names=(*A, *B), within_s=12.0):
    """Wait until nodes are ready, and confirm no request with another region."""
    await cluster.until_none(
        lambda: unready(cluster, names) or consulting(cluster, names), within_s
    )
