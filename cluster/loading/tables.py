"""Reads documents from CSV and TSV files, as spreadsheets and databases export them.

Rules
-----
1. A header row must name the columns, in any letter case: ``content``, and optionally
   ``idempotency_key`` (or ``key``) and ``ttl_seconds`` (or ``ttl``). Rows above the header are
   skipped as a title. A table without a header is rejected, because its first document could be
   mistaken for the header.
2. The separator is detected from the header. For a single column it is a comma, or a tab if the
   file's extension says so.
3. A row with more cells than the header is rejected: one of its values contains the separator, and
   it is uncertain where that value ends. Extra empty cells at the end of a row are accepted only if
   the last column is not the content, which could itself end in separators.
4. After a misplaced quote the row boundaries are uncertain, so reading stops.
"""

import csv
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from cluster.encodings import INPUT_RECORD_BYTES_MAX, NumberedLine, format_value
from cluster.loading.documents import (
    DOCUMENT_FIELDS,
    FIELD_ALIASES,
    Document,
    FilePosition,
    KeyAndTtlColumns,
    ParsedItem,
    RejectedInput,
    SkippedInput,
)
from kvnode.config.encodings import UnreadableFileError

CSV_DELIMITER_CANDIDATES: Final = (",", ";", "\t", "|")
TSV_DELIMITER_CANDIDATES: Final = ("\t", ",", ";", "|")
#: Common names for a content column. If the first row of a single-column table is one of these
#: words, that row is treated as the header rather than as a document.
_CONTENT_COLUMN_NAMES: Final = ("text", "body", "message", "document", "quote", "value", "note")
#: The header must be within this many lines of the start, counting empty ones.
HEADER_SEARCH_LINES_MAX: Final = 20


class Header(msgspec.Struct, frozen=True):
    """A table's header row, and the dialect that was detected from it."""

    #: The header's line number, from 1.
    line_number: int
    separator: str
    #: The names of the columns, in lower case and with underscores.
    column_names: tuple[str, ...]
    #: The name of the column that holds the content.
    content_column: str
    #: Whether each separator is followed by a space that is not part of the cell.
    has_space_after_separator: bool = False

    @property
    def key_and_ttl_columns(self) -> KeyAndTtlColumns:
        return KeyAndTtlColumns.from_names(
            [name for name in self.column_names if name], self.content_column
        )


def find_header(
    lines: Sequence[bytes], separators: Sequence[str], column: str | None = None
) -> Header:
    """Find the header among a table's first lines. Raises UnreadableFileError.

    Args:
        separators: The candidate separators. A single-column table uses the first.
        column: The value of ``--column``: the name of the content column. If it is given, unknown
            columns are ignored instead of rejected.
    """
    content_name = _normalise_column_name(column or "content")
    rows: list[Header] = []
    for number, line in enumerate(lines[:HEADER_SEARCH_LINES_MAX], 1):
        text = line.decode(errors="replace").strip("\r\n")
        if separator := _parse_excel_separator_line(text):
            separators = (separator,)
            continue
        for separator in separators:
            names = column_names(text, separator)
            is_spaced = text.count(f"{separator} ") == len(names) - 1 > 0
            if any(names):
                rows.append(Header(number, separator, names, content_name, is_spaced))
    if not rows:
        raise UnreadableFileError(
            "the table has no header row; add one with a column named 'content'"
        )
    known = {*DOCUMENT_FIELDS, *FIELD_ALIASES, content_name}
    # A comma inside a value splits only that line, whereas the real separator splits most lines.
    split_counts = Counter(row.separator for row in rows if len(row.column_names) > 1)
    best = max(
        rows,
        key=lambda row: (
            content_name in row.column_names,
            len({*row.column_names} & known),
            len(row.column_names) > 1 and split_counts[row.separator],
        ),
    )
    # Below the header, such lines may be part of a document.
    if any(line.startswith(b"```") for line in lines[: best.line_number]):
        raise UnreadableFileError(
            "the file has a Markdown code fence (```) above the table; remove those lines"
        )
    is_single_column = len(best.column_names) == 1
    first = [name for name in rows[0].column_names if name]
    has_content_name = len(first) == 1 and first[0].removesuffix("s") in _CONTENT_COLUMN_NAMES
    if (
        column is None
        and has_content_name
        and (is_single_column or content_name not in best.column_names)
    ):
        if is_single_column and content_name not in best.column_names:
            return msgspec.structs.replace(rows[0], content_column=first[0])
        # This row may be the header or a title, so the user must decide.
        best = rows[0]
    if content_name not in best.column_names:
        available = ", ".join(name or "(no name)" for name in best.column_names[:8])
        raise UnreadableFileError(
            f"there is no column {content_name}; the columns are {available}. Pass --column NAME "
            f'to choose one. If the file has no header row, add a header line "{content_name}"'
        )
    _check_column_names(best, has_column_option=column is not None)
    return best


def column_names(line: str, separator: str) -> tuple[str, ...]:
    """Split a line into cells, and normalise them as column names."""
    try:
        return tuple(map(_normalise_column_name, next(csv.reader([line], delimiter=separator), ())))
    except csv.Error:
        return ()


def read_table(
    file: str, lines: Iterable[NumberedLine], header: Header, limit: int = INPUT_RECORD_BYTES_MAX
) -> Iterator[ParsedItem]:
    """Yield a document for each row of a table, or a ``RejectedInput`` if the row is invalid.

    Raises UnreadableFileError.
    """
    lines = iter(lines)
    above = [line for _, line in (next(lines) for _ in range(header.line_number))][:-1]
    titles = [number for number, line in enumerate(above, 1) if line.strip(b'\r\n\t ,;|"')]
    if titles and not _parse_excel_separator_line(
        above[titles[0] - 1].decode(errors="replace").strip()
    ):
        yield SkippedInput(FilePosition(file, titles[0]), "a title above the header row")
    columns = header.key_and_ttl_columns
    for name in columns.ignored_columns:
        yield SkippedInput(
            FilePosition(file, header.line_number),
            f"the column {format_value(name)} is not stored",
        )
    row_start, length = 0, 0

    def lines_for_csv_reader() -> Iterator[str]:
        """Yield lines to the CSV parser.

        Raises UnreadableFileError if a row that spans several lines is too long.
        """
        nonlocal length
        for _, line in lines:
            length += len(line)
            if length > limit:
                raise UnreadableFileError(
                    f"the row that starts here does not end within {limit:,} bytes; check for an "
                    "unclosed quote",
                    row_start,
                )
            yield line.decode(errors="surrogateescape")

    spaced = header.has_space_after_separator
    csv.field_size_limit(max(csv.field_size_limit(), limit))
    rows = csv.reader(
        lines_for_csv_reader(), delimiter=header.separator, strict=True, skipinitialspace=spaced
    )
    while True:
        row_start, length = header.line_number + rows.line_num + 1, 0
        try:
            cells = next(rows)
        except StopIteration:
            return
        except csv.Error:
            raise UnreadableFileError(
                "this row has an unclosed or misplaced quote; close it, or double each quote "
                "that is inside a value",
                row_start,
            ) from None
        if any(cell.strip() for cell in cells):
            yield _parse_row(FilePosition(file, row_start), cells, header, columns)


def _parse_row(
    position: FilePosition, cells: list[str], header: Header, columns: KeyAndTtlColumns
) -> Document | RejectedInput:
    names, extra_cells = header.column_names, cells[len(header.column_names) :]
    by_name = dict(zip(names, cells, strict=False))
    content = by_name.get(header.content_column, "")
    nameless = [cell for name, cell in zip(names, cells, strict=False) if not name and cell.strip()]
    reason = ""
    if any(extra_cells) or (extra_cells and names[-1] == header.content_column):
        reason = _too_many_cells_message(len(cells), len(names), header.separator)
    elif nameless:
        reason = f"{format_value(nameless[0])} is in a column without a name"
    elif not content.strip():
        reason = f"the cell {header.content_column} is empty"
    elif content[0] == " " and content.lstrip().startswith('"'):
        reason = "there is a space before the opening quote of the content; remove it"
    if reason:
        return RejectedInput(position, reason)
    key = by_name.get(columns.key) or None
    ttl = by_name.get(columns.ttl_column, "").strip() or None
    return columns.to_document(
        position, content.encode(errors="surrogateescape"), key, ttl, raw=True
    )


def _too_many_cells_message(count: int, columns: int, separator: str) -> str:
    character = "tab" if separator == "\t" else f'"{separator}"'
    advice = f"quote any value that contains a {character}"
    if columns == 1:
        advice += f", or pass another --separator if the {character} does not separate cells"
    return f"the row has {count} cells, but the header has {columns}; {advice}"


def _check_column_names(header: Header, *, has_column_option: bool) -> None:
    key, ttl, others = header.key_and_ttl_columns
    for name in (header.content_column, *DOCUMENT_FIELDS, key, ttl):
        if header.column_names.count(name) > 1:
            raise UnreadableFileError(
                f"two columns are named {name}; rename one", header.line_number
            )
    if others and not has_column_option:
        raise UnreadableFileError(
            f"unknown column {format_value(others[0])}: only {', '.join(DOCUMENT_FIELDS)} can "
            "be stored; pass --column content to ignore unknown columns",
            header.line_number,
        )


def _parse_excel_separator_line(line: str) -> str:
    """Parse Excel's optional first line, such as ``sep=;``. Return the separator, or ""."""
    return line[4] if line.lower().startswith("sep=") and len(line) == 5 else ""


def _normalise_column_name(cell: str) -> str:
    """Normalise a column name: ``TTL Seconds`` becomes ``ttl_seconds``."""
    return "_".join(cell.strip().lower().replace("-", " ").replace("_", " ").split())
