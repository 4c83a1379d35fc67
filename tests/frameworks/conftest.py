"""A project with the packed client and the JavaScript frameworks, and a server for single tests."""

import os
import shutil
from pathlib import Path

import pytest
import stele.testing

from tests.frameworks.sites import EXAMPLES
from tests.support.npm import compile_errors, install_packed_client
from tests.support.project import ROOT
from tests.support.tools import skip_or_fail

_PACKAGES = ("@auth", "better-auth", "unstorage")
_TYPES_OF_APP = """
import type { Adapter } from "@auth/core/adapters";
import type { EmailConfig } from "@auth/core/providers/email";
import type { Stele } from "stele-client";
export const databaseAdapter: Adapter, emailProvider: EmailConfig, stele: Stele;
"""


@pytest.fixture(scope="package")
def project(tmp_path_factory):
    """``.ci/tools`` always sets the variable, so in CI a missing package or program fails."""
    if not (modules := os.environ.get("STELE_FRAMEWORKS")):
        skip_or_fail("STELE_FRAMEWORKS does not name a node_modules with Auth.js and Better Auth")
    project = tmp_path_factory.mktemp("frameworks")
    install_packed_client(project)
    for name in _PACKAGES:
        (project / "node_modules" / name).symlink_to(Path(modules, name).resolve(strict=True))
    for file in (*Path(__file__).parent.glob("*.mjs"), ROOT / "docs/examples/better_auth.mjs"):
        shutil.copy(file, project)
    (project / "better_auth_example.mjs").write_text(EXAMPLES["js"])
    (project / "authjs_example.mts").write_text(EXAMPLES["ts"])
    (project / "app.d.mts").write_text(_TYPES_OF_APP)
    # Auth.js declares types from packages that are optional.
    options = "--module", "nodenext", "--skipLibCheck", "--exactOptionalPropertyTypes"
    assert compile_errors(project, *options, "authjs_example.mts") == ""
    return project


@pytest.fixture(scope="module")
def url():
    """An in-memory server with the default settings, so it does not reuse keys."""
    with stele.testing.server(secure=True) as started:
        yield started
