"""Brings replicas back in sync after a node has missed writes or lost records.

    handoff.py       hinted handoff: delivers the writes that a node missed
    antientropy.py   schedules anti-entropy repair with every other replica
    exchange.py      one repair session, from Merkle tree roots to merged records
    tree_reader.py   reads the local Merkle trees and records, for both sides of a session
    ledger.py        tracks completed and requested repairs, and rebuilds fenced partitions
    catchup.py       repairs this node after a start, a pause or a network partition
    lease_holder.py  obtains the leases with which this node serves safe reads alone
    probation.py     lets a rebuilt replica count toward majorities again
    vote_copier.py   restores the votes of such a replica from its peers
    scrub.py         verifies every record's checksum, and replaces corrupt records
    sealing.py       seals old rows, finds lost sealing keys, and destroys unused ones
    wrapping.py      keeps the key files wrapped with the newest node key

Invariant: a hint is deleted only when its target has durably acknowledged it, or when a repair has
been scheduled in its place.
"""
