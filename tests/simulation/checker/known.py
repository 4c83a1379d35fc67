"""Faults of the product that the checkers recognise, and that have yet to be fixed.

A history that hits one has not passed: it raises ``KnownFault``, unless it also has another
violation. When a fault is fixed, delete its entry and the condition that names it. The same result
is then an ordinary violation.
"""

from enum import Enum


class Known(Enum):
    """The known faults, each with its description. There is none at present."""


class KnownFault(Exception):
    """All violations of a history are known faults.

    It is no AssertionError, so that it cannot pass for the failure that an ablation expects.
    """

    def __init__(self, cluster):
        self.cluster = cluster
        #: The first violation of each fault.
        self.faults = {found.known: found for found in reversed(cluster.watch.violations)}
        super().__init__("; ".join(f"{fault.name}: {what}" for fault, what in self.faults.items()))
