"""Finds the lines of an access log in the output of collectors and shippers.

Rules
-----
1. A line may be mixed with other output, and prefixed. A shipper may reorder and add fields, and
   wrap the line in JSON at any depth, as an object or as a string.
2. Text that looks like a line but cannot be parsed is reported as corrupt. So is binary data, which
   may hold compressed lines.
3. The process's other events may quote a client's input, so they are never searched.
"""

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgspec

from kvnode.views.access_log import LINE_PREFIX, AccessLine

#: The start of a line as a process writes it.
_UNCHANGED: Final = re.compile(re.escape(LINE_PREFIX.encode()) + rb'"timestamp":"[^"]{23}Z"')
#: The start of an object, or of a string that holds one.
_JSON_START: Final = re.compile(r'\{\s*"|"\{\\"')
_TRACE_OF_LINE: Final = re.compile(
    r"\bevent[\\\"'=:> ]{1,32}access(?![\w.-])|(?<![\w-])[0-9a-f]{8}-[0-9a-f]{12}\b"
)
_OTHER_EVENT: Final = re.compile(r"[a-z_]+\.[a-z_]+")
_CONTROL_BYTE: Final = re.compile(rb"[\x00-\x06\x0e-\x1a]")
_UTF16_TRACE: Final = b"a\0c\0c\0e\0s\0s"
#: A container runtime may split a line into partial (P) records and a final (F) one.
_CRI_RECORD: Final = re.compile(rb"\d{4}-\S+ (stdout|stderr) ([PF]) ")
_JOINED_BYTES_MAX: Final = 64 * 1024
#: A failed attempt may scan the rest of the text, so this limit keeps the time linear.
_FAILED_ATTEMPTS_MAX: Final = 32
_TIME_FIELDS: Final = ("timestamp", "@timestamp", "time")
_decode_line: Final = msgspec.json.Decoder(AccessLine).decode
_decode_value_at: Final = json.JSONDecoder().raw_decode


class FoundLine(NamedTuple):
    """A line's fields, and its JSON."""

    fields: AccessLine
    text: bytes


def parse_lines(texts: Iterable[bytes]) -> Iterator[FoundLine | None]:
    """Yield the access log's lines among any others, and None for each corrupt one."""
    for raw in _join_partial_records(texts):
        if line := _parse_unchanged(raw):
            yield line
            continue
        text = raw.decode(errors="replace")
        if _UTF16_TRACE in raw or ("\ufffd" in text and _CONTROL_BYTE.search(raw)):
            yield None
        try:
            yield from _search_text(text)
        except RecursionError:
            yield None


def _parse_unchanged(raw: bytes) -> FoundLine | None:
    """The fast path, for a line that no shipper has encoded again."""
    try:
        return FoundLine(_decode_line(raw), raw.rstrip()) if _UNCHANGED.match(raw) else None
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


def _join_partial_records(texts: Iterable[bytes]) -> Iterator[bytes]:
    partial_by_stream: dict[bytes, bytes] = {}
    for raw in texts:
        if (record := _CRI_RECORD.match(raw)) is None:
            yield raw
            continue
        joined = partial_by_stream.pop(record[1], b"") + raw[record.end() :].removesuffix(b"\n")
        if record[2] == b"P" and len(joined) < _JOINED_BYTES_MAX:
            partial_by_stream[record[1]] = joined
        else:
            yield joined
    yield from partial_by_stream.values()


def _search_text(text: str) -> Iterator[FoundLine | None]:
    """Search each JSON value in a text. After a power cut, a line may follow a torn one."""
    parsed_until = position = failure_count = 0
    while failure_count < _FAILED_ATTEMPTS_MAX and (start := _JSON_START.search(text, position)):
        try:
            value, position = _decode_value_at(text, start.start())
        except ValueError:
            position, failure_count = start.start() + 1, failure_count + 1
            continue
        if _TRACE_OF_LINE.search(text, parsed_until, start.start()):
            yield None
        parsed_until = position
        line = _parse_unchanged(text[start.start() : position].encode(errors="replace"))
        yield from (line,) if line else _search_value(value)
    if _TRACE_OF_LINE.search(text, parsed_until):
        yield None


def _search_value(value: object) -> Iterator[FoundLine | None]:
    if isinstance(value, str):
        yield from _search_text(value)
    elif isinstance(value, dict):
        yield from _search_object(value)
    elif isinstance(value, list):
        # The journal exports a message with a control character as an array of bytes.
        if all(isinstance(item, int) and 0 <= item <= 0xFF for item in value):
            value = [bytes(value).decode(errors="replace")]
        for item in value:
            yield from _search_value(item)


def _search_object(fields: dict[str, Any]) -> Iterator[FoundLine | None]:
    event = fields.get("event")
    if isinstance(event, str) and _OTHER_EVENT.fullmatch(event):
        return
    # Some shippers replace ``event`` with a field of their own.
    is_line = event == "access" or {"run", "n", "op"} <= fields.keys()
    if is_line and (line := _convert(fields)):
        yield line
        return
    nested = [found for value in fields.values() for found in _search_value(value)]
    # A shipper that has overwritten a field may have kept the original line beside it.
    if is_line and not any(nested):
        yield None
    yield from filter(None, nested) if is_line else nested


def _convert(fields: dict[str, Any]) -> FoundLine | None:
    """Return the line with these fields, or None if any is missing or invalid."""
    if any(name.startswith(("subjects.", "subjects_", "subjects[")) for name in fields):
        # The list was flattened, and the line must not pass for one without subjects.
        return None
    with suppress(msgspec.ValidationError, ValueError, OverflowError):
        written = next((fields[name] for name in _TIME_FIELDS if name in fields), None)
        time = msgspec.convert(written, datetime, strict=False)
        time = time.astimezone(UTC).replace(tzinfo=None) if time.tzinfo else time
        fields = fields | {"timestamp": f"{time.isoformat(timespec='milliseconds')}Z"}
        line = msgspec.convert(fields, AccessLine, strict=False)
        return FoundLine(line, json.dumps(fields, separators=(",", ":")).encode())
    return None
