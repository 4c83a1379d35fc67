"""Derives from a search's evidence what it covers, and what it could not see.

Rules
-----
1. A period has every line that its process has numbered in that time. It continues across a restart
   only if the node's incarnations show that no run is missing in between.
2. A *loss* is evidence that lines are missing or unreadable. Every other limit is a *warning*,
   because the operator may have chosen to search only some nodes or some days.
3. A node runs once at a time. If the files have two of its runs, they must therefore have the stop
   line of the earlier one and the start line of the later one. A crash cannot be distinguished from
   lost lines.
4. Document services on different hosts share a name, so rule 3 does not apply to them.
5. Only a running process knows whether its latest lines are missing. Its state must be requested
   before the files are read.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from cluster.access_search.evidence import Evidence, Span
from kvnode.views.access_log import SERVICE_NAME_PREFIX, AccessLine, AccessLogState
from kvnode.views.formatting import format_count, format_list, format_tenant

#: The state of each member's log, or None if the member has not reported it.
Members = Mapping[str, AccessLogState | None]
_Run = Sequence[Span]


class Period(NamedTuple):
    """A time for which the files have every line of a process."""

    process: str
    since: str
    until: str


class Limit(NamedTuple):
    """Something that a search could not see (rule 2)."""

    message: str
    is_loss: bool = False


class Verdict(NamedTuple):
    """The result of a search."""

    periods: list[Period]
    losses: list[str]
    warnings: list[str]
    #: How many periods, and as many gaps, are not listed because a run has too many.
    omitted_count: int


def judge(evidence: Evidence, members: Members | None) -> Verdict:
    """Return a search's verdict. ``members`` is None if there is no cluster to compare with."""
    runs = evidence.runs.values()
    runs_by_process: dict[tuple[str, str], list[_Run]] = {}
    for run in sorted(runs, key=lambda run: _order(run[0].first)):
        runs_by_process.setdefault((run[0].first.node, run[0].first.key_id), []).append(run)
    periods: list[Period] = []
    limits = [*_file_limits(evidence), *_selection_limits(evidence), *_miss_limits(evidence)]
    limits += _member_limits(evidence, members)
    for (name, _), own_runs in sorted(runs_by_process.items()):
        periods += _periods(own_runs)
        limits += _process_limits(own_runs, (members or {}).get(name))
    return Verdict(
        periods,
        [limit.message for limit in limits if limit.is_loss],
        [limit.message for limit in limits if not limit.is_loss],
        sum(run[-1].omitted_count for run in runs),
    )


def _order(line: AccessLine) -> tuple[str, str, str, int]:
    return line.timestamp, line.node, line.run, line.number


def _periods(runs: Sequence[_Run]) -> Iterator[Period]:
    spans = [span for run in runs for span in run]
    since = ""
    for span, following in zip(spans, [*spans[1:], None], strict=True):
        since = since or span.first.timestamp
        if following is None or _runs_between(span.last, following.first) != 0:
            yield Period(span.last.node, since, span.last.timestamp)
            since = ""


def _runs_between(stop: AccessLine, start: AccessLine) -> int | None:
    """Return how often a node has started between two lines, or None if they do not show it."""
    is_restart = (stop.operation, start.operation) == ("stop", "start")
    if is_restart and 0 < stop.incarnation < start.incarnation:
        return start.incarnation - stop.incarnation - 1
    return None


def _process_limits(runs: Sequence[_Run], state: AccessLogState | None) -> Iterator[Limit]:
    for at, run in enumerate(runs):
        first, last = run[0].first, run[-1].last
        running = state if state and state.run == first.run else None
        has_earlier = at > 0 and _is_succeeded_by(runs[at - 1], run)
        has_later = at + 1 < len(runs) and _is_succeeded_by(run, runs[at + 1])
        if (count := first.number - 1) > 0:
            yield Limit(
                f"the files lack the first {format_count(count, 'line')} of a run of {first.node}, "
                f"before {first.timestamp}",
                has_earlier or (running is not None and running.last_lost >= count),
            )
        yield from (_gap(before, after) for before, after in pairwise(run))
        if last.operation != "stop":
            yield from _end_limits(last, running, runs[at + 1][0].first if has_later else None)
        elif has_later and (missed := _runs_between(last, runs[at + 1][0].first)):
            yield Limit(
                f"the files lack {format_count(missed, 'run')} of {last.node} between "
                f"{last.timestamp} and {runs[at + 1][0].first.timestamp}: its start failed, its "
                "log was off or unwritable, or a file is missing"
            )


def _is_succeeded_by(earlier: _Run, later: _Run) -> bool:
    """Return whether one run must have ended before another started (rules 3 and 4)."""
    last = earlier[-1].last
    is_node = not last.node.startswith(SERVICE_NAME_PREFIX)
    return is_node and last.timestamp <= later[0].first.timestamp


def _gap(before: Span, after: Span) -> Limit:
    first, last = before.last.number + 1, after.first.number - 1
    lines = "some lines" if after.omitted_count else format_count(last - first + 1, "line")
    return Limit(
        f"the files lack {lines} of {after.first.node} (numbers {first} to {last}), between "
        f"{before.last.timestamp} and {after.first.timestamp}",
        is_loss=True,
    )


def _end_limits(
    last: AccessLine, running: AccessLogState | None, next_run: AccessLine | None
) -> Iterator[Limit]:
    """Report what may follow the last line of a run that has no stop line."""
    name, time = last.node, last.timestamp
    if next_run is not None:
        yield Limit(
            f"the files may lack lines of {name} between {time} and {next_run.timestamp}: its run "
            "has no stop line, so it crashed or its last lines were lost",
            is_loss=True,
        )
    elif running is None:
        yield Limit(f"the lines of {name} end at {time}, but it may have served later requests")
    elif running.last_lost > last.number:
        yield Limit(f"{name} has failed to write lines after {time}", is_loss=True)
    elif running.lines > last.number:
        lines = format_count(running.lines - last.number, "line")
        yield Limit(f"the files lack {lines} that {name} has written after {time}")


def _member_limits(evidence: Evidence, members: Members | None) -> Iterator[Limit]:
    key_ids = {run.partition("-")[0] for _, run in evidence.runs}
    reported = {state.key_id for state in (members or {}).values() if state}
    if members is None or (key_ids and reported and key_ids.isdisjoint(reported)):
        yield Limit("the logs of other nodes may be missing; pass their cluster with --cluster")
        return
    found = {name for name, _ in evidence.runs}
    if off := [name for name, state in members.items() if state and not state.run]:
        yield Limit(f"the access log is off on {format_list(off)}; set log.access there")
    if absent := sorted(members.keys() - found - {*off}):
        yield Limit(f"the files have no line of {format_list(absent)}; pass the logs of all nodes")
    for name, state in members.items():
        if state and state.run and (name, state.run) not in evidence.runs:
            if state.last_lost:
                yield Limit(f"{name} has failed to write lines since its last start", name in found)
            elif name in found:
                yield Limit(f"the files have no line of {name} since its last start")


def _file_limits(evidence: Evidence) -> Iterator[Limit]:
    for file, error in evidence.error_by_file.items():
        yield Limit(f"{file} {error}", is_loss=True)
    for file, count in evidence.corrupt_count_by_file.items():
        yield Limit(
            f"{format_count(count, 'line')} in {file} cannot be parsed; if the file has another "
            "format, convert it to UTF-8 with one JSON object per line",
            is_loss=True,
        )
    if evidence.foreign_count:
        lines = format_count(evidence.foreign_count, "line")
        yield Limit(f"{lines} of another cluster cannot be searched; check --cluster", is_loss=True)
    elif not evidence.runs:
        yield Limit("no line of an access log was found; check log.access", is_loss=True)
    if evidence.runs and evidence.files_without_lines:
        yield Limit(
            f"there is no line of an access log in {format_list(evidence.files_without_lines)}"
        )


def _selection_limits(evidence: Evidence) -> Iterator[Limit]:
    """Report a tenant or a name that may be mistyped, or may have been omitted by mistake."""
    tenant, by = evidence.selection.tenant, evidence.selection.by
    others = sorted(evidence.tenants - {tenant})
    if tenant is not None and others and not (tenant and evidence.match_count):
        unknown = "" if tenant in evidence.tenants else ", which has no line"
        yield Limit(
            f"searched only {format_tenant(tenant)}{unknown}; the files also have "
            f"{format_list([*map(format_tenant, others)])}, so check --tenant"
        )
    if by and evidence.runs and by not in evidence.actors:
        names = format_list(sorted(evidence.actors - {""})) or "none"
        yield Limit(f"no line has a token or an operator named {by} (found: {names}); check --by")


def _miss_limits(evidence: Evidence) -> Iterator[Limit]:
    """Explain why no line was selected."""
    if evidence.match_count or not evidence.runs:
        return
    selection, counts = evidence.selection, evidence.mention_count_by_tenant
    named = "subject" if selection.subject else "document"
    for tenant, count in counts.most_common():
        lines = f"{format_count(count, 'line names', 'lines name')} this {named}"
        if tenant == selection.tenant:
            yield Limit(f"{lines}, but none is from {selection.by}; omit --by to see them")
        else:
            remedy = f"pass --tenant {tenant}" if tenant else "omit --tenant"
            yield Limit(f"{lines} in {format_tenant(tenant)}; {remedy} to see them")
    if evidence.unsearched_reason:
        yield Limit(f"some other tenants were not searched: {evidence.unsearched_reason}")
    if not (selection.subject or selection.document):
        yield Limit("no request in the covered periods matches the options")
    elif not counts:
        yield Limit(f"no line in the covered periods names this {named}; check its exact spelling")
