"""Finds the lines of access logs (``kvnode.access_log``) that concern a document or a subject.

Rules
-----
1. Lines may be mixed with other output, prefixed by a collector, or wrapped in its JSON. They may
   arrive in any order, and more than once.
2. A line that has returned a document names its subjects, but a delete or a failed request may name
   only the document. A first pass therefore links documents and subjects, and a second one selects.
3. A key may be used again for someone else. A line that names its subjects is judged only by those.
4. Each run of a process numbers its lines, so any number below its highest one must be present.
"""

import json
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from kvnode.views.access_log import ERASE_SUBJECT, ERASE_TENANT, LINE_PREFIX, AccessLine

_PREFIX: Final = LINE_PREFIX.encode()
_ESCAPED_PREFIX: Final = _PREFIX.replace(b'"', b'\\"')
#: The fields in which the journal and Docker wrap a line.
_WRAPPING_FIELDS: Final = ("MESSAGE", "log")
_decode: Final = msgspec.json.Decoder(AccessLine).decode


class FoundLine(NamedTuple):
    """A line's fields, and its JSON. The fields are None if the line is corrupt."""

    fields: AccessLine | None
    text: bytes


def parse_lines(texts: Iterable[bytes]) -> Iterator[FoundLine]:
    """Yield the access log's lines among any others (rule 1)."""
    for raw in texts:
        _, prefix, rest = (_unwrap(raw) if _ESCAPED_PREFIX in raw else raw).partition(_PREFIX)
        # A line that a power cut has torn is followed by the next one without a line break.
        for part in rest.split(_PREFIX) if prefix else ():
            text = _PREFIX + part.rstrip()
            try:
                yield FoundLine(_decode(text), text)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
                yield FoundLine(None, text)


def _unwrap(raw: bytes) -> bytes:
    with suppress(ValueError, RecursionError):
        if isinstance(wrapper := json.loads(raw), dict):
            for name in _WRAPPING_FIELDS:
                if isinstance(text := wrapper.get(name), str):
                    return text.encode(errors="replace")
    return raw


class Gap(NamedTuple):
    """Consecutive lines of one run that are missing. The times are those of their neighbours."""

    node: str
    first: int
    last: int
    #: Empty if the run's first lines are missing, as they are after a rotation.
    after: str
    before: str


@dataclass(slots=True)
class _Range:
    first: int
    last: int
    first_time: str
    last_time: str


class Numbering:
    """Collects the numbers of lines, in memory that grows only with the gaps between them."""

    def __init__(self) -> None:
        self._ranges_by_run: defaultdict[tuple[str, str], list[_Range]] = defaultdict(list)

    def add(self, line: AccessLine) -> None:
        ranges, number = self._ranges_by_run[line.node, line.run], line.number
        at = bisect_left(ranges, number - 1, key=lambda found: found.last)
        if at == len(ranges) or ranges[at].first > number + 1:
            ranges.insert(at, _Range(number, number, line.timestamp, line.timestamp))
        elif number < (near := ranges[at]).first:
            near.first, near.first_time = number, line.timestamp
        elif number > near.last:
            near.last, near.last_time = number, line.timestamp
            if at + 1 < len(ranges) and ranges[at + 1].first == number + 1:
                following = ranges.pop(at + 1)
                near.last, near.last_time = following.last, following.last_time

    def gaps(self) -> Iterator[Gap]:
        """Yield the missing numbers (rule 4)."""
        for (node, _), ranges in sorted(self._ranges_by_run.items(), key=lambda item: item[0]):
            previous = _Range(0, 0, "", "")
            for found in ranges:
                if found.first > previous.last + 1:
                    numbers = previous.last + 1, found.first - 1
                    yield Gap(node, *numbers, previous.last_time, found.first_time)
                previous = found

    @property
    def nodes(self) -> set[str]:
        return {node for node, _ in self._ranges_by_run}


@dataclass
class Selection:
    """Selects lines. Pass every line to ``link`` before any to ``includes`` (rule 2)."""

    #: None for all tenants.
    tenant: str | None = None
    #: At most one of these two hashes is set.
    document: str = ""
    subject: str = ""
    #: The name of a token or an operator.
    by: str | None = None
    #: The subject's documents, or the document's subjects.
    _linked: set[str] = field(default_factory=set)

    def link(self, line: AccessLine) -> None:
        if line.document and line.subjects:
            if self.subject in line.subjects:
                self._linked.add(line.document)
            elif line.document == self.document:
                self._linked.update(line.subjects)

    def includes(self, line: AccessLine) -> bool:
        if not line.via or (self.by is not None and self.by not in (line.token, line.operator)):
            return False
        if line.operation == ERASE_TENANT or not (self.subject or self.document):
            return self.tenant in (None, line.tenant)
        if self.document:
            is_erasure = line.operation == ERASE_SUBJECT
            return line.document == self.document or (
                is_erasure and not self._linked.isdisjoint(line.subjects or ())
            )
        if line.subjects is None:
            return line.document in self._linked
        return self.subject in line.subjects
