"""Defects of the product that the checks find, and that are not fixed yet.

A violation that matches a defect fails no run, and hides no other violation. ``make simulate``
counts the runs that show each defect. Each defect also has a strict expected failure in
``test_random_histories``, which demands that its entry is deleted once it is fixed.
"""

from docservice.format5 import KeyClaimed
from kvnode.errors import IdempotencyKeyDeleted
from kvnode.storage.keys import idempotency_vote_key, record_key

BLOCKED_KEY = "a vote without a document blocks its key forever"
REJECTED_PUT = "a put that was rejected for its key takes effect"


def _is_blocked_key(violation, cluster):
    """Nothing finishes or withdraws the votes for a body that no replica has."""
    if violation.invariant != "I36" or not isinstance(violation.operation.answer, KeyClaimed):
        return False
    document_id = violation.document_id
    disks = [cluster.nodes[owner].disk.values for owner in cluster.owners(document_id)]
    has_vote = any(idempotency_vote_key(document_id) in values for values in disks)
    return has_vote and not any(record_key(document_id) in values for values in disks)


def _is_rejected_put(violation, cluster):
    """A coordinator that has sent a body rejects it, because it meets a deleted or expired record.

    That record is the key's previous document, or the put's own if that has ended in flight.
    """
    put = violation.operation
    if violation.invariant == "I38":
        has_effect = isinstance(put.answer, IdempotencyKeyDeleted) and (
            put.content.encode() in cluster.watch.contents
        )
    else:
        has_effect = violation.invariant == "I37" and put.lost_its_key
    return has_effect and cluster.watch.first_ended_s(put.document_id) <= put.answered_s


_KNOWN_DEFECTS = {BLOCKED_KEY: _is_blocked_key, REJECTED_PUT: _is_rejected_put}


def known_defect(violation, cluster):
    """Return the known defect that a violation shows, or None."""
    return next((name for name, shows in _KNOWN_DEFECTS.items() if shows(violation, cluster)), None)
