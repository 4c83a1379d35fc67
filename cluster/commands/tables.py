"""Prints tables, findings and events for the terminal.

Rules
-----
1. A column that is empty in all rows is omitted.
2. On a narrow screen, optional columns are omitted, least important first, until the table fits.
   Text is never truncated.
3. If the last column holds text, it wraps. Other cells wrap only if the table is still too wide
   without its optional columns.
4. Control characters in untrusted text are escaped, because a terminal would execute them.
5. A small cluster gets one row per node. A large one gets one row per zone, unless ``--all`` or a
   filter is given. Problems are reported either way.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from rich.box import SIMPLE_HEAD
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from cluster.admin import api
from cluster.terminal import escape_control_characters, print_text
from kvnode.topology.settings import NodeSettings
from kvnode.views import tables
from kvnode.views.findings import Finding, Severity, describe_finding, group_findings
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD, format_event_fields
from kvnode.views.pasting import CommandRewriter, wrap_text

_LAST_COLUMN_WIDTH_MIN: Final = 24
#: The number of spaces between columns.
_COLUMN_GAP: Final = 2
#: With more zones than this, the table has one row per region.
_ZONE_ROWS_MAX: Final = 24

_LEVEL_COLOURS: Final = {"error": "red", "warning": "yellow"}
#: Event fields that are shown as the line's prefix or colour.
_LOG_LINE_PREFIX_FIELDS: Final = ("node", "event", "level", "timestamp")

#: The width of the severity column in front of each finding.
_FINDING_INDENT: Final = " " * 9
_SEVERITY_COLOURS: Final = {
    Severity.CRITICAL: "red",
    Severity.WARNING: "yellow",
    Severity.NOTE: "dim",
}
#: Anything that ``print_renderables`` can print.
Printable = RenderableType | tables.Table


class AutoFitTable:
    """A table that drops optional columns to fit the terminal's width.

    Args:
        head: The column headings.
        numbers: The headings of right-aligned columns.
        optional_columns: The headings of the columns that may be dropped, in that order.
        more: The number of omitted rows, which is shown below the table.
    """

    def __init__(
        self,
        head: Sequence[str],
        rows: Iterable[Sequence[str | Text]] = (),
        numbers: Sequence[str] = (),
        optional_columns: Sequence[str] = (),
        more: int = 0,
    ) -> None:
        self._headings, self._numeric_columns, self._optional_columns = (
            head,
            numbers,
            optional_columns,
        )
        self._caption = f"and {more:,} more" if more else None
        self.rows: list[Sequence[Text]] = []
        for row in rows:
            self.add_row(*row)

    def add_row(self, *cells: str | Text) -> None:
        """Add a row. Markup in strings is not interpreted."""
        assert len(cells) == len(self._headings), cells
        self.rows.append(
            [
                Text(escape_control_characters(cell)) if isinstance(cell, str) else cell
                for cell in cells
            ]
        )

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        cells = dict(zip(self._headings, zip(*self.rows, strict=True), strict=False))
        visible = [name for name in self._headings if not cells or any(cells[name])]
        remarks = {self._headings[-1]} - {*self._numeric_columns}

        def fits() -> bool:
            widths = [
                min(width, _LAST_COLUMN_WIDTH_MIN) if name in remarks else width
                for name in visible
                for width in [max(len(name), *(cell.cell_len for cell in cells.get(name, ())), 0)]
            ]
            return sum(widths) + _COLUMN_GAP * (len(widths) - 1) <= options.max_width

        for name in self._optional_columns:
            if fits():
                break
            visible = [heading for heading in visible if heading != name]
        is_wrapped = not fits()
        table = Table(
            box=SIMPLE_HEAD,
            pad_edge=False,
            padding=(0, 1, 0, 0),
            show_edge=False,
            caption=self._caption,
            caption_justify="left",
        )
        for name in visible:
            table.add_column(
                name,
                no_wrap=not (is_wrapped or name in remarks),
                overflow="fold",
                justify="right" if name in self._numeric_columns else "left",
            )
        for row in zip(*(cells.get(name, ()) for name in visible), strict=True):
            table.add_row(*row)
        yield table


def node_table[Item](
    items: Sequence[Item],
    locate: Callable[[Item], tuple[str, str, str]],
    columns: Mapping[str, Callable[[Sequence[Item]], str | Text]],
    *,
    show_all: bool,
    text_columns: Sequence[str] = (),
    optional_columns: Sequence[str] = (),
) -> AutoFitTable:
    """Build a table with one row per node, or one row per zone if the cluster is large.

    Args:
        items: One value for each node.
        locate: Returns the node id, region and zone of an item.
        columns: Maps each heading to a function that formats a cell from the row's items.
        text_columns: The headings of the left-aligned columns. All others hold numbers.
    """
    numbers = ["nodes", *(name for name in columns if name not in text_columns)]
    if show_all or len(items) <= LARGE_CLUSTER_THRESHOLD:
        head, optional_columns = ["node", "zone"], [*optional_columns, "zone"]
        groups = [([locate(item)[0], locate(item)[2]], [item]) for item in items]
    else:
        head = ["region", "zone", "nodes"]
        groups = [
            ([*names, f"{len(group):,}"], group) for names, group in _group_by_zone(items, locate)
        ]
    rows = [(*first, *(cell(group) for cell in columns.values())) for first, group in groups]
    return AutoFitTable([*head, *columns], rows, numbers, optional_columns)


def _group_by_zone[Item](
    items: Iterable[Item], locate: Callable[[Item], tuple[str, str, str]]
) -> Iterator[tuple[tuple[str, str], list[Item]]]:
    """Group items by region and zone, or by region only if there are too many zones."""
    groups: dict[tuple[str, str], list[Item]] = {}
    regions: dict[tuple[str, str], list[Item]] = {}
    for item in items:
        _, region, zone = locate(item)
        groups.setdefault((region, zone), []).append(item)
        regions.setdefault((region, ""), []).append(item)
    yield from (groups if len(groups) <= _ZONE_ROWS_MAX else regions).items()


def format_min_max_range(numbers: Iterable[float]) -> str:
    """Format the range of some numbers as ``12-13``, or as ``12`` if they are all equal."""
    least, most = min(values := list(numbers)), max(values)
    return f"{least:,g}" if least == most else f"{least:,g}-{most:,g}"


def print_renderables(console: Console, *parts: Printable) -> None:
    """Print strings, tables and other renderables in order."""
    for part in parts:
        if isinstance(part, str):
            print_text(console, part)
        elif isinstance(part, tables.Table):
            console.print(AutoFitTable(*part))
        else:
            console.print(part, soft_wrap=isinstance(part, Text))


def http_api_url(node: NodeSettings) -> str:
    """Return the base URL of a node's HTTP API."""
    return api.base_url(node, node.http_port)


def format_log_event(node: str, event: Mapping[str, Any]) -> Text:
    """Format an event as a line such as ``06:44:31.516 a1 member.suspected member=a2``.

    The date is included only if it is not today.
    """
    at = datetime.fromisoformat(event["timestamp"]).astimezone(UTC)
    day = "" if at.date() == datetime.now(UTC).date() else f"{at:%Y-%m-%d} "
    fields = format_event_fields(
        {name: value for name, value in event.items() if name not in _LOG_LINE_PREFIX_FIELDS}
    )
    message = escape_control_characters(f"{event['event']:<20} {fields}".rstrip())
    style = _LEVEL_COLOURS.get(event.get("level", ""), "")
    return Text.assemble((f"{day}{at:%H:%M:%S.%f}"[:-3], "dim"), f" {node:<4} ", (message, style))


def print_findings(findings: Sequence[Finding], style: CommandRewriter, console: Console) -> None:
    """Print the findings of ``stele doctor`` with their codes and fixes, and a summary line."""
    merged = group_findings(findings)
    for finding in merged:
        colour, severity, description = (
            _SEVERITY_COLOURS[finding.severity],
            finding.severity.value,
            describe_finding(finding, style),
        )
        console.print(f"[{colour}]{severity:8}[/] ", end="", soft_wrap=True)
        summary = _indent_and_wrap(
            f"{description.affected_nodes_text}: {description.symptom} [{finding.code}]", console
        )
        print_text(
            console,
            f"{summary.removeprefix(_FINDING_INDENT)}\n"
            f"{_indent_and_wrap(description.advice, console)}",
        )
    problems = sum(finding.severity is not Severity.NOTE for finding in merged)
    verdict = f"{problems} problem{'s need' if problems > 1 else ' needs'} attention"
    if not problems:
        verdict = "nothing needs to be done"
        if any(finding.code in ("settings-unread", "credentials-unread") for finding in merged):
            verdict = "no problem was found, but some checks could not run"
        if any(finding.code in ("no-backup", "backup") for finding in merged):
            verdict = "no problem was found, but there is no current backup"
    print_text(console, "\n" * bool(merged) + verdict)


def _indent_and_wrap(text: str, console: Console) -> str:
    """Indent a text, and wrap it if the console is a terminal."""
    if not console.is_terminal:
        return f"{_FINDING_INDENT}{text}"
    return wrap_text(text, console.width, _FINDING_INDENT)


def findings_json(findings: Sequence[Finding], style: CommandRewriter) -> list[dict[str, object]]:
    """Return findings with their descriptions and fixes, for JSON output."""
    return [
        {
            **msgspec.to_builtins(finding),
            "about": ", ".join(finding.nodes),
            "what": description.symptom,
            "do": description.advice,
            "command": description.suggested_command,
        }
        for finding in findings
        for description in [describe_finding(finding, style)]
    ]
