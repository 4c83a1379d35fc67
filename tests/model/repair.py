"""The steps that change one replica, without a client's request.

A step is a pair of a description and the replica's new cell.
"""

from functools import cache

from kvnode.services.repair import exchange
from tests.model.replicas import ID, combine, decode, purge_time_of, value_of


class Repair:
    """The steps of a scope's replicas."""

    def __init__(self, scope, replicas):
        self._replicas = replicas
        self._has_read_repair = len(set(scope.regions)) == 1
        # Only a stale write can tell a purged tombstone from one that was swept too.
        self._sweeps_with_purge = not scope.has_absence
        for name in ("own_steps", "peer_steps", "late_writes", "stale_hints", "after_push"):
            setattr(self, name, cache(getattr(self, name)))

    def own_steps(self, cell, order_ms, now_ms):
        """Return the steps that a replica is certain to take by itself."""
        steps = [("sweeps", self._replicas.sweep(cell, now_ms))]
        if cell.node.order_ms < order_ms:
            steps.append(("gets the erasure order", self._replicas.erase(cell, order_ms, now_ms)))
        return _changes(cell, steps)

    def peer_steps(self, cell, peer, now_ms):
        """Return the certain steps of a repair from a peer, and the optional ones of a read."""
        replicas, repairs, reads = self._replicas, [], []
        if cell.node.purged_ms < peer.node.purged_ms:
            repairs.append(("learns of the purge", self.purge(cell, peer.node.purged_ms, now_ms)))
        if peer.row not in (None, cell.row):
            is_compared = _is_compared(cell, now_ms) or _is_compared(peer, now_ms)
            if is_compared and cell.node.purged_ms == peer.node.purged_ms:
                repaired = replicas.store(cell, peer.row, now_ms, vouched=True)
                repairs.append(("is repaired", repaired))
            if self._has_read_repair:
                merged = combine((cell.row, peer.row), now_ms)
                reads.append(("gets a read repair", replicas.store(cell, merged, now_ms)))
        return _changes(cell, repairs), _changes(cell, reads)

    def after_push(self, cell, peer, now_ms):
        """Return a cell after a complete repair that a peer has started.

        Such a repair replaces the peer's lost hints or outbox. The peer only fetches a record that
        it has not listed itself, and that leaves the cell as it is.
        """
        if not _is_compared(peer, now_ms):
            return cell
        return self._replicas.store(cell, peer.row, now_ms, vouched=True)

    def late_writes(self, cell, in_flight, now_ms):
        store = self._replicas.store
        return _changes(
            cell, [("gets a late write", store(cell, row, now_ms)) for row in sorted(in_flight)]
        )

    def stale_hints(self, cell, hints, holder, now_ms):
        """Return the deliveries of the hints that a node has kept during its absence."""
        replicas = self._replicas
        steps = [
            ("gets a hint from the node that has returned", replicas.store(cell, row, now_ms))
            for hint in sorted(hints)
            for row in replicas.forms_of_hint(hint, holder, now_ms)
        ]
        return _changes(cell, steps)

    def purge(self, cell, purged_ms, now_ms):
        """Return a cell once it knows that a purge was agreed."""
        cell = self._replicas.cell(cell.row, cell.node._replace(purged_ms=purged_ms))
        return self._replicas.sweep(cell, now_ms) if self._sweeps_with_purge else cell


def unpurged_row(cell):
    """Return a cell's row, unless it only waits for the sweep after its purge."""
    purge_at_ms = purge_time_of(cell.row)
    return None if purge_at_ms and purge_at_ms < cell.node.purged_ms else cell.row


def _is_compared(cell, now_ms):
    """Whether anti-entropy lists a record. It skips purged ones, and filters expired ones."""
    if (row := unpurged_row(cell)) is None:
        return False
    if decode(row).tombstone or value_of(row, now_ms):
        return True
    listed, _ = exchange._possible_later_generations({ID: row}, {})
    return ID in listed


def _changes(cell, steps):
    """Return one step for each new cell."""
    return [(what, new) for new, what in {new: what for what, new in steps}.items() if new != cell]
