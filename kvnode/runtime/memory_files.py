"""Passes a private key to a library that reads only files, without writing it to a disk."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 (the file has a random name)


@contextmanager
def file_in_memory(text: str) -> Iterator[Path]:
    """Yield the path of a file with this text. On a disk, its blocks would outlast the file."""
    with ExitStack() as opened:
        try:
            descriptor = os.memfd_create("stele-key")
            opened.callback(os.close, descriptor)
            path = Path(f"/proc/self/fd/{descriptor}")
            path.write_text(text, encoding="utf-8")
        except (AttributeError, OSError):
            # Some builds of Python lack the call, and a sandbox may forbid it or hide /proc.
            directory = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
            file = opened.enter_context(NamedTemporaryFile(prefix="stele-", dir=directory))
            path = Path(file.name)
            path.write_text(text, encoding="utf-8")
        yield path
