"""Reads documents from JSON lines, from an array of objects, or from concatenated objects.

Rules
-----
1. An object has the field ``content``, and optionally ``idempotency_key`` (or ``key``) and
   ``ttl_seconds`` (or ``ttl``). An object with an unknown or repeated field is rejected, because a
   value would be lost silently. With ``--column``, other fields are ignored, and each is reported
   once per file.
2. Commas after objects and before a closing brace are ignored. Before the first object, lines that
   start with ``#`` or ``//`` are comments.
3. In JSON lines, a malformed line is rejected, and reading continues with the next line. In an
   array or among concatenated objects, reading stops at a syntax error, because the start of the
   next object is uncertain.
4. Without ``--column``, an object may also have ``attributes``, and ``"encoding": "base64"`` for
   binary content, as in the HTTP API.
5. Content with invalid UTF-8 is rejected. The file is decoded with ``surrogateescape``, which turns
   each invalid byte into a lone surrogate, so the check looks for surrogates in the content.
"""

import base64
import codecs
import difflib
import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from cluster.encodings import (
    INPUT_RECORD_BYTES_MAX,
    NumberedLine,
    count_line_breaks,
    format_value,
    keep_crlf_together,
)
from cluster.loading.documents import (
    DOCUMENT_FIELDS,
    Document,
    FilePosition,
    KeyAndTtlColumns,
    ParsedItem,
    RejectedInput,
    SkippedInput,
    invalid_utf_8_message,
)
from kvnode.attributes import Attributes
from kvnode.config.encodings import UnreadableFileError

COMMENT_PREFIXES: Final = (b"#", b"//")
_DOCUMENT_TOO_LONG_MESSAGE: Final = "longer than {:,} bytes, more than the cluster accepts"
#: To find the end of an object that is too long, up to this multiple of the limit is read.
_READ_AHEAD_MULTIPLE_OF_SIZE_LIMIT: Final = 4
_ERROR_EXCERPT_CHARS: Final = 20
#: The limit on ignored fields that are reported per file. Every object could have new ones.
_IGNORED_FIELD_WARNINGS_MAX: Final = 100
_LEADING_COMMENTS_PATTERN: Final = re.compile(r"(?:\s*(?:#|//)[^\r\n]*)*")
_TRAILING_COMMA_PATTERN: Final = re.compile(r",\s*}")
#: The characters allowed between objects. Concatenated files may have a byte-order mark there.
_OBJECT_SEPARATOR_PATTERN: Final = re.compile(r"[\s,\[\]\ufeff]*")


def is_complete_object(line: bytes) -> bool:
    """Return whether a line is one complete JSON object, with an optional trailing comma."""
    try:
        return isinstance(msgspec.json.decode(line.strip().removesuffix(b",")), dict)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return False


def read_lines(
    file: str,
    lines: Iterable[NumberedLine],
    field: str | None = None,
    limit: int = INPUT_RECORD_BYTES_MAX,
) -> Iterator[ParsedItem]:
    """Yield a document or a rejection for each line of a JSON lines file.

    Args:
        field: The name of the content field, if the user chose it with ``--column``. Unknown fields
            are then ignored instead of rejected.
    """
    has_started, reported = False, set[str]()
    for number, line in lines:
        text = line.strip().removeprefix(codecs.BOM_UTF8)
        if not text or (not has_started and text.startswith(COMMENT_PREFIXES)):
            continue
        has_started = True
        position = FilePosition(file, number)
        if len(line) > limit:
            yield RejectedInput(position, f"the line is {_DOCUMENT_TOO_LONG_MESSAGE.format(limit)}")
            continue
        decoded = text.decode(errors="surrogateescape")
        try:
            value, end = _decode_value(decoded, 0)
            if rest := decoded[end:].strip(" \t,"):
                raise json.JSONDecodeError("extra data", decoded, decoded.index(rest, end))
        except (ValueError, RecursionError) as error:
            yield RejectedInput(position, _describe_syntax_error(error))
        else:
            yield from _documents_from_json_value(position, value, field, reported)


def read_objects(
    file: str,
    blocks: Iterable[bytes],
    field: str | None = None,
    limit: int = INPUT_RECORD_BYTES_MAX,
) -> Iterator[ParsedItem]:
    """Yield the documents of a JSON file in any form other than one object per line.

    An example is an array of objects. Raises UnreadableFileError.
    """
    pieces = codecs.iterdecode(keep_crlf_together(blocks), "utf-8", "surrogateescape")
    text, line, arrays, item = next(pieces, ""), 1, 0, 0
    offset = _offset_after_match(_LEADING_COMMENTS_PATTERN, text, 0)
    line += count_line_breaks(text[:offset])
    reported: set[str] = set()
    while True:
        start = _offset_after_match(_OBJECT_SEPARATOR_PATTERN, text, offset)
        gap, syntax_error = text[offset:start], ""
        line += count_line_breaks(gap)
        arrays += gap.count("[") - gap.count("]")
        if start < len(text):
            if text[start] != "{":
                excerpt = format_value(text[start : start + _ERROR_EXCERPT_CHARS])
                raise UnreadableFileError(
                    f"expected an object, but found {excerpt}; each document must be a JSON object",
                    line,
                )
            try:
                value, offset = _decode_value(text, start)
            except (ValueError, RecursionError) as error:
                syntax_error = _describe_syntax_error(error, start)
            else:
                item += 1
                position = FilePosition(file, line, item)
                if offset - start > limit:
                    yield RejectedInput(
                        position, f"the object is {_DOCUMENT_TOO_LONG_MESSAGE.format(limit)}"
                    )
                else:
                    yield from _documents_from_json_value(position, value, field, reported)
                line += count_line_breaks(text[start:offset])
                continue
        # The rest of the object may be in the next piece.
        piece = (
            next(pieces, "")
            if len(text) - start <= _READ_AHEAD_MULTIPLE_OF_SIZE_LIMIT * limit
            else ""
        )
        if not piece:
            break
        text, offset = text[start:] + piece, 0
    if syntax_error:
        raise UnreadableFileError(f"{syntax_error}; cannot find the start of the next object", line)
    if arrays:
        raise UnreadableFileError(
            "the brackets of a JSON array are unbalanced; check whether the file is truncated", line
        )


def _offset_after_match(pattern: re.Pattern[str], text: str, offset: int) -> int:
    match = pattern.match(text, offset)
    return match.end() if match else offset


class _DuplicateJsonKey(NamedTuple):
    """Returned by the JSON decoder in place of an object that has the same field twice."""

    field: str


def _detect_duplicate_keys_hook(
    pairs: list[tuple[str, object]],
) -> dict[str, object] | _DuplicateJsonKey:
    fields = dict(pairs)
    if len(fields) == len(pairs):
        return fields
    names = [name for name, _ in pairs]
    return _DuplicateJsonKey(next(name for name in names if names.count(name) > 1))


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_detect_duplicate_keys_hook)


def _decode_value(text: str, offset: int) -> tuple[object, int]:
    """Decode the JSON value at an offset, and return it with the offset of its end.

    A comma before the object's closing brace is accepted. Raises ValueError or RecursionError.
    """
    try:
        return _DECODER.raw_decode(text, offset)
    except json.JSONDecodeError as error:
        comma = text.rfind(",", offset, error.pos + 1)
        if comma >= 0 and (last := _TRAILING_COMMA_PATTERN.match(text, comma)):
            with suppress(json.JSONDecodeError):
                return _DECODER.raw_decode(f"{text[offset:comma]}}}")[0], last.end()
        raise


def _describe_syntax_error(error: Exception, start: int = 0) -> str:
    if not isinstance(error, json.JSONDecodeError):
        return "not valid JSON: a number is too long, or the nesting is too deep"
    rest = error.doc[error.pos : error.pos + _ERROR_EXCERPT_CHARS]
    if not rest.strip():
        return "not valid JSON: unexpected end of input"
    return f"not valid JSON at character {error.pos - start + 1}: {format_value(rest)}"


def _documents_from_json_value(
    position: FilePosition, value: object, field: str | None, reported: set[str]
) -> Iterator[ParsedItem]:
    """Yield the document or rejection for one JSON value.

    Each ignored field is reported once, by a ``SkippedInput`` item that precedes the document.

    Args:
        reported: The names of the fields that were already reported. It is updated in place.
    """
    if not isinstance(value, dict):
        reason = f'expected an object such as {{"content": "..."}}, but found {format_value(value)}'
        if isinstance(value, _DuplicateJsonKey):
            reason = f"the field {format_value(value.field)} appears twice; remove one"
        yield RejectedInput(position, reason)
        return
    is_base64 = field is None and value.get("encoding") == "base64"
    if is_base64:
        del value["encoding"]
    has_attributes = field is None and isinstance(value.get("attributes"), dict)
    attributes = value.pop("attributes") if has_attributes else None
    columns = KeyAndTtlColumns.from_names(value, field or "content")
    item = _document_from_object(position, value, field, columns, attributes, is_base64=is_base64)
    for name in columns.ignored_columns if isinstance(item, Document) else ():
        if name not in reported and len(reported) <= _IGNORED_FIELD_WARNINGS_MAX:
            reported.add(name)
            more = ", and perhaps others," * (len(reported) > _IGNORED_FIELD_WARNINGS_MAX)
            yield SkippedInput(position, f"the field {format_value(name)}{more} is not stored")
    yield item


def _document_from_object(
    position: FilePosition,
    value: dict[str, object],
    field: str | None,
    columns: KeyAndTtlColumns,
    attributes: dict[str, Any] | None,
    *,
    is_base64: bool,
) -> Document | RejectedInput:
    """Build a document from a decoded JSON object, or a ``RejectedInput`` if it is invalid."""
    others = columns.ignored_columns
    if others and field is None:
        suggestions = difflib.get_close_matches(others[0], DOCUMENT_FIELDS, n=1)
        hint = (
            f"did you mean {suggestions[0]}?"
            if suggestions
            else "pass --column content to ignore unknown fields"
        )
        if suggestions or "content" in value:
            return RejectedInput(position, f"unknown field {format_value(others[0])}; {hint}")
    field = field or "content"
    if field not in value:
        field_names = ", ".join(map(format_value, others[:8]))
        advice = (
            f"; the fields are {field_names}. Pass --column NAME to choose one"
            if field_names
            else ""
        )
        return RejectedInput(position, f"there is no field {field}{advice}")
    content = value[field]
    if not isinstance(content, str):
        return RejectedInput(position, f"{field} is {format_value(content)}; it must be a string")
    try:
        encoded = base64.b64decode(content, validate=True) if is_base64 else content.encode()
        if attributes:
            msgspec.json.decode(json.dumps(attributes), type=Attributes)
    except UnicodeEncodeError as error:
        reason = f"{field} contains a lone surrogate such as \\ud800, which is not valid Unicode"
        if "\udc80" <= content[error.start] <= "\udcff":
            reason = invalid_utf_8_message(len(content[: error.start].encode()))
    except msgspec.MsgspecError as error:
        reason = f"invalid attributes: {format_value(str(error))}"
    except ValueError:
        reason = f"{field} is not valid Base64"
    else:
        key, ttl = value.get(columns.key), value.get(columns.ttl_column)
        return columns.to_document(
            position, encoded, key, ttl, binary=is_base64, attributes=attributes
        )
    return RejectedInput(position, reason)
