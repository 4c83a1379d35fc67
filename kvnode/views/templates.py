"""The types and formatters that ``kvnode.views.catalog`` uses to define the text of findings.

Every formatter accepts either one value or a list of values. Lists come from merging: when several
nodes have similar findings, the merged finding lists each distinct value. A list of numbers is
printed as a range.
"""

from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from typing import NamedTuple, TypedDict

from kvnode.views.formatting import format_count, format_duration, format_list, format_time

TextOrList = str | Sequence[str]
IntOrList = int | Sequence[int]
NumberOrList = float | Sequence[float]


class Severity(Enum):
    """How urgent a finding is, worst first."""

    #: Requests fail, or data is at risk.
    CRITICAL = "critical"
    #: The cluster works with reduced redundancy or headroom, and does not recover by itself.
    WARNING = "warning"
    #: The cluster recovers by itself, or the finding is only informational.
    NOTE = "note"


class FindingValues(TypedDict, total=False):
    """The values that a finding can carry. Their names are public JSON fields."""

    #: Selects an entry of ``FindingType.advice_by_kind``.
    kind: TextOrList
    #: The reason, as text.
    why: TextOrList
    #: The ``HandshakeRejection`` code of a failed handshake. ``why`` has the same reason as text.
    rejection: TextOrList
    #: The reasons why a node is not ready.
    reasons: TextOrList
    #: The other nodes or regions that are involved.
    others: TextOrList
    #: The ids of the nodes that the message lists.
    names: TextOrList
    #: The replica to trust: it has missed the fewest purges, and then has the most documents.
    fullest: TextOrList
    #: The node that delays replication or a layout change.
    slowest: TextOrList
    region: TextOrList
    zones: TextOrList
    host: TextOrList
    hosts: TextOrList
    port: IntOrList
    ports: IntOrList
    #: The path of a log file.
    log: TextOrList
    directory: TextOrList
    #: The path of a node file.
    file: TextOrList
    #: The arguments of the suggested command.
    arguments: TextOrList
    #: The directory of a local cluster.
    root: TextOrList
    #: The settings that differ between nodes.
    keys: TextOrList
    phase: TextOrList
    count: IntOrList
    #: The replication factor.
    copies: IntOrList
    #: The number of corrupt records that were repaired.
    replaced: IntOrList
    #: The number of records that a repair sent to peers.
    pushed: IntOrList
    #: The number of records that a repair fetched from peers.
    pulled: IntOrList
    #: The work that a layout change has left: a number of replicas, or descriptions.
    left: int | Sequence[str]
    #: How full the queue of writes for another region is (1 = at its limit).
    fullness: NumberOrList
    #: How much of some work is done, from 0 to 1.
    progress: NumberOrList
    #: The offset between a node's clock and the clocks of its peers.
    apart_s: NumberOrList
    #: The average duration of a durable write.
    commit_s: NumberOrList
    #: How long the condition has lasted.
    for_s: NumberOrList
    #: The size of a jump of the node's clock.
    jump_s: NumberOrList
    lag_s: NumberOrList
    #: The time until a clock jump is accepted without an operator's confirmation.
    left_s: NumberOrList
    #: The largest allowed offset between clocks.
    most_s: NumberOrList
    #: The Unix time at which the problem was detected, or at which it ends.
    at_ms: IntOrList
    #: The Unix time at which the problem started.
    since_ms: IntOrList


class TemplateContext(FindingValues):
    """The input of a message template: a finding's values, and the ids of the affected nodes."""

    #: The node ids separated by spaces, for commands that take several nodes.
    nodes: str
    #: The first node id, for commands that take a single node.
    node: str


Template = str | Callable[[TemplateContext], str]


class FindingType(NamedTuple):
    """The catalog entry for one finding code: its severity, symptom, advice and cause."""

    severity: Severity
    #: The problem, phrased to follow the name of the node or region, without a full stop.
    symptom: Template
    #: What to do, without a full stop. Commands are in backquotes.
    advice: Template
    #: The explanation in docs/troubleshooting.md, in complete sentences.
    cause: str
    #: Replaces ``advice`` if the finding's ``kind`` is one of these keys.
    advice_by_kind: Mapping[str, Template] = {}
    #: Replaces ``symptom`` for several nodes. Without it, the symptom is said of "each".
    plural_symptom: Template | None = None
    #: Whether the symptom describes the finding's nodes as a group rather than each of them.
    symptom_is_about_node_group: bool = False
    #: Whether the finding makes the cluster's state "degraded". By default all but notes do, and a
    #: critical one always does. A warning is exempt only while the cluster has all its copies and
    #: keeps its promises: it is about speed, the setup, past damage, or work that can be planned.
    degrades_cluster: bool | None = None
    #: Whether a note lasts as long as the setup, which the operator may be unable to change.
    is_about_setup: bool = False


def as_list[Value](value: Value | Sequence[Value]) -> list[Value]:
    """Return a list unchanged, and wrap any other value in a list."""
    return value if isinstance(value, list) else [value]  # type: ignore[list-item]


def format_values(value: object) -> str:
    """Format a single value, or join a list of values with commas. A long list is shortened."""
    return format_list([str(item) for item in as_list(value)])


def first_value(value: TextOrList) -> str:
    """Return the first string if ``value`` is a list, or else ``value`` itself."""
    return value if isinstance(value, str) else value[0]


def format_command_arguments(names: TextOrList) -> str:
    """Format names as command arguments. The list is never shortened, so it can be pasted."""
    return names if isinstance(names, str) else " ".join(names)


def format_ports(numbers: IntOrList) -> str:
    """Format ``port 9101`` or ``ports 9101, 9102``."""
    values = as_list(numbers)
    return f"port{'s' * (len(values) > 1)} {', '.join(map(str, values))}"


def format_counts(counts: IntOrList, noun: str) -> str:
    """Format a count or a range of counts with a noun: ``1 write`` or ``2 to 9 writes``."""
    if isinstance(counts, Sequence):
        return f"{min(counts):,} to {format_count(max(counts), noun)}"
    return format_count(counts, noun)


def format_numbers(numbers: NumberOrList, spec: str) -> str:
    """Format a number or a range with a format specification, such as ``.1f``."""
    return _format_range(numbers, lambda value: format(value, spec))


def format_durations(durations_s: NumberOrList) -> str:
    """Format a duration, or a range of durations."""
    return _format_range(durations_s, format_duration)


def format_utc_times(times_ms: IntOrList) -> str:
    """Format a Unix time in milliseconds, or a range of such times."""
    return f"{_format_range(times_ms, lambda time_ms: format_time(int(time_ms)))} UTC"


def _format_range(numbers: NumberOrList, format_value: Callable[[float], str]) -> str:
    if isinstance(numbers, Sequence):
        return f"{format_value(min(numbers))} to {format_value(max(numbers))}"
    return format_value(numbers)
