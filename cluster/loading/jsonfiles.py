"""Reads records from JSON lines, from an array of objects, or from concatenated objects.

Rules
-----
1. An object with a repeated field is rejected, because a value would be lost silently.
2. Commas after objects and before a closing brace are ignored. Before the first object, lines that
   start with ``#`` or ``//`` are comments.
3. In JSON lines, a malformed line is rejected, and reading continues with the next line. In an
   array or among concatenated objects, reading stops at a syntax error, because the start of the
   next object is uncertain.
4. The file is decoded with ``surrogateescape``, which turns each byte that is not UTF-8 into a lone
   surrogate. Only the record with such a byte is then rejected.
"""

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from cluster.encodings import (
    INPUT_RECORD_BYTES_MAX,
    OVERSIZED_LINE_BYTES_MAX,
    NumberedLine,
    count_line_breaks,
    format_value,
)
from cluster.loading.documents import SIZE_LIMIT_SETTING, FilePosition, RejectedInput
from cluster.loading.fields import Record
from kvnode.config.encodings import UnreadableFileError
from kvnode.views.formatting import format_count

COMMENT_PREFIXES: Final = (b"#", b"//")
#: Starts each object in a JSON text sequence (RFC 7464), which ``jq --seq`` writes.
RECORD_SEPARATOR: Final = b"\x1e"
_DOCUMENT_TOO_LONG_MESSAGE: Final = (
    f"longer than {{:,}} bytes, more than {SIZE_LIMIT_SETTING} allows"
)
#: To find the end of an object that is too long, up to this multiple of the limit is read.
_READ_AHEAD_MULTIPLE_OF_SIZE_LIMIT: Final = 4
_ERROR_EXCERPT_CHARS: Final = 20
_LEADING_COMMENTS_PATTERN: Final = re.compile(r"(?:\s*(?:#|//)[^\r\n]*)*")
_TRAILING_COMMA_PATTERN: Final = re.compile(r",\s*}")
#: The characters allowed between objects. Concatenated files may have a byte-order mark there.
_OBJECT_SEPARATOR_PATTERN: Final = re.compile(r"[\s,\[\]\ufeff\x1e]*")


def is_complete_object(line: bytes) -> bool:
    """Return whether a line is one complete JSON object, with an optional trailing comma."""
    try:
        text = line.strip().removeprefix(RECORD_SEPARATOR).removesuffix(b",")
        return isinstance(msgspec.json.decode(text), dict)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return False


def read_lines(
    file: str, lines: Iterable[NumberedLine], limit: int = INPUT_RECORD_BYTES_MAX
) -> Iterator[Record | RejectedInput]:
    """Yield a record or a rejection for each line of a JSON lines file."""
    has_started = False
    for number, line in lines:
        text = line.strip().removeprefix(codecs.BOM_UTF8).removeprefix(RECORD_SEPARATOR)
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
            yield _to_record(position, value)


def read_objects(
    file: str,
    blocks: Iterable[bytes],
    limit: int = INPUT_RECORD_BYTES_MAX,
    scalar_field: str = "",
    commas_max: int | None = None,
) -> Iterator[Record | RejectedInput]:
    """Yield the records of a JSON file in any form other than one object per line.

    An example is an array of objects. Raises UnreadableFileError.

    Args:
        scalar_field: If set, a value that is not an object is read as an object with this field.
        commas_max: If set, reading stops in an object with about this many items.
    """
    pieces = codecs.iterdecode(blocks, "utf-8", "surrogateescape")
    text, line, arrays, item = next(pieces, ""), 1, 0, 0
    offset = _offset_after_match(_LEADING_COMMENTS_PATTERN, text, 0)
    line += count_line_breaks(text[:offset])
    while True:
        start = _offset_after_match(_OBJECT_SEPARATOR_PATTERN, text, offset)
        gap, syntax_error = text[offset:start], ""
        line += count_line_breaks(gap)
        arrays += gap.count("[") - gap.count("]")
        if start < len(text):
            if text[start] != "{" and not scalar_field:
                excerpt = format_value(text[start : start + _ERROR_EXCERPT_CHARS])
                raise UnreadableFileError(
                    f"expected an object, but found {excerpt}; each document must be a JSON object",
                    line,
                )
            try:
                value, offset = _decode_value(text, start)
            except (ValueError, RecursionError) as error:
                syntax_error = _describe_syntax_error(error, start)
                # The error of an incomplete object is at its end, or starts its last string.
                if len(text) - getattr(error, "pos", start) > OVERSIZED_LINE_BYTES_MAX:
                    break
                if commas_max and text.count(",", start) > commas_max:
                    raise UnreadableFileError(
                        f"an object has more than {format_count(commas_max, 'item')}; split it",
                        line,
                    ) from None
            else:
                item += 1
                value = value if text[start] == "{" else {scalar_field: value}
                position = FilePosition(file, line, item)
                if offset - start > limit:
                    yield RejectedInput(
                        position, f"the object is {_DOCUMENT_TOO_LONG_MESSAGE.format(limit)}"
                    )
                else:
                    yield _to_record(position, value)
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


def _to_record(position: FilePosition, value: object) -> Record | RejectedInput:
    # An unused field may hold anything, but a media type must not be lost.
    for item in (value, value.get("attributes") if isinstance(value, dict) else None):
        if isinstance(item, _DuplicateJsonKey):
            reason = f"the field {format_value(item.field)} appears twice; remove one"
            return RejectedInput(position, reason)
    if isinstance(value, dict):
        return Record(position, value)
    reason = f'expected an object such as {{"content": "..."}}, but found {format_value(value)}'
    return RejectedInput(position, reason)
