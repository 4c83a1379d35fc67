"""Keeps secrets out of ``repr`` and errors, which end up in logs and in error trackers."""

import re
from typing import Any, Final

import msgspec

ShownFields = list[tuple[str, Any]]
#: Each pattern also matches a truncated credential, but not the prefix alone.
CREDENTIAL_PATTERNS: Final = {
    "<a private key>": (
        r"(?i:AGE-(?:SECRET-KEY|PLUGIN)-[A-Z0-9-]*?1[A-Z0-9]{8,})"
        r"|-----BEGIN [A-Z ]*PRIVATE KEY-----[\w\s+/=\\]{16,}(?:-----END [A-Z ]*-----)?"
    ),
    "<a ticket>": r"stele_t_\w{8,}",
    "<a token>": r"(?<![\w-])eyJ[\w-]{16,}(?:\.[\w-]+){0,2}",
}


def hide_credentials(text: str) -> str:
    """Replace each private key, ticket and token in a text with the name of its kind."""
    for kind, pattern in CREDENTIAL_PATTERNS.items():
        text = re.sub(pattern, kind, text)
    return text


class Redacted(msgspec.Struct, frozen=True):
    """A struct whose ``repr`` shows only the fields that ``__rich_repr__`` lists.

    Those must not be content, a checksum, attributes, a key, a subject, a ticket or a handle. The
    tracebacks of the library rich call that method directly, and msgspec's own version would list
    all fields.
    """

    def __rich_repr__(self) -> ShownFields:
        return []

    def __repr__(self) -> str:
        shown = "".join(f"{name}={value!r}, " for name, value in self.__rich_repr__())
        return f"{type(self).__name__}({shown}...)"
