"""The system toolchains: the compiler and the libraries that are already installed."""

import shutil
from pathlib import Path
from typing import Final

from scripts.corebuild.commands import BuildError, run
from scripts.corebuild.options import Options
from scripts.corebuild.toolchain import Toolchain, python_headers

RUNTIME: Final = {"libstdc++": "libstdc++.a", "libgcc": "libgcc.a"}
_LIBRARIES: Final = {"LevelDB": "libleveldb.a", "Snappy": "libsnappy.a", "OpenSSL": "libcrypto.a"}
#: The libraries that a distribution's OpenSSL may need, by the linker's flag for each.
_OPENSSL_DEPENDENCIES: Final = {
    "-lz": ("zlib", "libz.a"),
    "-lzstd": ("Zstandard", "libzstd.a"),
    "-l:libjitterentropy.a": ("jitterentropy", "libjitterentropy.a"),
}


def toolchain(options: Options) -> Toolchain:
    """Return this system's toolchain. Only a probe tells whether it has the static libraries."""
    command = compiler(options)
    dependencies = openssl_dependencies(_find(command, _LIBRARIES["OpenSSL"]).parent)
    return Toolchain(
        description="this system's static libraries",
        compiler=command,
        compile_flags=_python_flags(),
        link_flags=static_link_flags(dependencies),
        licences=licences(command, _LIBRARIES | dependencies | RUNTIME),
    )


def openssl_dependencies(directory: Path) -> dict[str, str]:
    """Return the archives that the libcrypto.a in a directory needs, by their projects' names."""
    description = directory / "pkgconfig" / "libcrypto.pc"
    words = description.read_text(encoding="utf-8").split() if description.is_file() else []
    return dict(library for flag, library in _OPENSSL_DEPENDENCIES.items() if flag in words)


def static_link_flags(openssl_needs: dict[str, str]) -> tuple[str, ...]:
    archives = (_LIBRARIES | openssl_needs).values()
    return (*(f"-l:{archive}" for archive in archives), "-ldl")


def shared_toolchain(options: Options) -> Toolchain:
    """Return this system's toolchain with shared libraries, which stay outside the core."""
    return Toolchain(
        description="this system's shared libraries (needed at run time)",
        compiler=compiler(options),
        compile_flags=(*_python_flags(), "-DSTELE_SHARED_OPENSSL"),
        # With -lleveldb, the linker would take a static library if there is no shared one.
        link_flags=("-l:libleveldb.so", "-l:libcrypto.so"),
        is_static=False,
    )


def _python_flags() -> tuple[str, ...]:
    if (headers := python_headers()) is None:
        raise BuildError("Python's headers are not installed")
    return ("-isystem", str(headers))


def compiler(options: Options) -> tuple[str, ...]:
    """Return the command of the installed C++ compiler."""
    if options.compiler:
        return options.compiler
    for name in ("g++", "c++", "clang++"):
        if path := shutil.which(name):
            return (path,)
    raise BuildError("no C++ compiler is installed")


def licences(command: tuple[str, ...], archives: dict[str, str]) -> dict[str, list[Path]]:
    """Return the licence files of the system packages that the compiler takes archives from."""
    return {name: _package_licences(_find(command, archive)) for name, archive in archives.items()}


def _find(command: tuple[str, ...], archive: str) -> Path:
    return Path(run(*command, f"-print-file-name={archive}").strip())


def _package_licences(archive: Path) -> list[Path]:
    if not archive.is_absolute():  # The compiler did not find it.
        return []
    try:
        if shutil.which("dpkg-query"):
            package = run("dpkg-query", "--search", archive.resolve()).partition(":")[0]
            files = [Path("/usr/share/doc", package, "copyright")]
        else:
            listed = run("rpm", "--query", "--licensefiles", "--file", archive.resolve())
            files = [Path(line) for line in listed.splitlines()]
    except BuildError:  # No package owns it. The build warns about the missing notice.
        return []
    return [file for file in files if file.is_file()]
