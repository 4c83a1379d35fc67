"""Creates and changes a list of node keys, without ever putting a key in it at risk.

Rules
-----
1. A new list is complete and durable under another name before it takes the list's name. A full
   disk or a crash therefore leaves either the old list or the new one.
2. A file that is not a valid list is never replaced, because it may have the only copy of a key.
3. Changes exclude each other, so none undoes another.
4. The list keeps its owner and permissions, or its node could not read it. A link is followed.
5. systemd's copy of a credential ends with the service. If that is the last copy of the first key,
   nothing is written, because the next step would be a restart.
"""

import fcntl
import os
import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from cluster.errors import CommandError, UsageError
from kvnode.config import key_list
from kvnode.config.commands import quote_path
from kvnode.config.key_list_format import format_key_list, looks_like_keys
from kvnode.config.ownership import acting_as_owner
from kvnode.config.secret import LOCAL_SECRET_FILE, file_permission_problem
from kvnode.runtime.paths import exists, is_dir, is_file, lexists
from kvnode.storage.disk import sync_directory
from kvnode.storage.sealing.node_keys import LISTED_KEYS_MAX, NODE_KEY_BYTES, NodeKey


class LockedKeyList:
    """A list that no other command is changing. Get one from ``lock_key_list``."""

    def __init__(self, path: Path, target: Path) -> None:
        self._path, self._target = path, target
        self._draft = target.with_name(f".{target.name}.draft")

    def names(self) -> list[str]:
        """Return the names of the keys, newest first."""
        return _names_of(self._read())

    def create(self) -> None:
        if lexists(self._path):
            raise UsageError(
                f"{self._path} already exists, and was not changed. To put a new key first, run "
                f"`stele node-keys add {quote_path(self._path)}`."
            )
        self._write([_generate_key([])], is_new=True)

    def add(self) -> None:
        if len(keys := self._read()) >= LISTED_KEYS_MAX:
            raise UsageError(
                f"{self._path} has reached the limit of {LISTED_KEYS_MAX} keys. Retire a key first."
            )
        self._write([_generate_key(keys), *keys])

    def remove(self, name: str) -> None:
        self._write([key for key in self._read() if NodeKey(key).name != name])

    def _read(self) -> list[bytes]:
        if not is_file(self._target):
            raise UsageError(
                f"{self._path} is not a file. Check the path, or restore the list from your copy."
            )
        with acting_as_owner(self._path), self._target.open("rb") as file:
            keys = key_list.read_keys_from(file, self._path)
            if mode_and_fix := file_permission_problem(self._path, os.fstat(file.fileno())):
                raise UsageError(
                    f"{self._path}: other users can read the node keys {mode_and_fix}."
                )
        return keys

    def _write(self, keys: Sequence[bytes], *, is_new: bool = False) -> None:
        self._require_first_key_of_service(keys)
        target, draft = self._target, self._draft
        try:
            with open(draft, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
                if os.geteuid() == 0:
                    owner = (target.parent if is_new else target).stat()
                    os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
                if not is_new:
                    shutil.copystat(target, draft)
                file.write(format_key_list(keys))
                file.flush()
                os.fsync(file.fileno())
            # Unlike a rename, a link fails if another program has created the file meanwhile.
            (os.link if is_new else os.replace)(draft, target)
        except OSError as error:
            raise CommandError(
                f"cannot write {self._path} ({error.strerror}), so nothing was changed. Check the "
                "free space and the permissions of its directory, and repeat the command."
            ) from error
        finally:
            self.remove_draft()
        sync_directory(target.parent)

    def remove_draft(self) -> None:
        # A read-only file system rejects even the removal of a missing file.
        if lexists(self._draft):
            self._draft.unlink()

    def _require_first_key_of_service(self, keys: Sequence[bytes]) -> None:
        """Apply rule 5."""
        loaded = key_list.CREDENTIALS_DIRECTORY / self._path.name
        if is_credential_source(self._path) and exists(loaded):
            with loaded.open("rb") as file:
                first = key_list.read_keys_from(file, loaded)[0]
            if first not in keys:
                raise CommandError(
                    f"the running service uses the key {NodeKey(first).name}, which {self._path} "
                    "lacks, so nothing was changed. Before the service stops, restore its list "
                    f"with `install -b -m 600 {quote_path(loaded)} {quote_path(self._path)}`."
                )


@contextmanager
def lock_key_list(path: Path) -> Iterator[LockedKeyList]:
    """Lock a list, which need not exist yet. Raises CommandError or OSError."""
    target = Path(os.path.realpath(path))
    if looks_like_keys(str(path)):
        raise UsageError("FILE is a key, but must be a path. Pass the path of the list.")
    if target.name == LOCAL_SECRET_FILE:
        raise UsageError(
            f"{path} is for the cluster secret, which never changes. Use another file."
        )
    if source := key_list.credential_source(target):
        raise UsageError(f"{path} is systemd's copy of a credential. Pass {source} instead.")
    if not is_dir(target.parent):
        raise UsageError(f"there is no directory {target.parent}. Create or mount it first.")
    # The list itself cannot hold the lock, because it is replaced.
    with acting_as_owner(path):
        directory = os.open(target.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError(
                f"another command has locked {target.parent}. Try again once it has finished."
            ) from None
        locked = LockedKeyList(path, target)
        # The draft of a killed command would keep a key after its retirement.
        with acting_as_owner(path):
            locked.remove_draft()
        yield locked
    finally:
        os.close(directory)


def is_credential_source(path: Path) -> bool:
    """Return whether systemd passes a list to the service, which it does only at a start."""
    return path.parent.resolve() == key_list.CREDENTIAL_STORE.resolve()


def _names_of(keys: Sequence[bytes]) -> list[str]:
    return [NodeKey(key).name for key in keys]


def _generate_key(others: Sequence[bytes]) -> bytes:
    """Return a key with a new name, because a node rejects two keys with one name."""
    while True:
        if NodeKey(key := secrets.token_bytes(NODE_KEY_BYTES)).name not in _names_of(others):
            return key
