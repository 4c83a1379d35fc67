"""``stele --help`` lists the commands without importing them."""

import subprocess
import sys

import pytest
from typer.testing import CliRunner

from cluster.__main__ import build_app
from cluster.commands.loading import describe_command

PROGRAM = """
import atexit, sys
from cluster.__main__ import main
atexit.register(lambda: print(*sys.modules, file=sys.stderr))
main()
"""


def test_list_of_commands_is_that_of_the_imported_ones():
    described, imported = (
        CliRunner().invoke(app, ["--help"]).output
        for app in (build_app(load=describe_command), build_app())
    )
    assert "Show the state of every node." in described
    assert described == imported


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--help", "--version"])
def test_help_and_version_import_no_command(option):
    command = [sys.executable, "-c", PROGRAM, option]
    modules = subprocess.run(command, capture_output=True, text=True, check=True).stderr.split()
    assert {name for name in modules if name.startswith("cluster.commands.")} == {
        "cluster.commands.loading",
        "cluster.commands.parsing",
    }
