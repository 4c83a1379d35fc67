"""Reads documents in JSON: an object on each line, an array of objects, or objects in a row.

Rules
-----
1. An object has the field ``content``, and may have ``idempotency_key`` (or ``key``) and
   ``ttl_seconds`` (or ``ttl``). An object with another field, or with the same field twice, is
   refused: the value would be lost without notice. If the user has named the field of the texts,
   other fields are left out, and each is reported once for a file.
2. Commas after objects, and a comma before a closing brace, are ignored. Before the first object,
   lines that begin with ``#`` or ``//`` are comments.
3. Where each object has a line of its own, only a line that can't be read is left out. Elsewhere it
   is not certain where the next object begins, so reading ends there.
4. Unless the user has named the field of the texts, an object may also have ``attributes``, and
   ``"encoding": "base64"`` for binary content, as in the HTTP API.
5. Bytes that are not UTF-8 are decoded to lone surrogates, which no document may have.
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
#: How many ignored fields of a file are named. Each object may have fields of its own.
_REPORTED_MAX: Final = 100
_COMMENTS_FIRST: Final = re.compile(r"(?:\s*(?:#|//)[^\r\n]*)*")
_LAST_COMMA: Final = re.compile(r",\s*}")
#: What may stand between objects. Files that were joined may have a byte-order mark there.
_BETWEEN: Final = re.compile(r"[\s,\[\]\ufeff]*")


def is_whole_object(line: bytes) -> bool:
    try:
        return isinstance(msgspec.json.decode(line.strip().removesuffix(b",")), dict)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return False


def read_lines(
    file: str, lines: Iterable[Line], field: str | None = None, limit: int = ENTRY_BYTES_MAX
) -> Iterator[Item]:
    """Read a document from each line.

    Args:
        field: The field of the texts, if the user has named it. Other fields are then ignored.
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
                raise json.JSONDecodeError("more than that", decoded, decoded.index(rest, end))
        except (ValueError, RecursionError) as error:
            yield Refusal(place, _what_is_malformed(error))
        else:
            yield from _items(place, found, field, reported)


def read_objects(
    file: str, blocks: Iterable[bytes], field: str | None = None, limit: int = ENTRY_BYTES_MAX
) -> Iterator[Item]:
    """Read documents from objects that span lines, or share one. Raises Unreadable."""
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
                raise Unreadable(f"{excerpt} stands where an object should begin", line)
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
        raise Unreadable(f"{why}; what follows it can't be told apart", line)
    if arrays:
        raise Unreadable("an array's bracket is missing; was the file cut short?", line)


def _end_of(pattern: re.Pattern[str], text: str, at: int) -> int:
    found = pattern.match(text, at)
    return found.end() if found else at


class _Repeated(NamedTuple):
    """Stands for an object that has a field twice."""

    field: str


def _each_once(pairs: list[tuple[str, object]]) -> dict[str, object] | _Repeated:
    fields = dict(pairs)
    if len(fields) == len(pairs):
        return fields
    names = [name for name, _ in pairs]
    return _Repeated(next(name for name in names if names.count(name) > 1))


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_each_once)


def _decoded(text: str, at: int) -> tuple[object, int]:
    """The value that begins at a position, and where it ends. Raises ValueError, RecursionError."""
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
        return "not valid JSON: a number is too long, or arrays are too deep"
    rest = error.doc[error.pos : error.pos + _EXCERPT]
    if not rest.strip():
        return "not valid JSON: it ends too early"
    return f"not valid JSON from character {error.pos - begin + 1} on, {shown(rest)}"


def _items(place: Place, found: object, field: str | None, reported: set[str]) -> Iterator[Item]:
    """Yield the document in a decoded value, after the ignored fields that are not ``reported``."""
    if not isinstance(found, dict):
        reason = f'{shown(found)} stands where {{"content": "..."}} should'
        if isinstance(found, _Repeated):
            reason = f"the field {shown(found.field)} stands there twice; leave one of them out"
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
    """The document in an object, or why it is none."""
    others = columns.ignored
    if others and field is None:
        near = difflib.get_close_matches(others[0], FIELDS, n=1)
        meant = f"is {near[0]} meant?" if near else "type --column content to leave it out"
        if near or "content" in found:
            return Refusal(place, f"the field {shown(others[0])} is not known; {meant}")
    field = field or "content"
    if field not in found:
        there = ", ".join(map(shown, others[:8]))
        advice = f"; there are: {there}. Type --column NAME to load one" if there else ""
        return Refusal(place, f"there is no field {field}{advice}")
    content = found[field]
    if not isinstance(content, str):
        return Refusal(place, f"{field} is {shown(content)}; it must be text in quotes")
    try:
        encoded = base64.b64decode(content, validate=True) if is_base64 else content.encode()
        if attributes:
            msgspec.json.decode(json.dumps(attributes), type=Attributes)
    except UnicodeEncodeError as error:
        reason = f"{field} holds half a character, a lone surrogate such as \\ud800"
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
