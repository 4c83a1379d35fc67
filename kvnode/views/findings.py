"""Findings, and their conversion into messages for people.

A finding is one problem or notice about a cluster, stored as a code with values. Programs can rely
on the code and the values, while the wording of the message may change.

Nodes report findings about themselves. ``kvnode.views.doctor`` adds the problems that involve
several nodes, and commands add the problems of their own machine.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple, Unpack, cast

import msgspec

from kvnode.views.catalog import FINDING_TYPES_BY_CODE, FindingCode
from kvnode.views.formatting import LISTED_NAMES_MAX, format_list
from kvnode.views.pasting import CommandRewriter, rewrite_commands_for_cluster
from kvnode.views.templates import (
    FindingValues,
    Severity,
    Template,
    TemplateContext,
    as_list,
    first_value,
)

__all__ = [
    "Finding",
    "FindingMessage",
    "Severity",
    "describe_finding",
    "group_findings",
    "make_finding",
]

#: A suggested command names up to this many nodes, enough for all processes of ``stele up``.
_NODES_IN_SUGGESTED_COMMAND_MAX: Final = 9


class Finding(msgspec.Struct, frozen=True):
    """One problem or notice about a cluster, as a stable code with a severity and details."""

    #: A code from the catalog. The type is ``str``, because a newer node may report an unknown
    #: code.
    code: str
    severity: Severity
    #: What the finding is about: node ids, or names such as ``region b`` and ``edge``.
    nodes: list[str]
    #: The details that the message needs (``kvnode.views.templates.FindingValues``).
    values: dict[str, Any] = {}

    @property
    def degrades_cluster(self) -> bool:
        """Whether this finding makes the cluster's state "degraded" instead of "ok"."""
        entry = FINDING_TYPES_BY_CODE.get(self.code)
        if entry is None or entry.degrades_cluster is None or self.severity is Severity.CRITICAL:
            return self.severity is not Severity.NOTE
        return entry.degrades_cluster

    @property
    def is_setup_note(self) -> bool:
        """Whether this is a note that an operator needs to read only once."""
        entry = FINDING_TYPES_BY_CODE.get(self.code)
        return self.severity is Severity.NOTE and entry is not None and entry.is_about_setup


class FindingMessage(NamedTuple):
    """A finding as text: the affected nodes, the symptom, and the advice on what to do."""

    affected_nodes_text: str
    symptom: str
    advice: str
    #: Whether the symptom applies to each of several nodes.
    symptom_is_per_node: bool = False

    @property
    def suggested_command(self) -> str:
        """The first command in the advice, or an empty string."""
        return next(iter(self.advice.split("`")[1::2]), "")

    @property
    def summary(self) -> str:
        """The affected nodes and the symptom as one sentence, without the advice."""
        return f"{self.affected_nodes_text}{':' * self.symptom_is_per_node} {self.symptom}"

    def __str__(self) -> str:
        return "; ".join(filter(None, (self.summary, self.advice)))


def make_finding(
    code: FindingCode,
    *nodes: str,
    severity: Severity | None = None,
    **values: Unpack[FindingValues],
) -> Finding:
    """Create a finding about some nodes. The severity defaults to that in the catalog."""
    return Finding(
        code, severity or FINDING_TYPES_BY_CODE[code].severity, list(nodes), dict(values)
    )


def group_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Merge similar findings about different nodes, to shorten the output for people.

    Only findings with the same code and severity are merged. Their details must be equal too,
    unless more than LISTED_NAMES_MAX findings have that code and severity.

    The "down" finding of a node without a database is dropped. It would advise starting the node,
    but the node cannot start without a database.
    """
    findings = list(findings)
    without_database = {
        name
        for finding in findings
        if finding.code.startswith("no-database")
        for name in finding.nodes
    }
    # The general advice for a rejected certificate does not help a node that missed a rotation.
    outdated = {
        name
        for finding in findings
        if finding.code.startswith("rotation-")
        for name in finding.nodes
    }
    findings = [
        finding
        for finding in findings
        if finding.code not in ("barred", "broken-off", "hellos")
        or outdated.isdisjoint(finding.nodes)
    ]
    groups: dict[tuple[str, Severity], list[Finding]] = {}
    for finding in findings:
        if finding.code != "down" or without_database.isdisjoint(finding.nodes):
            groups.setdefault((finding.code, finding.severity), []).append(finding)
    merged: list[Finding] = []
    for group in groups.values():
        is_per_node = all(len(finding.nodes) == 1 for finding in group)
        is_equal = all(finding.values == group[0].values for finding in group)
        is_merged = len(group) > 1 and is_per_node and (is_equal or len(group) > LISTED_NAMES_MAX)
        merged += [_merge_findings(group)] if is_merged else group
    return merged


def _merge_findings(group: Sequence[Finding]) -> Finding:
    values = {
        name: _merge_distinct_values([finding.values.get(name) for finding in group])
        for name in group[0].values
    }
    nodes = list(dict.fromkeys(name for finding in group for name in finding.nodes))
    return Finding(group[0].code, group[0].severity, nodes, values)


def _merge_distinct_values(values: Iterable[object]) -> object:
    distinct = list(dict.fromkeys(item for value in values for item in as_list(value)))
    return distinct[0] if len(distinct) == 1 else distinct


def describe_finding(finding: Finding, style: CommandRewriter | None = None) -> FindingMessage:
    """Format a finding as a message for people.

    ``style`` rewrites the commands in the advice for a particular cluster. Without it, the commands
    address the default cluster.
    """
    try:
        message = _render_message(finding)
    except LookupError, TypeError, ValueError:
        # A node of another release sent an unknown code, or different values.
        values = ", ".join(f"{name}={value}" for name, value in finding.values.items())
        advice = "use a newer release of stele to see the details"
        message = FindingMessage(
            format_list(finding.nodes), f"reports {finding.code} ({values})", advice
        )
    return (
        message._replace(advice=rewrite_commands_for_cluster(message.advice, style))
        if style
        else message
    )


def _render_message(finding: Finding) -> FindingMessage:
    nodes, entry = finding.nodes, FINDING_TYPES_BY_CODE[finding.code]
    applies_to_each_node = len(nodes) > 1 and not entry.symptom_is_about_node_group
    named = nodes if len(nodes) <= _NODES_IN_SUGGESTED_COMMAND_MAX else nodes[:1]
    context = cast(
        "TemplateContext", {"nodes": " ".join(named), "node": nodes[0], **finding.values}
    )
    kind = first_value(context.get("kind", ""))
    advice = _fill_template(entry.advice_by_kind.get(kind, entry.advice), context)
    mentioned = advice.replace("`", " ").replace("=", " ").split()
    if applies_to_each_node and nodes[0] in mentioned and nodes[-1] not in mentioned:
        advice += "; repeat for the others"
    if applies_to_each_node and entry.plural_symptom:
        return FindingMessage(
            format_list(nodes), _fill_template(entry.plural_symptom, context), advice
        )
    symptom = f"{'each ' * applies_to_each_node}{_fill_template(entry.symptom, context)}"
    return FindingMessage(format_list(nodes), symptom, advice, applies_to_each_node)


def _fill_template(template: Template, context: TemplateContext) -> str:
    return template if isinstance(template, str) else template(context)
