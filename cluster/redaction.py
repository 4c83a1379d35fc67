"""Keeps keys, tokens and tickets out of messages, which end up in CI logs and bug reports.

An error quotes the offending value, and that may be a credential in the wrong place. So every
message passes through this module, whichever command, library or node has formatted it.

Rules
-----
1. A credential in the arguments or in a ``STELE_`` variable is hidden in all messages. So is any
   longer piece of it, because messages shorten, split and escape values.
2. Errors also hide whatever has the form of a credential, because they quote lines of files. Other
   messages may print a new token.
3. A node key or a cluster secret has the same form as a SHA-256 hash. So only rule 1 applies to it,
   and not if it is a document's key or a subject, which suggested commands must repeat.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby, pairwise
from typing import Final

from docservice.client.redaction import CREDENTIAL_PATTERNS, hide_credentials

#: A shorter piece of a credential could match other text by chance.
_PIECE_CHARS: Final = 12
#: ``stele secret create`` prints its handle on standard error.
_PATTERNS_OF_ARGUMENTS: Final = CREDENTIAL_PATTERNS | {"<a handle>": r"stele_h_\w{8,}"}
#: A hash within a path or a name is not a key.
_HEX_PATTERNS: Final = {
    "<64 hexadecimal digits>": r"""(?<![^\s="'])[0-9a-fA-F]{64}(?![^\s"'])""",
}
#: What a credential shares with others of its kind: a prefix, a time, or a token's claims. Hiding
#: those pieces would corrupt a new token or handle that the command prints.
_SHARED_START_PATTERN: Final = r"^(?:age-secret-key-1|stele_[th]_\w{0,10}|eyj[\w-]*(?:\.[\w-]*)?)"
_OPTIONS_WITH_HASHES: Final = ("--key", "--subject")


class Redactor:
    """Replaces each credential in a message with its kind."""

    def __init__(self, arguments: Sequence[str], variables: Iterable[str] = ()) -> None:
        self._kind_by_value: dict[str, str] = {}
        self._kind_by_piece: dict[str, str] = {}
        for before, word in pairwise(("", *arguments, "", *variables)):
            self._learn(word, _PATTERNS_OF_ARGUMENTS)
            if {before, word.partition("=")[0]}.isdisjoint(_OPTIONS_WITH_HASHES):
                self._learn(word, _HEX_PATTERNS)

    def _learn(self, word: str, patterns: Mapping[str, str]) -> None:
        for kind, pattern in patterns.items():
            for found in re.findall(pattern, word):
                self._kind_by_value[found] = kind
                secret = re.sub(_SHARED_START_PATTERN, "", found.lower())
                for start in range(len(secret) - _PIECE_CHARS + 1):
                    self._kind_by_piece[secret[start : start + _PIECE_CHARS]] = kind

    def redact_message(self, text: str) -> str:
        """Hide the credentials that the command was given (rule 1)."""
        for value, name in self._kind_by_value.items():
            text = text.replace(value, name)
        if not self._kind_by_piece:
            return text
        kinds = [""] * len(text)
        for start in range(len(text)):
            piece = text[start : start + _PIECE_CHARS]
            if kind := self._kind_by_piece.get(piece.lower()):
                kinds[start : start + len(piece)] = [kind] * len(piece)
        runs = groupby(zip(kinds, text, strict=True), key=lambda pair: pair[0])
        return "".join(kind or "".join(char for _, char in run) for kind, run in runs)

    def redact_error(self, text: str) -> str:
        """Hide all credentials (rule 2)."""
        return self.redact_message(hide_credentials(text))
