"""Detects a file's format from its name or first bytes, and reads its documents.

Rules
-----
1. A format is detected automatically only if the file has a feature that no other format has.
   Otherwise the user must pass ``--format``. In particular, the formats ``text`` (one document per
   file) and ``lines`` (one document per line) are never detected.
2. The user must also specify the format if the file's extension contradicts its content.
3. In a *fortune file* (the format of the Unix program fortune), documents are separated by lines
   that consist of ``%`` and optional trailing whitespace. The line break before the ``%`` is part
   of the separator. All other line breaks are kept.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import StrEnum
from itertools import chain
from typing import Any, Final

import msgspec

from cluster.encodings import NumberedLine, input_record_bytes_max, split_lines, to_utf_8
from cluster.loading import escapes, jsonfiles, names, tables
from cluster.loading.documents import (
    SIZE_LIMIT_SETTING,
    Document,
    FilePosition,
    ParsedItem,
    RejectedInput,
    SkippedInput,
    build_document,
    too_large_message,
)
from cluster.loading.escapes import Escapes
from cluster.loading.fields import (
    ContentEncoding,
    FieldOptions,
    Record,
    RecordReader,
    is_known_field,
)
from docservice.client.arguments import KEY_LENGTH_MAX, is_key
from kvnode.config.encodings import UnreadableFileError
from kvnode.model.record import DEFAULT_CONTENT_BYTES_MAX


class InputFormat(StrEnum):
    """The input formats: the values of ``--format``."""

    JSON = "json"
    JSONL = "jsonl"
    CSV = "csv"
    TSV = "tsv"
    FORTUNE = "fortune"
    LINES = "lines"
    TEXT = "text"
    #: Each file is one document, byte for byte. Never chosen automatically.
    BINARY = "binary"


class InputOptions(msgspec.Struct, frozen=True):
    """The user's options for reading files. Options that are None are detected from the file."""

    file_format: InputFormat | None = None
    #: A name that ``canonical_encoding`` has returned.
    encoding: str | None = None
    column_separator: str | None = None
    #: The column or field that holds the content.
    content_column: str | None = None
    #: Whether equal documents without a key are each stored.
    keep_duplicates: bool = False
    #: The cluster's size limit for a document.
    content_bytes_max: int = DEFAULT_CONTENT_BYTES_MAX
    #: The attributes for documents that are whole files.
    attributes: dict[str, Any] | None = None
    #: The fields that the user has chosen to drop.
    ignored_fields: tuple[str, ...] = ()
    content_encoding: ContentEncoding | None = None
    escapes: Escapes | None = None
    #: The Unix time from which TTLs count. None means from the creation of each document.
    ttl_start_ms: int | None = None
    #: The Unix time at which the load started.
    started_at_ms: int = 0
    #: The subjects that every document gets.
    subjects: tuple[str, ...] = ()
    #: The tenant of the records that name none. None if the cluster is known to have no tenants.
    default_tenant: str | None = ""
    #: The cluster's regions, if they are known.
    regions: tuple[str, ...] = ()

    @property
    def field_options(self) -> FieldOptions:
        return FieldOptions(
            self.content_column,
            self.ignored_fields,
            self.content_encoding,
            self.ttl_start_ms,
            self.default_tenant,
            self.regions,
        )


_FORMATS_BY_EXTENSION: Final = {
    ".json": InputFormat.JSON,
    ".jsonl": InputFormat.JSONL,
    ".ndjson": InputFormat.JSONL,
    ".csv": InputFormat.CSV,
    ".tsv": InputFormat.TSV,
    ".tab": InputFormat.TSV,
}
COMPRESSED_EXTENSIONS: Final = (".gz", ".gzip", ".zst", ".zstd")
#: Only files with these extensions are detected as fortune files. A line with a single % is not
#: enough, because other files, such as TeX sources, have such lines too.
_FORTUNE_FILE_EXTENSIONS: Final = ("", ".txt", ".u8", ".fortune", ".fortunes")
#: The start of an object, or of an array that is empty or starts with an object. Plain text rarely
#: starts like that.
_JSON_START_PATTERN: Final = re.compile(rb'\x1e?\{\s*["}]|\[\s*(?:\{|\]|\Z)')
#: Matches a comment in TeX, Erlang, MATLAB, Prolog or PostScript. A file with such a comment is not
#: detected as a fortune file.
_PERCENT_COMMENT_PATTERN: Final = re.compile(rb"%(?:%|[ \t]+\S)")
_JSON_ARRAY_START_PATTERN: Final = re.compile(rb"\[\s*(?:\{|\]|\Z)")
_REDIS_SNAPSHOT_PATTERN: Final = re.compile(rb"REDIS\d{4}[\xfa-\xff]")


def parse_file(name: str, blocks: Iterator[bytes], options: InputOptions) -> Iterator[ParsedItem]:
    """Yield the documents of one file, in any encoding and format. Raises UnreadableFileError."""
    limit = options.content_bytes_max
    for item in _detect_format_and_parse(name, blocks, options):
        if isinstance(item, Document) and (size := len(item.content_as_bytes)) > limit:
            yield RejectedInput(item.position, too_large_message(f"{size:,} bytes", limit))
        else:
            yield item


def parse_named_file(
    name: str, key: str, blocks: Iterable[bytes], options: InputOptions
) -> Document | RejectedInput:
    """Return a whole file as a document with the given key. Raises UnreadableFileError."""
    position = FilePosition(name)
    if not is_key(key):
        size = len(key.encode(errors="surrogateescape"))
        problem = "is not valid UTF-8"
        if size > KEY_LENGTH_MAX:
            problem = f"has {size:,} bytes, but a key may have {KEY_LENGTH_MAX}"
        return RejectedInput(position, f"the name {problem}; rename the file or its directory")
    data = _read_whole_file(blocks, options.content_bytes_max)
    content: str | bytes = data
    with suppress(UnicodeDecodeError):
        content = data.decode()
    is_text = isinstance(content, str) and "\0" not in content
    return Document(
        position,
        content,
        key,
        attributes=options.attributes
        or {"media_type": names.guess_media_type(key, is_text=is_text)},
        is_named_file=True,
        has_guessed_media_type=not options.attributes,
    )


def _detect_format_and_parse(
    name: str, blocks: Iterator[bytes], options: InputOptions
) -> Iterator[ParsedItem]:
    if options.file_format is InputFormat.BINARY:
        yield _read_as_one_document(name, blocks, options)
        return
    text = decode_file(blocks, options.encoding)
    head = next(text, b"")
    if not head.strip() and options.file_format is not InputFormat.TEXT:
        if next(text, b""):
            raise UnreadableFileError("the file starts with a long run of blank lines; remove them")
        yield SkippedInput(FilePosition(name), "the file is empty")
        return
    file_format = options.file_format or detect_format(name, head)
    all_blocks, limit = chain([head], text), input_record_bytes_max(options.content_bytes_max)
    lines = split_lines(all_blocks, limit)
    match file_format:
        case InputFormat.JSON | InputFormat.JSONL:
            reader = RecordReader(options.field_options)
            for item in read_json_records(name, all_blocks, limit, options.escapes):
                yield from reader.read(item) if isinstance(item, Record) else [item]
        case InputFormat.CSV | InputFormat.TSV:
            separators = (
                tables.CSV_DELIMITER_CANDIDATES
                if file_format is InputFormat.CSV
                else tables.TSV_DELIMITER_CANDIDATES
            )
            candidates = [options.column_separator] if options.column_separator else separators
            fields = options.field_options
            header = tables.find_header(head.splitlines(), candidates, fields)
            if options.escapes is None:
                tables.check_first_rows_unambiguous(head, header)
            yield from tables.read_table(name, lines, header, fields, options.escapes, limit)
        case InputFormat.FORTUNE | InputFormat.LINES:
            yield from _split_text_into_documents(
                name,
                lines,
                limit,
                options.content_bytes_max,
                per_line=file_format is InputFormat.LINES,
            )
        case InputFormat.TEXT:
            yield _read_as_one_document(name, all_blocks, options)


def decode_file(blocks: Iterator[bytes], requested_encoding: str | None = None) -> Iterator[bytes]:
    """Return a text file's blocks in UTF-8, without its byte-order mark.

    Raises UnreadableFileError.
    """
    first = next(blocks, b"")
    if _REDIS_SNAPSHOT_PATTERN.match(first):
        raise UnreadableFileError(
            'the file is a Redis snapshot; export its keys as JSON lines with "key", "value" and '
            '"ttl", and load those with --column value'
        )
    return to_utf_8(first, blocks, requested_encoding)


def read_json_records(
    name: str, blocks: Iterator[bytes], limit: int, escaping: Escapes | None = None
) -> Iterator[Record | RejectedInput]:
    """Yield the objects of a JSON text in any layout. Raises UnreadableFileError."""
    if escaping is Escapes.BACKSLASH:
        blocks = escapes.unescape_blocks(blocks)
    head = next(blocks, b"")
    if escaping is None:
        _check_json_is_not_escaped(head)
    blocks = chain([head], blocks)
    if is_json_lines(head):
        return jsonfiles.read_lines(name, split_lines(blocks, limit), limit)
    return jsonfiles.read_objects(name, blocks, limit)


def _check_json_is_not_escaped(head: bytes) -> None:
    """Reject JSON whose backslashes PostgreSQL's COPY has doubled.

    Only a line with a quote in a string shows this. The other lines are valid JSON for other text.
    """
    for number, line in enumerate(head.splitlines(), 1):
        if (
            b'\\\\"' in line
            and not jsonfiles.is_complete_object(line)
            and jsonfiles.is_complete_object(line.replace(b"\\\\", b"\\"))
        ):
            raise UnreadableFileError(
                "the backslashes in this JSON are doubled, as by PostgreSQL's COPY; pass --escapes "
                "backslash",
                number,
            )


def detect_format(name: str, head: bytes) -> InputFormat:
    """Detect a file's format from its name and its first block of bytes.

    Raises UnreadableFileError if the format is ambiguous.
    """
    by_extension = format_by_extension(name)
    lines = head.splitlines()
    body = _strip_leading_comments(lines)
    is_json = _JSON_START_PATTERN.match(body) is not None
    if is_json and by_extension in (InputFormat.CSV, InputFormat.TSV):
        raise UnreadableFileError(
            f"the file has a {_extension(name)} extension but looks like JSON; pass --format json "
            f"or --format {by_extension}"
        )
    if by_extension is not None:
        return by_extension
    has_separator = any(map(_is_fortune_separator, lines))
    first = next((line for line in lines if line.strip()), b"")
    if is_json and has_separator and not jsonfiles.is_complete_object(first):
        raise UnreadableFileError(
            "the file looks like JSON, but also has lines with only a %, which separate "
            "documents in the Unix fortune format; pass --format json or --format fortune"
        )
    if is_json:
        return InputFormat.JSON
    if (
        has_separator
        and _extension(name) in _FORTUNE_FILE_EXTENSIONS
        and not any(map(_PERCENT_COMMENT_PATTERN.match, lines))
    ):
        return InputFormat.FORTUNE
    if _starts_with_csv_header(body):
        return InputFormat.CSV
    raise UnreadableFileError(
        "the file is plain text with no document separators; pass --format text for one document "
        "per file, --format lines for one per line, or --format fortune or csv"
    )


def is_json_lines(head: bytes) -> bool:
    """Return whether a JSON file has one object per line, without an enclosing array."""
    lines = _strip_leading_comments(head.splitlines()).splitlines()
    is_array = _JSON_ARRAY_START_PATTERN.match(b"\n".join(lines[:2])) is not None
    return not is_array and any(map(jsonfiles.is_complete_object, lines))


def format_by_extension(name: str) -> InputFormat | None:
    """Return the format that a file's extension indicates, if any."""
    return _FORMATS_BY_EXTENSION.get(_extension(name))


def _extension(name: str) -> str:
    name = name.lower()
    for extension in COMPRESSED_EXTENSIONS:
        name = name.removesuffix(extension)
    _, dot, extension = name.rpartition("/")[2].rpartition(".")
    return dot + extension if dot else ""


def _strip_leading_comments(lines: list[bytes]) -> bytes:
    for number, line in enumerate(lines):
        if line.strip() and not line.strip().startswith(jsonfiles.COMMENT_PREFIXES):
            return b"\n".join(lines[number:]).lstrip()
    return b""


def _starts_with_csv_header(body: bytes) -> bool:
    """Return whether the first line is a CSV header with ``content`` and other known columns."""
    first = body.splitlines()[0].decode(errors="replace") if body else ""
    candidates = [
        {*tables.column_names(first, separator)} for separator in tables.CSV_DELIMITER_CANDIDATES
    ]
    return any(
        "content" in columns
        and len(columns) > 1
        and all(is_known_field(column) for column in columns - {"content", ""})
        for columns in candidates
    )


def _is_fortune_separator(line: bytes) -> bool:
    return line.rstrip() == b"%"


def _split_text_into_documents(
    file: str, lines: Iterable[NumberedLine], limit: int, content_bytes_max: int, *, per_line: bool
) -> Iterator[Document | RejectedInput]:
    """Split a text file into documents.

    If ``per_line`` is set, each line is a document. Otherwise the file is in the format of the Unix
    program fortune, where lines that contain only ``%`` separate the documents.
    """
    first, text = 1, bytearray()
    for number, line in lines:
        separates = not per_line and _is_fortune_separator(line)
        if not separates and len(text) <= limit:
            text += line
        if separates or per_line:
            yield from _parse_text_document(
                FilePosition(file, first), text, limit, content_bytes_max
            )
            first, text = number + 1, bytearray()
    yield from _parse_text_document(FilePosition(file, first), text, limit, content_bytes_max)


def _parse_text_document(
    position: FilePosition, text: bytearray, limit: int, content_bytes_max: int
) -> Iterator[Document | RejectedInput]:
    """Yield ``text`` as a document, or a ``RejectedInput`` if it is invalid. Skip blank text."""
    if len(text) > limit:
        yield RejectedInput(position, too_large_message(f"over {limit:,} bytes", content_bytes_max))
    elif text.strip():
        yield build_document(
            position, bytes(text).removesuffix(b"\n").removesuffix(b"\r"), raw=True
        )


def _read_as_one_document(
    file: str, blocks: Iterable[bytes], options: InputOptions
) -> Document | RejectedInput:
    """Read a whole file as one document, including its final line break.

    Raises UnreadableFileError.
    """
    content = _read_whole_file(blocks, options.content_bytes_max)
    binary = options.file_format is InputFormat.BINARY
    if not (content if binary else content.strip()):
        raise UnreadableFileError("the file is empty")
    return build_document(
        FilePosition(file), content, raw=not binary, binary=binary, attributes=options.attributes
    )


def _read_whole_file(blocks: Iterable[bytes], limit: int) -> bytes:
    """Join a file's blocks. Raises UnreadableFileError as soon as they exceed the limit."""
    content = bytearray()
    for block in blocks:
        content += block
        if len(content) > limit:
            raise UnreadableFileError(
                f"the file has more than {limit:,} bytes, the limit in {SIZE_LIMIT_SETTING}; "
                "split the file"
            )
    return bytes(content)
