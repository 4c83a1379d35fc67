"""Stele works on a machine whose Python is newer or older than 3.14: ``make pythons``."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from scripts.package import build_wheels, copy_tree, run
from scripts.stage.cluster import LocalCluster
from tests.packaging.environments import PROGRAM, QUICK, Environment, InstalledCluster, find_python
from tests.support.pages import example_of_readme

#: These tests download a Python, and Stele's dependencies for it.
pytestmark = [pytest.mark.cluster, pytest.mark.long]
#: plyvel has no build for this version.
NEWEST = "3.15"
#: A name on the PATH may be a shim.
REAL_PYTHON = "import sys; print(sys.executable)"
WITH_TEST_SERVER = """
import stele.testing

with stele.testing.server() as url, stele.Client(url) as documents:
    print(documents.get(documents.create("in memory").id).content)
"""


def test_fresh_clone_serves_documents_on_the_newest_python(tmp_path):
    """The test runs ``make up`` and follows the README.

    The documents must survive a switch to this Python and back, because a system upgrade changes
    the Python and may be rolled back.
    """
    python = find_python(NEWEST, tmp_path / "python")
    (tmp_path / "clone").mkdir()
    clone = copy_tree(tmp_path / "clone")
    cluster = InstalledCluster(tmp_path, config=QUICK)
    names = ("NODES", "REGIONS", "PORT_BASE", "CONFIG")
    typed = [f"{name}={value}" for name, value in zip(names, cluster.up_options[1::2], strict=True)]
    # No dependency needs a compiler.
    make = ["env", "PIP_ONLY_BINARY=:all:", "make", "up", f"PYTHON={python}", *typed]
    text = tmp_path / "text"
    created = {}
    own, other = Path(sys.executable).parent, clone / ".venv" / "bin"
    try:
        for cluster.bin in (other, own, other):
            if cluster.bin == other:
                printed = run([*make, f"VAR={tmp_path / 'var'}"], clone)
                assert "3 of 3 nodes run the native core" in printed
                # The core of that Python also loads in this one.
                run([sys.executable, "-c", "import kvnode.native.core"], clone)
                program, prints = example_of_readme(lambda port: cluster.http_url(f"a{port % 100}"))
                assert run([other / "python", "-c", program], clone) == prints
            else:
                cluster.up()
            for document, content in created.items():
                assert content in cluster.stele("get", document).stdout
            text.write_text(f"document {len(created)}")
            document = json.loads(cluster.stele("put", str(text), "-o", "json").stdout)["id"]
            created[document] = text.read_text()
            cluster.stele("down")
    finally:
        cluster.close()


def test_client_and_test_server_work_on_the_newest_python_without_the_core(tmp_path):
    application = Environment(tmp_path, find_python(NEWEST, tmp_path / "python"))
    for name in ("tree", "cluster"):
        (tmp_path / name).mkdir()
    wheels = build_wheels(copy_tree(tmp_path / "tree"), tmp_path, {"STELE_CORE_SOURCES": "none"})
    application.pip("install", "--no-compile", wheels["stele-client"])
    with closing(LocalCluster(tmp_path / "cluster", nodes=1, config=QUICK)) as cluster:
        cluster.up()
        printed = application.python("-W", "error", "-c", PROGRAM, cluster.http_url("a1"))
    assert printed.endswith(" not-found")
    application.pip("install", "--no-compile", wheels["stele"])
    assert application.python("-W", "error", "-c", WITH_TEST_SERVER) == "in memory"


@pytest.mark.usefixtures("system_certificates")
def test_advice_for_an_older_python_installs_one_that_make_finds(tmp_path):
    older = find_python("3.11", tmp_path / "python")
    for name in ("clone", "bin"):
        (tmp_path / name).mkdir()
    clone = copy_tree(tmp_path / "clone")
    (tmp_path / "bin" / "python3").symlink_to(run([older, "-c", REAL_PYTHON], tmp_path).strip())
    make = ["env", f"PATH={tmp_path / 'bin'}:/usr/bin:/bin", "make"]
    rejected = subprocess.run(
        [*make, ".venv/bin/python"], cwd=clone, capture_output=True, check=False
    )
    if rejected.returncode == 0:
        pytest.skip("the system's own Python is new enough")
    assert rejected.stderr.decode().splitlines()[1].endswith("run: make python")
    run([*make, "python"], clone)
    run([*make, ".venv/bin/python", ".venv/pip"], clone)
    assert "(python 3.14)" in run([clone / ".venv/bin/pip", "--version"], clone)
    trusts = "import ssl; assert ssl.get_default_verify_paths().capath"
    run(["env", "--ignore-environment", clone / ".venv/bin/python", "-c", trusts], clone)
