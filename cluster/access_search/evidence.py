"""What a search has seen in access logs, apart from the selected lines themselves."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from cluster.access_search.selection import Selection
from kvnode.views.access_log import AccessLine

#: A filtered log has a gap after nearly every line, and only the first few are shown.
_SPANS_PER_RUN_MAX: Final = 100


@dataclass(slots=True)
class Span:
    """The first and the last of some lines with consecutive numbers."""

    first: AccessLine
    last: AccessLine
    #: How many spans just before this one are not listed.
    omitted_count: int = 0


def list_spans(spans: Iterable[Span]) -> list[Span]:
    """Merge a run's spans, which are sorted by their first numbers.

    Numbers are missing between any two of the result. It has the first spans, and the last one.
    """
    merged: list[Span] = []
    for span in spans:
        if not merged or span.first.number > merged[-1].last.number + 1:
            omitted = merged.pop().omitted_count + 1 if len(merged) == _SPANS_PER_RUN_MAX else 0
            merged.append(Span(span.first, span.last, omitted))
        elif span.last.number > merged[-1].last.number:
            merged[-1].last = span.last
    return merged


@dataclass
class Evidence:
    """All that a search has seen in its files."""

    selection: Selection
    #: The id of the key of the selection's hash, or None if it has no hash.
    key_id: str | None = None
    #: The number of selected lines.
    match_count: int = 0
    #: If there is none: by tenant, how many lines name the subject or the document.
    mention_count_by_tenant: Counter[str] = field(default_factory=Counter)
    #: Why other tenants were not searched for such lines.
    unsearched_reason: str = ""
    #: By process and run.
    runs: dict[tuple[str, str], list[Span]] = field(default_factory=dict)
    tenants: set[str] = field(default_factory=set)
    #: The names of tokens and operators.
    actors: set[str] = field(default_factory=set)
    #: The number of lines whose hashes have another key.
    foreign_count: int = 0
    corrupt_count_by_file: Counter[str] = field(default_factory=Counter)
    #: Why each of these files could not be read to its end.
    error_by_file: dict[str, str] = field(default_factory=dict)
    files_without_lines: list[str] = field(default_factory=list)
