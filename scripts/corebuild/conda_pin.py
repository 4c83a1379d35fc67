"""Regenerates conda-pins.json: ``python -m scripts.corebuild.conda_pin``. Needs py-rattler."""

import asyncio
import json
import sys
from collections.abc import Iterable
from typing import Any, Final

from scripts.corebuild.conda import PINS, SUBDIRS, Pin

#: A package belongs to the first group that needs it. The old sysroot makes the core run on old
#: systems. The libraries need the linker's package only for the text of the GPL.
_GROUPS: Final = {
    "libraries": ("leveldb 1.23.*", "libopenssl-static 3.*", "openssl 3.*", "ld_impl_{subdir}"),
    "compiler": ("gxx_impl_{subdir} 13.*", "sysroot_{subdir} 2.17.*"),
    "python": ("python 3.14.* *_cp314",),
}
#: The group "runtime": the Python of stele.pyz, and the libraries of the modules that it keeps. It
#: has no library under the GPL, and takes CA certificates from the host.
_RUNTIME: Final = {
    "bzip2",
    "libexpat",
    "libffi",
    "liblzma",
    "libmpdec",
    "libzlib",
    "openssl",
    "python",
    "zstd",
}
#: Dependencies that a build does not use.
_UNUSED: Final = {
    "_openmp_mutex",
    "ca-certificates",
    "libgcc-ng",
    "libgomp",
    "libstdcxx-ng",
    "tzdata",
}


def _pin(group: str, record: Any) -> Pin:  # noqa: ANN401 - only maintainers have its class
    path = f"{record.subdir}/{record.file_name}"
    return Pin(group=group, path=path, size=record.size, sha256=record.sha256.hex())


async def _solve(subdir: str, specs: Iterable[str]) -> dict[str, Any]:
    """Return the newest packages that meet the specifications, by name."""
    import rattler  # noqa: PLC0415 - only maintainers have it

    build = rattler.BuildString("0")
    system = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), build)
        for name, version in (("__glibc", "2.17"), ("__linux", "3.10"), ("__unix", "0"))
    ]
    solved = await rattler.solve(
        ["conda-forge"],
        [*specs],
        platforms=[subdir, "noarch"],
        virtual_packages=system,
    )
    return {record.name.normalized: record for record in solved}


async def solve(subdir: str) -> list[Pin]:
    specs = {name: [s.format(subdir=subdir) for s in group] for name, group in _GROUPS.items()}
    unassigned = await _solve(subdir, (spec for group in specs.values() for spec in group))
    # On its own, because the static OpenSSL may lag behind the newest fixes.
    runtime = await _solve(subdir, _GROUPS["python"])
    pins = [_pin("runtime", runtime[name]) for name in _RUNTIME]
    for group, pending in specs.items():
        while pending:
            name = pending.pop().split()[0]
            if (record := unassigned.pop(name, None)) is None:
                continue
            if group != "python":  # Only its headers are used.
                pending.extend(record.depends)
            if name not in _UNUSED:
                pins.append(_pin(group, record))
    return sorted(pins, key=lambda pin: (pin["group"], pin["path"]))


def main() -> None:
    """Pin each platform for which the channel has all packages, and keep the pins of the others."""
    from rattler.exceptions import SolverError  # noqa: PLC0415

    pins = json.loads(PINS.read_text(encoding="utf-8"))
    for subdir in SUBDIRS.values():
        try:
            pins[subdir] = asyncio.run(solve(subdir))
        except SolverError as error:
            print(f"{subdir} was not pinned: {error}", file=sys.stderr)
    PINS.write_text(json.dumps(pins, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
