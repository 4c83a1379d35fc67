"""Builds what is installed elsewhere. ``make package`` makes dist/stele.pyz.

That is one file, which installs Stele on hosts that reach no package index: wheels of Stele and of
all that it needs, with ``scripts/install.py`` as the program. Each build has a version of its own,
so that pip tells it from the last.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping, Sequence
from email import message_from_bytes
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile
from zipfile import Path as ZipPath

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name, parse_wheel_filename

from scripts.corebuild.build import FAILURE, MODULE, NOTICES, OUTPUTS
from scripts.corebuild.notices import MISSING
from scripts.corebuild.options import Options

ROOT: Final = Path(__file__).parents[1]
#: Where each distribution's pyproject.toml stands.
PROJECTS: Final = {"stele": ".", "stele-client": "docservice"}
PIP: Final = ("-m", "pip", "--quiet", "--disable-pip-version-check")
#: The C libraries for which wheels are made, down to that of 2012.
_LINUX: Final = ("manylinux_2_28", "manylinux_2_17", "manylinux2014", "manylinux_2_5", "manylinux1")
_VERSION: Final = re.compile(r'(?<=__version__ = ")[^"]+')


def run(
    command: Sequence[str | Path], directory: Path, variables: Mapping[str, str] | None = None
) -> str:
    env = {**os.environ, **(variables or {})}
    done = subprocess.run(
        command, cwd=directory, env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def copy_tree(to: Path) -> Path:
    """A repository whose one commit has all that git would show of this tree."""
    files = run(["git", "ls-files", "-z", "-co", "--exclude-standard"], ROOT).split("\0")
    for name in filter(None, files):
        if (ROOT / name).is_file():  # not one that is removed, and not yet committed
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            (to / name).write_bytes((ROOT / name).read_bytes())
    run(["git", "init", "--quiet"], to)
    run(["git", "add", "--all"], to)
    who = ("-c", "user.name=Test", "-c", "user.email=test@example.org")
    run(["git", *who, "commit", "--quiet", "--message", "The tree"], to)
    return to


def build_wheels(
    tree: Path, to: Path, variables: Mapping[str, str] | None = None
) -> dict[str, Path]:
    """A wheel of each distribution, with the tools that are installed here."""
    offline = ("--no-build-isolation", "--no-deps", "--no-index")
    projects = [tree / project for project in PROJECTS.values()]
    run([sys.executable, *PIP, "wheel", *offline, "--wheel-dir", to, *projects], tree, variables)
    return {name: next(to.glob(f"{name.replace('-', '_')}-[0-9]*.whl")) for name in PROJECTS}


def pythons() -> list[str]:
    """The releases of Python that pyproject.toml admits."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    admitted = SpecifierSet(project["requires-python"])
    return [one for one in (f"3.{number}" for number in range(11, 30)) if one in admitted]


def build(to: Path, build_name: str) -> Path:
    """Build a wheel with a statically linked core, and the name of the build in its version."""
    # conda-forge has LevelDB only as a shared library.
    static = ",".join(name for name in Options.read().sources if name != "conda") or "none"
    with TemporaryDirectory(prefix="stele-package-") as scratch:
        tree = Path(scratch)
        built = shutil.ignore_patterns("*.pyc", "*.so", *OUTPUTS)
        for package in ("cluster", "kvnode", "docservice", "scripts"):
            shutil.copytree(ROOT / package, tree / package, ignore=built)
        for file in ("pyproject.toml", "setup.py", "README.md"):
            shutil.copy(ROOT / file, tree)
        told = tree / "docservice" / "stele" / "__init__.py"
        text = _VERSION.sub(rf"\g<0>+{build_name}", told.read_text(encoding="utf-8"), count=1)
        told.write_text(text, encoding="utf-8")
        wheel = build_wheels(tree, tree, {"STELE_CORE_SOURCES": static})["stele"]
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
            problem = "a library of the native core is from no system package with a licence file"
        else:
            return
    raise SystemExit(
        f"No package was made: {problem}. Install g++ and build on Debian or Ubuntu; "
        "see docs/install.md."
    )


def collect(stele: Path, versions: Sequence[str]) -> None:
    """Bring what Stele needs into its directory, for several releases of Python.

    pip chooses wheels for any Python, but asks the one that it runs on whether a package is needed
    at all. So what Stele needs is named here, and so is what these packages need besides.
    """
    platforms = [f"--platform={one}_{platform.machine()}" for one in _LINUX]
    for version in versions:
        with TemporaryDirectory(prefix="stele-wheels-") as scratch:
            what = [f"--dest={scratch}", "--only-binary=:all:", f"--python-version={version}"]
            missing = {"pip", *needs(stele, version)}
            while missing:
                run([sys.executable, *PIP, "download", *what, *platforms, *sorted(missing)], ROOT)
                wheels = list(Path(scratch).glob("*.whl"))
                there = {parse_wheel_filename(wheel.name)[0] for wheel in wheels}
                needed = {one for wheel in wheels for one in needs(wheel, version)}
                missing = {
                    one for one in needed if canonicalize_name(Requirement(one).name) not in there
                }
            for wheel in wheels:
                shutil.copy(wheel, stele.parent)


def needs(wheel: Path, version: str) -> list[str]:
    """What a wheel needs on a release of Python, without its extras."""
    python = {"python_version": version, "python_full_version": f"{version}.0", "extra": ""}
    with ZipFile(wheel) as opened:
        (told,) = (name for name in opened.namelist() if name.endswith(".dist-info/METADATA"))
        lines = message_from_bytes(opened.read(told)).get_all("Requires-Dist", [])
    needed = [Requirement(line) for line in lines]
    return [
        str(one).partition(";")[0].strip()
        for one in needed
        if one.marker is None or one.marker.evaluate(python)
    ]


def pack(wheels: Path, to: Path) -> None:
    """Put the wheels and the program that installs them into one file."""
    to.parent.mkdir(exist_ok=True)
    draft = to.with_suffix(".new")
    with ZipFile(draft, "w") as package:
        package.write(Path(__file__).with_name("install.py"), "__main__.py", ZIP_DEFLATED)
        for wheel in sorted(wheels.glob("*.whl")):
            package.write(wheel, wheel.name)
    draft.replace(to)


def main() -> None:
    """Make the package, for the kind of processor that this machine has."""
    to, versions = ROOT / "dist" / "stele.pyz", pythons()
    with TemporaryDirectory(prefix="stele-wheels-") as scratch:
        stele = build(Path(scratch), time.strftime("%Y%m%d%H%M%S", time.gmtime()))
        collect(stele, versions)
        pack(Path(scratch), to)
    print(
        f"dist/stele.pyz ({to.stat().st_size / 1e6:.0f} MB) installs Stele on hosts with Python "
        f"{versions[0]} to {versions[-1]}: python3 stele.pyz /opt/stele"
    )


if __name__ == "__main__":
    main()
