"""Faults of the product that the checkers recognise, and that have yet to be fixed.

A history that hits one has not passed: it raises ``KnownFault``, unless it also has another
violation. When a fault is fixed, delete its entry and the condition that names it. The same result
is then an ordinary violation.
"""

from enum import Enum


class Known(Enum):
    EXPIRED_VALUE_WINS = "an expired value from another region destroys a key's live value"
    LATER_VALUE_WINS = "a later value from another region destroys a key's live value"
    RETURNING_REGION_WINS = "a region that was declared gone overrules the regions that stayed"
    VOID_DELETE = "a delete misses a reused key's value that another region has acknowledged"
    VOID_WEAK_DELETE = "a delete below a majority misses a reused key's value"
    DELETE_ENDS_WITH_TTL = "a tombstone stops working when the TTL of its first document passes"
    PUT_STORED_TWICE = "a separate document service repeats a slow put, which follows itself"
    EXPIRED_KEY_BLOCKED = "an expired key cannot be set after all nodes were down"


class KnownFault(Exception):
    """All violations of a history are known faults.

    It is no AssertionError, so that it cannot pass for the failure that an ablation expects.
    """

    def __init__(self, cluster):
        self.cluster = cluster
        #: The first violation of each fault.
        self.faults = {found.known: found for found in reversed(cluster.watch.violations)}
        super().__init__("; ".join(f"{fault.name}: {what}" for fault, what in self.faults.items()))
