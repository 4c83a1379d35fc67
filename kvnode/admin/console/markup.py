"""Renders the tables and lists that the console's sections share, and escapes their text."""

from collections.abc import Iterable, Sequence
from html import escape
from itertools import compress
from typing import Final

from kvnode.admin.console.monitor import ParsedLogEvent
from kvnode.views.formatting import format_event_fields, format_list
from kvnode.views.tables import Table

MISSING_VALUE_TEXT: Final = "—"
#: Marks an empty cell, which narrow screens hide.
_EMPTY_CELL_CLASS: Final = ' class="none"'


def render_event_list(events: Sequence[ParsedLogEvent]) -> str:
    return f'<ol class="events">{"".join(map(render_event, events))}</ol>' if events else ""


def render_event(event: ParsedLogEvent) -> str:
    """Render one log event as a list item."""
    fields = format_event_fields(event.fields)
    return (
        f'<li class="{escape(event.level)}"><time>{escape(event.timestamp[11:23])}</time> '
        f"<b>{escape(event.node)}</b> <code>{escape(event.name)}</code> "
        f"<span>{escape(fields)}</span></li>"
    )


def render_definition_list(facts: Iterable[tuple[str, str]]) -> str:
    rows = (f"<div><dt>{escape(name)}</dt><dd>{escape(value)}</dd></div>" for name, value in facts)
    return f"<dl>{''.join(rows)}</dl>"


def render_placeholder(text: str) -> str:
    return f'<p class="none">{text}</p>'


def render_unknown_nodes(names: Sequence[str]) -> str:
    """Render a note that the preceding section lacks the state of some nodes, if there are any."""
    if not names:
        return ""
    return render_placeholder(f"Unknown: {escape(format_list(names))} did not respond.")


def render_table(table: Table, if_empty: str = "", *, linked_column: str = "") -> str:
    """Render a table as HTML, omitting empty columns. Render ``if_empty`` if it has no rows.

    Each cell carries its column's heading, because narrow screens show a row's cells one below the
    other. The cells of ``linked_column`` are links, whose clicks the page's script handles.
    """

    def render_cell(heading: str, cell: str) -> str:
        text = escape(cell or MISSING_VALUE_TEXT)
        html = f'<a href="#{text}">{text}</a>' if heading == linked_column else text
        return f'<td{"" if cell else _EMPTY_CELL_CLASS} data-label="{escape(heading)}">{html}</td>'

    if if_empty and not table.rows:
        return render_placeholder(if_empty)
    used = [any(column) for column in zip(*table.rows, strict=True)] or [True] * len(table.headings)
    head = "".join(
        f'<th scope="col">{escape(name)}</th>' for name in compress(table.headings, used)
    )
    body = "".join(
        "<tr>"
        + "".join(
            render_cell(name, cell)
            for name, cell in compress(zip(table.headings, row, strict=True), used)
        )
        + "</tr>"
        for row in table.rows
    )
    more = (
        render_placeholder(f"and {table.omitted_row_count:,} more")
        if table.omitted_row_count
        else ""
    )
    return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>{more}"
