"""Names the cause when a key file is invalid. No message repeats any of the file's text.

Only a recovery key is repaired instead (``cluster.keys.pasted``).
"""

import re
from typing import Final

_ONLY_X25519: Final = "which is not supported. Use a key from `stele backup new-key` or age-keygen."
#: Each pattern is searched for in the invalid line. The first match wins.
_CAUSES_IN_ANY_LINE: Final = {
    r"AGE-SECRET-KEY-PQ-|\bage1pq1": f"has a post-quantum key, {_ONLY_X25519}",
    # The data of a Bech32 string has no 1, so a second 1 ends the name of a plugin.
    r"AGE-PLUGIN-|\bage1[a-z][a-z0-9-]{0,20}1\w{58}": (
        f"has the key of an age plugin or a hardware token, {_ONLY_X25519}"
    ),
    r"BEGIN (OPENSSH|RSA) PRIVATE KEY|\bssh-(ed25519|rsa)\b": f"has an SSH key, {_ONLY_X25519}",
    r"\x1b\[": "has a terminal's colour codes. Save the key as plain text.",
    r"BEGIN PGP": f"has an OpenPGP key or message, {_ONLY_X25519}",
    r"age-encryption\.org/|BEGIN AGE ENCRYPTED FILE": (
        "starts an encrypted file, such as a key with a passphrase. Decrypt it first, for example "
        "with `--backup-key <(age -d FILE)`."
    ),
}
_CAUSES_IN_KEY_LINE: Final = {
    r"^\{\\rtf|^<(!doctype|html)": "starts a formatted document. Save the key as plain text.",
    # These are "# p", "# c", "# T" and "AGE", with which key files start.
    r"^(IyBw|IyBj|IyBU|QUdF)[\w+/=]+$": (
        "is in Base64, as in a Kubernetes Secret. Decode the file with `base64 -d`."
    ),
    r"^AGE-SECRET-KEY-1\w{0,57}$": (
        "has only the start of a private key, which has 74 characters. If the line was wrapped, "
        "join it again."
    ),
    r"^AGE-SECRET-KEY-1\w+$": "has a mistyped private key. Compare it with the original.",
    r"AGE-SECRET-KEY-1": (
        "has quotes, spaces or other text besides its private key. Move the key to a line of its "
        "own, and start each other line with #."
    ),
    r"^[\"'`>]": "starts with a quotation mark. Remove the quoting from the file.",
    r"^(public key:\s*)?age1": (
        "has a public key, which cannot decrypt. Remove the line, or make it a further recipient "
        "(# recipient: age1...)."
    ),
    r"^[0-9a-f]+$": (
        "has only hexadecimal digits. If a comment was wrapped, join it again; otherwise check "
        "the path."
    ),
    "": (
        "is invalid. A line must be a private key (AGE-SECRET-KEY-1...), one further recipient "
        "(# recipient: age1...) or a comment."
    ),
}
_CAUSES_IN_RECIPIENT_LINE: Final = {
    r"AGE-SECRET-KEY-1": "has a private key as a recipient. Use its public key (age1...).",
    "": (
        "has an invalid recipient. It must have one complete public key of 62 characters, and "
        "nothing else (# recipient: age1...)."
    ),
}


def describe_invalid_line(line: str, *, is_recipient: bool) -> str:
    """Return the problem and the fix, as the end of a sentence that starts with "line 3"."""
    specific = _CAUSES_IN_RECIPIENT_LINE if is_recipient else _CAUSES_IN_KEY_LINE
    causes = (_CAUSES_IN_ANY_LINE | specific).items()
    return next(cause for pattern, cause in causes if re.search(pattern, line, re.IGNORECASE))


def describe_missing_private_key(text: str) -> str:
    """Return the problem and the fix for a file that has only comments, to follow its name."""
    if mentions_private_key(text):
        return (
            "has a private key only inside a comment, perhaps because its line breaks were lost. "
            "Start a new line before AGE-SECRET-KEY, and delete nothing."
        )
    return "has no private key (AGE-SECRET-KEY-1...). Restore the file from a copy."


def mentions_private_key(text: str) -> bool:
    return re.search(r"AGE-SECRET-KEY-(PQ-)?1\w{8}", text, re.IGNORECASE) is not None
