"""Reads TOML files, and explains errors with their line and the allowed values.

Rules
-----
1. TOML requires UTF-8. Editors and PowerShell also write UTF-16 and byte-order marks, so these are
   accepted too (``kvnode.config.encodings``). Other mistakes are reported rather than corrected,
   because the intent is unclear. A curly quote, for example, could be meant to end a string or to
   be part of it.
2. Only the location is taken from msgspec's error message. The allowed values are derived from the
   setting's type, so a new setting needs no change here.
"""

import json
import operator
import re
import tomllib
import unicodedata
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from functools import reduce
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import inspect

from kvnode.config.encodings import UnreadableFileError, decode_text
from kvnode.config.ownership import acting_as_owner
from kvnode.errors import ConfigError

_SHOWN_VALUE_LENGTH_MAX: Final = 60
_TABLE_HEADER_PATTERN: Final = re.compile(r"\s*(?P<kind>\[\[?)\s*(?P<name>[\w-]+)\s*\]")
_KEY_PATTERN: Final = re.compile(r"\s*([\w.-]+)\s*=")
_KEY_PATH_IN_ERROR_PATTERN: Final = re.compile(r" - at `\$\.?(?P<path>.*)`$")
_PATH_SEGMENT_PATTERN: Final = re.compile(r"([^.\[\]]+)(?=[.\[]|$)|\[(\d+)\]")
_FIELD_ERROR_PATTERN: Final = re.compile(
    r"Object (contains unknown|missing required) field `(.*?)`"
)
_ALLOWED_VALUES_TEXT_BY_REGEX: Final = {
    r"^[0-9a-f]{32}\Z": "32 lower-case hexadecimal digits",
    r"^[a-z0-9][a-z0-9-]{0,31}\Z": "1 to 32 lower-case letters, digits and inner hyphens",
    r"^(https?://\S+)?\Z": 'a URL as "http://host:port", or empty',
    r"^(\*|[A-Za-z0-9_][A-Za-z0-9_.-]*)\Z": (
        'a host name without a port, like "stele.example.com", or "*"'
    ),
    r"^(\*|(?!http://.*:80\Z|https://.*:443\Z)[a-z][a-z0-9+.-]*://[a-z0-9.:\[\]_-]+)\Z": (
        'an origin as browsers send it, like "https://app.example.com", or "*"'
    ),
}


def read_text(path: Path) -> str:
    """Return the decoded text of a TOML file, with LF line endings."""
    try:
        with acting_as_owner(path):
            raw = path.read_bytes()
        text = decode_text(raw)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read ({error.strerror}).") from error
    except UnreadableFileError as error:
        raise ConfigError(f"{path}: cannot be read as text: {error}.") from error
    except UnicodeDecodeError as error:
        raise ConfigError(
            f"{path}: the file is not valid {error.encoding} text; save it as UTF-8."
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str, source: object) -> dict[str, object]:
    """Parse TOML text. Raises ConfigError, whose message starts with ``source``."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        reason, _, location = str(error).partition(" (at ")
        line_match = re.match(r"line (\d+)", location)
        number = int(line_match[1]) if line_match else text.rstrip().count("\n") + 1
        # Word processors and web pages replace ASCII quotes, dashes and spaces with lookalikes.
        line = text.split("\n")[number - 1]
        lookalikes = [
            char for char in line if char > "\x7f" and unicodedata.category(char)[0] in "PSZC"
        ]
        advice = 'write a setting as key = 3, key = true or key = "text"'
        if lookalikes:
            advice = (
                f"replace the {unicodedata.name(lookalikes[0], 'character').lower()} with its "
                "ASCII equivalent"
            )
        message = f"{source}: line {number}: invalid TOML: {reason}; {advice}."
        raise ConfigError(message) from error
    except (ValueError, RecursionError) as error:
        # A number is too long, or the nesting is too deep.
        raise ConfigError(f"{source}: invalid TOML: {error}.") from error


def line_number_prefix_for_key(text: str, path: Sequence[str | int]) -> str:
    """Return an error prefix with the line of a key or table, such as ``line 7: ``.

    Returns "" if the key or table is not found.

    Args:
        path: The key or table to find, such as ("replication", "copies"), ("node", 2, "zone") or
            ("node", 2).
    """
    table: list[str | int] = []
    count: dict[str, int] = {}
    for number, line in enumerate(text.split("\n"), 1):
        here = table
        if header := _TABLE_HEADER_PATTERN.match(line):
            name = header["name"]
            here = table = [name]
            if header["kind"] == "[[":
                table.append(count.get(name, 0))
                count[name] = count.get(name, 0) + 1
        elif key := _KEY_PATTERN.match(line):
            here = [*table, *key[1].split(".")]
        if here == list(path) and (header or key):
            return f"line {number}: "
    return ""


def explain_validation_error(
    error: msgspec.ValidationError, raw: object, root: type, text: str = ""
) -> str:
    """Rewrite a msgspec validation error as one sentence, without the file name.

    Args:
        error: The error that ``msgspec.convert(raw, root)`` raised.
        raw: The rejected value.
        root: A struct type.
        text: The file's text, for finding the line number.
    """
    location, field = (
        _KEY_PATH_IN_ERROR_PATTERN.search(str(error)),
        _FIELD_ERROR_PATTERN.match(str(error)),
    )
    name = location["path"] if location else ""
    path = [int(index) if index else key for key, index in _PATH_SEGMENT_PATTERN.findall(name)]
    if field is None:
        actual = json.dumps(reduce(operator.getitem, path, raw), default=str)  # type: ignore[arg-type]
        if len(actual) > _SHOWN_VALUE_LENGTH_MAX:
            actual = f"{actual[:_SHOWN_VALUE_LENGTH_MAX]}..."
        allowed = _describe_type(_schema_type_at_key_path(root, path))
        return f"{line_number_prefix_for_key(text, path)}{name} must be {allowed}, not {actual}."
    problem, key = field.groups()
    where = f"{name or 'the top level'} has"
    if problem.startswith("missing"):
        expected = _describe_type(_schema_type_at_key_path(root, [*path, key]))
        return f"{line_number_prefix_for_key(text, path)}{where} no {key}; add it: {expected}."
    known = [member.encode_name for member in _schema_type_at_key_path(root, path).fields]
    all_keys = [
        f"{table.encode_name}.{member.encode_name}"
        for table in inspect.type_info(root).fields  # type: ignore[attr-defined]
        for member in getattr(table.type, "fields", ())
    ]
    normalised = key.lower().replace("-", "_")
    line = line_number_prefix_for_key(text, [*path, key])
    for table, number in _commented_out_tables(text):
        if f"{table}.{key}" in all_keys:
            return (
                f"{line}{key} belongs under [{table}], which is commented out; uncomment line "
                f"{number} too."
            )
    suggestions = get_close_matches(normalised, known, n=1)
    suggestions = suggestions or [
        dotted for dotted in all_keys if dotted.endswith(f".{normalised}")
    ]
    hint = (
        f"did you mean {' or '.join(suggestions)}?"
        if suggestions
        else f"known keys: {', '.join(known)}"
    )
    return f"{line}{where} an unknown key {key} ({hint}); correct or remove it."


def _commented_out_tables(text: str) -> Iterator[tuple[str, int]]:
    """Yield the name and line number of each table header that exists only as a comment.

    A key that is uncommented below such a header becomes part of the preceding table.
    """
    for number, line in enumerate(text.split("\n"), 1):
        before, _, comment = line.partition("#")
        header = None if before.strip() else _TABLE_HEADER_PATTERN.match(comment)
        if header and not line_number_prefix_for_key(text, [header["name"]]):
            yield header["name"], number


def _schema_type_at_key_path(root: type, path: Sequence[str | int]) -> Any:  # noqa: ANN401 (any of msgspec's)
    current: Any = inspect.type_info(root)
    for step in path:
        if isinstance(step, int):
            options = getattr(current, "types", (current,))
            current = next(
                option.item_type for option in options if isinstance(option, inspect.VarTupleType)
            )
        else:
            current = next(field.type for field in current.fields if field.encode_name == step)
    return current


def _describe_type(expected: inspect.Type) -> str:
    """Describe the values that a type allows, such as "true or false", for an error message."""
    match expected:
        case inspect.BoolType():
            description = "true or false"
        case inspect.IntType():
            description = "a whole number" + _describe_range(expected)
        case inspect.FloatType():
            description = "a number" + _describe_range(expected)
        case inspect.StrType(pattern=None):
            description = "text"
        case inspect.StrType(pattern=str(pattern)):
            description = _ALLOWED_VALUES_TEXT_BY_REGEX[pattern]
        case inspect.LiteralType(values=values):
            description = " or ".join(json.dumps(value) for value in values)
        case inspect.UnionType(types=types):
            # None represents an omitted key.
            given = (kind for kind in types if not isinstance(kind, inspect.NoneType))
            description = " or ".join(map(_describe_type, given))
        case inspect.VarTupleType(item_type=inspect.StructType()):
            description = "a list of tables, which are written [[...]]"
        case inspect.VarTupleType(item_type=item):
            description = f"a list, and each item {_describe_type(item)}"
        case inspect.StructType():
            description = "a table"
        case _:
            raise AssertionError(f"_describe_type does not support the setting type {expected}")
    return description


def _describe_range(number: inspect.IntType | inspect.FloatType) -> str:
    if number.ge is not None and number.le is not None:
        return f" from {number.ge} to {number.le}"
    bounds = {"above": number.gt, "of at least": number.ge, "at most": number.le}
    description = " and ".join(
        f"{name} {bound}" for name, bound in bounds.items() if bound is not None
    )
    return f" {description}" if description else ""
