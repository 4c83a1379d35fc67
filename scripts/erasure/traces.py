"""``TraceIndex`` searches files for a million traces in one pass.

The search itself is in ``traces.cc``, because Python would need minutes for each gigabyte.
"""

import ctypes
import os
import re
import subprocess
import tempfile
import weakref
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

from scripts.stage.search import find_in_files

#: A trace is identified by this many of its first bytes, as in traces.cc.
_PREFIX_BYTES: Final = 16


@cache
def _library() -> ctypes.CDLL:
    source, compiler = Path(__file__).with_suffix(".cc"), os.environ.get("CXX", "c++").split()
    with tempfile.TemporaryDirectory(prefix="stele-traces-") as directory:
        built = f"{directory}/traces.so"
        options = ("-std=c++17", "-O2", "-shared", "-fPIC", "-o", built)
        subprocess.run([*compiler, *options, str(source)], check=True)
        library = ctypes.CDLL(built)
    pointer, size = ctypes.c_void_p, ctypes.c_size_t
    library.new_index.argtypes, library.new_index.restype = (pointer, size), pointer
    library.delete_index.argtypes = (pointer,)
    library.find.argtypes = (pointer, pointer, size, pointer)
    return library


class TraceIndex:
    """A set of traces. Each is known by its position in the constructor's argument."""

    def __init__(self, traces: Iterable[bytes]) -> None:
        prefixes = [trace[:_PREFIX_BYTES] for trace in traces]
        joined, self._count = b"".join(prefixes), len(prefixes)
        if len(joined) != _PREFIX_BYTES * len(set(prefixes)):
            raise ValueError(f"traces must differ in their first {_PREFIX_BYTES} bytes")
        self._index = _library().new_index(joined, self._count)
        weakref.finalize(self, _library().delete_index, self._index)

    def search(self, directory: Path) -> dict[int, str]:
        """Return the position of each trace below a directory, with the name of a file with it."""

        def find(piece: bytes) -> list[int]:
            found = ctypes.create_string_buffer(self._count)
            _library().find(self._index, piece, len(piece), found)
            return [match.start() for match in re.finditer(b"\x01", found.raw)]

        files = find_in_files(directory, find, _PREFIX_BYTES)
        return {position: path.name for path, found in files.items() for position in found}
