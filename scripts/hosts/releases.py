"""Builds and installs wheels of the last release and of the working tree, for the test hosts.

Each wheel is installed in its own directory, and uses the libraries of the environment that runs
this script, so that nothing is downloaded.
"""

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from scripts.package import PIP, ROOT, build_wheels, copy_tree, run

#: The commit of the last release.
RELEASED: Final = "8609ff15"


class Release(NamedTuple):
    """An installed build of Stele."""

    version: str
    directory: Path

    @property
    def environment(self) -> Mapping[str, str]:
        """The environment variables with which this build runs instead of the checkout."""
        path = f"{self.directory / 'bin'}:{os.environ['PATH']}"
        return {**os.environ, "PYTHONPATH": str(self.directory), "PATH": path}


def install(directory: Path) -> tuple[Release, Release]:
    """Build and install the last release and this tree."""
    tree = directory / "tree"
    tree.mkdir(parents=True)
    copy_tree(tree)
    return install_released(directory), _install(tree, directory, "checkout")


def install_released(directory: Path) -> Release:
    """Build and install the last release from the git history, unless it is already installed."""
    target = directory / f"stele-{RELEASED}"
    if target.exists():
        return Release(RELEASED, target)
    tree, archive = directory / f"tree-{RELEASED}", directory / f"{RELEASED}.tar"
    tree.mkdir(parents=True)
    run(["git", "archive", "--output", archive.resolve(), RELEASED], ROOT)
    run(["tar", "--extract", "--file", archive.resolve()], tree)
    return _install(tree, directory, RELEASED)


def _install(tree: Path, directory: Path, version: str) -> Release:
    wheels = directory / f"wheels-{version}"
    wheels.mkdir()
    wheel = build_wheels(tree, wheels)["stele"]
    target = directory / f"stele-{version}"
    run([sys.executable, *PIP, "install", "--no-deps", "--target", target, wheel], directory)
    return Release(version, target)
