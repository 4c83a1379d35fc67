"""The result of ``head``."""

from dataclasses import dataclass

from docservice.client.redaction import Redacted, ShownFields
from docservice.client.schemas import PydanticSupport


@dataclass(init=False, repr=False, eq=False, match_args=False)
class DocumentVersion(Redacted, PydanticSupport, frozen=True, kw_only=True):  # type: ignore[misc]
    """Identifies a live document, without its content."""

    id: str
    #: The SHA-256 of the content, as hexadecimal digits.
    checksum: str
    #: How many documents the key had before this one. It is 0 unless the key was reused.
    generation: int = 0

    def __rich_repr__(self) -> ShownFields:
        return [("id", self.id), ("generation", self.generation)]
