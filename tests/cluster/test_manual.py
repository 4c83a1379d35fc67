"""The examples of the README, the recipes and the tutorial print what those pages show.

Only the ports differ, and the cluster has one region. The pages' ``make up`` is left to
``tests/packaging/test_python_versions.py``.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.clusters import QUICK
from tests.support.pages import WORKED_PAGES, Walkthrough, text_of

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.needs("envoy"),
]

#: The examples do not retry, so a busy machine must not make a request time out.
PATIENT = "[http]\nrequest_timeout_ms = 30000\n"


@pytest.fixture
def site(shared):
    """A cluster whose directory looks like a checkout after ``make up``."""
    cluster = shared(config=QUICK + PATIENT, edge=True)
    if not (venv := cluster.directory / ".venv").exists():
        venv.symlink_to(sys.prefix)
    return cluster


def with_ports_of(cluster, text):
    def address(found):
        port = int(found[1])
        return f"127.0.0.1:{cluster.edge_port if port == 8080 else cluster.port_base + port - 8000}"

    return re.sub(r"(?:localhost|127\.0\.0\.1):(8\d\d\d)", address, text)


@pytest.mark.parametrize("pages", WORKED_PAGES, ids=lambda pages: pages[0])
def test_examples_print_what_the_page_shows(site, pages):
    walkthrough = Walkthrough(with_ports_of(site, text_of(pages)))
    environment = {name: value for name, value in os.environ.items() if "STELE_" not in name}
    environment["PATH"] = f"{Path(sys.prefix, 'bin')}:{os.environ['PATH']}"
    environment["no_proxy"] = "127.0.0.1"
    done = subprocess.run(
        ["bash", "-e", "-o", "pipefail", "-c", "\n".join(walkthrough.lines)],
        cwd=site.directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    walkthrough.check(done.stdout)
