"""Asynchronous replication of this region's writes to the other regions.

    shipping.py              sends the writes in the outbox, in order
    repair.py                limits the outbox, and has replicas repair what could not be shipped
    watermark_tree.py        tells other regions up to what time they have this region's writes
    catchup.py               keeps a region that returns from serving before it has caught up
    gone_region_tracker.py   disconnects a region that is declared gone, and reconnects it on its
                             return
    readmission.py           lets such a region vote and serve again once it is rebuilt
    region_layouts.py        gives a node the layouts of regions that its file does not have
    addition.py              adds a region to a running cluster
    retirement.py            takes a region out of the cluster without loss
    departure.py             erases the files of a retired region's node
    reachability.py          tracks how long nodes and regions have been unreachable

The *outbox* is a node's queue of writes for other regions. A *watermark* is the time up to which
another region has received this region's writes.

Invariant: every write that this region coordinated before the watermark has arrived in the other
region.
"""
