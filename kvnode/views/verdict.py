"""``judge`` derives the verdict on an erasure from its observations, without IO.

``stele erase`` and the HTTP API both report this verdict. It is true at every moment of an erasure,
so it can be printed after any error or interruption.

Rules
-----
1. An erasure is complete if every target was found or may be missing, every node has confirmed
   every job, no former node is unwiped, and every backup that the operator named is clean. For
   ``stele erase``, a followed backup must have the erasure too. Other backups do not count, because
   the cluster can neither list nor check them.
2. Every target has a cutoff, so that a replay spares the documents that were created later.
3. A cutoff is a clock's opinion, so completeness covers only the documents up to it. The verdict
   states that no content is left only if ``remaining`` is 0 too.
4. A node's confirmation stays true if the node goes down afterwards, unless an election has copied
   a vote to it meanwhile. A node that has the order reports such a vote. So an order's confirmation
   is kept only if all nodes had the order before that poll, and none has reported a vote.
5. A job that is sent again may find more documents, so no earlier confirmation applies to it.
6. A tenant has no index, so its final search is the order's own scan. A hint may move during that
   scan. If it has spared nothing, only a second order with the same cutoff can confirm that.
7. If a key is missing and gets no tombstone, its next document has generation 0 again. So its
   cutoff excludes the allowance for clock skew, and a jump that may yet be undone: the search has
   ruled out a document from that time. If the run fails before that is certain, the verdict names
   no generation.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from kvnode.views.erasure import ErasureResult, ErasureStatus, NodeErasureReceipt, UnwipedNode
from kvnode.views.erasure_targets import (
    DocumentTarget,
    OrderTarget,
    SubjectTarget,
    Target,
    TenantTarget,
)
from kvnode.views.observations import Attempt, DocumentLog, Observations, OrderLog

#: What keeps an erasure from being complete.
Obstacle = Literal[
    "stopped",  # The run has ended early.
    "failed",  # The cluster has rejected a document.
    "no_result",  # The cluster has not reported on a target.
    "missing",  # A target was not found, and the operator has not accepted that.
    "unattributed",  # Some documents name no tenant, and the operator has not accepted that.
    "unreported",  # No node has reported on a job.
    "unconfirmed",  # A node has not confirmed a job.
    "unwiped",  # A former disk may have the content.
    "backup",  # A named backup may have the content.
    "unsaved",  # A restore of the followed backup may undo the erasure.
]

#: From the worst to the best.
_STATES_BY_RANK: Final = ("failed", "interrupted", "unreachable", "running", "partial", "confirmed")
_FINISHED_STATES: Final = ("confirmed", "partial")
#: From the least to the most informative. A repeated request finds less than the first.
_RESULTS_BY_RANK: Final = (None, "not_found", "already_erased", "erased")
_DRY_RUN_OBSTACLES: Final = ("stopped", "failed", "no_result", "missing")


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """What the observations of an erasure prove."""

    dry_run: bool
    #: None if the cluster has stored nothing.
    erased_at_ms: int | None
    documents: list[DocumentTarget]
    subjects: list[SubjectTarget]
    tenants: list[TenantTarget]
    nodes: list[NodeErasureReceipt]
    unwiped_nodes: list[UnwipedNode]
    last_backup_at: str | None
    #: Why the run stopped early.
    error: str
    #: The documents that remain of all targets, or None if that is unknown for any.
    remaining: int | None
    #: The documents in the cluster, or else in a backup, that no tenant's erasure can find.
    unattributed_count: int
    obstacles: frozenset[Obstacle]
    #: Whether the followed backup has the erasure. None if the run has not waited for one.
    is_in_followed_backup: bool | None = None

    @property
    def targets(self) -> list[Target]:
        return [*self.documents, *self.orders]

    @property
    def orders(self) -> list[OrderTarget]:
        return [*self.subjects, *self.tenants]

    @property
    def backed_up(self) -> bool | None:
        """Whether all targets are backed up. None without a follower."""
        states = {subject.backed_up for subject in self.subjects}
        if self.documents or self.tenants:
            has_erased_all = self.obstacles.isdisjoint(_DRY_RUN_OBSTACLES) and states <= {True}
            return self.is_in_followed_backup and has_erased_all
        return None if states <= {None} else states == {True}

    @property
    def is_complete(self) -> bool:
        return not (self.dry_run or self.obstacles)

    @property
    def is_successful(self) -> bool:
        """Whether the erasure is complete, or the dry run has searched all nodes and found all."""
        if self.dry_run:
            return self.obstacles.isdisjoint(_DRY_RUN_OBSTACLES) and _have_finished(self.nodes)
        return self.is_complete


class DocumentOutcome(NamedTuple):
    """What the responses so far show about a document."""

    target: DocumentTarget
    #: The times of the requests that have erased it.
    erased_at_ms: list[int]
    #: Whether one of those requests stored no tombstone, and so rewrites no file.
    is_skipped: bool


class OrderOutcome(NamedTuple):
    """What the statuses so far show about a subject or a tenant."""

    target: OrderTarget
    #: Whether the final search needs another poll, or a tenant's second scan (rule 6).
    is_searching: bool


def judge(run: Observations) -> Verdict:
    """Return the verdict on an erasure."""
    document_outcomes = [judge_document(run, log) for log in run.documents]
    order_outcomes = [judge_order(run, log) for log in run.orders]
    jobs = [(run.set_attempts, False)] if run.documents else []
    jobs += [(log.attempts, True) for log in run.orders]
    if any(outcome.is_skipped for outcome in document_outcomes):
        jobs.append((run.rewrite_attempts, True))

    current: list[NodeErasureReceipt] = []
    earlier: list[NodeErasureReceipt] = []
    last_statuses: list[ErasureStatus] = []
    obstacles: set[Obstacle] = set()
    for attempts, is_order in jobs:
        reports, statuses = judge_nodes(run, attempts, is_order=is_order), _statuses(attempts)
        # A region that returns after a job's last poll has not confirmed that job.
        unwiped_count = len(statuses[-1].unwiped_nodes) if statuses else 0
        confirmed_count = sum(report.state == "confirmed" for report in reports)
        obstacles |= find_node_obstacles(len(reports), confirmed_count, unwiped_count)
        current += reports
        earlier += [report for status in statuses for report in status.nodes]
        last_statuses += statuses[-1:]

    is_search_final = _have_finished(current) and not run.error
    documents = [
        _conclude_document(run, log, outcome.target, is_search_final=is_search_final)
        for log, outcome in zip(run.documents, document_outcomes, strict=True)
    ]
    orders = [_with_default_cutoff(run, outcome.target) for outcome in order_outcomes]
    tenants = [order for order in orders if isinstance(order, TenantTarget)]
    unattributed_counts = [tenant.unattributed_count for tenant in tenants]
    unattributed_counts += [backup.unattributed_records for backup in run.backups]
    targets: list[Target] = [*documents, *orders]
    checks: dict[Obstacle, bool] = {
        "stopped": bool(run.error or run.backup_error),
        "failed": any(document.error for document in documents),
        "no_result": not targets or any(target.result is None for target in targets),
        "missing": any(target.is_missing for target in targets),
        "unattributed": any(unattributed_counts) and not all(t.unattributed_ok for t in tenants),
        "backup": any(backup.pending for backup in run.backups),
        "unsaved": run.is_followed and not run.is_in_followed_backup,
    }
    obstacles.update(name for name, applies in checks.items() if applies)

    times_ms = [ms for outcome in document_outcomes for ms in outcome.erased_at_ms]
    times_ms += [] if run.dry_run else [ms for job in jobs for ms in _times_of_orders(job[0])]
    unwiped = {astuple(node): node for status in last_statuses for node in status.unwiped_nodes}
    backup_times = [status.last_backup_at for status in last_statuses if status.last_backup_at]
    remaining = [target.remaining for target in targets]
    return Verdict(
        dry_run=run.dry_run,
        erased_at_ms=min(times_ms, default=None),
        documents=documents,
        subjects=[order for order in orders if isinstance(order, SubjectTarget)],
        tenants=tenants,
        nodes=combine_node_reports(current, earlier),
        unwiped_nodes=list(unwiped.values()),
        last_backup_at=max(backup_times, default=None),
        error=run.error or run.backup_error,
        remaining=None if None in remaining else sum(filter(None, remaining)),
        unattributed_count=max(unattributed_counts, default=0),
        obstacles=frozenset(obstacles),
        is_in_followed_backup=run.is_in_followed_backup if run.is_followed else None,
    )


def find_node_obstacles(node_count: int, confirmed_count: int, unwiped_count: int) -> set[Obstacle]:
    """Return what the nodes have yet to do for one job. A document service has only the counts."""
    checks: dict[Obstacle, bool] = {
        "unreported": node_count == 0,
        "unconfirmed": confirmed_count != node_count,
        "unwiped": unwiped_count != 0,
    }
    return {name for name, applies in checks.items() if applies}


# Targets ------------------------------------------------------------------------------------------


def judge_document(run: Observations, log: DocumentLog) -> DocumentOutcome:
    """Return the state of a document so far, which also limits the next request for it."""
    target, preview = log.target, log.preview
    if preview is not None:
        target = replace(target, generation=preview.found.generation, error=preview.found.error)
        if target.generation is None:
            target = _with_clock_cutoff(run, target, preview.at_ms)
    was_stored = preview is not None and preview.found.result == "erased"
    times_ms, is_skipped = [], False
    for found, at_ms, tolerance_ms, lead_ms in log.responses:
        is_first = target.result is None and not run.is_replay
        # A node that died before it responded may have erased the document for this run.
        is_ours = was_stored and found.result == "already_erased"
        target = replace(
            _with_applied_cutoff(target, at_ms) if found.result else target,
            result=_best_result(target, "erased" if is_ours else found.result),
            generation=found.generation if target.generation is None else target.generation,
            recovered_copies=_union([target.recovered_copies, found.recovered_copies]),
            # A request that failed has checked no node.
            unchecked_nodes=found.unchecked_nodes if found.result else target.unchecked_nodes,
            other_tenants=found.other_tenants,
            error=found.error,
            remaining=found.remaining,
        )
        if is_first and target.is_left_alone and target.has_key:
            # Rule 7. A node adds its tolerance, and the next document's clock may be that slow.
            target = replace(target, created_until_ms=at_ms - lead_ms - 2 * tolerance_ms)
        if found.result and not (run.dry_run or target.is_left_alone):
            times_ms.append(at_ms)
            is_skipped |= found.is_skipped
    return DocumentOutcome(target, times_ms, is_skipped)


def documents_for_backups(run: Observations) -> list[DocumentTarget]:
    """Return the documents with the cutoffs by which this run cleans backups.

    Rule 7 leaves out a jump only for the sake of later replays. The jump may be the age of a
    restored disk, and a backup then has documents from that time which the cluster lacks.
    """
    logs = [
        replace(log, responses=[one._replace(clock_lead_ms=0) for one in log.responses])
        for log in run.documents
    ]
    return [*judge(replace(run, documents=logs)).documents]


def _conclude_document(
    run: Observations, log: DocumentLog, target: DocumentTarget, *, is_search_final: bool
) -> DocumentTarget:
    """Remove from a document what would be true only if the run continued."""
    if not is_search_final:
        target = replace(target, remaining=None)
    if target.result is None and log.preview and log.preview.found.result == "not_found":
        # Rule 7.
        target = replace(target, generation=None)
    return _with_default_cutoff(run, target)


def judge_order(run: Observations, log: OrderLog) -> OrderOutcome:
    """Return the state of a subject or a tenant so far, which also limits the next order for it."""
    target, is_searching, has_second_scan = log.target, False, False
    if isinstance(target, SubjectTarget):
        # A replayed receipt describes the backup at the time of its own run.
        target = replace(target, backed_up=None)
    for attempt in log.attempts:
        has_second_scan |= attempt.is_second_scan
        for response in attempt.statuses[:1]:
            target = _with_applied_cutoff(target, response.created_until_ms)
        for status in attempt.statuses:
            target = _with_findings(target, status)
            if run.is_for_application or _have_finished(status.nodes):
                remaining, is_searching = _read_final_search(target, status, has_second_scan)
                target = replace(target, remaining=remaining)
            elif not _have_finished(node for node in status.nodes if node.state != "running"):
                is_searching = False
    return OrderOutcome(target, is_searching)


def _with_findings(target: OrderTarget, status: ErasureStatus) -> OrderTarget:
    # Only a finished scan shows that there is no document.
    is_scanning = any(node.state == "running" and not node.is_dropped for node in status.nodes)
    if status.result == "erased" or not is_scanning:
        target = replace(target, result=_best_result(target, status.result))
    # The counts omit a node that has gone down since the last poll.
    target = replace(target, document_count=max(target.document_count, status.document_count))
    if isinstance(target, SubjectTarget):
        return replace(target, ids=status.ids or target.ids, backed_up=status.backed_up)
    count = max(target.unattributed_count, status.unattributed_count)
    return replace(target, unattributed_count=count)


def _read_final_search(
    target: OrderTarget, status: ErasureStatus, has_second_scan: bool
) -> tuple[int | None, bool]:
    """Return a target's remaining documents, and whether a later status will have that count."""
    if isinstance(target, SubjectTarget):
        return status.remaining, status.is_remaining_pending
    if status.spared_count == 0 and not has_second_scan:
        return None, True
    return status.spared_count, False


def _best_result(target: Target, result: ErasureResult | None) -> ErasureResult | None:
    if target.previous_result == "not_found" and result == "already_erased":
        # The cluster also reports this for a key whose only document is too new to erase.
        result = "not_found"
    return max(target.result, result, key=_RESULTS_BY_RANK.index)


def _with_applied_cutoff[T: Target](target: T, at_ms: int | None) -> T:
    """Give a target the cutoff that the cluster has applied, unless an earlier run has fixed one.

    A provisional cutoff in the future would make every replay erase later documents too. Any other
    cutoff stays, because the clocks of this run may be slow.
    """
    if target.created_until_ms is None:
        return replace(target, created_until_ms=at_ms)
    if at_ms and target.is_cutoff_provisional:
        until_ms = min(target.created_until_ms, at_ms)
        return replace(target, created_until_ms=until_ms, is_cutoff_provisional=False)
    return target


def _with_clock_cutoff[T: Target](run: Observations, target: T, at_ms: int) -> T:
    """Give a target a cutoff that the cluster has not applied."""
    return replace(target, created_until_ms=at_ms, is_cutoff_provisional=run.may_be_ahead)


def _with_default_cutoff[T: Target](run: Observations, target: T) -> T:
    """Give a target the start of the run as its cutoff, if it has none (rule 2)."""
    return target if target.created_until_ms else _with_clock_cutoff(run, target, run.started_at_ms)


# Nodes --------------------------------------------------------------------------------------------


def judge_nodes(
    run: Observations, attempts: Sequence[Attempt], *, is_order: bool
) -> list[NodeErasureReceipt]:
    """Return the report that counts for each node of a job (rules 4 and 5)."""
    may_withdraw = is_order and not run.dry_run
    reports: list[NodeErasureReceipt] = []
    final: dict[str, NodeErasureReceipt] = {}
    is_order_everywhere = False
    for status in _statuses_since_last_sending(attempts):
        if may_withdraw and not status.erasure:
            # The nodes were only searched, and have erased nothing.
            continue
        if may_withdraw and any("vote" in node.removed_from for node in status.nodes):
            final = {}
        elif is_order_everywhere or not may_withdraw:
            finished = (node for node in status.nodes if node.state in _FINISHED_STATES)
            final = {node.node: node for node in finished} | final
        is_order_everywhere |= all(node.is_dropped for node in status.nodes)
        reports = [final.get(node.node, node) for node in status.nodes]
    return reports


def _statuses(attempts: Iterable[Attempt]) -> list[ErasureStatus]:
    return [status for attempt in attempts for status in attempt.statuses]


def _times_of_orders(attempts: Iterable[Attempt]) -> list[int]:
    responses = (status for attempt in attempts for status in attempt.statuses[:1])
    return [response.erased_at_ms for response in responses if response.erased_at_ms]


def _statuses_since_last_sending(attempts: Iterable[Attempt]) -> list[ErasureStatus]:
    statuses: list[ErasureStatus] = []
    for attempt in attempts:
        statuses = statuses + attempt.statuses if attempt.is_second_scan else attempt.statuses
    return statuses


def _have_finished(nodes: Iterable[NodeErasureReceipt]) -> bool:
    return all(node.state in _FINISHED_STATES for node in nodes)


def combine_node_reports(
    current: Iterable[NodeErasureReceipt], earlier: Iterable[NodeErasureReceipt] = ()
) -> list[NodeErasureReceipt]:
    """Return each node's worst state among its ``current`` reports, with its work in all reports.

    A node counts the bytes that it rewrites for any reason during an erasure. Erasures overlap, so
    the highest count is used instead of the sum.
    """
    current_by_node, earlier_by_node = _group_by_node(current), _group_by_node(earlier)
    combined = []
    for name, reports in current_by_node.items():
        work = [*earlier_by_node.get(name, ()), *reports]
        combined.append(
            replace(
                max(reports, key=_lateness),
                is_dropped=all(report.is_dropped for report in reports),
                may_have_earlier_document=any(item.may_have_earlier_document for item in reports),
                old_database_directories=_union(item.old_database_directories for item in reports),
                caveats=_union(report.caveats for report in reports),
                removed_from=_union(report.removed_from for report in work),
                rewritten_bytes=max(report.rewritten_bytes for report in work),
            )
        )
    return combined


def _lateness(report: NodeErasureReceipt) -> tuple[int, bool, str, float]:
    """Return a key that is highest for the worst state, or else for the latest confirmation."""
    rank = _STATES_BY_RANK.index(report.state)
    return -rank, not report.is_dropped, report.completed_at or "", -report.progress


def _group_by_node(reports: Iterable[NodeErasureReceipt]) -> dict[str, list[NodeErasureReceipt]]:
    by_node: dict[str, list[NodeErasureReceipt]] = {}
    for report in reports:
        by_node.setdefault(report.node, []).append(report)
    return by_node


def _union(lists: Iterable[list[str]]) -> list[str]:
    return list(dict.fromkeys(item for items in lists for item in items))
