"""Small tmpfs file systems for full-disk tests."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from kvnode.storage.mounts import MEDIUM_RISK_CODES

#: The findings that depend on the disks of the machine that runs a test.
DISK_FINDINGS: Final = MEDIUM_RISK_CODES | {"node-key-beside-data"}
_CHUNK_BYTES: Final = 64 * 1024


class CannotMount(Exception):
    """A file system could not be mounted, usually for lack of privileges."""


@contextmanager
def small_disk(directory: Path, size_bytes: int) -> Iterator[None]:
    """Mount a small file system on a directory. Raises CannotMount."""
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(directory)]
    try:
        result = subprocess.run(mount, capture_output=True, text=True, check=False)
    except FileNotFoundError as error:
        raise CannotMount("there is no mount command") from error
    if result.returncode != 0:
        raise CannotMount(f"mounting is not permitted: {result.stderr.strip()}")
    try:
        yield
    finally:
        # The unmount is lazy, because a leftover process may still have files open.
        subprocess.run(["umount", "--lazy", str(directory)], check=True)


def fill(path: Path, leave_bytes: int = 0) -> None:
    """Append to a file until only ``leave_bytes`` of its file system are free."""
    # The amount is computed once, so space that is freed meanwhile, such as a node's ballast, stays
    # free.
    left_bytes = _free_bytes(path.parent) - leave_bytes
    # A write fails once the file system is completely full.
    with path.open("ab", buffering=0) as filler, suppress(OSError):
        while left_bytes > 0:
            left_bytes -= filler.write(bytes(min(_CHUNK_BYTES, left_bytes)))


def _free_bytes(directory: Path) -> int:
    stats = os.statvfs(directory)
    return stats.f_bavail * stats.f_frsize
