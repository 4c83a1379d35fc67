"""The conda-forge toolchain: packages that are pinned by hash, with a compiler if needed."""

import json
import os
import platform
import sys
import sysconfig
from functools import partial
from pathlib import Path
from typing import Final, TypedDict

from scripts.corebuild import system
from scripts.corebuild.cache import Cache, Report, digest
from scripts.corebuild.commands import BuildError, run
from scripts.corebuild.options import Options
from scripts.corebuild.toolchain import Toolchain, python_headers

PINS: Final = Path(__file__).with_name("conda-pins.json")
SUBDIRS: Final = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
RATTLER: Final = "py-rattler==0.30.2"
#: conda-forge has no static LevelDB, so it is shipped beside the core with its dependencies.
_BUNDLED: Final = ("libleveldb.so.1", "libsnappy.so.1", "libstdc++.so.6", "libgcc_s.so.1")
#: GCC's libraries carry only their exception to the GPL. Its text comes from the linker's package.
_GPL: Final = "licences/ld_impl_*/COPYING3"
_LICENCES: Final = {
    "LevelDB": ("licences/leveldb/*",),
    "Snappy": ("licences/snappy/*",),
    "OpenSSL": ("licences/libopenssl-static/*",),
    "libstdc++": ("prefix/share/licenses/libstdc++/*", _GPL),
    "libgcc": ("prefix/share/licenses/gcc-libs/*", _GPL),
}


class Pin(TypedDict):
    """One pinned conda package."""

    #: "libraries", "compiler", "python" for its headers, or "runtime" for stele.pyz.
    group: str
    #: Relative to the channel, as in linux-64/name-version-build.conda.
    path: str
    size: int
    sha256: str


def toolchain(options: Options, cache: Cache, *, with_compiler: bool) -> Toolchain:
    """Return libraries from conda-forge, with its compiler or with the installed one."""
    installed = () if with_compiler else system.compiler(options)
    headers = python_headers()
    groups = {"libraries": True, "compiler": with_compiler, "python": headers is None}
    pins = [pin for pin in _pins() if groups.get(pin["group"])]
    root = cache.entry(
        f"conda-{digest(*(pin['sha256'] for pin in pins))}", partial(_download, pins, cache)
    )
    prefix = root / "prefix"
    headers = headers or next(prefix.glob("include/python3.*"))
    includes: tuple[str, ...] = ("-isystem", str(prefix / "include"), "-isystem", str(headers))
    # Debian's pyconfig.h includes a file below /usr/include, which this compiler does not search.
    includes += ("-idirafter", str(headers.parent)) * with_compiler
    # The C++ library's assertions name its headers, whose paths would reveal the builder's home.
    paths = (f"-ffile-prefix-map={prefix}=conda",) * with_compiler
    return Toolchain(
        description=f"{'a compiler and ' * with_compiler}libraries from conda-forge",
        compiler=installed or (str(prefix / "bin" / f"{platform.machine()}-conda-linux-gnu-g++"),),
        # This LevelDB has no type information for subclasses to refer to.
        compile_flags=("-fno-rtti", *includes, *paths),
        # A second shared libcrypto would replace the one that Python's ssl module expects.
        link_flags=(f"-L{prefix / 'lib'}", "-lleveldb", "-l:libcrypto.a", "-ldl"),
        is_static=False,
        bundled=tuple(prefix / "lib" / name for name in _BUNDLED),
        licences={
            name: [file for pattern in patterns for file in sorted(root.glob(pattern))]
            for name, patterns in _LICENCES.items()
        },
    )


def runtime(cache: Cache, final_prefix: Path) -> Path | None:
    """Return the directory with the Python of stele.pyz, or None if this processor has no pins."""
    if SUBDIRS.get(platform.machine()) not in json.loads(PINS.read_text(encoding="utf-8")):
        return None
    pins = [pin for pin in _pins() if pin["group"] == "runtime"]
    return cache.entry(
        f"conda-{digest(bytes(final_prefix), *(pin['sha256'] for pin in pins))}",
        partial(_install, pins, cache, final_prefix),
    )


def _pins() -> list[Pin]:
    pins: dict[str, list[Pin]] = json.loads(PINS.read_text(encoding="utf-8"))
    if platform.libc_ver()[0] != "glibc":
        raise BuildError("conda-forge packages need Linux with glibc")
    if (subdir := SUBDIRS.get(platform.machine())) not in pins:
        raise BuildError(f"no packages are pinned for {platform.machine()}")
    return pins[subdir]


def _install(pins: list[Pin], cache: Cache, final_prefix: Path, root: Path) -> None:
    rattler = cache.entry(RATTLER.replace("==", "-"), partial(_install_rattler, cache.report))
    cache.report(f"downloading from conda-forge ({sum(p['size'] for p in pins) / 1e6:.0f} MB):")
    for pin in pins:
        cache.report(f"  {Path(pin['path']).name} ({pin['size'] / 1e6:.1f} MB)")
    program = Path(__file__).with_name("conda_install.py")
    # -P keeps the modules of this directory from shadowing others.
    command = (sys.executable, "-P", program, root, json.dumps(pins), final_prefix)
    run(*command, environment={"PYTHONPATH": str(rattler)})


def _download(pins: list[Pin], cache: Cache, root: Path) -> None:
    _install(pins, cache, root / "prefix", root)
    # With this file the compiler would make the core search the cache for libraries at run time.
    for specs in root.glob("prefix/lib/gcc/*/*/specs"):
        specs.unlink()
    _hide_prefix(root / "prefix", root / "prefix/lib/libcrypto.a")


def _hide_prefix(prefix: Path, archive: Path) -> None:
    """Replace the paths of OpenSSL's configuration and modules, which reveal the builder's home.

    The core loads neither. The replacement has the same length, so no offset changes.
    """
    path = bytes(prefix)
    archive.write_bytes(archive.read_bytes().replace(path, b"/nonexistent".ljust(len(path), b"/")))


def _install_rattler(report: Report, target: Path) -> None:
    """Install py-rattler on demand. As a build requirement, every install would download it."""
    report(f"downloading with pip: {RATTLER}, which installs conda packages")
    # The environment may have no pip, or hide it from a build. Python ships one for ensurepip.
    bundled = Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled")
    wheels = Path(sysconfig.get_config_var("WHEEL_PKG_DIR") or bundled).glob("pip-*.whl")
    pip_arguments = ("--quiet", "--no-deps", "--no-compile", "--only-binary=:all:", RATTLER)
    run(
        *(sys.executable, "-m", "pip", "install", "--target", target, *pip_arguments),
        environment={"PYTHONPATH": os.pathsep.join(map(str, wheels)), "PIP_USER": "0"},
    )
