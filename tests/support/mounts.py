"""Mounts small file systems. Tests are skipped where mounting is impossible."""

from contextlib import ExitStack, contextmanager

import pytest

from scripts.stage import disks
from scripts.stage.disks import fill

__all__ = ["fill", "small_disk"]


@contextmanager
def small_disk(directory, size_bytes):
    """Mount a small file system on a directory."""
    with ExitStack() as mounted:
        try:
            mounted.enter_context(disks.small_disk(directory, size_bytes))
        except disks.CannotMount as error:
            pytest.skip(str(error))
        yield
