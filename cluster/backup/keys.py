"""Reads and creates ``backup.key``, the age identity file that encrypts and decrypts backups.

Rules
-----
1. The first key of the file encrypts, and every key decrypts.
2. Further recipients are comments in the same file, which the program age ignores. Every command
   that writes to a backup thus has the same recipients, without an option that could be forgotten.
   They are never taken from the manifest, or whoever can write to a backup could add their own.
3. No message quotes a line of the file, because the line may be a mistyped private key.
"""

import os
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from pyrage import IdentityError, RecipientError, x25519

from cluster.errors import UsageError
from kvnode.storage.disk import replace_file

#: Any comment that starts like this must name a recipient, so that a typo does not go unnoticed.
_RECIPIENT_PREFIX: Final = re.compile(r"#+\s*recipients?\b\s*:?\s*", re.IGNORECASE)
_FILE_BYTES_MAX: Final = 64 * 1024


@dataclass(frozen=True)
class BackupKeys:
    """The content of a key file. Without arguments it stands for no keys, and is false."""

    identities: tuple[x25519.Identity, ...] = field(default=(), repr=False)
    #: The public keys to which new files are encrypted, sorted.
    recipients: tuple[str, ...] = ()
    #: The file's path, for messages.
    source: str = ""
    #: What to do if a backup needs another key, as a sentence.
    advice: str = "Pass its key file with --backup-key."

    def __bool__(self) -> bool:
        return bool(self.identities)

    def can_decrypt(self, recipients: Collection[str]) -> bool:
        """Return whether these keys open a file with these recipients; none means plaintext."""
        return not recipients or any(str(key.to_public()) in recipients for key in self.identities)


NO_KEYS: Final = BackupKeys()


def generate_key() -> str:
    """Return the text of a key file with one new key."""
    identity = x25519.Identity.generate()
    return f"# public key: {identity.to_public()}\n{identity}\n"


def parse_keys(text: str, source: str) -> BackupKeys:
    """Parse the text of a key file. Raises UsageError."""
    identities, recipients = [], set()
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        try:
            if prefix := _RECIPIENT_PREFIX.match(line):
                recipients.add(str(x25519.Recipient.from_str(line[prefix.end() :])))
            elif line and not line.startswith("#"):
                identities.append(x25519.Identity.from_str(line))
        except (IdentityError, RecipientError):
            raise UsageError(
                f"line {number} of {source} is invalid. A line must be a private key "
                "(AGE-SECRET-KEY-1...), one further recipient (# recipient: age1...) or a comment."
            ) from None
    if not identities:
        raise UsageError(
            f"{source} has no private key (AGE-SECRET-KEY-1...). Restore the file from a copy."
        )
    recipients.add(str(identities[0].to_public()))
    return BackupKeys(tuple(identities), tuple(sorted(recipients)), source)


def read_key_text(path: Path) -> str:
    """Return the text of a key file. Raises UsageError."""
    try:
        with path.open("rb") as file:
            content = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(
            f"cannot read the backup key {path}: {error.strerror}. Check its path and permissions."
        ) from error
    if len(content) > _FILE_BYTES_MAX:
        raise UsageError(f"{path} is too large for a key file. Check the path.")
    return content.decode("utf-8-sig", errors="replace")


def read_keys(path: Path) -> BackupKeys:
    """Read a key file. Raises UsageError."""
    return parse_keys(read_key_text(path), str(path))


def add_key(path: Path) -> BackupKeys:
    """Create a key file, or put a new key before those that it has. Raises UsageError, OSError."""
    text, owner = generate_key(), None
    if os.path.lexists(path):
        earlier = read_key_text(path)
        # A mistyped path must not put a key into some other file.
        parse_keys(earlier, str(path))
        text, owner = f"{text}\n{earlier}", path.stat().st_uid
    replace_file(path.resolve(), text, private=True)
    if owner is not None and os.geteuid() == 0:
        # Otherwise root would lock out the user who takes the scheduled backups.
        os.chown(path, owner, -1)
    return parse_keys(text, str(path))
