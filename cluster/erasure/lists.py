"""Reads lists of ids, keys or subjects: one per line, a column of a table, or JSON.

Rules
-----
1. The user specifies whether a list has ids or keys. A key can look like an id.
2. An id is recognisable, so quotes, spaces and comments around it are ignored.
3. Any text can be a key. If a key looks as if its quotes, spaces or header row were not meant, the
   list is rejected, unless the user has specified the format. The same holds for a subject.
4. Every line is either used, blank, a header or rejected. No entry is skipped.
5. Other columns are ignored, unless one seems to name the tenant. Tenants may use the same keys, so
   ignoring that column would erase another tenant's documents.
6. A list is read as a stream, so that the caller can stop at its limit. Only a line or a JSON
   value is held in memory, and their sizes are limited.
"""

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from functools import lru_cache
from itertools import chain, islice
from typing import Final, Literal, NamedTuple

from cluster.encodings import count_line_breaks, format_value
from cluster.errors import UsageError
from cluster.loading import excel, formats, jsonfiles, tables
from cluster.loading.documents import FilePosition, RejectedInput
from cluster.loading.fields import Record, is_absent, meaning_suggested_by_name
from cluster.loading.files import WHOLE_TEXT_BYTES_MAX, InputFile, read_text_blocks
from docservice.client.arguments import KEY_RULE, is_key
from kvnode.config.encodings import UnreadableFileError
from kvnode.security.identity import is_valid_name
from kvnode.topology.ids import parse_document_id
from kvnode.views.formatting import format_count, format_list, format_tenant

EntryKind = Literal["id", "key", "subject"]

#: The columns that are used without ``--column``.
_DEFAULT_COLUMNS: Final[dict[EntryKind, tuple[str, ...]]] = {
    "id": ("id", "ids", "document_id", "document_ids"),
    "key": ("key", "keys", "idempotency_key", "idempotency_keys"),
    "subject": ("subject", "subjects"),
}
_ID_PATTERN: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_CHARACTERS_AROUND_IDS: Final = " \t\u00a0\u200b\ufeff\"'\u201c\u201d\u2018\u2019{},;"
#: Matches a line that is probably quoted, or part of a JSON text or a table.
_DECORATED_KEY_PATTERN: Final = re.compile(r"""^["'\u201c\u2018\[]|^\{\s*(?:"|$)|[,;]$""")
_JSON_START_PATTERN: Final = re.compile(r'\s*\x1e?(?:\[|\{\s*["}])')
_SHOWN_PROBLEMS_MAX: Final = 10
_COUNTED_PROBLEMS_MAX: Final = 10_000
#: The format and the header are detected from this many blocks at the start of a file.
_HEAD_BLOCKS: Final = 16
#: A JSON object is parsed again for each piece that it spans, and one object may hold a whole list.
_JSON_PIECE_CHARS_MIN: Final = 8 * 1024 * 1024
#: Enough for a row of an export with the largest document.
_LINE_CHARS_MAX: Final = 8 * 1024 * 1024
#: Four times the documents of one erasure.
_COMMAS_PER_OBJECT_MAX: Final = 4_000_000


class ListFormat(StrEnum):
    """The values of ``--format``."""

    LINES = "lines"
    #: A table with a header row, and any common separator.
    CSV = "csv"
    #: Strings or objects, in an array or one per line.
    JSON = "json"


class ListOptions(NamedTuple):
    """How to read a list. Options that are None are detected from the file."""

    kind: EntryKind
    #: The value of ``--tenant``. An entry may name its tenant only if this is empty or the same.
    tenant: str = ""
    has_tenants: bool = False
    file_format: ListFormat | None = None
    column: str | None = None
    encoding: str | None = None

    @property
    def columns(self) -> Sequence[str]:
        """The normalised names that the column with the entries may have."""
        if self.column is None:
            return _DEFAULT_COLUMNS[self.kind]
        return (tables.normalise_column_name(self.column),)


class ListEntry(NamedTuple):
    """A valid key or subject, or a valid id in lower case."""

    position: FilePosition
    value: str
    tenant: str


def read_list(source: InputFile, options: ListOptions) -> Iterator[ListEntry]:
    """Yield the entries of a list. Then raise UsageError if any is invalid, or there is none."""
    problems: list[RejectedInput] = []
    is_empty = True
    for item in _read_items(source, options):
        is_empty = False
        if isinstance(item, ListEntry):
            yield item
            continue
        problems.append(item)
        if len(problems) == _COUNTED_PROBLEMS_MAX:
            break
    if is_empty:
        problems = [RejectedInput(FilePosition(source.name), f"the list has no {options.kind}s")]
    if problems:
        lines = [f"{item.position}: {item.reason}" for item in problems[:_SHOWN_PROBLEMS_MAX]]
        if more := len(problems) - len(lines):
            at_least = "at least " * (len(problems) == _COUNTED_PROBLEMS_MAX)
            lines.append(f"and {at_least}{format_count(more, 'more problem')}")
        raise UsageError("\n".join(["nothing was erased, because a list is invalid:", *lines]))


def _read_items(source: InputFile, options: ListOptions) -> Iterator[ListEntry | RejectedInput]:
    try:
        for record in _split(source.name, read_text_blocks(source, options.encoding), options):
            yield from _parse(record, options) if isinstance(record, Record) else [record]
    except UnreadableFileError as error:
        yield RejectedInput(FilePosition(source.name, error.line), str(error))


def _split(
    name: str, blocks: Iterator[str], options: ListOptions
) -> Iterable[Record | RejectedInput]:
    """Split a list into records. Raises UnreadableFileError."""
    start = "".join(islice(blocks, _HEAD_BLOCKS))
    head = [line.rstrip("\r\n") for line in io.StringIO(start, newline="")]
    blocks = chain([start], blocks)
    file_format = options.file_format or _detect_format(name, start, head, options)
    if file_format is ListFormat.JSON:
        # A number that was split between two pieces would be read as two keys.
        pieces = map(str.encode, _cut_after(",\n", blocks, _JSON_PIECE_CHARS_MIN))
        return jsonfiles.read_objects(
            name, pieces, WHOLE_TEXT_BYTES_MAX, options.columns[0], _COMMAS_PER_OBJECT_MAX
        )
    lines = (line for text in _cut_after("\r\n", blocks) for line in io.StringIO(text, newline=""))
    split = _split_table if file_format is ListFormat.CSV else _split_lines
    return split(name, head, lines, options)


def _cut_after(separators: str, blocks: Iterable[str], chars_min: int = 0) -> Iterator[str]:
    """Yield the same text in pieces that end with one of the separators, except for the last.

    Raises UnreadableFileError if the separators are too far apart.
    """
    pending: list[str] = []
    size = unseparated = 0
    line = 1
    for block in blocks:
        size, end = size + len(block), 1 + max(map(block.rfind, separators))
        unseparated = len(block) - end + (0 if end else unseparated)
        if unseparated > _LINE_CHARS_MAX:
            raise UnreadableFileError(
                f"an entry has more than {_LINE_CHARS_MAX:,} characters; check that this is the "
                "list, and pass --format json if it is JSON on one line",
                line,
            )
        line += count_line_breaks(block)
        if size >= chars_min and end:
            yield "".join([*pending, block[:end]])
            pending, size = [block[end:]], 0
        else:
            pending.append(block)
    yield "".join(pending)


def _detect_format(name: str, text: str, lines: Sequence[str], options: ListOptions) -> ListFormat:
    named = formats.format_by_extension(name)
    is_named_json = named in (formats.InputFormat.JSON, formats.InputFormat.JSONL)
    if options.kind != "id" and options.column is None:
        return ListFormat.JSON if is_named_json else ListFormat.CSV if named else ListFormat.LINES
    if is_named_json or _JSON_START_PATTERN.match(text):
        return ListFormat.JSON
    first = next((line for line in lines if _ID_PATTERN.search(line)), "")
    is_table = options.column or _find_header(lines, options) or (first and not _as_id(first))
    return ListFormat.CSV if is_table else ListFormat.LINES


def _split_lines(
    name: str, head: Sequence[str], lines: Iterable[str], options: ListOptions
) -> Iterator[Record | RejectedInput]:
    is_literal = options.kind != "id" and options.file_format is not None
    may_have_header = options.kind != "id" and not is_literal
    if may_have_header and (header := _find_header(head, options)):
        raise UnreadableFileError(
            f"{format_value(head[header[0] - 1])} may be a header row or a {options.kind}; pass "
            "--format csv or --format lines",
            header[0],
        )
    column = options.columns[0]
    for number, ended_line in enumerate(lines, 1):
        position, line = FilePosition(name, number), ended_line.rstrip("\r\n")
        if options.kind == "id":
            if line.strip(_CHARACTERS_AROUND_IDS) and not line.lstrip().startswith("#"):
                yield Record(position, {column: line})
        elif not is_literal and _DECORATED_KEY_PATTERN.search(line):
            yield RejectedInput(
                position,
                f"{format_value(line)} may be quoted, or be part of JSON or a table; pass --format "
                f"json or --format csv, or --format lines if the whole line is the {options.kind}",
            )
        elif line if is_literal else line.strip():
            yield Record(position, {column: line}, is_unescaped=True)


def _find_header(lines: Sequence[str], options: ListOptions) -> tuple[int, str] | None:
    """Return the number of the first line that names the wanted column, and its separator."""
    for number, line in enumerate(lines[: tables.HEADER_SEARCH_LINES_MAX], 1):
        for separator in tables.CSV_DELIMITER_CANDIDATES:
            if any(name in options.columns for name in tables.column_names(line, separator)):
                return number, separator
    return None


def _split_table(
    name: str, head: Sequence[str], lines: Iterable[str], options: ListOptions
) -> Iterator[Record | RejectedInput]:
    header = _find_header(head, options)
    if header is None:
        raise UnreadableFileError(
            f"no header row has a column named {options.columns[0]}; add a header row, pass "
            f"--column NAME, or pass --format lines if each line is one {options.kind}"
        )
    header_number, separator = header
    for number, line in enumerate(head[: header_number - 1], 1):
        is_blank = not line.strip('\t ,;|"') or tables.parse_excel_separator_line(line)
        if _ID_PATTERN.search(line) or (options.kind != "id" and not is_blank):
            reason = f"{format_value(line)} is above the header row; move or remove the line"
            yield RejectedInput(FilePosition(name, number), reason)
    header_line = head[header_number - 1]
    names = tables.column_names(header_line, separator)
    if repeated := [name for name in (*options.columns, "tenant") if names.count(name) > 1]:
        raise UnreadableFileError(f"two columns are named {repeated[0]}; rename one", header_number)
    rows = csv.reader(
        islice(lines, header_number, None),
        delimiter=separator,
        strict=True,
        skipinitialspace=f"{separator} " in header_line,
    )
    position = FilePosition(name, header_number + 1)
    try:
        for cells in rows:
            if not any(map(str.strip, cells)):
                pass
            elif (
                options.file_format is None
                and tuple(map(tables.normalise_column_name, cells)) == names
            ):
                reason = "the row repeats the header; remove it, or pass --format csv if it is data"
                yield RejectedInput(position, reason)
            elif any(cells[len(names) :]):
                reason = "the row has more cells than the header; quote values with separators"
                yield RejectedInput(position, reason)
            else:
                padded = (*cells, *[""] * len(names))
                fields = excel.unprotect_row(dict(zip(names, padded, strict=False)))
                yield Record(position, fields, is_unescaped=True)
            position = FilePosition(name, header_number + rows.line_num + 1)
    except csv.Error:
        raise UnreadableFileError(
            "this row has an unclosed or misplaced quote; close it, or double each quote that is "
            "inside a value",
            position.line,
        ) from None


@lru_cache(64)
def _classify_fields(names: tuple[str, ...], wanted: Sequence[str]) -> tuple[list[str], ...]:
    """Return the fields with entries, those named tenant, and those with a similar name."""
    entries = [name for name in names if tables.normalise_column_name(name) in wanted]
    tenants = [name for name in names if tables.normalise_column_name(name) == "tenant"]
    others = [name for name in names if name not in entries and name not in tenants]
    return (
        entries,
        tenants,
        [name for name in others if meaning_suggested_by_name(name) == "tenant"],
    )


def _parse(record: Record, options: ListOptions) -> Iterator[ListEntry | RejectedInput]:
    """Yield the entries of a record. A JSON field may hold an array of them."""
    fields = record.fields
    entries, tenants, similar = _classify_fields(tuple(fields), options.columns)
    values = [fields[name] for name in entries]
    named = [*_filled_fields(record, tenants).values()] if tenants else []
    tenant, suspect = named[0] if named else options.tenant, None
    if similar and options.has_tenants and not named:
        filled = _filled_fields(record, similar).items()
        suspect = next((name for name, value in filled if str(value) != tenant), None)
    problem = ""
    if len(values) != 1:
        problem = (
            f"expected one field with the {options.kind}, but the fields are "
            f"{format_list([format_value(name) for name in record.fields]) or 'missing'}; "
            "pass --column NAME"
        )
    elif len(named) > 1 and any(other != named[0] for other in named):
        problem = "two fields are named tenant; remove one"
    elif suspect is not None:
        problem = (
            f"the column {format_value(suspect)} is {format_value(fields[suspect])}, and may be "
            "the document's tenant. If it is, rename it to tenant; if not, remove it"
        )
    elif not isinstance(tenant, str) or (tenant and not is_valid_name(tenant)):
        problem = f"{format_value(tenant)} is not a tenant's name; correct it"
    elif tenant and not options.has_tenants:
        problem = "the entry names a tenant, but this cluster has none; check --cluster"
    elif options.tenant and tenant != options.tenant:
        problem = f"the entry is for {format_tenant(tenant)}; remove it, or omit --tenant"
    if problem:
        yield RejectedInput(record.position, problem)
        return
    for value in values[0] if isinstance(values[0], list) else values:
        is_exact = not record.is_unescaped or options.file_format is not None
        try:
            parsed = (
                _parse_id(value)
                if options.kind == "id"
                else _parse_text(value, options.kind, is_exact)
            )
        except ValueError as error:
            yield RejectedInput(record.position, str(error))
        else:
            yield ListEntry(record.position, parsed, str(tenant))


def _filled_fields(record: Record, names: Iterable[str]) -> dict[str, object]:
    """Return the named fields that have a value, without surrounding spaces."""
    fields = ((name, record.fields[name]) for name in names)
    bare = {name: value.strip() if isinstance(value, str) else value for name, value in fields}
    return {name: value for name, value in bare.items() if not is_absent(value)}


def _as_id(text: str) -> str | None:
    bare = text.strip(_CHARACTERS_AROUND_IDS).lower()
    return bare if parse_document_id(bare) else None


def _parse_id(value: object) -> str:
    if document_id := _as_id(str(value)):
        return document_id
    raise ValueError(
        f"{format_value(value)} is not a document id (a UUID); use --keys-from for keys, or "
        "--column NAME for a table with a header row"
    )


def _parse_text(value: object, kind: EntryKind, is_exact: bool) -> str:
    """Return a key or a subject, which have the same limits. Raises ValueError."""
    key = str(value) if type(value) is int else value
    if not isinstance(key, str) or not is_key(key):
        raise ValueError(f"{format_value(value)} is not a {kind}, which is a string of {KEY_RULE}")
    if not is_exact and (key != key.strip() or not key.isprintable()):
        raise ValueError(
            f"{format_value(key)} has surrounding spaces or invisible characters; remove them, or "
            f"pass --format lines or --format csv if they are part of the {kind}"
        )
    return key
