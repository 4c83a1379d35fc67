"""The releases that upgrade tests start from, and installed builds of them and of this tree.

Each wheel is installed in its own directory, and uses the libraries of the environment that runs
this script, so that nothing is downloaded.
"""

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from scripts.package import PIP, ROOT, build_wheels, copy_tree, run
from scripts.stage.cluster import ClusterError


class Release(NamedTuple):
    """A published release of Stele."""

    commit: str
    version: tuple[int, int]
    #: The format of the clusters that this release creates.
    format: int
    has_backups: bool = True
    #: Whether its nodes accept this tree's handshake without TLS, and so can be told apart from
    #: nodes that are down.
    accepts_handshake: bool = True


#: The only release from which a rolling upgrade leads to this tree.
LAST_RELEASE: Final = Release("366ce2a9", (0, 9), format=8)
#: The releases whose data this tree opens, by commit.
RELEASES: Final = {
    release.commit: release
    for release in (
        LAST_RELEASE,
        Release("4734d9cc", (0, 8), format=8),
        Release("89b40ba6", (0, 7), format=8),
        Release("7647c1ab", (0, 6), format=8),
        Release("9f7d4212", (0, 5), format=7),
        Release("f115b4ac", (0, 4), format=6),
        Release("398e5d28", (0, 3), format=6),
        Release("823ab657", (0, 2), format=5),
        Release("8609ff15", (0, 1), format=4),
        Release("95abbc4", (0, 1), format=4, has_backups=False, accepts_handshake=False),
    )
}

#: The environment variables with which commands run a certain build.
Environment = Mapping[str, str]


def install_tree(directory: Path) -> Environment:
    """Build and install the working tree."""
    tree = directory / "tree"
    tree.mkdir(parents=True)
    return _activate(_install(copy_tree(tree), directory / "stele"))


def install_release(release: Release, directory: Path) -> Environment:
    """Build and install a release from the git history, unless it is already installed."""
    target = directory.resolve() / f"stele-{release.commit}"
    if not target.exists():
        tree = source_of(release, directory)
        tree.mkdir(parents=True, exist_ok=True)
        archive = tree.with_suffix(".tar")
        run(["git", "archive", "--output", archive, release.commit], ROOT)
        run(["tar", "--extract", "--file", archive], tree)
        _install(tree, target)
        # The first release imports the binding of LevelDB under its original name.
        (target / "plyvel.py").write_text("from plyvel_next import *\n", encoding="utf-8")
    return _activate(target)


def source_of(release: Release, directory: Path) -> Path:
    """Return the source tree of a release that ``install_release`` has installed."""
    return directory.resolve() / f"tree-{release.commit}"


def _install(tree: Path, target: Path) -> Path:
    wheel = build_wheels(tree, tree / "dist")["stele"]
    run([sys.executable, *PIP, "install", "--no-deps", "--target", target, wheel], tree)
    return target


def _activate(target: Path) -> Environment:
    """Return the environment in which the build in ``target`` runs instead of the checkout."""
    path = f"{target / 'bin'}:{os.environ['PATH']}"
    environment = {**os.environ, "PYTHONPATH": str(target), "PATH": path}
    # Releases of one format look alike from outside, so no later check would notice a mix-up.
    probe = [sys.executable, "-P", "-c", "import kvnode; print(kvnode.__file__)"]
    imported = Path(run(probe, target, environment).strip())
    if not imported.is_relative_to(target):
        raise ClusterError(f"Python imports {imported} instead of the build in {target}")
    return environment
