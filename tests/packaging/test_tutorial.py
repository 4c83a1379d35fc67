"""The README's demo, the recipes and the tutorial work from a wheel or a git URL alone."""

import shutil
import subprocess

import pytest

from scripts.package import build_wheels, copy_tree
from tests.support.tutorial import ISOLATED, follow_manual

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.long,
    pytest.mark.needs("envoy"),
]


@pytest.fixture
def tree(tmp_path_factory):
    probe = [*ISOLATED, "ip", "link", "set", "lo", "up"]
    if not shutil.which("unshare") or subprocess.run(probe, check=False).returncode:
        pytest.skip("needs user namespaces and iproute2")
    return copy_tree(tmp_path_factory.mktemp("tree"))


def test_examples_work_with_a_wheel(tree, tmp_path, tmp_path_factory):
    wheel = build_wheels(tree, tmp_path_factory.mktemp("wheels"))["stele"]
    shutil.rmtree(tree)
    follow_manual(tmp_path, wheel)


def test_examples_work_with_a_git_url(tree, tmp_path):
    follow_manual(tmp_path, f"git+file://{tree}")
