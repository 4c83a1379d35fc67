"""The text of a list of node keys.

    list := (hex(64) newline)+          newest first

Blank lines, white space around a key, and the encodings of editors are accepted. Anything else is
rejected with its likely cause, because a guess could select the wrong key. No error quotes a key.
"""

import re
from collections.abc import Iterable
from typing import Final

from kvnode.config.encodings import UnreadableFileError, decode_text
from kvnode.storage.sealing.node_keys import LISTED_KEYS_MAX, NODE_KEY_BYTES
from kvnode.views.formatting import format_count

_DIGITS: Final = 2 * NODE_KEY_BYTES
_KEY: Final = f"[0-9a-fA-F]{{{_DIGITS}}}"
#: Joined files have byte-order marks inside, and web pages add zero-width characters.
_INVISIBLE: Final = re.compile("[\ufeff\u200b-\u200f\u2060\x1a]")
#: The first pattern that matches a whole line explains it.
_CAUSE_BY_PATTERN: Final = {
    "(?i:AGE-SECRET-KEY-|age1|# created: ).*": "belongs to an age key, which is for backups",
    "-----BEGIN .*": "starts a PEM key or a certificate",
    "# (Node|Operator|Service) file .*": "starts a file with a cluster's credentials",
    "(#|//).*": "is a comment; remove it",
    "[0-9a-fA-F]{6}": "looks like the name of a key, and not the key itself",
    f"({_KEY}[\\s,;]*){{2,}}": "has several keys; put each on its own line",
    "[0-9a-fA-F]+": "has {count} digits instead of 64; check whether it was cut or wrapped",
    f"[\"'`\u2018\u201c]{_KEY}[\"'`\u2019\u201d],?": "has quotes around the key; remove them",
    f".*{_KEY}.*": "has other text beside the key, such as a label or a comment; remove that",
    r"[0-9a-fA-F]+([\s:-]+[0-9a-fA-F]+)+": "has separators between its digits; remove them",
    "[A-Za-z0-9+/]{43}=|[A-Za-z0-9+/]{65,}=*": (
        "looks like Base64, as in a Kubernetes Secret or an encrypted systemd credential; "
        "decode or decrypt it"
    ),
    ".*\ufffd.*": "has bytes that are not text",
}


def parse_key_list(content: bytes) -> list[bytes]:
    """Return the keys of a list. Raises ValueError."""
    try:
        text = _INVISIBLE.sub("", decode_text(content, errors="replace"))
    except UnreadableFileError:
        raise ValueError("it is binary, compressed, or UTF-16 with no byte-order mark") from None
    lines = [line.strip() for line in text.splitlines()]
    for number, line in enumerate(lines, 1):
        if line and not re.fullmatch(_KEY, line):
            raise ValueError(f"line {number} {_explain(line)}")
    keys = [bytes.fromhex(line) for line in lines if line]
    # A file is empty for a moment while it is rewritten. That must not select the derived key.
    if not 1 <= len(keys) <= LISTED_KEYS_MAX:
        count = format_count(len(keys), "key")
        raise ValueError(f"the list has {count}, but must have 1 to {LISTED_KEYS_MAX}")
    return keys


def format_key_list(keys: Iterable[bytes]) -> bytes:
    return "".join(f"{key.hex()}\n" for key in keys).encode()


def looks_like_keys(text: str) -> bool:
    """Return whether a text, which should be a path, consists of keys."""
    return bool(re.fullmatch(f"\\s*({_KEY}\\s*)+", text))


def _explain(line: str) -> str:
    for pattern, cause in _CAUSE_BY_PATTERN.items():
        if re.fullmatch(pattern, line):
            return cause.format(count=len(line))
    return "has characters that are not hexadecimal digits"
