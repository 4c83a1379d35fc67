"""Finds the programs that tests need.

A test whose program is missing is skipped. With ``STELE_REQUIRE_TOOLS=1``, which the GitHub
workflows set, it fails instead, so that a passing run cannot hide untested code.

Mark a test with ``@pytest.mark.needs("nginx")``, or call ``require("nginx")`` to get the path.
"""

import os
import shutil
from importlib import import_module

import pytest


def skip_or_fail(reason):
    """End a test that lacks a program, which ``reason`` names."""
    if os.environ.get("STELE_REQUIRE_TOOLS") == "1":
        pytest.fail(f"{reason}, and STELE_REQUIRE_TOOLS is set. See .ci/tools.", pytrace=False)
    pytest.skip(reason)


def require(*names):
    """Return the path of the first installed program of ``names``, or skip or fail the test."""
    for name in names:
        if name == "envoy":
            # Every run imports this module, and few need the node's code that this one imports.
            found = import_module("cluster.local.balancer").find_envoy()
        else:
            # Debian installs servers in /usr/sbin, which only root has in its PATH.
            found = shutil.which(name) or shutil.which(name, path="/usr/sbin")
        if found:
            return str(found)
    return skip_or_fail(f"{' or '.join(names)} is not installed")
