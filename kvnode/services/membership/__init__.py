"""Failure detection, and the checks that decide whether a node may serve from its disk.

    gossip.py                   exchanges membership state with peers, and spreads suspicions
    neighbours.py               selects the few peers that a node monitors, and tracks other
                                regions' live nodes
    slow_peers.py               finds the peers that respond much more slowly than the others
    clocks.py                   compares this node's clock with its peers' clocks and with monotonic
                                time
    lease_manager.py            obtains and grants leases, which confirm that a disk is current
    replaced_node_shutdown.py   stops a node whose id now belongs to another host
    former_disks.py             records the disks that have left the cluster, until they are wiped
    upgrade.py                  raises the cluster's format number after a rolling upgrade, and
                                distributes it

Invariant: a node serves no reads of a partition until the other replicas have confirmed that its
disk is current. A disk restored from an old copy may hold documents that have been deleted since.
"""
