"""The finding about overdue anti-entropy repair, around a layout change."""

import asyncio

import msgspec

from kvnode.admin.health import findings_by_check
from kvnode.topology.settings import AntiEntropySettings
from tests.simulation.cluster import settings_of
from tests.simulation.run import simulated
from tests.simulation.support.rebalancing import commit, layout_changes, spare, stage

INTERVAL_S = 20.0


@simulated(
    settings_of(spares=1, partitions=4, antientropy=AntiEntropySettings(interval_s=INTERVAL_S))
)
async def test_repair_with_a_new_node_is_not_overdue_however_long_its_peers_have_run(cluster):
    await asyncio.sleep(3.5 * INTERVAL_S)
    stage(cluster, add=[msgspec.to_builtins(spare(cluster))])
    commit(cluster, layout_changes(cluster).preview_staged_change().epoch)
    for _ in range(int(4 * INTERVAL_S)):
        await asyncio.sleep(1.0)
        for machine in cluster.nodes.values():
            assert findings_by_check(machine.serving)["comparisons"] == []
    assert cluster.nodes["a2"].serving.background.antientropy.rounds["a4"].shared_partitions
