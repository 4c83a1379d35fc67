"""The service's user, and access to files with another user's rights."""

import os
import pwd
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

from cluster.deployment.paths import SERVICE_USER
from kvnode.config.ownership import Owner, acting_as

#: Far from both ends of the system range, where useradd and adduser allocate ids.
DEFAULT_UID: Final = 753
#: Until the service's user exists, this one has the same rights.
_NOBODY: Final = Owner(65534, 65534)


def find_service_user() -> Owner | None:
    try:
        entry = pwd.getpwnam(SERVICE_USER)
    except KeyError:
        return None
    return Owner(entry.pw_uid, entry.pw_gid)


def service_user() -> Owner:
    """Return the service's user, which an earlier change has created."""
    user = find_service_user()
    assert user is not None
    return user


def choose_uid(backup_owner: int | None) -> int | None:
    """Return the id for a new service user, or None if each suitable one is taken.

    A replaced host learns from the backup that it must not serve. It can only read that as long as
    the files keep their owner, so all hosts of a backup should use one id.
    """
    for uid in (backup_owner or DEFAULT_UID, DEFAULT_UID):
        try:
            pwd.getpwuid(uid)
        except KeyError:
            return uid
    return None


def owner_of(path: Path) -> Owner:
    """Return the owner of a path, or this user if it does not exist. Raises OSError."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return Owner(os.geteuid(), os.getegid())
    return Owner(found.st_uid, found.st_gid)


def service_can_access(path: Path, mode: int) -> bool:
    with acting_as(find_service_user() or _NOBODY, with_groups=True):
        return os.access(path, mode, effective_ids=True)


def acting_as_owner_of(path: Path) -> AbstractContextManager[None]:
    """Make root access files as the owner of a path does, whoever that is. Raises OSError."""
    return acting_as(owner_of(path), with_groups=True)
