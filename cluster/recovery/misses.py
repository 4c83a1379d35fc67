"""Explains why a recovery has found nothing, by dry runs of similar selections.

Rules
-----
1. It tries other tenants, then the day before and the day after, and then all times. A wrong time
   zone is less than a day off.
2. Each search stops at a limit, and all share a deadline. If a search has stopped, the result never
   claims that there is nothing.
"""

import getpass
import time
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from cluster.admin.cluster import Cluster
from cluster.admin.tenants import (
    check_tenant_names,
    describe_matches_in,
    find_tenants_of_subjects,
)
from cluster.errors import CommandError
from cluster.recovery.driver import PeriodRecovery
from cluster.times import format_span
from kvnode.views.formatting import format_count, format_list, format_tenant
from kvnode.views.recovery import DocumentRecovery, RecoverySelection

_NEARBY_MS: Final = 86_400_000
#: Each candidate costs reads on all its replicas, and a line in the access log.
_CANDIDATES_MAX: Final = 500
_SEARCH_S: Final = 20.0
_UNRECOVERABLE: Final = (
    "A document cannot be recovered once it was erased or taken, has expired, or has passed its "
    "recovery window."
)


def explain_miss(
    cluster: Cluster, selection: RecoverySelection, now_ms: int, zone_advice: list[str]
) -> list[str]:
    """Return at least one warning. ``zone_advice`` follows any report of another period."""
    warnings: list[str] = []
    try:
        for warning in _Search(cluster, now_ms, zone_advice).explain(selection):
            warnings.append(warning)  # noqa: PERF402 (an error must not drop the earlier ones)
    except CommandError as error:
        warnings.append(f"other tenants and periods could not be searched: {error}")
    return warnings


class _Search:
    """The searches for one explanation."""

    def __init__(self, cluster: Cluster, now_ms: int, zone_advice: list[str]) -> None:
        self._cluster, self._now_ms, self._zone_advice = cluster, now_ms, zone_advice
        self._deadline_s = time.monotonic() + _SEARCH_S
        #: Whether any search has stopped early, or has missed a node (rule 2).
        self._is_partial = False

    def explain(self, wanted: RecoverySelection) -> Iterator[str]:
        """Yield warnings. Raises CommandError."""
        wanted, others = replace(wanted, with_keys=False), list[RecoverySelection]()
        if self._cluster.is_secure and wanted.subject is not None:
            searched = wanted.tenant or ""
            yield f"searched for the subject only in {format_tenant(searched)}."
            tenants, warnings = find_tenants_of_subjects(
                self._cluster, [(wanted.subject, searched)]
            )
            yield from warnings
            self._is_partial |= bool(warnings)
            others = [replace(wanted, tenant=tenant) for tenant in tenants]
        elif self._cluster.is_secure and wanted.tenant is not None:
            others = [replace(wanted, tenant=None)]
        yield from check_tenant_names(self._cluster, [wanted.tenant])
        if in_period := self._sample(*others):
            matches = "matching deletes of that period"
            yield describe_matches_in({found.tenant for found in in_period}, matches)
        at_other_times = self._describe_other_times(wanted)
        if not (in_period or at_other_times):
            at_other_times = self._describe_other_times(*others)
        yield from at_other_times
        if not (in_period or at_other_times):
            yield self._describe_absence(wanted)

    def _describe_other_times(self, *selections: RecoverySelection) -> list[str]:
        """Describe the deletes outside the common period of some selections."""
        for reach_ms in (_NEARBY_MS, self._now_ms):
            warnings: list[str] = []
            for side, select in (("before", self._before), ("after", self._after)):
                was_partial, self._is_partial = self._is_partial, False
                found = self._sample(*filter(None, (select(one, reach_ms) for one in selections)))
                if found:
                    warnings.append(self._describe(found, side))
                self._is_partial |= was_partial
            if warnings:
                return warnings + self._zone_advice
        return []

    def _before(self, selection: RecoverySelection, reach_ms: int) -> RecoverySelection | None:
        since_ms = max(0, min(selection.since_ms, self._now_ms) - reach_ms)
        is_empty = since_ms == selection.since_ms
        return (
            None if is_empty else replace(selection, since_ms=since_ms, until_ms=selection.since_ms)
        )

    def _after(self, selection: RecoverySelection, reach_ms: int) -> RecoverySelection | None:
        if selection.until_ms is None or selection.until_ms > self._now_ms + _NEARBY_MS:
            return None
        until_ms = selection.until_ms + reach_ms
        return replace(selection, since_ms=selection.until_ms, until_ms=until_ms)

    def _describe(self, found: list[DocumentRecovery], side: str) -> str:
        times = [document.deleted_at_ms or 0 for document in found]
        tenants = format_list([*map(format_tenant, sorted({one.tenant for one in found}))])
        count = format_count(len(found), "matching document was", "matching documents were")
        return (
            f"{'at least ' * self._is_partial}{count} deleted {side} that period"
            f"{f' in {tenants}' * self._cluster.is_secure}, {format_span(min(times), max(times))}."
        )

    def _describe_absence(self, wanted: RecoverySelection) -> str:
        spelling = "Check the subject's exact spelling. " * (wanted.subject is not None)
        if self._is_partial:
            return f"the search for matches elsewhere is incomplete. {spelling}{_UNRECOVERABLE}"
        return f"no other period has a matching delete to recover. {spelling}{_UNRECOVERABLE}"

    def _sample(self, *selections: RecoverySelection) -> list[DocumentRecovery]:
        """Return some of the selections' recoverable documents."""
        found: list[DocumentRecovery] = []
        candidate_count = 0
        for selection in selections:
            if time.monotonic() > self._deadline_s:
                self._is_partial = True
                break
            with PeriodRecovery(self._cluster, selection, getpass.getuser()) as recovery:
                for page in recovery.preview():
                    found += [one for one in page if one.result == "recoverable"]
                    candidate_count += len(page)
                    has_failed = any(one.result == "failed" for one in page)
                    self._is_partial |= has_failed or bool(recovery.unsearched)
                    if candidate_count > _CANDIDATES_MAX or time.monotonic() > self._deadline_s:
                        self._is_partial = True
                        return found
        return found
