"""Asynchronous replication of this region's writes to the other regions.

    shipping.py         sends the writes in the outbox, in order
    repair.py           limits the outbox, and has replicas repair what could not be shipped
    watermark_tree.py   reports to other regions how far their copy of this region's writes is
                        complete
    links.py            disconnects a region that is declared gone, and readmits it
    reachability.py     tracks since when nodes and regions have been unreachable

Invariant: a watermark is never ahead of the data. Every write that was coordinated in this region
before the watermark has arrived in the other region.
"""
