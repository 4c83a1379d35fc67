"""Decides which lines of an access log concern a document, a subject, a tenant or a token.

Rules
-----
1. A line that has returned a document names its subjects, but a delete or a failed request may name
   only the document. A first pass therefore links documents and subjects, and a second one selects.
2. A key may be used again for someone else. A line that names its subjects is judged only by those.
"""

from dataclasses import dataclass, field

from kvnode.views.access_log import ERASE_SUBJECT, ERASE_TENANT, AccessLine


@dataclass
class Selection:
    """Selects lines. Pass every line to ``link`` before any to ``includes`` (rule 1)."""

    #: None for all tenants.
    tenant: str | None = None
    #: At most one of these two hashes is set.
    document: str = ""
    subject: str = ""
    #: The name of a token or an operator.
    by: str | None = None
    #: The subject's documents, or the document's subjects.
    _linked: set[str] = field(default_factory=set)

    @property
    def needs_links(self) -> bool:
        return bool(self.subject or self.document)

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
