"""Reads TOML files, and explains errors with their line and the allowed values.

Rules
-----
1. TOML is UTF-8, but editors and PowerShell also write UTF-16 and byte-order marks, so these are
   accepted too (``kvnode.config.encodings``). Nothing else is guessed: a curly quote, for example,
   could end a string or be part of it.
2. Only the location is taken from msgspec's error message. The allowed values are derived from the
   setting's type, so a new setting needs no change here.
"""

import json
import operator
import re
import tomllib
import unicodedata
from collections.abc import Sequence
from difflib import get_close_matches
from functools import reduce
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import inspect

from cluster.encodings import Unreadable, recognise
from cluster.errors import UsageError

_VALUE_LENGTH_MAX: Final = 60
_HEADER: Final = re.compile(r"\s*(?P<kind>\[\[?)\s*(?P<name>[\w-]+)\s*\]")
_KEY: Final = re.compile(r"\s*([\w.-]+)\s*=")
_PLACE: Final = re.compile(r" - at `\$\.?(?P<path>.*)`$")
_STEP: Final = re.compile(r"([^.\[\]]+)(?=[.\[]|$)|\[(\d+)\]")
_FIELD: Final = re.compile(r"Object (contains unknown|missing required) field `(.*?)`")
_PATTERNS: Final = {
    r"^[0-9a-f]{32}\Z": "32 lower-case hexadecimal digits",
    r"^[a-z0-9][a-z0-9-]{0,31}\Z": "1 to 32 lower-case letters, digits and inner hyphens",
    r"^(https?://\S+)?\Z": 'a URL as "http://host:port", or empty',
    r"^(\*|(?!http://.*:80\Z|https://.*:443\Z)[a-z][a-z0-9+.-]*://[a-z0-9.:\[\]_-]+)\Z": (
        'an origin as browsers send it, like "https://app.example.com", or "*"'
    ),
}


def read_text(path: Path) -> str:
    """Return the decoded text of a TOML file, with LF line endings."""
    try:
        raw = path.read_bytes()
        encoding, mark = recognise(raw)
        text = raw[mark:].decode(encoding)
    except OSError as error:
        raise UsageError(f"{path}: cannot be read ({error.strerror}).") from error
    except Unreadable as error:
        raise UsageError(f"{path}: is not a text file: {error}.") from error
    except UnicodeDecodeError as error:
        raise UsageError(f"{path}: is not valid {error.encoding}; save it as UTF-8.") from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parsed(text: str, source: object) -> dict[str, object]:
    """Parse TOML text. Raises UsageError, whose message starts with ``source``."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        why, _, at = str(error).partition(" (at ")
        found = re.match(r"line (\d+)", at)
        number = int(found[1]) if found else text.rstrip().count("\n") + 1
        # Word processors and web pages replace ASCII quotes, dashes and spaces with lookalikes.
        line = text.split("\n")[number - 1]
        odd = [one for one in line if one > "\x7f" and unicodedata.category(one)[0] in "PSZC"]
        do = 'write a setting as key = 3, key = true or key = "text"'
        if odd:
            do = (
                f"replace the {unicodedata.name(odd[0], 'character').lower()} with its ASCII "
                "equivalent"
            )
        said = f"{source}: line {number}: is not valid TOML: {why}; {do}."
        raise UsageError(said) from error
    except (ValueError, RecursionError) as error:
        # A number is too long, or the nesting is too deep.
        raise UsageError(f"{source}: is not valid TOML: {error}; correct it there.") from error


def line_of(text: str, path: Sequence[str | int]) -> str:
    """Return the location of a key or table, such as ``line 7: ``, or "" if it is not found.

    Args:
        path: Such as ("replication", "copies"), ("node", 2, "zone") or ("node", 2).
    """
    table: list[str | int] = []
    count: dict[str, int] = {}
    for number, line in enumerate(text.split("\n"), 1):
        here = table
        if header := _HEADER.match(line):
            name = header["name"]
            here = table = [name]
            if header["kind"] == "[[":
                table.append(count.get(name, 0))
                count[name] = count.get(name, 0) + 1
        elif key := _KEY.match(line):
            here = [*table, *key[1].split(".")]
        if here == list(path) and (header or key):
            return f"line {number}: "
    return ""


def explain(error: msgspec.ValidationError, raw: object, root: type, text: str = "") -> str:
    """Rewrite a msgspec validation error as one sentence, without the file name.

    Args:
        error: The error that ``msgspec.convert(raw, root)`` raised.
        raw: The rejected value.
        root: A struct type.
        text: The file's text, for finding the line number.
    """
    at, field = _PLACE.search(str(error)), _FIELD.match(str(error))
    name = at["path"] if at else ""
    path = [int(index) if index else key for key, index in _STEP.findall(name)]
    if field is None:
        found = json.dumps(reduce(operator.getitem, path, raw), default=str)  # type: ignore[arg-type]
        if len(found) > _VALUE_LENGTH_MAX:
            found = f"{found[:_VALUE_LENGTH_MAX]}..."
        return f"{line_of(text, path)}{name} must be {_allowed(_type_at(root, path))}, not {found}."
    what, key = field.groups()
    where = f"{name or 'the top level'} has"
    if what.startswith("missing"):
        wanted = _allowed(_type_at(root, [*path, key]))
        return f"{line_of(text, path)}{where} no {key}; add it: {wanted}."
    known = [one.encode_name for one in _type_at(root, path).fields]
    elsewhere = [
        f"{table.encode_name}.{one.encode_name}"
        for table in inspect.type_info(root).fields  # type: ignore[attr-defined]
        for one in getattr(table.type, "fields", ())
    ]
    plain = key.lower().replace("-", "_")
    meant = get_close_matches(plain, known, n=1)
    meant = meant or [one for one in elsewhere if one.endswith(f".{plain}")]
    hint = f"did you mean {' or '.join(meant)}?" if meant else f"known keys: {', '.join(known)}"
    line = line_of(text, [*path, key])
    return f"{line}{where} an unknown key {key} ({hint}); correct or remove it."


def _type_at(root: type, path: Sequence[str | int]) -> Any:  # noqa: ANN401 (any of msgspec's)
    found: Any = inspect.type_info(root)
    for step in path:
        if isinstance(step, int):
            its = getattr(found, "types", (found,))
            found = next(one.item_type for one in its if isinstance(one, inspect.VarTupleType))
        else:
            found = next(field.type for field in found.fields if field.encode_name == step)
    return found


def _allowed(wanted: inspect.Type) -> str:
    """Describe the values that a type allows, to follow the words "must be"."""
    match wanted:
        case inspect.BoolType():
            words = "true or false"
        case inspect.IntType():
            words = "a whole number" + _bounds(wanted)
        case inspect.FloatType():
            words = "a number" + _bounds(wanted)
        case inspect.StrType(pattern=None):
            words = "text"
        case inspect.StrType(pattern=str(pattern)):
            words = _PATTERNS[pattern]
        case inspect.LiteralType(values=values):
            words = " or ".join(json.dumps(value) for value in values)
        case inspect.UnionType(types=types):
            # None represents an omitted key.
            given = (kind for kind in types if not isinstance(kind, inspect.NoneType))
            words = " or ".join(map(_allowed, given))
        case inspect.VarTupleType(item_type=inspect.StructType()):
            words = "a list of tables, which are written [[...]]"
        case inspect.VarTupleType(item_type=item):
            words = f"a list, and each item {_allowed(item)}"
        case inspect.StructType():
            words = "a table"
        case _:
            raise AssertionError(f"no description for {wanted}")
    return words


def _bounds(number: inspect.IntType | inspect.FloatType) -> str:
    if number.ge is not None and number.le is not None:
        return f" from {number.ge} to {number.le}"
    bounds = {"above": number.gt, "of at least": number.ge, "at most": number.le}
    words = " and ".join(f"{name} {one}" for name, one in bounds.items() if one is not None)
    return f" {words}" if words else ""
