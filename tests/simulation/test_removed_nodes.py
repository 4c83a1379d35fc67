"""A node that has left the cluster does not degrade the health of the remaining nodes."""

import asyncio

from kvnode.admin.health import CheckSeverity, failed_check_messages, failed_handshakes, run_checks
from kvnode.rpc.rejections import ConnectionRejection
from kvnode.security.listener import UNRESOLVABLE_HOST_REASON
from kvnode.views.rejections import HandshakeRejection
from tests.simulation.cluster import settings_of
from tests.simulation.run import simulated
from tests.simulation.support.rebalancing import changed


@simulated(settings_of(nodes=4))
async def test_an_unresolvable_host_is_reported_only_while_its_node_is_a_member(cluster):
    """Regression: `stele status` stayed degraded once a removed pod's DNS name was gone."""
    node = cluster.nodes["a1"].serving
    node.layout_changes.start_node_removal("a4")
    await changed(cluster)
    cluster.kill("a3", "a4")
    await asyncio.sleep(1.0)
    node.transport._record_rejection(
        "a4", ConnectionRejection(UNRESOLVABLE_HOST_REASON, HandshakeRejection.UNKNOWN_HOST)
    )
    assert not [
        text
        for text in failed_check_messages(run_checks(node), CheckSeverity.WARNING)
        if "a4" in text
    ]
    node.transport._record_rejection(
        "a3", ConnectionRejection(UNRESOLVABLE_HOST_REASON, HandshakeRejection.UNKNOWN_HOST)
    )
    assert failed_handshakes(node) == {
        "a3": ConnectionRejection(UNRESOLVABLE_HOST_REASON, HandshakeRejection.UNKNOWN_HOST)
    }
