"""Checks out other commits of Stele and builds their native core, to measure next to this tree."""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts.bench.results import ROOT
from scripts.stage.cluster import ClusterError

THIS_TREE: Final = "this tree"


def check_out(commit: str, cache: Path) -> Path:
    """Return a directory under ``cache`` with the files of a commit and its native core.

    The directory is kept, so that later runs skip the build. Raises ClusterError.
    """
    # --end-of-options keeps a name that starts with a dash from being parsed as an option.
    name = ["rev-parse", "--verify", "--quiet", "--end-of-options", f"{commit}^{{commit}}"]
    found = subprocess.run(
        ["git", "-C", str(ROOT), *name], capture_output=True, text=True, check=False
    )
    if found.returncode:
        raise ClusterError(f"{commit!r} is not a commit of {ROOT}; `git log` lists them.")
    full_hash = found.stdout.strip()
    tree = cache.resolve() / f"{full_hash}-{sys.implementation.cache_tag}"
    if tree.exists():
        return tree
    archive = ["git", "-C", str(ROOT), "archive", "--format=tar", full_hash]
    files = subprocess.run(archive, capture_output=True, check=True).stdout
    cache.mkdir(parents=True, exist_ok=True)
    # Renamed when complete, so that an interrupted build is never taken for a finished one.
    with TemporaryDirectory(dir=cache) as scratch:
        unfinished = Path(scratch) / "tree"
        unfinished.mkdir()
        subprocess.run(["tar", "-x", "-C", str(unfinished)], input=files, check=True)
        build_core(unfinished)
        unfinished.rename(tree)
    return tree


def build_core(tree: Path) -> None:
    """Build the native core of a tree that has its sources. Raises ClusterError.

    Builds treat the core as optional, but a version without it would merely look slow.
    """
    native = tree / "kvnode" / "native"
    if not any(native.glob("*.cc")):
        return
    has_script = (tree / "setup.py").exists()
    setup = ["setup.py"] if has_script else ["-c", "import setuptools; setuptools.setup()"]
    command = [sys.executable, *setup, "--quiet", "build_ext", "--inplace"]
    result = subprocess.run(command, cwd=tree, check=False, capture_output=True, text=True)
    if not any(native.glob("*.so")):
        raise ClusterError(
            "the native core of the other version could not be built. Install a C++ compiler and "
            f"the headers of LevelDB, Snappy and OpenSSL.\n{result.stdout}{result.stderr}"
        )
