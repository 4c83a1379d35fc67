"""Reads documents from tables in CSV and TSV, as spreadsheets and databases write them.

Rules
-----
1. A row must name the columns: ``content``, and perhaps ``idempotency_key`` (or ``key``) and
   ``ttl_seconds`` (or ``ttl``), in any letter case. Rows above it are a title. A table without such
   a row is refused, because its first text could be taken for the name of a column.
2. The separator is the one that separates the cells of this row. For a single column it is the
   comma, or the tab if the name of the file says so.
3. A row with more cells than columns is refused: one of its texts has the separator in it, and the
   end of that text is not certain. Empty cells at the end of a row do no harm, unless they follow
   the text.
4. After a quote in the wrong place it is not certain where rows end, so reading ends there.
"""

import csv
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from cluster.encodings import ENTRY_BYTES_MAX, Line, Unreadable, shown
from cluster.loading.documents import (
    ALIASES,
    FIELDS,
    Columns,
    Document,
    Item,
    Place,
    Refusal,
    Skipped,
)

SEPARATORS: Final = (",", ";", "\t", "|")
TAB_FIRST: Final = ("\t", ",", ";", "|")
#: In a table of one column, these words in the first row are the column's name, and no document.
_NAMES_OF_TEXTS: Final = ("text", "body", "message", "document", "quote", "value", "note")
#: The row that names the columns is one of so many first lines, empty ones included.
TITLE_LINES_MAX: Final = 20


class Header(msgspec.Struct, frozen=True):
    #: The line of this row, from 1.
    line: int
    separator: str
    #: The names of the columns, in lower case and with underscores.
    names: tuple[str, ...]
    #: The name of the column that has the texts.
    content: str
    #: A space follows each separator, and is no part of the cells.
    is_spaced: bool = False

    @property
    def columns(self) -> Columns:
        return Columns.among([name for name in self.names if name], self.content)


def find_header(
    lines: Sequence[bytes], separators: Sequence[str], column: str | None = None
) -> Header:
    """Find the row that names the columns, in the first lines of a table. Raises Unreadable.

    Args:
        separators: Those that the table may have. A table of one column has the first.
        column: The column of the texts, if the user has named it. Unknown columns are then
            reported and ignored.
    """
    wanted = _name(column or "content")
    rows: list[Header] = []
    for number, line in enumerate(lines[:TITLE_LINES_MAX], 1):
        text = line.decode(errors="replace").strip("\r\n")
        if separator := _announced(text):
            separators = (separator,)
            continue
        for separator in separators:
            names = names_in(text, separator)
            is_spaced = text.count(f"{separator} ") == len(names) - 1 > 0
            if any(names):
                rows.append(Header(number, separator, names, wanted, is_spaced))
    if not rows:
        raise Unreadable("it holds no row that names its columns")
    known = {*FIELDS, *ALIASES, wanted}
    # A comma in a text parts that one line. The separator parts most of them.
    parted = Counter(one.separator for one in rows if len(one.names) > 1)
    found = max(
        rows,
        key=lambda one: (
            wanted in one.names,
            len({*one.names} & known),
            len(one.names) > 1 and parted[one.separator],
        ),
    )
    # Further down, such lines belong to a text.
    if any(line.startswith(b"```") for line in lines[: found.line]):
        raise Unreadable("it holds a line of ```, as text from a chat does; take out such lines")
    is_only = len(found.names) == 1
    first = [name for name in rows[0].names if name]
    names_texts = len(first) == 1 and first[0].removesuffix("s") in _NAMES_OF_TEXTS
    if column is None and names_texts and (is_only or wanted not in found.names):
        if is_only and wanted not in found.names:
            return msgspec.structs.replace(rows[0], content=first[0])
        # It may name the texts below it, or be a title.
        found = rows[0]
    if wanted not in found.names:
        there = ", ".join(name or "(no name)" for name in found.names[:8])
        raise Unreadable(
            f"no column is called {wanted}; there are: {there}. Type --column NAME to load one, or "
            f'put a line "{wanted}" above if the first line is a text'
        )
    _check_names(found, is_asked_for=column is not None)
    return found


def names_in(line: str, separator: str) -> tuple[str, ...]:
    """The cells of a line, written as names of columns."""
    try:
        return tuple(map(_name, next(csv.reader([line], delimiter=separator), ())))
    except csv.Error:
        return ()


def read_table(
    file: str, lines: Iterable[Line], header: Header, limit: int = ENTRY_BYTES_MAX
) -> Iterator[Item]:
    """Read a document from each row. Raises Unreadable."""
    lines = iter(lines)
    above = [line for _, line in (next(lines) for _ in range(header.line))][:-1]
    titles = [number for number, line in enumerate(above, 1) if line.strip(b'\r\n\t ,;|"')]
    if titles and not _announced(above[titles[0] - 1].decode(errors="replace").strip()):
        yield Skipped(Place(file, titles[0]), "it stands above the names of the columns")
    columns = header.columns
    for name in columns.ignored:
        yield Skipped(Place(file, header.line), f"the column {shown(name)} is not stored")
    begins, length = 0, 0

    def feed() -> Iterator[str]:
        """The lines, of which the parser takes more than one for a row while a quote is open."""
        nonlocal length
        for _, line in lines:
            length += len(line)
            if length > limit:
                raise Unreadable(
                    f"the row that begins here has no end within {limit:,} bytes; is a "
                    "quote not closed?",
                    begins,
                )
            yield line.decode(errors="surrogateescape")

    spaced = header.is_spaced
    csv.field_size_limit(max(csv.field_size_limit(), limit))
    rows = csv.reader(feed(), delimiter=header.separator, strict=True, skipinitialspace=spaced)
    while True:
        begins, length = header.line + rows.line_num + 1, 0
        try:
            cells = next(rows)
        except StopIteration:
            return
        except csv.Error:
            raise Unreadable(
                "a quote in this row is not closed, or stands within a text without being doubled; "
                "nobody can tell where the next row begins",
                begins,
            ) from None
        if any(cell.strip() for cell in cells):
            yield _row(Place(file, begins), cells, header, columns)


def _row(place: Place, cells: list[str], header: Header, columns: Columns) -> Document | Refusal:
    names, beyond = header.names, cells[len(header.names) :]
    by_name = dict(zip(names, cells, strict=False))
    content = by_name.get(header.content, "")
    nameless = [cell for name, cell in zip(names, cells, strict=False) if not name and cell.strip()]
    reason = ""
    if any(beyond) or (beyond and names[-1] == header.content):
        reason = _too_many_cells(len(cells), len(names), header.separator)
    elif nameless:
        reason = f"{shown(nameless[0])} stands in a column without a name"
    elif not content.strip():
        reason = f"the cell {header.content} is empty"
    elif content[0] == " " and content.lstrip().startswith('"'):
        reason = "a space stands before the quote that opens a text; take it out"
    if reason:
        return Refusal(place, reason)
    key = by_name.get(columns.key) or None
    ttl = by_name.get(columns.ttl, "").strip() or None
    return columns.document(place, content.encode(errors="surrogateescape"), key, ttl, raw=True)


def _too_many_cells(count: int, columns: int, separator: str) -> str:
    sign = "tab" if separator == "\t" else f'"{separator}"'
    advice = f"put a text that holds a {sign} in quotes"
    if columns == 1:
        advice += f", or type --separator with another sign if no {sign} parts cells"
    return f"{count} cells, in a table of {columns}; {advice}"


def _check_names(header: Header, *, is_asked_for: bool) -> None:
    key, ttl, others = header.columns
    for name in (header.content, *FIELDS, key, ttl):
        if header.names.count(name) > 1:
            raise Unreadable(f"two columns are called {name}", header.line)
    if others and not is_asked_for:
        raise Unreadable(
            f"nothing but {', '.join(FIELDS)} can be stored, and there is a column "
            f"{shown(others[0])}; type --column content to leave it out",
            header.line,
        )


def _announced(line: str) -> str:
    """The separator in a line such as ``sep=;``, which Excel writes; empty for any other line."""
    return line[4] if line.lower().startswith("sep=") and len(line) == 5 else ""


def _name(cell: str) -> str:
    """The name of a column in one spelling: ``TTL Seconds`` becomes ``ttl_seconds``."""
    return "_".join(cell.strip().lower().replace("-", " ").replace("_", " ").split())
