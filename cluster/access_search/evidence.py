"""Collects the selected lines of access logs, and the numbers of all their lines.

Lines may arrive in any order, and more than once. Memory grows with the selected lines and with the
gaps between numbers, but not with the size of the logs.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from cluster.access_search.parsing import FoundLine
from cluster.access_search.selection import Selection
from kvnode.views.access_log import AccessLine

_UNMERGED_SPANS_MIN: Final = 64


@dataclass(slots=True)
class Span:
    """The first and the last of some lines with consecutive numbers."""

    first: AccessLine
    last: AccessLine


class Numbering:
    """The numbers of the lines that were found of one run of a process."""

    def __init__(self) -> None:
        self._spans: list[Span] = []
        self._spans_max = _UNMERGED_SPANS_MIN

    def add(self, line: AccessLine) -> None:
        if self._spans and self._spans[-1].last.number + 1 == line.number:
            self._spans[-1].last = line
            return
        self._spans.append(Span(line, line))
        # Keeping the list sorted would take quadratic time for shuffled lines.
        if len(self._spans) > self._spans_max:
            self._spans = self.spans()
            self._spans_max = 2 * len(self._spans) + _UNMERGED_SPANS_MIN

    def spans(self) -> list[Span]:
        """Return the spans in order. Numbers are missing between any two of them."""
        merged: list[Span] = []
        for span in sorted(self._spans, key=lambda span: span.first.number):
            if not merged or span.first.number > merged[-1].last.number + 1:
                merged.append(Span(span.first, span.last))
            elif span.last.number > merged[-1].last.number:
                merged[-1].last = span.last
        return merged


@dataclass
class Evidence:
    """All that a search has seen in its files."""

    selection: Selection
    #: The id of the key of the selection's hash, or None if it has no hash.
    key_id: str | None = None
    #: By process, run and number.
    selected: dict[tuple[str, str, int], FoundLine] = field(default_factory=dict)
    #: By process and run.
    runs: dict[tuple[str, str], Numbering] = field(default_factory=dict)
    tenants: set[str] = field(default_factory=set)
    #: The names of tokens and operators.
    actors: set[str] = field(default_factory=set)
    #: The number of lines whose hashes have another key.
    foreign_count: int = 0
    corrupt_count_by_file: Counter[str] = field(default_factory=Counter)
    #: Why each of these files could not be read to its end.
    error_by_file: dict[str, str] = field(default_factory=dict)
    files_without_lines: list[str] = field(default_factory=list)

    def add(self, file: str, found: FoundLine | None) -> None:
        """Record a line of a file, or None for a corrupt line."""
        if found is None:
            self.corrupt_count_by_file[file] += 1
            return
        line = found.fields
        if self.key_id not in (None, line.key_id):
            self.foreign_count += 1
            return
        if (run := (line.node, line.run)) not in self.runs:
            self.runs[run] = Numbering()
        self.runs[run].add(line)
        self.actors.update((line.token, line.operator))
        # An empty tenant is the default one only if the request concerns documents.
        if line.tenant or line.document or line.subjects:
            self.tenants.add(line.tenant)
        if self.selection.includes(line):
            self.selected[*run, line.number] = found
