"""Detects a file's format from its name or first bytes, and reads its documents.

Rules
-----
1. A format is detected only by features that no other format has. Otherwise the user must specify
   it: a whole file, or each of its lines, becomes a document only on request.
2. The user must also specify the format if the file's extension contradicts its content.
3. In a fortune file, texts are separated by lines that consist of ``%`` and optional trailing
   whitespace. The line break before the ``%`` is part of the separator. All other line breaks are
   kept.
"""

import re
from collections.abc import Iterable, Iterator
from enum import StrEnum
from itertools import chain
from typing import Any, Final

import msgspec

from cluster.encodings import (
    Line,
    Unreadable,
    entry_bytes_max,
    in_utf_8,
    lines_in,
    recognise,
)
from cluster.loading import jsontexts, tables
from cluster.loading.documents import (
    ALIASES,
    FIELDS,
    Document,
    Item,
    Place,
    Refusal,
    Skipped,
    document,
)
from kvnode.record import V1_CONTENT_BYTES_MAX


class Form(StrEnum):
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


class Asked(msgspec.Struct, frozen=True):
    """The user's options for reading files. Options that are None are detected."""

    form: Form | None = None
    #: A name that ``known_encoding`` has returned.
    encoding: str | None = None
    separator: str | None = None
    #: The column or field that holds the content.
    column: str | None = None
    #: Whether equal documents without a key are each stored.
    keep_equal: bool = False
    #: The cluster's size limit for a document.
    content_bytes_max: int = V1_CONTENT_BYTES_MAX
    #: The attributes for documents that are whole files.
    attributes: dict[str, Any] | None = None


_ENDINGS: Final = {
    ".json": Form.JSON,
    ".jsonl": Form.JSONL,
    ".ndjson": Form.JSONL,
    ".csv": Form.CSV,
    ".tsv": Form.TSV,
    ".tab": Form.TSV,
}
COMPRESSED_ENDINGS: Final = (".gz", ".gzip", ".zst", ".zstd")
#: The extensions of fortune files. Other files, such as TeX sources, also have lines of %.
_FORTUNE_ENDINGS: Final = ("", ".txt", ".u8", ".fortune", ".fortunes")
#: The start of an object, or of an array that is empty or starts with an object. Plain text rarely
#: starts like that.
_JSON_BEGINS: Final = re.compile(rb'\{\s*["}]|\[\s*(?:\{|\]|\Z)')
#: A comment of TeX, Erlang, MATLAB, Prolog or PostScript.
_COMMENT: Final = re.compile(rb"%(?:%|[ \t]+\S)")
_ARRAY_BEGINS: Final = re.compile(rb"\[\s*(?:\{|\]|\Z)")


def read(name: str, blocks: Iterator[bytes], asked: Asked) -> Iterator[Item]:
    """Yield the documents of one file, in any encoding and format. Raises Unreadable."""
    limit = asked.content_bytes_max
    for item in _read(name, blocks, asked):
        if isinstance(item, Document) and (size := len(item.data)) > limit:
            yield Refusal(item.place, f"{size:,} bytes, more than the limit of {limit:,}")
        else:
            yield item


def _read(name: str, blocks: Iterator[bytes], asked: Asked) -> Iterator[Item]:
    if asked.form is Form.BINARY:
        yield _read_whole(name, blocks, asked)
        return
    first = next(blocks, b"")
    encoding, mark = recognise(first, asked.encoding)
    text = in_utf_8(chain([first[mark:]], blocks), encoding)
    head = next(text, b"")
    if not head.strip() and asked.form is not Form.TEXT:
        if next(text, b""):
            raise Unreadable("the file starts with a long run of blank lines; remove them")
        yield Skipped(Place(name), "the file is empty")
        return
    form = asked.form or form_of(name, head)
    whole, limit = chain([head], text), entry_bytes_max(asked.content_bytes_max)
    lines = lines_in(whole, limit)
    match form:
        case Form.JSON | Form.JSONL if has_object_lines(head):
            yield from jsontexts.read_lines(name, lines, asked.column, limit)
        case Form.JSON | Form.JSONL:
            yield from jsontexts.read_objects(name, whole, asked.column, limit)
        case Form.CSV | Form.TSV:
            separators = tables.SEPARATORS if form is Form.CSV else tables.TAB_FIRST
            chosen = [asked.separator] if asked.separator else separators
            header = tables.find_header(head.splitlines(), chosen, asked.column)
            yield from tables.read_table(name, lines, header, limit)
        case Form.FORTUNE | Form.LINES:
            yield from _read_texts(name, lines, limit, apart=form is Form.LINES)
        case Form.TEXT:
            yield _read_whole(name, whole, asked)


def form_of(name: str, head: bytes) -> Form:
    """Detect the format from a file's name and first block. Raises Unreadable if ambiguous."""
    named = _ENDINGS.get(_ending(name))
    lines = head.splitlines()
    begun = _without_comments(lines)
    is_json = _JSON_BEGINS.match(begun) is not None
    if is_json and named in (Form.CSV, Form.TSV):
        raise Unreadable(
            f"the file has a {_ending(name)} extension but looks like JSON; pass --format json or "
            f"--format {named}"
        )
    if named is not None:
        return named
    has_separator = any(map(_is_separator, lines))
    first = next((line for line in lines if line.strip()), b"")
    if is_json and has_separator and not jsontexts.is_whole_object(first):
        raise Unreadable(
            "the file looks like JSON but has lines of %; pass --format json or --format fortune"
        )
    if is_json:
        return Form.JSON
    if has_separator and _ending(name) in _FORTUNE_ENDINGS and not any(map(_COMMENT.match, lines)):
        return Form.FORTUNE
    if _names_columns(begun):
        return Form.CSV
    raise Unreadable(
        "the file is plain text with no document separators; pass --format text for one document "
        "per file, --format lines for one per line, or --format fortune or csv"
    )


def has_object_lines(head: bytes) -> bool:
    """Return whether a JSON file has one object per line, without an enclosing array."""
    lines = _without_comments(head.splitlines()).splitlines()
    is_array = _ARRAY_BEGINS.match(b"\n".join(lines[:2])) is not None
    return not is_array and any(map(jsontexts.is_whole_object, lines))


def _ending(name: str) -> str:
    name = name.lower()
    for ending in COMPRESSED_ENDINGS:
        name = name.removesuffix(ending)
    _, dot, ending = name.rpartition("/")[2].rpartition(".")
    return dot + ending if dot else ""


def _without_comments(lines: list[bytes]) -> bytes:
    for number, line in enumerate(lines):
        if line.strip() and not line.strip().startswith(jsontexts.COMMENTS):
            return b"\n".join(lines[number:]).lstrip()
    return b""


def _names_columns(begun: bytes) -> bool:
    """Return whether the first line is a header of two or more columns that are all known."""
    first = begun.splitlines()[0].decode(errors="replace") if begun else ""
    named = [{*tables.names_in(first, separator)} for separator in tables.SEPARATORS]
    known = {*FIELDS, *ALIASES}
    return any("content" in names and len(names) > 1 and names <= known for names in named)


def _is_separator(line: bytes) -> bool:
    return line.rstrip() == b"%"


def _read_texts(
    file: str, lines: Iterable[Line], limit: int, *, apart: bool
) -> Iterator[Document | Refusal]:
    """Yield a document for each line if ``apart`` is set, or else for each fortune text."""
    first, text = 1, bytearray()
    for number, line in lines:
        separates = not apart and _is_separator(line)
        if not separates and len(text) <= limit:
            text += line
        if separates or apart:
            yield from _text(Place(file, first), text, limit)
            first, text = number + 1, bytearray()
    yield from _text(Place(file, first), text, limit)


def _text(place: Place, text: bytearray, limit: int) -> Iterator[Document | Refusal]:
    if len(text) > limit:
        yield Refusal(place, f"over {limit:,} bytes, more than the cluster accepts")
    elif text.strip():
        yield document(place, bytes(text).removesuffix(b"\n").removesuffix(b"\r"), raw=True)


def _read_whole(file: str, blocks: Iterable[bytes], asked: Asked) -> Document | Refusal:
    """Read a whole file as one document, including its final line break. Raises Unreadable."""
    content, limit, binary = b"", asked.content_bytes_max, asked.form is Form.BINARY
    for block in blocks:
        content += block
        if len(content) > limit:
            raise Unreadable(
                f"the file has more than {limit:,} bytes, the limit in documents.content_bytes_max"
            )
    if not (content if binary else content.strip()):
        raise Unreadable("the file is empty")
    return document(
        Place(file), content, raw=not binary, binary=binary, attributes=asked.attributes
    )
