"""Decides which lines of an access log concern a document, a subject, a tenant or a token.

Rules
-----
1. A line that has returned a document names its subjects, but a delete or a failed request may name
   only the document. Such a line is selected if another line *links* that document to the subject.
   Likewise, a document's history includes the erasures of the subjects that are linked to it.
2. A key may be used again for someone else. A line that names its subjects is judged only by those.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from kvnode.views.access_log import ERASE_SUBJECT, ERASE_TENANT, AccessLine


@dataclass(frozen=True)
class Selection:
    """The options of a search."""

    #: None for all tenants.
    tenant: str | None = None
    #: At most one of these two hashes is set.
    document: str = ""
    subject: str = ""
    #: The name of a token or an operator.
    by: str | None = None

    def includes(self, line: AccessLine) -> bool:
        """Return whether a line is selected, whatever the other lines are."""
        if not self._has_actor(line):
            return False
        if line.operation == ERASE_TENANT or not (self.subject or self.document):
            return self.tenant in (None, line.tenant)
        if self.document:
            return line.document == self.document
        return self.subject in (line.subjects or ())

    def links_in(self, line: AccessLine) -> Sequence[str]:
        """Return the subject's document, or the document's subjects, that a line shows (rule 1)."""
        if not (line.document and line.subjects):
            return ()
        if self.subject in line.subjects:
            return (line.document,)
        return line.subjects if line.document == self.document else ()

    def links_that_include(self, line: AccessLine) -> Sequence[str]:
        """Return the links of which any one selects a line (rules 1 and 2)."""
        if self.document and line.operation == ERASE_SUBJECT and self._has_actor(line):
            return line.subjects or ()
        if self.subject and line.document and line.subjects is None and self._has_actor(line):
            return (line.document,)
        return ()

    def _has_actor(self, line: AccessLine) -> bool:
        return bool(line.via) and self.by in (None, line.token, line.operator)
