"""Controls hinted handoff and anti-entropy repair, and gives them work to do."""

from kvnode.topology.settings import AntiEntropySettings, HintSettings
from tests.simulation.cluster import settings_of

#: There is no room for any hint.
NO_HINTS = HintSettings(target_bytes_max=0, total_bytes_max=0)
#: Neither hints nor scheduled repair bring a tombstone to an owner that missed it.
UNREPAIRED = {
    "hints": HintSettings(total_bytes_max=0),
    "antientropy": AntiEntropySettings(interval_s=3600.0),
}
OFTEN = settings_of(antientropy=AntiEntropySettings(interval_s=2.0))


def repairs(cluster):
    """Records that all nodes have sent or fetched to repair partitions."""
    totals = [machine.serving.background.antientropy.totals for machine in cluster.nodes.values()]
    return sum(one.pushed + one.pulled for one in totals)


async def create_while_down(cluster, name, count=1):
    """Create documents that the killed node ``name`` misses. a1 holds the hints."""
    await cluster.lose(name)
    created = [await cluster.create("a1", f"missed {number}", write=2) for number in range(count)]
    return [answer.document_id for answer in created]
