"""The apt toolchain: libraries from this system's apt sources, unpacked into the cache."""

import platform
import shutil
import sysconfig
from functools import partial
from pathlib import Path
from typing import Final

from scripts.corebuild import system
from scripts.corebuild.cache import Cache, Report, digest
from scripts.corebuild.commands import BuildError, run
from scripts.corebuild.options import Options
from scripts.corebuild.toolchain import Toolchain, python_headers

_PACKAGES: Final = {
    "LevelDB": "libleveldb-dev",
    "Snappy": "libsnappy-dev",
    "OpenSSL": "libssl-dev",
}
#: These are downloaded only if this system's OpenSSL needs them.
_OPENSSL_DEPENDENCY_PACKAGES: Final = {
    "zlib": "zlib1g-dev",
    "Zstandard": "libzstd-dev",
    "jitterentropy": "libjitterentropy3-dev",
}
#: Hooks maintain the system's own state, for which they need root.
_PRIVATE_CONFIG: Final = """\
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
Acquire::Languages "none";
"""


def toolchain(options: Options, cache: Cache) -> Toolchain:
    """Return the installed compiler, with libraries from apt."""
    compiler, headers = system.compiler(options), python_headers()
    if not shutil.which("apt-get"):
        raise BuildError("apt-get is not installed")
    python = f"python{sysconfig.get_python_version()}"
    packages = [*_PACKAGES.values(), *([] if headers else [f"lib{python}-dev"])]
    root = _unpacked(packages, cache)
    archive = next(root.glob("usr/lib/*/libleveldb.a"), None)
    if archive is None:
        raise BuildError("libleveldb-dev has no static library")
    directories = [archive.parent]
    licences = {name: _licences(root, package) for name, package in _PACKAGES.items()}
    dependencies = system.openssl_dependencies(archive.parent)
    for name in dependencies:
        unpacked = _unpacked([_OPENSSL_DEPENDENCY_PACKAGES[name]], cache)
        directories.append(unpacked / archive.parent.relative_to(root))
        licences[name] = _licences(unpacked, _OPENSSL_DEPENDENCY_PACKAGES[name])
    include = root / "usr" / "include"
    includes = (include, include / archive.parent.name, headers or include / python)
    return Toolchain(
        description="libraries from apt",
        compiler=compiler,
        compile_flags=tuple(flag for path in includes for flag in ("-isystem", str(path))),
        link_flags=(
            *(f"-L{path}" for path in directories),
            *system.static_link_flags(dependencies),
        ),
        licences=licences | system.licences(compiler, system.RUNTIME),
    )


def _unpacked(packages: list[str], cache: Cache) -> Path:
    release = repr(platform.freedesktop_os_release())
    return cache.entry(
        f"apt-{digest(release, platform.machine(), *packages)}",
        partial(_download, packages, cache.report),
    )


def _download(packages: list[str], report: Report, root: Path) -> None:
    report(f"downloading from this system's apt sources: {' '.join(packages)}")
    try:
        run("apt-get", "download", *packages, cwd=root)
    except BuildError:
        report("apt's package lists are missing or outdated; downloading a private copy")
        _download_with_private_lists(packages, root)
    for package in sorted(root.glob("*.deb")):
        report(f"  {package.name} ({package.stat().st_size / 1e6:.1f} MB)")
        run("dpkg-deb", "--extract", package, root)
        package.unlink()


def _download_with_private_lists(packages: list[str], root: Path) -> None:
    """Download with private package lists, which apt still verifies with the system's keys."""
    state = root / "apt"
    (state / "lists" / "partial").mkdir(parents=True)
    (state / "apt.conf").write_text(_PRIVATE_CONFIG)
    directories = ("-o", f"Dir::State::Lists={state / 'lists'}", "-o", f"Dir::Cache={state}")
    apt = ("apt-get", "--config-file", state / "apt.conf", *directories)
    update_error = None
    try:
        run(*apt, "update")
    except BuildError as error:
        update_error = error  # One broken third-party source does not matter if the rest work.
    try:
        run(*apt, "download", *packages, cwd=root)
    except BuildError as error:
        raise update_error or error from None
    finally:
        shutil.rmtree(state)


def _licences(root: Path, package: str) -> list[Path]:
    file = (root / "usr" / "share" / "doc" / package / "copyright").resolve()
    if not file.exists() and file.is_relative_to(root.resolve()):
        # A link to the runtime package's file, which may be installed.
        file = "/" / file.relative_to(root.resolve())
    return [file] if file.is_file() else []
