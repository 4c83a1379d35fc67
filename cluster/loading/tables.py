"""Reads documents from CSV and TSV files, as spreadsheets and databases export them.

Rules
-----
1. A header row must name the columns, in any letter case; ``fields`` has their meanings. Rows above
   the header are skipped as a title. A table without a header is rejected, because its first
   document could be mistaken for the header.
2. The separator is detected from the header. For a single column it is a comma, or a tab if the
   file's extension says so.
3. A row with more cells than the header is rejected: one of its values contains the separator, and
   it is uncertain where that value ends. Extra empty cells at the end of a row are accepted only if
   the last column is not the content, which could itself end in separators.
4. After a misplaced quote the row boundaries are uncertain, so reading stops.
5. Reading also stops at a row that may have been written with backslash escapes instead of quotes,
   unless the user has passed ``--escapes``. The choice would apply to every row, so the start of
   the file is checked for such a row before any document is yielded.
6. Unnamed columns of row numbers at the left, which pandas and R write, are not stored.
"""

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice, takewhile
from typing import Final, NamedTuple

import msgspec

from cluster.encodings import INPUT_RECORD_BYTES_MAX, NumberedLine, format_value
from cluster.loading import escapes, excel
from cluster.loading.documents import (
    DOCUMENT_FIELDS,
    SIZE_LIMIT_SETTING,
    FilePosition,
    ParsedItem,
    RejectedInput,
    SkippedInput,
)
from cluster.loading.escapes import Escapes
from cluster.loading.fields import (
    FieldOptions,
    Record,
    RecordReader,
    canonical_name,
    export_with_ids_message,
    is_known_field,
    unknown_fields_message,
)
from kvnode.config.encodings import UnreadableFileError
from kvnode.views.formatting import format_count

CSV_DELIMITER_CANDIDATES: Final = (",", ";", "\t", "|")
TSV_DELIMITER_CANDIDATES: Final = ("\t", ",", ";", "|")
#: Common names for a content column. If the first row of a single-column table is one of these
#: words, that row is treated as the header rather than as a document.
_CONTENT_COLUMN_NAMES: Final = ("text", "body", "message", "document", "quote", "value", "note")
#: The header must be within this many lines of the start, counting empty ones.
HEADER_SEARCH_LINES_MAX: Final = 20
#: The name of an index column: none, or what pandas calls it after reading it as a data column.
_INDEX_COLUMN_PATTERN: Final = re.compile(r"(?:unnamed:_\d+(?:\.\d+)?)?")
#: The line under the header in the tables that psql prints for people, and in Markdown.
_RULER_PATTERN: Final = re.compile(rb"[-:|+ ]*-{3}[-:|+ ]*")
_SHOWN_NAME_CHARS_MAX: Final = 40
_ROW_NUMBER_PATTERN: Final = re.compile(r"0|[1-9][0-9]*")
_PSQL_FOOTER_PATTERN: Final = re.compile(r"\(\d+ rows?\)")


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
    #: Whether the header has quotes. The file then follows the quoting rules of CSV.
    is_quoted: bool = False
    #: How many columns at the left are unnamed, and so may hold row numbers.
    index_column_count: int = 0


class _Row(NamedTuple):
    line_number: int
    #: The row as it is in the file.
    source: bytes
    #: A cell is None if it is null, which only a file with escapes can express.
    cells: Sequence[str | None]


def find_header(lines: Sequence[bytes], separators: Sequence[str], options: FieldOptions) -> Header:
    """Find the header among a table's first lines. Raises UnreadableFileError.

    Args:
        separators: The candidate separators. A single-column table uses the first.
    """
    column = options.content_field
    content_name = normalise_column_name(column or "content")
    rows: list[Header] = []
    for number, line in enumerate(lines[:HEADER_SEARCH_LINES_MAX], 1):
        text = line.decode(errors="replace").strip("\r\n")
        if separator := parse_excel_separator_line(text):
            separators = (separator,)
            continue
        for separator in separators:
            names = column_names(text, separator)
            is_spaced = text.count(f"{separator} ") == len(names) - 1 > 0
            if any(names):
                unnamed = len(list(takewhile(_INDEX_COLUMN_PATTERN.fullmatch, names)))
                is_quoted = '"' in text
                rows.append(
                    Header(number, separator, names, content_name, is_spaced, is_quoted, unnamed)
                )
    if not rows:
        raise UnreadableFileError(
            "the table has no header row; add one with a column named 'content'"
        )
    # A comma inside a value splits only that line, whereas the real separator splits most lines.
    split_counts = Counter(row.separator for row in rows if len(row.column_names) > 1)
    best = max(
        rows,
        key=lambda row: (
            content_name in row.column_names,
            sum(
                name == content_name or is_known_field(name)
                for name in dict.fromkeys(row.column_names)
            ),
            len(row.column_names) > 1 and split_counts[row.separator],
        ),
    )
    # Below the header, such lines may be part of a document.
    if any(line.startswith(b"```") for line in lines[: best.line_number]):
        raise UnreadableFileError(
            "the file has a Markdown code fence (```) above the table; remove those lines"
        )
    header_line, next_line, *_ = (*lines[best.line_number - 1 : best.line_number + 1], b"")
    if (header_line.startswith(b" ") or b"|" in header_line) and _RULER_PATTERN.fullmatch(
        next_line
    ):
        raise UnreadableFileError(
            "the table is aligned for display, so its values are padded; export it as CSV, for "
            "example with psql --csv",
            best.line_number + 1,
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
        available = ", ".join(
            name[:_SHOWN_NAME_CHARS_MAX] or "(no name)" for name in best.column_names[:8]
        )
        example = f'"{content_name}"' if is_single_column else "that names every column"
        raise UnreadableFileError(
            f"there is no column {content_name}; the columns are {available}. Pass --column NAME "
            f"to choose one. If the file has no header row, add a header line {example}"
        )
    _check_column_names(best, options)
    return best


def column_names(line: str, separator: str) -> tuple[str, ...]:
    """Split a line into cells, and normalise them as column names."""
    try:
        return tuple(map(normalise_column_name, next(csv.reader([line], delimiter=separator), ())))
    except csv.Error:
        return ()


def read_table(
    file: str,
    lines: Iterable[NumberedLine],
    header: Header,
    options: FieldOptions,
    escaping: Escapes | None,
    limit: int = INPUT_RECORD_BYTES_MAX,
) -> Iterator[ParsedItem]:
    """Yield a document for each row of a table, or a ``RejectedInput`` if the row is invalid.

    Raises UnreadableFileError.
    """
    lines = iter(lines)
    above = [line for _, line in (next(lines) for _ in range(header.line_number))][:-1]
    titles = [number for number, line in enumerate(above, 1) if line.strip(b'\r\n\t ,;|"')]
    if titles and not parse_excel_separator_line(
        above[titles[0] - 1].decode(errors="replace").strip()
    ):
        yield SkippedInput(FilePosition(file, titles[0]), "a title above the header row")
    is_escaped = escaping is Escapes.BACKSLASH
    reader, index_columns = RecordReader(options, is_table=True), header.index_column_count
    is_index_reported = False
    for row in (_split_escaped_rows if is_escaped else _split_quoted_rows)(lines, header, limit):
        if escaping is None and (error := _find_ambiguity(row, header)):
            raise error
        if not any(cell and cell.strip() for cell in row.cells):
            continue
        position = FilePosition(file, row.line_number)
        if reason := _find_row_error(row, header, is_escaped=is_escaped):
            yield RejectedInput(position, reason)
            continue
        if not is_index_reported and any(row.cells[:index_columns]):
            is_index_reported = True
            yield SkippedInput(position, "the unnamed column of row numbers is not stored")
        cells = islice(zip(header.column_names, row.cells, strict=False), index_columns, None)
        fields: dict[str, object] = {name: cell for name, cell in cells if name}
        record = Record(
            position,
            excel.unprotect_row(fields),
            not is_escaped,
            is_escaped and row.source.isascii(),
            _has_exported_key(row, header),
        )
        yield from reader.read(record, header.content_column)


def _has_exported_key(row: _Row, header: Header) -> bool:
    """Return whether a row has the columns of an export, and a key that was written as text.

    An export quotes every cell, whereas a spreadsheet saves a number without quotes. A protected
    cell (``excel``) stays text in any case.
    """
    if header.column_names[: len(DOCUMENT_FIELDS)] != DOCUMENT_FIELDS or len(row.cells) < 2:
        return False
    key = row.cells[1] or ""
    return key.startswith("'") or f'","{key}","'.encode(errors="surrogateescape") in row.source


def check_first_rows_unambiguous(head: bytes, header: Header) -> None:
    """Raise UnreadableFileError if a row in a file's first block may have backslash escapes."""
    if b"\\" not in head and b'"' not in head:
        return
    # The block may end within a line or a row. ``read_table`` reports real errors in their place.
    complete_lines = head[: head.rfind(b"\n") + 1].splitlines(keepends=True)
    lines = islice(enumerate(complete_lines, 1), header.line_number, None)
    error = None
    with suppress(UnreadableFileError):
        rows = _split_quoted_rows(lines, header, len(head))
        error = next(filter(None, (_find_ambiguity(row, header) for row in rows)), None)
    if error:
        raise error


def _find_ambiguity(row: _Row, header: Header) -> UnreadableFileError | None:
    message = "" if header.is_quoted else escapes.describe_ambiguity(row.source, header.separator)
    return UnreadableFileError(message, row.line_number) if message else None


def _split_quoted_rows(lines: Iterable[NumberedLine], header: Header, limit: int) -> Iterator[_Row]:
    """Split the lines below the header by the rules of CSV. Raises UnreadableFileError."""
    row_start, source = 0, bytearray()

    def lines_for_csv_reader() -> Iterator[str]:
        """Yield lines to the CSV parser.

        Raises UnreadableFileError if a row that spans several lines is too long.
        """
        for _, line in lines:
            source.extend(line)
            if len(source) > limit:
                raise UnreadableFileError(
                    f"the row that starts here does not end within {limit:,} bytes; check for an "
                    f"unclosed quote, or for content above {SIZE_LIMIT_SETTING}",
                    row_start,
                )
            yield line.decode(errors="surrogateescape")

    spaced = header.has_space_after_separator
    csv.field_size_limit(max(csv.field_size_limit(), limit))
    rows = csv.reader(
        lines_for_csv_reader(), delimiter=header.separator, strict=True, skipinitialspace=spaced
    )
    while True:
        row_start = header.line_number + rows.line_num + 1
        source.clear()
        try:
            cells = next(rows)
        except StopIteration:
            return
        except csv.Error:
            advice = "close it, or double each quote that is inside a value"
            if header.separator == "\t" or b'\\"' in source:
                advice += (
                    ". If the file is from PostgreSQL's COPY, jq's @tsv or redis-cli, pass "
                    "--escapes backslash"
                )
            raise UnreadableFileError(
                f"this row has an unclosed or misplaced quote; {advice}", row_start
            ) from None
        if cells:
            yield _Row(row_start, bytes(source), cells)


def _split_escaped_rows(
    lines: Iterable[NumberedLine], header: Header, limit: int
) -> Iterator[_Row]:
    """Split lines with backslash escapes into cells. Raises UnreadableFileError."""
    for number, line in lines:
        if len(line) > limit:
            raise UnreadableFileError(
                f"the row is longer than {limit:,} bytes, more than {SIZE_LIMIT_SETTING} allows",
                number,
            )
        try:
            cells = [
                None
                if cell == escapes.NULL_CELL
                else escapes.unescape(cell).decode(errors="surrogateescape")
                for cell in escapes.split_escaped_row(line, header.separator)
            ]
        except ValueError as error:
            raise UnreadableFileError(str(error), number) from None
        yield _Row(number, line, cells)


def _find_row_error(row: _Row, header: Header, *, is_escaped: bool) -> str:
    """Return the reason why a row does not fit the header, or "" if it does."""
    cells = row.cells
    names, extra_cells = header.column_names, cells[len(header.column_names) :]
    if any(extra_cells) or (extra_cells and names[-1] == header.content_column):
        return _too_many_cells_message(len(cells), len(names), header.separator)
    if len(cells) == 1 and not header.is_quoted and _PSQL_FOOTER_PATTERN.fullmatch(cells[0] or ""):
        return f"{format_value(cells[0])} looks like the footer of psql; export with psql --csv"
    content, index_columns = None, header.index_column_count
    for number, (name, cell) in enumerate(zip(names, cells, strict=False)):
        if name == header.content_column:
            content = cell
        elif not (cell and cell.strip()) or (
            number < index_columns and _ROW_NUMBER_PATTERN.fullmatch(cell)
        ):
            continue
        elif not name or number < index_columns:
            return (
                f"{format_value(cell)} is in a column without a name; name the column in the "
                "header row, for example key"
            )
    if content is None or not (is_escaped or content.strip()):
        return (
            f"the cell {header.content_column} is empty; remove the row, or use JSON to store "
            "blank content"
        )
    if not is_escaped and content[0] == " " and content.lstrip().startswith('"'):
        # If the cell itself was quoted, the space and the quote are part of the content.
        quoted = '"{}"'.format(content.replace('"', '""'))
        if quoted.encode(errors="surrogateescape") not in row.source:
            return "there is a space before the opening quote of the content; remove it"
    return ""


def _too_many_cells_message(count: int, columns: int, separator: str) -> str:
    character = "tab" if separator == "\t" else f'"{separator}"'
    advice = f"quote any value that contains a {character}"
    if columns == 1:
        advice += f", or pass another --separator if the {character} does not separate cells"
    return f"the row has {format_count(count, 'cell')}, but the header has {columns}; {advice}"


def _check_column_names(header: Header, options: FieldOptions) -> None:
    ignored = {canonical_name(name) for name in options.ignored_fields}
    names = [
        name
        for name in header.column_names[header.index_column_count :]
        if name and canonical_name(name) not in ignored
    ]
    used = [name for name in names if name == header.content_column or is_known_field(name)]
    unknown = [name for name in names if name not in used]
    if repeated := [name for name in used if used.count(name) > 1]:
        raise UnreadableFileError(
            f"two columns are named {repeated[0]}; rename one", header.line_number
        )
    if unknown and options.content_field is None:
        raise UnreadableFileError(
            export_with_ids_message(names, is_table=True)
            or unknown_fields_message(unknown, "column"),
            header.line_number,
        )


def parse_excel_separator_line(line: str) -> str:
    """Parse Excel's optional first line, such as ``sep=;``. Return the separator, or ""."""
    return line[4] if line.lower().startswith("sep=") and len(line) == 5 else ""


def normalise_column_name(cell: str) -> str:
    """Normalise a column name: ``TTL Seconds`` becomes ``ttl_seconds``."""
    return "_".join(cell.strip().lower().replace("-", " ").replace("_", " ").split())
