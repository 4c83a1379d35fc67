"""Keeps root from lending its rights to the user who owns a service's directory.

That user can replace any file there with a link. So root opens such a file with that user's
identity, and the kernel decides where a link may lead. Checking for links first would be a race.

Rules
-----
1. A directory is a *service's* if its cluster file belongs to the directory's owner, or if it has
   no cluster file and belongs to a system account. So root may still run a cluster of its own in a
   person's directory, as it does in a container.
2. Root keeps its rights for its own files and links there, which the service cannot have made.
"""

import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

_CLUSTER_FILES: Final = ("cluster.toml", "operator.stele")
#: The default range of people's accounts, as in login.defs(5).
_LOGIN_UIDS: Final = range(1000, 60_001)


class Owner(NamedTuple):
    """The user and the primary group of a service."""

    uid: int
    gid: int


def find_owner(directory: Path) -> Owner | None:
    """Return the owner of a service's directory (rule 1), or None unless this process is root."""
    if os.geteuid() or not os.path.isdir(directory):  # noqa: PTH112 (never raises)
        return None
    found = directory.stat()
    files = [entry.st_uid for name in _CLUSTER_FILES if (entry := _lstat(directory / name))]
    if not found.st_uid or not (
        found.st_uid in files if files else found.st_uid not in _LOGIN_UIDS
    ):
        return None
    try:
        return Owner(found.st_uid, pwd.getpwuid(found.st_uid).pw_gid)
    except KeyError:
        return Owner(found.st_uid, found.st_gid)


def is_within_service(directory: Path) -> bool:
    """Return whether ``acting_as_owner`` may have an effect on the files of a directory."""
    absolute = directory.absolute()
    return any(map(find_owner, (absolute, *absolute.parents)))


def has_cluster_file(directory: Path) -> bool:
    return any(_lstat(directory / name) for name in _CLUSTER_FILES)


@contextmanager
def acting_as_owner(path: Path) -> Iterator[None]:
    """If root is about to use a path in a service's directory, give this thread its identity."""
    owner = None if os.geteuid() else _find_owner_of_path(path.absolute())
    if owner is None:
        yield
        return
    with acting_as(owner):
        yield


@contextmanager
def acting_as(owner: Owner, *, with_groups: bool = False) -> Iterator[None]:
    """Make root check and create this thread's files as another user. Other threads stay root.

    Args:
        with_groups: Also join the user's groups, to which a share may be open. Groups belong to
            the whole process, so no other thread may act as another user meanwhile.
    """
    if os.geteuid() or not owner.uid:
        yield
        return
    import ctypes  # noqa: PLC0415 (slow to import, and only root needs it)

    libc = ctypes.CDLL(None)
    # An invalid id changes nothing, and returns the present one.
    is_outermost = not libc.setfsuid(-1)
    groups = groups_of(owner) if with_groups else []
    if is_outermost and os.getgroups() != groups:
        # Root needs no groups of its own.
        os.setgroups(groups)
    gid, uid = libc.setfsgid(owner.gid), libc.setfsuid(owner.uid)
    try:
        yield
    finally:
        libc.setfsuid(uid)
        libc.setfsgid(gid)
        if is_outermost and groups:
            os.setgroups([])


def groups_of(user: Owner) -> list[int]:
    try:
        return os.getgrouplist(pwd.getpwuid(user.uid).pw_name, user.gid)
    except KeyError:
        return []


def _find_owner_of_path(path: Path) -> Owner | None:
    """Return the user whose rights apply to an absolute path, or None if root's do."""
    places = [*reversed(path.parents), path]
    for at, directory in enumerate(places[:-1]):
        if owner := find_owner(directory):
            entries = [_lstat(place) for place in places[at + 1 :]]
            if any(entry and stat.S_ISLNK(entry.st_mode) and entry.st_uid for entry in entries):
                return owner
            is_roots = any(entry and entry.st_uid != owner.uid for entry in entries)
            return owner if not is_roots and _can_enter(owner, directory) else None
    return None


def _can_enter(owner: Owner, directory: Path) -> bool:
    """A container's service does not see the way to its volume, which may be closed to it."""
    with acting_as(owner):
        return os.path.exists(f"{directory}/.")  # noqa: PTH110 (``Path`` drops the dot)


def _lstat(path: Path) -> os.stat_result | None:
    """Return a path's status, or None. The caller's own access reports the cause."""
    try:
        return path.lstat()
    except OSError:
        return None
