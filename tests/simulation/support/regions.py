"""Settings for two regions, and the state of the replication between them."""

from kvnode.storage.keys import OUTBOX_PREFIX
from kvnode.topology.settings import AntiEntropySettings, LifecycleSettings, RegionSettings
from tests.simulation.cluster import settings_of

A = ("a1", "a2", "a3")
B = ("b1", "b2", "b3")
#: Only the outbox delivers writes to another region.
SHIPPED = RegionSettings(ship_interval_s=0.1)
TWO = settings_of(regions="ab", between=SHIPPED)
#: Anti-entropy within a region is frequent, for a power cut destroys hints.
LEVELLED = settings_of(
    regions="ab", between=SHIPPED, antientropy=AntiEntropySettings(interval_s=1.0)
)
#: Retention times of seconds instead of months.
SHORT = LifecycleSettings(tombstone_retention_s=3.0, purge_bucket_s=0.5, sweep_interval_s=0.3)
#: Settings with frequent cross-region repairs.
COMPARED = settings_of(
    regions="ab",
    between=RegionSettings(ship_interval_s=0.1, compare_interval_s=1.0),
    antientropy=AntiEntropySettings(interval_s=1.0),
    lifecycle=SHORT,
)
TWO_REGIONS = settings_of(regions="ab")


def logged(cluster):
    """The number of entries in all outboxes."""
    disks = [machine.disk for machine in cluster.nodes.values()]
    return sum(key.startswith(OUTBOX_PREFIX) for disk in disks for key in disk.values)


def vetoes(cluster):
    """Vetoes against purges that region a proposes: the node and the reason."""
    purges = [cluster.nodes[name].serving.background.purge for name in A]
    return [(veto.node, veto.reason) for purge in purges for veto in purge.vetoes.values()]
