"""The tests, examples and recipes of the last release pass with today's clients."""

import shutil
import subprocess
import sys

import pytest

from tests.support.project import ROOT
from tests.support.released_tree import released_tree

pytestmark = [pytest.mark.long, pytest.mark.needs("node"), pytest.mark.needs("tsc")]

RELEASE = "9f7d4212"
SUITES = ("tests/clients", "tests/examples", "tests/unit/docservice/client")
#: The released tests that assert what has changed on purpose.
OUTDATED = (
    # The package has CommonJS files too.
    "tests/clients/test_npm_package.py::test_package_has_the_version_of_stele_and_only_the_client",
    # Binary content is a subclass of bytes, and this compares the exact type.
    "tests/clients/test_binary.py::test_content_stays_bytes_in_a_document_and_its_copies",
)


def test_released_suites_pass(tmp_path):
    tree = released_tree(RELEASE, tmp_path, *SUITES, "docs")
    # The helpers that start a server must match today's server.
    left_out = shutil.ignore_patterns("clients", "examples", "unit", "__pycache__")
    shutil.copytree(ROOT / "tests", tree / "tests", ignore=left_out, dirs_exist_ok=True)
    for package in ("tests/unit", "tests/unit/docservice"):
        (tree / package / "__init__.py").touch()
    for name in ("cluster", "deploy", "docservice", "kvnode", "scripts", "pyproject.toml"):
        (tree / name).symlink_to(ROOT / name)
    options = ["-n", "0", "--tb=short", *(f"--deselect={test}" for test in OUTDATED)]
    command = [sys.executable, "-m", "pytest", *options, f"--basetemp={tmp_path / 't'}", *SUITES]
    subprocess.run(command, cwd=tree, timeout=1800, check=True)
