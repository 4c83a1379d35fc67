"""The source of an earlier release, from the git history."""

import subprocess

from scripts.corebuild.options import ROOT


def released_tree(commit, directory, *paths):
    archive, tree = directory / "release.tar", directory / "release"
    subprocess.run(["git", "archive", "--output", archive, commit, *paths], cwd=ROOT, check=True)
    tree.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xf", archive, "-C", tree], check=True)
    return tree
