"""The source of an earlier release, from the git history."""

import os
import subprocess
import sys

import pytest

from scripts.corebuild.options import ROOT


def has_commit(commit):
    command = ["git", "cat-file", "-e", f"{commit}^{{commit}}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def require_commit(commit):
    """Skip a test in a clone without that commit."""
    if not has_commit(commit):
        pytest.skip(f"this clone lacks the release {commit}; `git fetch --unshallow` gets it")


def released_tree(commit, directory, *paths):
    require_commit(commit)
    archive, tree = directory / "release.tar", directory / "release"
    subprocess.run(["git", "archive", "--output", archive, commit, *paths], cwd=ROOT, check=True)
    tree.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xf", archive, "-C", tree], check=True)
    return tree


class ReleasedStele:
    """Runs a release's command on a cluster. The release's nodes report their own version."""

    def __init__(self, release, cluster, directory):
        pytest.importorskip("plyvel_next", reason="a release's source has no native core")
        self.tree = released_tree(release.commit, directory, "kvnode", "docservice", "cluster")
        self.environment = os.environ | {"PYTHONPATH": str(self.tree)}
        self._cluster = cluster
        # The first release imports the binding under its original name.
        (self.tree / "plyvel.py").write_text("from plyvel_next import *\n")
        version = "{}.{}.0".format(*release.version)
        self.metadata = self.tree / f"stele-{version}.dist-info"
        self.metadata.mkdir()
        (self.metadata / "METADATA").write_text(f"Name: stele\nVersion: {version}\n")

    def __call__(self, *arguments):
        command = [sys.executable, "-m", "cluster", *arguments, "--var", self._cluster.var.root]
        subprocess.run(command, cwd=self.tree, env=self.environment, timeout=300, check=True)
