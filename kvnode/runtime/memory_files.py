"""Passes private keys to code that reads only files, without writing them to a disk."""

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 (the file has a random name)
_MFD_CLOEXEC: Final = 1


def create_memory_file() -> int:
    """Return the descriptor of an empty file in memory. Raises OSError.

    It calls memfd_create(2) itself, because portable builds of Python lack ``os.memfd_create``.
    """
    import ctypes  # noqa: PLC0415 (it is slow to load, and most commands create no such file)

    library = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None
    create = getattr(library, "memfd_create", None)
    descriptor: int = -1 if create is None else create(b"stele-key", _MFD_CLOEXEC)
    if descriptor < 0:
        number = errno.ENOSYS if create is None else ctypes.get_errno()
        raise OSError(number, f"cannot create a file in memory: {os.strerror(number)}")
    return descriptor


@contextmanager
def file_in_memory(text: str) -> Iterator[Path]:
    """Yield the path of a file with this text. On a disk, its blocks would outlast the file."""
    with ExitStack() as opened:
        try:
            descriptor = create_memory_file()
            opened.callback(os.close, descriptor)
            path = Path(f"/proc/self/fd/{descriptor}")
            path.write_text(text, encoding="utf-8")
        except OSError:
            # Only Linux has the call, and a sandbox may forbid it or hide /proc.
            directory = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
            file = opened.enter_context(NamedTemporaryFile(prefix="stele-", dir=directory))
            path = Path(file.name)
            path.write_text(text, encoding="utf-8")
        yield path
