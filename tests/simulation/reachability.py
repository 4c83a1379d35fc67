"""Decides whether a machine is cut off from most of a document's replicas at this moment.

The result errs on the side of "no": only dead processes and broken links count.
"""


def is_cut_off(cluster, via, document_id):
    """Whether no request through a machine can reach a majority of the replicas in its region."""
    region, now_s = cluster.machines[via].region, cluster.loop.time()
    # A document service may pass the request to any node of its region.
    coordinators = [via] if via in cluster.nodes else [via, *cluster.region(region)]
    return all(
        2 * sum(_reaches(cluster, coordinator, name) for name in replicas) <= len(replicas)
        for coordinator in coordinators
        if _reaches(cluster, via, coordinator)
        for replicas in cluster.watch.replica_sets(document_id, region, now_s, now_s)
    )


def _reaches(cluster, source, target):
    is_blocked = source != target and cluster.loop.network.blocked(source, target)
    return not (is_blocked or cluster.machines[target].process.dead)
