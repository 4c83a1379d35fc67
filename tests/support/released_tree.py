"""The source of an earlier release, from the git history."""

import subprocess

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
