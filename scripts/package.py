"""Builds the offline installer dist/stele.pyz: ``make package``.

This single file installs Stele on hosts without access to a package index. It contains a Python,
and the wheels of Stele and its dependencies, with ``scripts/install.py`` as its entry point. Each
build gets a unique version, so that builds can be told apart. Dependency versions come from
package-pins.txt.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import time
from argparse import ArgumentParser
from collections.abc import Mapping, Sequence
from email import message_from_bytes
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile
from zipfile import Path as ZipPath

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename

from scripts.corebuild.build import FAILURE, MODULE, NOTICES, OUTPUTS
from scripts.corebuild.commands import BuildError
from scripts.corebuild.notices import MISSING
from scripts.corebuild.options import STATIC_SOURCES, Options
from scripts.corebuild.runtime import build_runtime
from scripts.install import EXTRAS, HOME, PYTHON, RUNTIME

ROOT: Final = Path(__file__).parents[1]
#: The directory of each distribution's pyproject.toml.
PROJECTS: Final = {"stele": ".", "stele-client": "docservice"}
PIP: Final = ("-m", "pip", "--quiet", "--disable-pip-version-check")
PINS: Final = ROOT / "scripts" / "package-pins.txt"
_MACHINES: Final = ("x86_64", "aarch64")
#: The accepted wheel platform tags, from glibc 2.28 down to 2.5.
_LINUX: Final = ("manylinux_2_28", "manylinux_2_17", "manylinux2014", "manylinux_2_5", "manylinux1")
_VERSION: Final = re.compile(r'(?<=__version__ = ")[^"]+')


def run(
    command: Sequence[str | Path], directory: Path, variables: Mapping[str, str] | None = None
) -> str:
    env = {**os.environ, **(variables or {})}
    result = subprocess.run(
        command, cwd=directory, env=env, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, f"{command}\n{result.stdout}{result.stderr}"
    return result.stdout


def copy_tree(to: Path) -> Path:
    """Copy the working tree, without ignored files, into a new git repository."""
    files = run(["git", "ls-files", "-z", "-co", "--exclude-standard"], ROOT).split("\0")
    for name in filter(None, files):
        if (ROOT / name).is_file():  # Skip files with an uncommitted deletion.
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            (to / name).write_bytes((ROOT / name).read_bytes())
    run(["git", "init", "--quiet"], to)
    run(["git", "add", "--all"], to)
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.org")
    run(["git", *identity, "commit", "--quiet", "--message", "The tree"], to)
    return to


def build_wheels(
    tree: Path, to: Path, variables: Mapping[str, str] | None = None
) -> dict[str, Path]:
    """Build a wheel of each distribution, with the installed build tools."""
    offline = ("--no-build-isolation", "--no-deps", "--no-index")
    # The first release had no separate client.
    projects = {
        n: tree / at for n, at in PROJECTS.items() if (tree / at / "pyproject.toml").exists()
    }
    run(
        [sys.executable, *PIP, "wheel", *offline, "--wheel-dir", to, *projects.values()],
        tree,
        variables,
    )
    return {name: next(to.glob(f"{name.replace('-', '_')}-[0-9]*.whl")) for name in projects}


def build(to: Path, build_name: str) -> Path:
    """Build a wheel with a statically linked core, and add ``build_name`` to its version."""
    static = ",".join(name for name in Options.read().sources if name in STATIC_SOURCES) or "none"
    with TemporaryDirectory(prefix="stele-package-") as scratch:
        tree = Path(scratch)
        built = shutil.ignore_patterns("__pycache__", "*.so", *OUTPUTS)
        for package in ("cluster", "kvnode", "docservice", "scripts"):
            shutil.copytree(ROOT / package, tree / package, ignore=built)
        for file in ("pyproject.toml", "setup.py", "README.md"):
            shutil.copy(ROOT / file, tree)
        version_file = tree / "docservice" / "stele" / "__init__.py"
        text = _VERSION.sub(
            rf"\g<0>+{build_name}", version_file.read_text(encoding="utf-8"), count=1
        )
        version_file.write_text(text, encoding="utf-8")
        # require_core reports a failure more briefly than pip would.
        variables = {"STELE_CORE_SOURCES": static, "STELE_REQUIRE_CORE": "0"}
        wheel = build_wheels(tree, tree, variables)["stele"]
        require_core(wheel)
        return Path(shutil.copy(wheel, to))


def require_core(wheel: Path) -> None:
    """Exit unless the wheel has the native core and all of its licence notices."""
    with ZipFile(wheel) as opened:
        native = ZipPath(opened, "kvnode/native/")
        if not (native / MODULE).exists():
            cause = (native / FAILURE).read_text(encoding="utf-8").strip()
            problem = f"the native core could not be built and linked statically ({cause})"
        elif MISSING in (native / NOTICES).read_text(encoding="utf-8"):
            problem = "no licence file was found for a library of the native core"
        else:
            return
    raise SystemExit(
        f"No package was made: {problem}. Install g++ and build on Debian or Ubuntu; "
        "see docs/reference/build.md."
    )


def download(stele: Path, to: Path, machine: str, pins: Mapping[str, str]) -> dict[str, str]:
    """Download Stele's dependencies for one processor, and return their versions.

    pip selects wheels for any target, but evaluates environment markers for the Python that it runs
    on. So this function evaluates the markers, for Stele and then for each downloaded wheel.
    """
    with TemporaryDirectory(prefix="stele-wheels-") as scratch:
        constraints = Path(scratch, "pins.txt")
        constraints.write_text(_pins_text(pins), encoding="utf-8")
        options = [f"--dest={scratch}", "--only-binary=:all:", f"--python-version={PYTHON}"]
        options += [f"--platform={name}_{machine}" for name in _LINUX]
        options += [f"--constraint={constraints}"]
        missing = {"pip", *needs(stele, machine, EXTRAS)}
        while missing:
            run([sys.executable, *PIP, "download", *options, *sorted(missing)], ROOT)
            wheels = list(Path(scratch).glob("*.whl"))
            parsed = (parse_wheel_filename(wheel.name) for wheel in wheels)
            found: dict[str, str] = {name: str(release) for name, release, _, _ in parsed}
            needed = {text for wheel in wheels for text in needs(wheel, machine)}
            missing = {
                text for text in needed if canonicalize_name(Requirement(text).name) not in found
            }
        for wheel in wheels:
            shutil.copy(wheel, to)
    return found


def collect(stele: Path) -> None:
    """Download the pinned dependencies, next to Stele's wheel."""
    lines = PINS.read_text(encoding="utf-8").splitlines()
    pins = dict(line.split("==") for line in lines if not line.startswith("#"))
    found = download(stele, stele.parent, platform.machine(), pins)
    if unpinned := sorted(found.keys() - pins.keys()):
        raise SystemExit(
            f"No package was made: {PINS.relative_to(ROOT)} has no version for "
            f"{', '.join(unpinned)}. Run `python -m scripts.package --update-pins`."
        )


def add_python(contents: Path) -> bool:
    """Add the installer's Python to a directory. Returns False if this processor has none."""
    try:
        return build_runtime(contents / RUNTIME, HOME / RUNTIME, PYTHON)
    except BuildError as error:
        raise SystemExit(f"No package was made: cannot prepare its Python ({error}).") from error


def update_pins(stele: Path) -> None:
    """Pin the newest dependencies that have wheels for every supported processor."""
    pins: dict[str, str] = {}
    for machine in _MACHINES:
        pins |= download(stele, stele.parent, machine, pins)
    PINS.write_text(_pins_text(pins), encoding="utf-8")


def _pins_text(pins: Mapping[str, str]) -> str:
    header = (
        "# Versions in stele.pyz and the image. Update: python -m scripts.package --update-pins\n"
    )
    return header + "".join(f"{name}=={version}\n" for name, version in sorted(pins.items()))


def needs(wheel: Path, machine: str = "", extras: Sequence[str] = ()) -> list[str]:
    """Return a wheel's requirements for the installer's Python, a processor and some extras."""
    target = {"python_version": PYTHON, "python_full_version": f"{PYTHON}.0"}
    target["platform_machine"] = machine or platform.machine()
    with ZipFile(wheel) as opened:
        (metadata,) = (name for name in opened.namelist() if name.endswith(".dist-info/METADATA"))
        lines = message_from_bytes(opened.read(metadata)).get_all("Requires-Dist", [])
    return [
        str(requirement).partition(";")[0].strip()
        for requirement in map(Requirement, lines)
        if requirement.marker is None
        or any(requirement.marker.evaluate(target | {"extra": extra}) for extra in ("", *extras))
    ]


def pack(contents: Path, to: Path) -> None:
    """Pack the installer, and a directory's wheels and Python, into one zip application."""
    to.parent.mkdir(exist_ok=True)
    draft = to.with_suffix(".new")
    with ZipFile(draft, "w") as package:
        package.write(Path(__file__).with_name("install.py"), "__main__.py", ZIP_DEFLATED)
        for wheel in sorted(contents.glob("*.whl")):
            package.write(wheel, wheel.name)
        for file in sorted(filter(Path.is_file, (contents / RUNTIME).rglob("*"))):
            package.write(file, file.relative_to(contents), ZIP_DEFLATED)
    draft.replace(to)


def main() -> None:
    """Build dist/stele.pyz for this machine's processor architecture."""
    parser = ArgumentParser(prog="python -m scripts.package", description=main.__doc__)
    parser.add_argument(
        "--update-pins", action="store_true", help="Pin the newest dependency versions first."
    )
    arguments = parser.parse_args()
    to = ROOT / "dist" / "stele.pyz"
    with TemporaryDirectory(prefix="stele-wheels-") as scratch:
        stele = build(Path(scratch), time.strftime("%Y%m%d%H%M%S", time.gmtime()))
        if arguments.update_pins:
            with TemporaryDirectory(prefix="stele-pins-") as pins_directory:
                update_pins(Path(shutil.copy(stele, pins_directory)))
        collect(stele)
        has_python = add_python(Path(scratch))
        pack(Path(scratch), to)
    python = "with its own Python" if has_python else f"on hosts with Python {PYTHON}"
    print(
        f"dist/stele.pyz ({to.stat().st_size / 1e6:.0f} MB) installs Stele {python}: "
        "python3 stele.pyz install"
    )


if __name__ == "__main__":
    main()
