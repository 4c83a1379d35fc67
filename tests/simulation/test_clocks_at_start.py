"""A process that starts with its clock set back stores no document that would expire early."""

import asyncio

import pytest

from kvnode.clocks.skew import ClockProbeReply
from kvnode.coordinator.timestamps import adjust_timestamps_after_clock_jump
from kvnode.errors import Unavailable
from kvnode.model.record import Create, Record
from kvnode.store import EncodedRecords
from tests.simulation.clocks import jump
from tests.simulation.cluster import DOCS
from tests.simulation.run import simulated
from tests.support.guarded_clock import Machine


def test_new_node_rejects_ttls_until_it_knows_the_size_of_its_peers_jump():
    """The peers have just jumped too, and report no size while they still distrust themselves."""
    node = Machine()
    node.restart(wiped=True)
    now_ms, guard = node.wall_ms(), node.guard
    brief = EncodedRecords.from_pairs(
        [(bytes(16), Record(Create(b"", now_ms, now_ms + 1, bytes(32))))]
    )

    def create():
        if guard.is_wrong_or_jumped_back:
            adjust_timestamps_after_clock_jump(brief, guard, -1)

    guard.record_clock_probe_reply("a1", now_ms, ClockProbeReply(b"", now_ms, None, False))
    create()
    guard.record_clock_probe_reply("a2", now_ms, ClockProbeReply(b"", now_ms, None, True))
    with pytest.raises(Unavailable, match="has just started"):
        create()
    guard.record_clock_probe_reply("a2", now_ms, ClockProbeReply(b"", now_ms, 40_000, True))
    create()


@simulated()
async def test_coordinator_rejects_a_document_from_a_clock_far_behind(cluster):
    """The document service has compared its clock only with others that were behind too."""
    await asyncio.sleep(6)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.docs._client.clock_guard, "_update_clock_status", lambda: None)
        jump(cluster, -40, DOCS)
        with pytest.raises(Unavailable, match="would expire early"):
            await cluster.create(DOCS, "brief", ttl_s=10)
        await cluster.create(DOCS, "permanent")
        jump(cluster, 40, DOCS)
