"""Finds out whether the file system of a node's directory keeps what the node has overwritten.

Erasure overwrites sealing keys in place. That destroys them only if the file system writes the new
bytes over the old ones, and has kept no second copy.

Rules
-----
1. The mount is found by the id that the kernel reports for an open directory. A comparison of paths
   would be misled by symbolic links, bind mounts and mounts that hide others.
2. The mount table omits the options that an ext4 superblock has as defaults. The driver lists all
   of them in ``/proc/fs/ext4``.
3. Whatever cannot be checked is reported as such.
"""

import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final, Literal, NamedTuple, get_args

_EXT4_DRIVER: Final = ("ext2", "ext3", "ext4")
_COPY_ON_WRITE: Final = ("btrfs", "zfs", "bcachefs")
_LOG_STRUCTURED: Final = ("f2fs", "nilfs2", "jffs2", "ubifs")
_IN_MEMORY: Final = ("tmpfs", "ramfs")
#: In a line of the mount table, the number of fields before the optional ones.
_LEADING_FIELD_COUNT: Final = 6

#: The code of the finding that reports a risk.
MediumRiskCode = Literal["disk-keeps-keys", "no-discard", "disk-unchecked"]
MEDIUM_RISK_CODES: Final = frozenset(get_args(MediumRiskCode))


class MediumRisk(NamedTuple):
    """A way in which erased data may stay on a node's disk."""

    code: MediumRiskCode
    reason: str


class Mount(NamedTuple):
    """A line of ``/proc/self/mountinfo``."""

    #: The device's major and minor number, such as "254:0".
    device: str
    path: str
    kind: str
    #: The file system's options, which all its mounts share.
    options: frozenset[str]


def find_mount(table: str, mount_id: int) -> Mount | None:
    """Return the mount with an id from the text of a mount table, or None if it lists none."""
    # Only spaces, tabs, newlines and backslashes are escaped, so no other character separates.
    for line in table.split("\n"):
        fields = line.split(" ")
        if fields[0] == str(mount_id) and "-" in fields[_LEADING_FIELD_COUNT:-3]:
            kind, _, options, *_ = fields[fields.index("-", _LEADING_FIELD_COUNT) + 1 :]
            path = re.sub(r"\\([0-3][0-7]{2})", lambda match: chr(int(match[1], 8)), fields[4])
            return Mount(fields[2], path, kind, frozenset(options.split(",")))
    return None


def judge_mount(mount: Mount, ext4_options: Collection[str] | None) -> Iterator[MediumRisk]:
    """Yield the risks of a mount.

    Args:
        ext4_options: All options of an ext4 file system (rule 2), or None if they are unknown.
    """
    name, options = f"{mount.kind} at {mount.path}", {*mount.options, *(ext4_options or ())}
    if mount.kind in _COPY_ON_WRITE:
        yield MediumRisk("disk-keeps-keys", f"{name} is a copy-on-write file system")
    elif mount.kind in _LOG_STRUCTURED:
        yield MediumRisk("disk-keeps-keys", f"{name} is a log-structured file system")
    elif mount.kind in (*_EXT4_DRIVER, "xfs"):
        is_known = mount.kind == "xfs" or ext4_options is not None
        if "data=journal" in options:
            yield MediumRisk("disk-keeps-keys", f"{name} has data=journal, so it journals each key")
        elif not is_known:
            reason = f"the default options of {name} cannot be read from /proc/fs/ext4"
            yield MediumRisk("disk-unchecked", reason)
        if is_known and "discard" not in options:
            yield MediumRisk("no-discard", name)
    elif mount.kind not in _IN_MEMORY:
        # An overlay's upper layer is outside the container, and a share's disk on another host.
        yield MediumRisk("disk-unchecked", f"{name} does not show how it stores files")


def inspect_mount(directory: Path, root: Path = Path("/")) -> list[MediumRisk]:
    """Return the risks of a directory's file system. ``root`` contains ``proc`` and ``sys``."""
    try:
        mount_id = _mount_id_of(directory, root)
        table = (root / "proc/self/mountinfo").read_bytes().decode(errors="backslashreplace")
    except OSError as error:
        return [MediumRisk("disk-unchecked", f"the mount table cannot be read ({error.strerror})")]
    mount = None if mount_id is None else find_mount(table, mount_id)
    if mount is None:
        return [MediumRisk("disk-unchecked", "the mount table does not list its data directory")]
    return list(judge_mount(mount, _read_ext4_options(mount, root)))


def _mount_id_of(directory: Path, root: Path) -> int | None:
    descriptor = os.open(directory, os.O_PATH | os.O_CLOEXEC)
    try:
        details = (root / f"proc/self/fdinfo/{descriptor}").read_bytes()
    finally:
        os.close(descriptor)
    match = re.search(rb"^mnt_id:\s*(\d+)$", details, re.MULTILINE)
    return int(match[1]) if match else None


def _read_ext4_options(mount: Mount, root: Path) -> list[str] | None:
    try:
        # The table may name the device by an alias, such as /dev/mapper/data for dm-0.
        name = (root / "sys/dev/block" / mount.device).readlink().name
        return (root / "proc/fs/ext4" / name / "options").read_text(errors="replace").split()
    except OSError:
        return None
