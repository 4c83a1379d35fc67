"""The Python of stele.pyz: conda-forge's, without the parts that a host does not need."""

import shutil
from pathlib import Path
from typing import Final

from scripts.corebuild import conda
from scripts.corebuild.cache import Cache
from scripts.corebuild.commands import run
from scripts.corebuild.notices import notices
from scripts.corebuild.options import Options

LICENCES: Final = "LICENCES.txt"
_UNUSED: Final = (
    *("__pycache__", "*.orig", "config-3.*", "conda-site.pth", "ensurepip", "pydoc_data"),
    *("test", "_test*", "_ctypes_test.*", "_xxtestfuzz.*", "xxlimited*", "xxsubtype.*"),
    # The libraries of these modules are not pinned. uuid works without its extension.
    *("curses", "_curses*", "readline.*.so", "sqlite3", "_sqlite3.*", "_uuid.*"),
    *("idlelib", "tkinter", "_tkinter.*", "turtle*"),
)
#: The modules' libraries, under the names by which they are loaded, since a zip file has no links.
_LIBRARIES: Final = (
    *("libbz2.so.1.0", "libcrypto.so.3", "libexpat.so.1", "libffi.so.8", "liblzma.so.5"),
    *("libmpdec.so.4", "libssl.so.3", "libz.so.1", "libzstd.so.1"),
)


def build_runtime(to: Path, final_prefix: Path, version: str) -> bool:
    """Write the Python into a directory. Returns False if none is pinned for this processor.

    It runs from any directory. ``final_prefix`` replaces the builder's paths in its files, and is
    where it looks for its standard library if ``pyvenv.cfg`` names another Python's directory.
    """
    options = Options.read()
    root = conda.runtime(Cache(options.cache, not options.offline, print), final_prefix)
    if root is None:
        return False
    prefix, python, library = root / "prefix", f"bin/python{version}", f"lib/python{version}"
    shutil.copytree(prefix / library, to / library, ignore=shutil.ignore_patterns(*_UNUSED))
    (to / "bin").mkdir()
    shutil.copy(prefix / python, to / python)
    for name in _LIBRARIES:
        shutil.copy(prefix / "lib" / name, to / "lib")
    modules = sorted((to / library / "lib-dynload").glob("*.so"))
    run("strip", "--strip-unneeded", to / python, *modules, *to.glob("lib/*.so.*"))
    run(to / python, "-I", "-B", "-c", f"import {', '.join(m.name.split('.')[0] for m in modules)}")
    # The service may not write bytecode, and unpacking changes the times of the sources.
    paths = ("-s", to, "-p", final_prefix, to / library)
    run(to / python, "-IB", "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash", *paths)
    files = {path.name: sorted(path.iterdir()) for path in sorted((root / "licences").iterdir())}
    (to / LICENCES).write_text(notices(files, "The Python of Stele"), encoding="utf-8")
    return True
