"""Collects the selected lines of access logs, and the numbers of all lines, in constant memory.

Lines may arrive in any order, and more than once. So whatever may grow with the logs is sorted in
temporary files: the matches, the links between documents and subjects, and the spans of numbers.
"""

import marshal
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import groupby

from msgspec.structs import astuple

from cluster.access_search.evidence import Evidence, Span, list_spans
from cluster.access_search.parsing import FoundLine
from cluster.sorting import SortedSpool
from kvnode.views.access_log import AccessLine

#: A link sorts before the lines that depend on it.
_LINK, _DEPENDENT = 0, 1


class Collector:
    """Completes ``evidence``. Its files last as long as ``opened``. Raises SpoolError."""

    def __init__(self, evidence: Evidence, opened: ExitStack) -> None:
        self._evidence = evidence
        self._by_link, self._by_number, self._by_time, self._spans = (
            opened.enter_context(SortedSpool()) for _ in range(4)
        )
        #: By process and run, the span that the next line is likely to extend.
        self._open_spans: dict[tuple[str, str], Span] = {}

    def add(self, file: str, found: FoundLine | None) -> None:
        """Record a line of a file, or None for a corrupt line."""
        evidence = self._evidence
        if found is None:
            evidence.corrupt_count_by_file[file] += 1
            return
        line, selection = found.fields, evidence.selection
        if evidence.key_id not in (None, line.key_id):
            evidence.foreign_count += 1
            return
        evidence.actors.update((line.token, line.operator))
        # An empty tenant is the default one only if the request concerns documents.
        if line.tenant or line.document or line.subjects:
            evidence.tenants.add(line.tenant)
        self._add_number(line)
        for link in selection.links_in(line):
            self._by_link.add((link, _LINK))
        if selection.includes(line):
            self._by_number.add(_identity(line), _pack(found))
        for link in selection.links_that_include(line):
            self._by_link.add((link, _DEPENDENT), _pack(found))

    def finish(self) -> None:
        """Add the runs and the number of matches to the evidence."""
        for span in self._open_spans.values():
            self._close(span)
        for run, rows in groupby(self._spans, lambda row: row[0][:2]):
            pairs = (marshal.loads(value) for _, value in rows)  # noqa: S302 (as in ``_unpack``)
            spans = (Span(AccessLine(*first), AccessLine(*last)) for first, last in pairs)
            self._evidence.runs[run] = list_spans(spans)
        self._spans.clear()
        linked = None
        for (link, kind), value in self._by_link:
            if kind == _LINK:
                linked = link
            elif link == linked:
                self._by_number.add(_identity(_unpack(value).fields), value)
        self._by_link.clear()
        # A shipper may have changed the time of one copy of a line, but not its number.
        for identity, copies in groupby(self._by_number, lambda row: row[0]):
            _, value = next(copies)
            self._by_time.add((_unpack(value).fields.timestamp, *identity), value)
            self._evidence.match_count += 1
        self._by_number.clear()

    def matches(self) -> Iterator[FoundLine]:
        """Yield the selected lines in time order, after ``finish``."""
        return (_unpack(value) for _, value in self._by_time)

    def _add_number(self, line: AccessLine) -> None:
        span = self._open_spans.get(run := (line.node, line.run))
        if span and span.last.number + 1 == line.number:
            span.last = line
            return
        if span:
            self._close(span)
        self._open_spans[run] = Span(line, line)

    def _close(self, span: Span) -> None:
        ends = astuple(span.first), astuple(span.last)
        self._spans.add(_identity(span.first), marshal.dumps(ends))


def _identity(line: AccessLine) -> tuple[str, str, int]:
    return line.node, line.run, line.number


def _pack(found: FoundLine) -> bytes:
    """Unlike MessagePack, ``marshal`` accepts any number and any string that a log may have."""
    return marshal.dumps((astuple(found.fields), found.text))


def _unpack(value: bytes) -> FoundLine:
    fields, text = marshal.loads(value)  # noqa: S302 (this process has written it)
    return FoundLine(AccessLine(*fields), text)
