"""Reads documents from JSON lines, from an array of objects, or from concatenated objects.

Rules
-----
1. An object has the field ``content``, and optionally ``idempotency_key`` (or ``key``) and
   ``ttl_seconds`` (or ``ttl``). An object with an unknown or repeated field is rejected, because a
   value would be lost silently. With ``--column``, other fields are ignored, and each is reported
   once per file.
2. Commas after objects and before a closing brace are ignored. Before the first object, lines that
   start with ``#`` or ``//`` are comments.
3. In JSON lines, a malformed line is skipped. In the other forms the start of the next object is
   uncertain, so reading stops.
4. Without ``--column``, an object may also have ``attributes``, and ``"encoding": "base64"`` for
   binary content, as in the HTTP API.
5. Invalid UTF-8 is decoded to lone surrogates, and content with those is rejected.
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
    ENTRY_BYTES_MAX,
    Line,
    Unreadable,
    count_breaks,
    shown,
    whole_breaks,
)
from cluster.loading.documents import (
    FIELDS,
    Columns,
    Document,
    Item,
    Place,
    Refusal,
    Skipped,
    not_text,
)
from kvnode.attributes import Attributes

COMMENTS: Final = (b"#", b"//")
_TOO_LONG: Final = "longer than {:,} bytes, more than the cluster accepts"
#: To find the end of an object that is too long, up to this multiple of the limit is read.
_LOOKAHEAD: Final = 4
_EXCERPT: Final = 20
#: The limit on ignored fields that are reported per file. Every object could have new ones.
_REPORTED_MAX: Final = 100
_COMMENTS_FIRST: Final = re.compile(r"(?:\s*(?:#|//)[^\r\n]*)*")
_LAST_COMMA: Final = re.compile(r",\s*}")
#: The characters allowed between objects. Concatenated files may have a byte-order mark there.
_BETWEEN: Final = re.compile(r"[\s,\[\]\ufeff]*")


def is_whole_object(line: bytes) -> bool:
    """Return whether a line is one complete JSON object, with an optional trailing comma."""
    try:
        return isinstance(msgspec.json.decode(line.strip().removesuffix(b",")), dict)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return False


def read_lines(
    file: str, lines: Iterable[Line], field: str | None = None, limit: int = ENTRY_BYTES_MAX
) -> Iterator[Item]:
    """Yield a document or a rejection for each line of a JSON lines file.

    Args:
        field: The content field that the user chose with ``--column``. Others are then ignored.
    """
    begun, reported = False, set[str]()
    for number, line in lines:
        text = line.strip().removeprefix(codecs.BOM_UTF8)
        if not text or (not begun and text.startswith(COMMENTS)):
            continue
        begun = True
        place = Place(file, number)
        if len(line) > limit:
            yield Refusal(place, f"the line is {_TOO_LONG.format(limit)}")
            continue
        decoded = text.decode(errors="surrogateescape")
        try:
            found, end = _decoded(decoded, 0)
            if rest := decoded[end:].strip(" \t,"):
                raise json.JSONDecodeError("extra data", decoded, decoded.index(rest, end))
        except (ValueError, RecursionError) as error:
            yield Refusal(place, _what_is_malformed(error))
        else:
            yield from _items(place, found, field, reported)


def read_objects(
    file: str, blocks: Iterable[bytes], field: str | None = None, limit: int = ENTRY_BYTES_MAX
) -> Iterator[Item]:
    """Yield documents from JSON objects that span or share lines. Raises Unreadable."""
    pieces = codecs.iterdecode(whole_breaks(blocks), "utf-8", "surrogateescape")
    text, line, arrays, item = next(pieces, ""), 1, 0, 0
    at = _end_of(_COMMENTS_FIRST, text, 0)
    line += count_breaks(text[:at])
    reported: set[str] = set()
    while True:
        begin = _end_of(_BETWEEN, text, at)
        gap, why = text[at:begin], ""
        line += count_breaks(gap)
        arrays += gap.count("[") - gap.count("]")
        if begin < len(text):
            if text[begin] != "{":
                excerpt = shown(text[begin : begin + _EXCERPT])
                raise Unreadable(f"expected an object, but found {excerpt}", line)
            try:
                found, at = _decoded(text, begin)
            except (ValueError, RecursionError) as error:
                why = _what_is_malformed(error, begin)
            else:
                item += 1
                place = Place(file, line, item)
                if at - begin > limit:
                    yield Refusal(place, f"the object is {_TOO_LONG.format(limit)}")
                else:
                    yield from _items(place, found, field, reported)
                line += count_breaks(text[begin:at])
                continue
        # The rest of the object may be in the next piece.
        piece = next(pieces, "") if len(text) - begin <= _LOOKAHEAD * limit else ""
        if not piece:
            break
        text, at = text[begin:] + piece, 0
    if why:
        raise Unreadable(f"{why}; cannot find the start of the next object", line)
    if arrays:
        raise Unreadable("an array's bracket is missing; check whether the file is truncated", line)


def _end_of(pattern: re.Pattern[str], text: str, at: int) -> int:
    found = pattern.match(text, at)
    return found.end() if found else at


class _Repeated(NamedTuple):
    """The decoder's result for an object that has a field twice."""

    field: str


def _each_once(pairs: list[tuple[str, object]]) -> dict[str, object] | _Repeated:
    fields = dict(pairs)
    if len(fields) == len(pairs):
        return fields
    names = [name for name, _ in pairs]
    return _Repeated(next(name for name in names if names.count(name) > 1))


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_each_once)


def _decoded(text: str, at: int) -> tuple[object, int]:
    """Return the value at an offset, and its end. Raises ValueError, RecursionError."""
    try:
        return _DECODER.raw_decode(text, at)
    except json.JSONDecodeError as error:
        comma = text.rfind(",", at, error.pos + 1)
        if comma >= 0 and (last := _LAST_COMMA.match(text, comma)):
            with suppress(json.JSONDecodeError):
                return _DECODER.raw_decode(f"{text[at:comma]}}}")[0], last.end()
        raise


def _what_is_malformed(error: Exception, begin: int = 0) -> str:
    if not isinstance(error, json.JSONDecodeError):
        return "not valid JSON: a number is too long, or the nesting is too deep"
    rest = error.doc[error.pos : error.pos + _EXCERPT]
    if not rest.strip():
        return "not valid JSON: unexpected end of input"
    return f"not valid JSON at character {error.pos - begin + 1}: {shown(rest)}"


def _items(place: Place, found: object, field: str | None, reported: set[str]) -> Iterator[Item]:
    """Yield an object's ignored fields that are not yet in ``reported``, then its document."""
    if not isinstance(found, dict):
        reason = f'expected an object such as {{"content": "..."}}, but found {shown(found)}'
        if isinstance(found, _Repeated):
            reason = f"the field {shown(found.field)} appears twice; remove one"
        yield Refusal(place, reason)
        return
    is_base64 = field is None and found.get("encoding") == "base64"
    if is_base64:
        del found["encoding"]
    has_attributes = field is None and isinstance(found.get("attributes"), dict)
    attributes = found.pop("attributes") if has_attributes else None
    columns = Columns.among(found, field or "content")
    item = _document(place, found, field, columns, attributes, is_base64=is_base64)
    for name in columns.ignored if isinstance(item, Document) else ():
        if name not in reported and len(reported) <= _REPORTED_MAX:
            reported.add(name)
            more = ", and perhaps others," * (len(reported) > _REPORTED_MAX)
            yield Skipped(place, f"the field {shown(name)}{more} is not stored")
    yield item


def _document(
    place: Place,
    found: dict[str, object],
    field: str | None,
    columns: Columns,
    attributes: dict[str, Any] | None,
    *,
    is_base64: bool,
) -> Document | Refusal:
    """Build a document or a rejection from a decoded object."""
    others = columns.ignored
    if others and field is None:
        near = difflib.get_close_matches(others[0], FIELDS, n=1)
        meant = f"did you mean {near[0]}?" if near else "pass --column content to ignore it"
        if near or "content" in found:
            return Refusal(place, f"unknown field {shown(others[0])}; {meant}")
    field = field or "content"
    if field not in found:
        there = ", ".join(map(shown, others[:8]))
        advice = f"; the fields are {there}. Pass --column NAME to choose one" if there else ""
        return Refusal(place, f"there is no field {field}{advice}")
    content = found[field]
    if not isinstance(content, str):
        return Refusal(place, f"{field} is {shown(content)}; it must be a string")
    try:
        encoded = base64.b64decode(content, validate=True) if is_base64 else content.encode()
        if attributes:
            msgspec.json.decode(json.dumps(attributes), type=Attributes)
    except UnicodeEncodeError as error:
        reason = f"{field} contains a lone surrogate such as \\ud800, which is not valid Unicode"
        if "\udc80" <= content[error.start] <= "\udcff":
            reason = not_text(len(content[: error.start].encode()))
    except msgspec.MsgspecError as error:
        reason = f"invalid attributes: {shown(str(error))}"
    except ValueError:
        reason = f"{field} is not valid Base64"
    else:
        key, ttl = found.get(columns.key), found.get(columns.ttl)
        return columns.document(place, encoded, key, ttl, binary=is_base64, attributes=attributes)
    return Refusal(place, reason)
