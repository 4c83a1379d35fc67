"""Finds the parts of a recovery key in text that was changed by copying and pasting.

Rules
-----
1. Only a text with a cluster secret is repaired. The program age must be able to read a plain key
   file, whereas Stele writes the files of a restored cluster itself.
2. The result has every key and recipient of the text, or there is no result. Their checksums and
   the backup's fingerprint of the secret show that they were found correctly.
"""

import base64
import html
import re
from contextlib import suppress
from typing import Final

#: Escaped line breaks, as in JSON, the tags of HTML, and the control words of RTF.
_MARKUP: Final = re.compile(r"\\+(?:par|line|[nrt])|</?[a-z][^<>]*>|\x1b\[[0-9;]*m")
#: Wrapping, quoting and commenting can put any of these inside a key.
_NOT_ALPHANUMERIC: Final = re.compile(r"[^0-9a-z]")
_PRIVATE_KEY: Final = "agesecretkey1"
_SECRET: Final = "[0-9a-f]{64}"  # noqa: S105 (a pattern)
_KEY_DATA_LENGTH: Final = 58


def find_labelled_secrets(text: str) -> list[str]:
    return re.findall(f"clustersecret({_SECRET})", _squeeze(text))


def rebuild_recovery_key(text: str) -> str:
    """Return the lines of the recovery key in a text, or "" if it has no secret.

    The caller must parse the result, because the keys in it may be invalid.
    """
    with suppress(ValueError):
        text = base64.b64decode("".join(text.split()), validate=True).decode()
    bare = re.findall(rf"\b{_SECRET}\b", _without_markup(text).lower())
    if not (secrets := find_labelled_secrets(text) or bare):
        return ""
    squeezed, data = _squeeze(text), f"(?=(.{{0,{_KEY_DATA_LENGTH}}}))"
    lines = [f"# cluster secret: {secret}" for secret in secrets]
    lines += [f"AGE-SECRET-KEY-1{key.upper()}" for key in re.findall(_PRIVATE_KEY + data, squeezed)]
    for label, key in re.findall(f"(recipient|removed)s?age1{data}", squeezed):
        lines.append(f"# {label}: age1{key}")
    if squeezed.count("recipient") > sum(line.startswith("# recipient") for line in lines):
        return ""
    return "".join(f"{line}\n" for line in lines)


def _without_markup(text: str) -> str:
    return html.unescape(_MARKUP.sub(" ", text))


def _squeeze(text: str) -> str:
    return _NOT_ALPHANUMERIC.sub("", _without_markup(text).lower())
