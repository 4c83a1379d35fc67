"""Reads the subjects of a record: plain ones, and the hashes that ``stele export`` writes.

A list is a JSON array, also in a table's cell. Other text is one subject, unless it could be a
list: a document with a wrong subject would silently survive the erasure of the right one.
"""

import ast
import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final
from warnings import catch_warnings

from cluster.encodings import format_value
from kvnode.model.subjects import SUBJECT_BYTES_MAX, SUBJECT_HASH_BYTES, SUBJECTS_PER_DOCUMENT_MAX

SUBJECT_FIELDS: Final = ("subjects", "subject_hashes", "subject_key_id")
_POSSIBLE_LIST_PATTERN: Final = re.compile(r"^[\[{(]|[,;|\n\t]")
#: How pandas writes an integer in a column with gaps (42.0), and Excel a long one (1.2E+15, or
#: 1,2E+15 in some languages).
_REFORMATTED_NUMBER_PATTERN: Final = re.compile(r"-?\d+(?:\.0+|(?:[.,]\d+)?[eE]\+\d+)")
#: A list with a comma between its items. NumPy writes none, and Python would join the strings.
_PYTHON_LIST_PATTERN: Final = re.compile(
    r"""\[\s*(?:(?:u?'(?:[^'\\]|\\.)*+'|u?"(?:[^"\\]|\\.)*+"|-?\d+)\s*(?:,\s*|(?=\])))*+\]\s*"""
)
_HASH_PATTERN: Final = re.compile(f"[0-9a-f]{{{2 * SUBJECT_HASH_BYTES}}}")
#: Enough for the longest valid list, even if every character is escaped.
_LIST_TEXT_CHARS_MAX: Final = 8 * SUBJECT_BYTES_MAX * SUBJECTS_PER_DOCUMENT_MAX


class InvalidSubjectsError(Exception):
    """The message has the reason and the fix."""


def is_reformatted_number(cell: object) -> bool:
    """Return whether a table's cell looks like an integer that a tool has written as a float."""
    return _REFORMATTED_NUMBER_PATTERN.fullmatch(str(cell)) is not None


def parse_subjects(name: str, value: object, *, is_cell: bool = False) -> tuple[str, ...]:
    """Return the subjects in the field ``name``. Raises InvalidSubjectsError."""
    if is_cell and is_reformatted_number(value):
        raise InvalidSubjectsError(
            f"{name} is {format_value(value)}, which may be a reformatted number; export the "
            f"column as text, or write [{format_value(value)}] if the subject is exact"
        )
    subjects = [str(item) if type(item) is int else item for item in _as_list(name, value)]
    return tuple(check_subject(subject, f"a subject in {name}") for subject in subjects)


def check_subject(subject: object, description: str) -> str:
    """Return a subject if it is valid. Raises InvalidSubjectsError."""
    with suppress(UnicodeEncodeError):
        if isinstance(subject, str) and 0 < len(subject.encode()) <= SUBJECT_BYTES_MAX:
            return subject
    raise InvalidSubjectsError(
        f"{description} is {format_value(subject)}; it must be text of 1 to {SUBJECT_BYTES_MAX} "
        "bytes in UTF-8"
    )


def parse_subject_hashes(name: str, value: object, key_id: object) -> tuple[tuple[str, ...], str]:
    """Return the hashes in the field ``name``, and their key's id. Raises InvalidSubjectsError."""
    hashes = _as_list(name, value)
    valid = [item for item in hashes if isinstance(item, str) and _HASH_PATTERN.fullmatch(item)]
    if len(valid) < len(hashes) or (valid and not isinstance(key_id, str)):
        raise InvalidSubjectsError(
            f"{name} is {format_value(value)}, and subject_key_id is {format_value(key_id)}; keep "
            "both as `stele export` wrote them, or pass --ignore subjects"
        )
    return tuple(valid), str(key_id) if valid else ""


def _as_list(name: str, value: object) -> Sequence[object]:
    if isinstance(value, str) and value.startswith("[") and len(value) <= _LIST_TEXT_CHARS_MAX:
        # pandas writes a list as a Python literal.
        parsers: list[Callable[[str], object]] = [json.loads]
        if _PYTHON_LIST_PATTERN.fullmatch(value):
            parsers.append(ast.literal_eval)
        for parse in parsers:
            with (
                suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError),
                catch_warnings(action="ignore"),
            ):
                if isinstance(parsed := parse(value), list):
                    return parsed
    if isinstance(value, str) and (_POSSIBLE_LIST_PATTERN.search(value) or value != value.strip()):
        raise InvalidSubjectsError(
            f"{name} is {format_value(value)}, which is ambiguous; write a JSON array such as "
            '["user:1", "user:2"], or pass --ignore subjects'
        )
    return value if isinstance(value, list) else [value]
