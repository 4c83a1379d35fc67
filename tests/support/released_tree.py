"""The source of an earlier release, from the git history."""

import shutil
import subprocess

from scripts.corebuild.options import ROOT


def released_tree(commit, directory, *paths):
    archive, tree = directory / "release.tar", directory / "release"
    subprocess.run(["git", "archive", "--output", archive, commit, *paths], cwd=ROOT, check=True)
    shutil.unpack_archive(archive, tree, filter="data")
    return tree
