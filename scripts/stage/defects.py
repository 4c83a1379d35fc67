"""The known defects of Stele, whose violations a report counts without failing the run.

Each entry matches as little as it can, so that it hides no other bug. Delete it with its fix.
"""

from typing import Final

from scripts.stage import checker
from scripts.stage.checker import DocumentHistory, Violation
from scripts.stage.workload.history import Operation, Result


def _is_blocked_by_a_vote(history: DocumentHistory, probe: Operation) -> bool:
    return probe.result is Result.KEY_IN_USE and any(
        not create.is_final and create.result is not Result.OK for create in history.creates
    )


def _met_a_purge(history: DocumentHistory, request: Operation) -> bool:
    """Whether a request found its key in use or gone after a record was due for its purge."""
    purges_s = [create.started_s + create.ttl_s for create in history.creates if create.ttl_s]
    purges_s += [removal.started_s + history.target.retention_s for removal in history.removals]
    found_a_record = request.result in (Result.KEY_IN_USE, Result.GONE, Result.NO_VALUE)
    return found_a_record and any(due_s < request.ended_s for due_s in purges_s)


#: The description of each defect, the rule that it breaks, and a test of the circumstances.
_KNOWN_DEFECTS: Final = (
    (
        "the vote for a failed create blocks its key forever",
        checker.free_keys_can_be_set,
        _is_blocked_by_a_vote,
    ),
    (
        "a create that is rejected during a purge takes effect",
        checker.rejected_creates_have_no_effect,
        _met_a_purge,
    ),
    (
        "a replica that has yet to purge a key hides the key's next value",
        checker.writes_survive,
        _met_a_purge,
    ),
)


def known_defect_of(violation: Violation) -> str | None:
    """Return the description of the known defect that explains a violation, if there is one."""
    if violation.history is not None and violation.culprit is not None:
        for description, rule, matches in _KNOWN_DEFECTS:
            if violation.rule == rule.__name__ and matches(violation.history, violation.culprit):
                return description
    return None
