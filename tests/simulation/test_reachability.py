"""The checker knows whether a delete was cut off from its replicas."""

from contextlib import suppress

from kvnode.errors import StoreError
from tests.simulation.cluster import DOCS, settings_of
from tests.simulation.reachability import is_cut_off
from tests.simulation.run import simulated


@simulated(settings_of(partitions=1))
async def test_machine_is_cut_off_only_while_it_reaches_no_majority(cluster):
    def cut_off():
        return [via for via in cluster.machines if is_cut_off(cluster, via, bytes(16))]

    assert cut_off() == []
    cluster.cut_off("a1")
    assert cut_off() == ["a1"]
    for via in ("a1", "a2"):
        with suppress(StoreError):
            await cluster.delete(via, bytes(16))
    assert cluster.watch.started_cut_off == {cluster.history[0]}
    cluster.kill("a2")
    assert cut_off() == ["a1", "a2", "a3", DOCS]
