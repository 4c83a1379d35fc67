"""Compiles C++ files in parallel, caches the object files, and links them into a module."""

import os
import platform
import re
import shutil
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts.corebuild.cache import digest
from scripts.corebuild.commands import run
from scripts.corebuild.loadcheck import check_loads
from scripts.corebuild.options import Options
from scripts.corebuild.toolchain import BUNDLE, LANGUAGE_FLAGS, Toolchain

_PROBE: Final = Path(__file__).with_name("probe.cc")
_RELEASE_FLAGS: Final = ("-O2", "-g0", "-DNDEBUG", "-fwrapv", "-fno-rtti", "-fvisibility=hidden")
#: The core parses input from the network. Libraries keep the flags of their distributor.
_HARDENING_FLAGS: Final = (
    "-fstack-protector-strong",
    "-fstack-clash-protection",
    "-U_FORTIFY_SOURCE",  # Some compilers predefine it.
    "-D_FORTIFY_SOURCE=3",
    "-D_GLIBCXX_ASSERTIONS",
    *{"x86_64": ["-fcf-protection"], "aarch64": ["-mbranch-protection=standard"]}.get(
        platform.machine(), []
    ),
)
_HARDENING_LINK_FLAGS: Final = ("-Wl,-z,relro,-z,now,-z,noexecstack",)
#: The functions of LevelDB whose calls go to kvnode/native/seeks.cc.
_WRAPPED_SYMBOLS: Final = ("_ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE",)
_LOCAL_INCLUDE: Final = re.compile(rb'^\s*#\s*include\s*"([^"]+)"', re.MULTILINE)
_KEEP_UNUSED_S: Final = 30 * 24 * 3600


def contents(source: Path) -> list[bytes]:
    """Return the text of a source file, and of all headers beside it that it includes."""
    texts: dict[Path, bytes] = {}
    pending = [source]
    while pending:
        if (file := pending.pop().resolve()) not in texts and file.is_file():
            texts[file] = file.read_bytes()
            pending += [file.parent / os.fsdecode(n) for n in _LOCAL_INCLUDE.findall(texts[file])]
    return list(texts.values())


class Compiler:
    """A toolchain with the flags of a release build.

    Args:
        hardened: False omits the compiler's hardening flags, for builds with sanitizers.
    """

    def __init__(self, toolchain: Toolchain, options: Options, *, hardened: bool = True) -> None:
        self.toolchain = toolchain
        self._objects = options.cache / "objects"
        # The user's flags come after the hardening flags, so that they can override them.
        self._link_flags = (*_HARDENING_LINK_FLAGS, *options.link_flags, *toolchain.link_flags)
        flags = (*LANGUAGE_FLAGS, *_RELEASE_FLAGS, *_HARDENING_FLAGS * hardened)
        self._command = (
            *toolchain.compiler,
            *flags,
            *toolchain.compile_flags,
            *options.compile_flags,
        )

    @cached_property
    def _fingerprint(self) -> str:
        """A digest of the compiler version, its flags, and the libraries' headers."""
        version = run(*self.toolchain.compiler, "--version")
        return digest(*self._command, version, run(*self._command, "-E", "-P", _PROBE))

    def check(self) -> None:
        """Raise ``BuildError`` unless this toolchain builds a library that can be loaded here."""
        objects = self.compile([_PROBE])
        with TemporaryDirectory(dir=self._objects) as scratch:
            self.link(objects, Path(scratch, "probe.so"), wrapped=())

    def compile(self, sources: Sequence[Path]) -> list[Path]:
        """Return an object file for each source, from the cache if possible."""
        fingerprint = self._fingerprint
        self._objects.mkdir(parents=True, exist_ok=True)
        # Large files go first, so that no processor is left with one at the end.
        ordered = sorted(sources, key=lambda source: (-source.stat().st_size, source))
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            return list(pool.map(lambda source: self._compile(source, fingerprint), ordered))

    def _compile(self, source: Path, fingerprint: str) -> Path:
        before = contents(source)
        cached = self._objects / f"{source.stem}-{digest(fingerprint, *before)}.o"
        if cached.exists():
            os.utime(cached)
            return cached
        with TemporaryDirectory(dir=self._objects) as scratch:
            draft = Path(scratch, cached.name)
            # A relative name keeps the checkout's path out of the object, so checkouts share it.
            run(*self._command, "-c", source.name, "-o", draft, cwd=source.parent)
            if contents(source) == before:
                return draft.replace(cached)
        return self._compile(source, fingerprint)  # It was edited meanwhile.

    def link(
        self, objects: Sequence[Path], target: Path, wrapped: Sequence[str] = _WRAPPED_SYMBOLS
    ) -> None:
        """Link a shared library, copy its bundled libraries beside it, and check that it loads."""
        flags = [*self._link_flags, "-pthread", "-Wl,--exclude-libs,ALL"]
        if self.toolchain.is_static:
            flags += ["-static-libstdc++", "-static-libgcc"]
            flags += [f"-Wl,--wrap={symbol}" for symbol in wrapped]
        if self.toolchain.bundled:
            flags.append(f"-Wl,--disable-new-dtags,-rpath,$ORIGIN/{BUNDLE}")
            (target.parent / BUNDLE).mkdir()
            for library in self.toolchain.bundled:
                shutil.copyfile(library, target.parent / BUNDLE / library.name)
        run(*self.toolchain.compiler, "-shared", *objects, *flags, "-o", target)
        check_loads(target, self._objects)

    def prune(self) -> None:
        """Delete the object files that no build has used for a month."""
        for file in self._objects.glob("*.o"):
            try:
                if file.stat().st_mtime < time.time() - _KEEP_UNUSED_S:
                    file.unlink()
            except FileNotFoundError:  # Another build was faster.
                continue
