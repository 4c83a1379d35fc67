"""The environment variables that control a build."""

import os
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

ROOT: Final = Path(__file__).parents[2]
SOURCES: Final = ("system", "apt", "conda")


@dataclass(frozen=True)
class Options:
    """The build options, parsed from the environment."""

    cache: Path
    sources: tuple[str, ...] = SOURCES
    offline: bool = False
    #: Empty unless the user chose a compiler.
    compiler: tuple[str, ...] = ()
    compile_flags: tuple[str, ...] = ()
    link_flags: tuple[str, ...] = ()

    @classmethod
    def read(cls, environment: Mapping[str, str] = os.environ) -> Self:
        """Parse the environment. A misspelled source stops the installation."""

        def words(*names: str) -> tuple[str, ...]:
            return tuple(word for name in names for word in shlex.split(environment.get(name, "")))

        value = environment.get("STELE_CORE_SOURCES") or ",".join(SOURCES)
        sources = () if value == "none" else tuple(name.strip() for name in value.split(","))
        if not set(sources) <= set(SOURCES):
            raise SystemExit(
                f"STELE_CORE_SOURCES names an unknown source: {value!r}. "
                f"Use some of {','.join(SOURCES)}, or none."
            )
        return cls(
            cache=_cache_directory(environment),
            sources=sources,
            offline=environment.get("STELE_OFFLINE", "") not in {"", "0"},
            compiler=words("CXX"),
            compile_flags=words("CPPFLAGS", "CXXFLAGS"),
            link_flags=words("LDFLAGS"),
        )


def _cache_directory(environment: Mapping[str, str]) -> Path:
    home = Path(environment.get("HOME", ""))
    cache = Path(environment.get("XDG_CACHE_HOME") or home / ".cache", "stele")
    if cache.is_absolute():
        existing = next(path for path in (cache, *cache.parents) if os.path.lexists(path))
        if existing.is_dir() and os.access(existing, os.W_OK):
            return cache
    # Service accounts and containers often have no writable home.
    return ROOT / "build" / "cache"
