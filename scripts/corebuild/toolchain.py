"""A compiler, with the flags that find Python's headers, LevelDB, Snappy and OpenSSL."""

import sysconfig
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

#: The stable ABI of 3.14, so that one build serves all later versions of Python.
LANGUAGE_FLAGS: Final = ("-std=c++17", "-fPIC", "-DPy_LIMITED_API=0x030E0000")
#: The directory beside the core for shared libraries that are shipped with it.
BUNDLE: Final = "core.libs"


@dataclass(frozen=True)
class Toolchain:
    """A C++ compiler command, with the flags and libraries for building the core."""

    #: The name for the message "built the native core with ...".
    description: str
    compiler: tuple[str, ...]
    compile_flags: tuple[str, ...] = ()
    #: Links LevelDB, Snappy and OpenSSL.
    link_flags: tuple[str, ...] = ()
    #: Whether LevelDB is linked statically, and with it the C++ runtime. A shared LevelDB passes
    #: strings and exceptions to the core, so both must use the same, shared runtime.
    is_static: bool = True
    #: Shared libraries to copy to ``BUNDLE``.
    bundled: tuple[Path, ...] = ()
    #: The licence files of each library that is linked statically or bundled.
    licences: Mapping[str, Sequence[Path]] = field(default_factory=dict)


def python_headers() -> Path | None:
    """Return the directory of the running Python's headers, if they are installed."""
    directory = Path(sysconfig.get_path("include"))
    return directory if (directory / "Python.h").is_file() else None
