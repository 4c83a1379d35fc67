"""Installs the packed JavaScript client into a project, and compiles TypeScript against it."""

import subprocess
from pathlib import Path

from scripts.package import run
from tests.support.project import ROOT
from tests.support.tools import require, skip_or_fail

PACKAGE = ROOT / "deploy/javascript"
_NPM_OPTIONS = ("--offline", "--no-audit", "--no-fund", "--no-update-notifier", "--silent")


def run_module(module, name, program):
    """Run a program that uses one export of the client's source, and return its output."""
    source = f'import {{ {name} }} from "{(PACKAGE / "src" / module).as_uri()}";\n{program}'
    command = ["node", "--input-type=module"]
    return subprocess.check_output(command, input=source, text=True, timeout=120)


def install_packed_client(project):
    """Run ``npm pack``, and install the tarball into the directory, without a registry."""
    options = (*_NPM_OPTIONS, f"--cache={project / '.npm'}")
    tarball = run(["npm", "pack", *options, PACKAGE], project).strip()
    run(["npm", "install", *options, f"--prefix={project}", f"./{tarball}"], project)


def link_types_of_node(project):
    """Give a project the ``@types/node`` that is installed beside the compiler."""
    types = Path(require("tsc")).resolve().parents[2] / "@types"
    if not (types / "node").is_dir():
        skip_or_fail("@types/node is not installed beside typescript")
    (project / "node_modules/@types").symlink_to(types)


def compile_errors(project, *arguments):
    """Run ``tsc --strict`` in a project, and return its messages, which are empty on success."""
    command = ["tsc", "--strict", "--pretty", "false", *arguments]
    done = subprocess.run(
        command, cwd=project, capture_output=True, text=True, check=False, timeout=300
    )
    messages = done.stdout + done.stderr
    assert bool(messages) == bool(done.returncode), messages
    return messages
