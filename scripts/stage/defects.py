"""The known defects of Stele, whose violations a report counts without failing the run.

Each entry matches as little as it can, so that it hides no other bug. Delete it with its fix.
"""

from collections.abc import Callable, Mapping
from typing import Final

from scripts.stage import checker
from scripts.stage.checker import Violation
from scripts.stage.workload.history import Effect, Operation, Result


def _is_blocked_by_a_vote(violation: Violation, probe: Operation) -> bool:
    return (
        violation.rule == checker.free_keys_can_be_set.__name__
        and probe.result is Result.KEY_IN_USE
        and any(
            create.effect is Effect.CREATE
            and not create.is_final
            and create.result is not Result.OK
            for create in violation.history
        )
    )


def _was_rejected_during_a_purge(violation: Violation, rejected: Operation) -> bool:
    return (
        violation.rule == checker.rejected_creates_have_no_effect.__name__
        and rejected.result in (Result.KEY_IN_USE, Result.GONE)
        and any(
            earlier.ttl_s and earlier.started_s + earlier.ttl_s < rejected.ended_s
            for earlier in violation.history
        )
    )


BLOCKED_KEY: Final = "the vote for a failed create blocks its key forever"
REJECTED_CREATE: Final = "a create is rejected while its expired key is purged, yet takes effect"
_KNOWN_DEFECTS: Final[Mapping[str, Callable[[Violation, Operation], bool]]] = {
    BLOCKED_KEY: _is_blocked_by_a_vote,
    REJECTED_CREATE: _was_rejected_during_a_purge,
}


def known_defect_of(violation: Violation) -> str | None:
    """Return the description of the known defect that explains a violation, if there is one."""
    for description, matches in _KNOWN_DEFECTS.items():
        if violation.culprit is not None and matches(violation, violation.culprit):
            return description
    return None
