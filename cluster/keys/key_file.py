"""Reads and creates ``backup.key``, the age identity file that encrypts and decrypts backups.

Rules
-----
1. The first key of the file encrypts, and every key decrypts.
2. Further recipients are comments in the same file, which the program age ignores. Every command
   that writes to a backup thus has the same recipients, without an option that could be forgotten.
   They are never taken from the manifest, or whoever can write to a backup could add their own.
3. No message quotes a line of the file, because the line may be a mistyped private key.
4. No command removes a private key from a file, because the file may be its only copy.
"""

import os
import re
import stat
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from io import BytesIO
from pathlib import Path
from tempfile import mkstemp
from typing import Final

from pyrage import IdentityError, RecipientError, x25519

from cluster.errors import UsageError
from cluster.keys import key_errors, pasted
from kvnode.config.encodings import UnreadableFileError, open_text
from kvnode.config.ownership import acting_as_owner, has_cluster_file
from kvnode.config.secret import file_permission_problem
from kvnode.runtime.paths import exists, lexists
from kvnode.storage.disk import sync_directory

#: Any comment that starts like this must name a recipient, so that a typo does not go unnoticed.
_RECIPIENT_PREFIX: Final = re.compile(r"#+\s*recipients?\b\s*:?\s*", re.IGNORECASE)
#: A typo here needs no error, because the warning about that recipient continues.
_REMOVED_RECIPIENT: Final = re.compile(r"^#+ *removed *:? *(age1[0-9a-z]{58})\b", re.MULTILINE)
#: Soft hyphens, zero-width characters and byte-order marks, which come from copying and pasting.
_INVISIBLE: Final = re.compile(r"[\u00ad\u200b-\u200f\u2060\ufeff]")
_FILE_BYTES_MAX: Final = 1024 * 1024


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
    #: Why there are no keys, for messages.
    absence: str = "there is no key file"
    #: The former recipients whose removal the file confirms.
    removed: tuple[str, ...] = ()
    #: The file's text, with normalised white space. A pipe could not be read again.
    text: str = field(default="", repr=False)
    #: A warning if other users can read the file, or else "".
    exposure: str = ""

    def __bool__(self) -> bool:
        return bool(self.identities)

    def can_decrypt(self, recipients: Collection[str]) -> bool:
        """Return whether these keys open a file with these recipients; none means plaintext."""
        return not recipients or any(str(key.to_public()) in recipients for key in self.identities)

    def find_dropped(self, earlier: Collection[str]) -> tuple[str, ...]:
        """Return the ``earlier`` recipients that this file locks out without mentioning them."""
        unknown = {*earlier} - {*self.recipients, *self.removed}
        return tuple(sorted(name for name in unknown if not self.can_decrypt([name])))


NO_KEYS: Final = BackupKeys()


def generate_key() -> str:
    """Return the text of a key file with one new key."""
    return _format_key(x25519.Identity.generate())


def _format_key(identity: x25519.Identity) -> str:
    return f"# public key: {identity.to_public()}\n{identity}\n"


def parse_keys(text: str, source: str) -> BackupKeys:
    """Parse the text of a key file, or of a pasted recovery key. Raises UsageError."""
    try:
        keys = _parse_lines(text, source)
    except UsageError as error:
        try:
            return _parse_lines(pasted.rebuild_recovery_key(text), source)
        except UsageError:
            # The first error has the number of the line.
            raise error from None
    # Joined or wrapped lines can hide the secret in a comment, and leave the file valid.
    lines = keys.text.lower().splitlines()
    if any(f"# cluster secret: {it}" not in lines for it in pasted.find_labelled_secrets(text)):
        return _parse_lines(pasted.rebuild_recovery_key(text) or text, source)
    return keys


def _parse_lines(text: str, source: str) -> BackupKeys:
    identities, recipients = [], set()
    lines = [" ".join(line.split()) for line in _INVISIBLE.sub("", text).splitlines()]
    for number, line in enumerate(lines, 1):
        prefix = _RECIPIENT_PREFIX.match(line)
        try:
            if prefix:
                recipients.add(str(x25519.Recipient.from_str(line[prefix.end() :])))
            elif line and not line.startswith("#"):
                identities.append(x25519.Identity.from_str(line))
        except IdentityError, RecipientError:
            cause = key_errors.describe_invalid_line(line, is_recipient=bool(prefix))
            raise UsageError(f"line {number} of {source} {cause}") from None
    if not identities:
        raise UsageError(f"{source} {key_errors.describe_missing_private_key(text)}")
    recipients.add(str(identities[0].to_public()))
    text = "".join(f"{line}\n" for line in lines)
    removed = tuple(_REMOVED_RECIPIENT.findall(text.lower()))
    if not recipients.isdisjoint(removed):
        raise UsageError(
            f"{source} lists a key as removed, but still encrypts to it. Delete that key's line "
            "`# recipient:`, or its line `# removed:`."
        )
    return BackupKeys(
        tuple(identities), tuple(sorted(recipients)), source, removed=removed, text=text
    )


def read_keys(path: Path) -> BackupKeys:
    """Read a key file. Raises UsageError."""
    _reject_key_as_path(path)
    try:
        with acting_as_owner(path), path.open("rb") as file:
            content, status = file.read(_FILE_BYTES_MAX + 1), os.fstat(file.fileno())
        mode_and_fix = file_permission_problem(path, status) if stat.S_ISREG(status.st_mode) else ""
    except OSError as error:
        raise UsageError(
            f"cannot read the backup key {path}: {error.strerror}. Check its path and permissions."
        ) from error
    if len(content) > _FILE_BYTES_MAX:
        raise UsageError(f"{path} is too large for a key file. Check the path.")
    try:
        # An encrypted key starts with a line of text, by which ``parse_keys`` recognises it.
        text = open_text(BytesIO(content), content[:16], errors="replace").read()
    except UnreadableFileError as error:
        raise UsageError(
            f"{path} is not a text file, or is UTF-16 without a byte-order mark. Save the key as "
            "UTF-8."
        ) from error
    keys = parse_keys(text, str(path))
    exposure = mode_and_fix and f"other users can access the key file {path} {mode_and_fix}."
    return replace(keys, exposure=exposure)


def _reject_key_as_path(path: Path) -> None:
    if key_errors.mentions_private_key(str(path)):
        raise UsageError(
            "a private key was given in place of a key file. Save it in a file, and pass its path."
        )


def merge_keys(keys: BackupKeys, others: BackupKeys) -> str:
    """Return the text of a key file that encrypts like ``keys``, and decrypts like both."""
    known = set(map(str, keys.identities))
    missing = (identity for identity in others.identities if str(identity) not in known)
    return "\n".join([keys.text, *map(_format_key, missing)])


def add_key(path: Path) -> BackupKeys:
    """Create a key file, or put a new key before those that it has. Raises UsageError."""
    text = generate_key()
    if lexists(path):
        # Parsing the file ensures that a mistyped path does not put a key into some other file.
        text += f"\n{read_keys(path).text}"
    write_key_file(path, text)
    return parse_keys(text, str(path))


def write_key_file(path: Path, text: str) -> None:
    """Atomically and durably write a file that only its owner can read. Raises UsageError."""
    _reject_key_as_path(path)
    try:
        if lexists(path) or has_cluster_file(path.parent):
            with acting_as_owner(path):
                _replace(path.resolve(), text)
        else:
            # A new key belongs to the caller, whoever owns the directory.
            _replace(path, text)
    except OSError as error:
        raise UsageError(
            f"cannot write {path}: {error.strerror}. Check the path, its permissions and the disk."
        ) from error


def _replace(target: Path, text: str) -> None:
    # A fixed name such as backup.key.new may be that of another key.
    descriptor, draft = mkstemp(prefix=f"{target.name}.", dir=target.parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if os.geteuid() == 0 and exists(target):
                # Otherwise root would lock out the user who takes the scheduled backups.
                os.fchown(descriptor, target.stat().st_uid, -1)
            file.write(text.encode())
            file.flush()
            os.fsync(descriptor)
        Path(draft).replace(target)
    finally:
        Path(draft).unlink(missing_ok=True)
    sync_directory(target.parent)
