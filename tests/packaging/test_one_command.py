"""One line installs Stele from a git URL and starts a node, as docs/reference/build.md shows."""

import shutil
import subprocess

import pytest

from scripts.package import copy_tree
from tests.support.pages import examples_of, matches_output, section
from tests.support.tutorial import ISOLATED, bash

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.needs("uvx")]


@pytest.mark.usefixtures("system_certificates")
def test_uvx_starts_a_node_that_stores_and_returns_a_secret(tmp_path, tmp_path_factory):
    probe = [*ISOLATED, "ip", "link", "set", "lo", "up"]
    if not shutil.which("unshare") or subprocess.run(probe, check=False).returncode:
        pytest.skip("needs user namespaces and iproute2")
    tree, cache = copy_tree(tmp_path_factory.mktemp("tree")), tmp_path_factory.mktemp("uv")
    serve, requests = examples_of(section("docs/reference/build.md#one-node-in-one-command"))
    line = serve.code.strip().replace("git+URL", f"git+file://{tree}")
    # The installation needs the network, and the fixed ports need a namespace without it.
    install = [
        f"export UV_CACHE_DIR={cache}",
        line.replace("stele serve", "stele --version"),
    ]
    bash(tmp_path, install)
    lines = [
        f"export UV_CACHE_DIR={cache} UV_OFFLINE=1",
        "ip link set lo up",
        f"{line} > banner &",
        "until grep -qs 'is ready' banner; do kill -0 $!; sleep 0.1; done",
        requests.code,
        f"{line.replace('stele serve', 'stele status')} > status",
        "kill $!",
        "wait $!",
    ]
    assert matches_output(requests.output, bash(tmp_path, lines, ISOLATED))
    assert "ready" in (tmp_path / "status").read_text()
