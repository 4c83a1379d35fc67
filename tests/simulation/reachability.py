"""Decides whether a machine can read from a document's replicas at this moment.

The result errs on the side of "no": any fault that can delay a response counts.
"""

from kvnode.topology.ids import partition_of
from tests.simulation.machine import COMMIT_LATENCY_S


def can_read_majority(cluster, via, document_id):
    """Whether a machine reaches a majority of a document's replicas in its region promptly."""
    region = cluster.machines[via].region
    partition = partition_of(document_id, cluster.ring.partitions)
    readers = cluster.rings.by_region[region].replicas_serving_reads(partition)
    serving = [name for name in readers if _serves(cluster, name, partition)]
    # A document service may pass the request to any node of its region.
    coordinators = [via] if via in cluster.nodes else cluster.region(region)
    return _is_running(cluster.machines[via]) and all(
        _is_healthy(cluster.nodes[name])
        and _reaches(cluster, via, name)
        and 2 * sum(_reaches(cluster, name, replica) for replica in serving) > len(readers)
        for name in coordinators
    )


def _is_running(machine):
    return machine.process.running and machine.documents is not None


def _is_healthy(node):
    return (
        _is_running(node)
        and node.commit_latency_s == COMMIT_LATENCY_S
        and node.disk.failing is None
        and not node.serving.replica.states.regions_ahead
    )


def _serves(cluster, name, partition):
    node = cluster.nodes[name]
    if not _is_healthy(node):
        return False
    states = node.serving.replica.states
    return states.may_read_for_clients(partition) and partition not in states.probation


def _reaches(cluster, source, target):
    network = cluster.loop.network
    return source == target or (
        cluster.holds_for_up(source, target)
        and network.slow_readers.keys().isdisjoint((source, target))
        and not any(
            network.blocked(*link) or link in network.damaging or link in network.latency_s
            for link in ((source, target), (target, source))
        )
    )
