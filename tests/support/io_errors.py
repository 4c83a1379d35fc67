"""Fails each stat, listing and read of a command in this process with EIO, one at a time."""

import builtins
import errno
import io
import os
import re
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

MESSAGE = os.strerror(errno.EIO)
_PRODUCT = tuple(f"{Path(__file__).parents[2] / name}/" for name in ("kvnode", "cluster"))
#: The names of layers and of LevelDB's files differ from run to run.
_NUMBERS = re.compile(r"[0-9]+")


class IoErrors:
    """Sees the accesses below a directory. An access is an operation, a file and a call stack."""

    def __init__(self, root):
        self._root, self._pid = f"{root}/", os.getpid()
        self._failing = None
        self.seen = {}
        self.has_failed = False

    @contextmanager
    def failing(self, access):
        """Fail the first occurrence of an access, or none. All others are added to ``seen``."""
        self._failing, self.has_failed = access, False
        with pytest.MonkeyPatch.context() as patch:
            for name in ("stat", "lstat", "scandir", "listdir", "pread"):
                patch.setattr(os, name, self._checked(name, getattr(os, name)))
            opener = self._opener(io.open)
            patch.setattr(io, "open", opener)
            patch.setattr(builtins, "open", opener)
            yield

    def _checked(self, operation, function):
        def checked(path=".", *arguments, **options):
            self._check(operation, path)
            return function(path, *arguments, **options)

        return checked

    def _opener(self, real_open):
        check = self._check

        class Raw(io.FileIO):
            def readinto(self, buffer):
                check("read", self.fileno())
                return super().readinto(buffer)

            def readall(self):
                check("read", self.fileno())
                return super().readall()

        def open_file(file, mode="r", buffering=-1, encoding=None, errors=None, *rest, **options):
            if mode not in ("r", "rb") or isinstance(file, int) or not self._name_of(file):
                return real_open(file, mode, buffering, encoding, errors, *rest, **options)
            check("open", file)
            reader = io.BufferedReader(Raw(os.fspath(file), opener=options.get("opener")))
            return reader if mode == "rb" else io.TextIOWrapper(reader, encoding, errors, *rest[:1])

        return open_file

    def _name_of(self, path):
        """Return a path or a descriptor relative to the directory, or "" if it is outside."""
        if isinstance(path, int):
            path = os.readlink(f"/proc/self/fd/{path}")  # noqa: PTH115 (pathlib is being tested)
        absolute = os.path.abspath(os.fsdecode(path))  # noqa: PTH100
        return absolute.removeprefix(self._root) if absolute.startswith(self._root) else ""

    def _check(self, operation, path):
        if os.getpid() != self._pid or not (name := self._name_of(path)):
            return
        frame, stack = sys._getframe(), []
        while frame is not None and len(stack) < 3:
            if frame.f_code.co_filename.startswith(_PRODUCT):
                stack.append(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")
            frame = frame.f_back
        access = f"{operation} of {_NUMBERS.sub('N', name)} at {' < '.join(stack)}"
        if access == self._failing and not self.has_failed:
            self.has_failed = True
            raise OSError(errno.EIO, MESSAGE, self._root + name)
        if stack:
            self.seen[access] = None


def check_each_access(root, attempt, *, stride=1):
    """Fail each access in turn, or every ``stride``-th, and assert that no attempt has a fault.

    ``attempt`` gets a context manager in which it runs its command, and returns a fault or "".
    """
    errors = IoErrors(root)
    fault = attempt(errors.failing(None))
    assert not fault, f"without an error: {fault}"
    faults, count, accesses = [], 0, [*errors.seen][::stride]
    for access in accesses:
        if fault := attempt(errors.failing(access)):
            faults.append(f"{access}: {fault}")
        count += errors.has_failed
    assert not faults, f"{len(faults)} of {len(accesses)}:\n" + "\n".join(faults)
    assert count > len(accesses) / 2, "most accesses must recur"
