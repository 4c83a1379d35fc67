"""The service's user, and access to files with another user's rights."""

import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from kvnode.config.ownership import Owner

SERVICE_USER: Final = "stele"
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


def groups_of(user: Owner) -> list[int]:
    try:
        return os.getgrouplist(pwd.getpwuid(user.uid).pw_name, user.gid)
    except KeyError:
        return []


def owner_of(path: Path) -> Owner:
    """Return the owner of a path, or this user if it does not exist. Raises OSError."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return Owner(os.geteuid(), os.getegid())
    return Owner(found.st_uid, found.st_gid)


@contextmanager
def acting_as(user: Owner) -> Iterator[None]:
    """Make root access files as ``user`` does, with the groups to which a share may be open.

    ``kvnode.config.ownership.acting_as`` affects only one thread, and so cannot set groups.
    """
    if user.uid == os.geteuid():
        yield
        return
    gid, groups = os.getegid(), os.getgroups()
    os.setgroups(groups_of(user))
    os.setegid(user.gid)
    os.seteuid(user.uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        os.setgroups(groups)


def service_can_access(path: Path, mode: int) -> bool:
    with acting_as(find_service_user() or _NOBODY):
        return os.access(path, mode, effective_ids=True)
