"""``make faults`` reaches every fault injection, and the Makefile stays short."""

import re
import subprocess
import sys
from importlib.util import find_spec

import pytest

from scripts.faults import RUNS, main
from tests.support.pages import PAGES
from tests.support.project import ROOT


@pytest.mark.parametrize("name", RUNS)
def test_each_run_names_a_module_that_exists(name):
    run = RUNS[name]
    assert find_spec(run.module)
    assert all((ROOT / path).exists() for path in run.arguments if path.startswith("tests/"))


def test_run_gets_its_options_and_sets_the_exit_code():
    command = [sys.executable, "-m", "scripts.faults", "scenarios", "--misspelt"]
    finished = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert finished.returncode == 2
    assert "--misspelt" in finished.stderr


@pytest.mark.parametrize(("arguments", "exit_code"), [([], 0), (["loses"], 2)])
def test_missing_or_unknown_name_lists_the_runs_within_80_columns(arguments, exit_code, capsys):
    with pytest.raises(SystemExit, match=str(exit_code)):
        main(arguments)
    text = "".join(capsys.readouterr())
    assert re.findall(r"(?m)^  (\S+)", text) == list(RUNS)
    assert max(map(len, text.splitlines())) <= 80


def test_documented_runs_exist():
    text = "\n".join(page.read_text("utf-8") for page in PAGES)
    assert set(re.findall(r"make faults NAME=([a-z-]+)", text)) <= RUNS.keys()


def test_help_lists_at_most_thirty_targets():
    listed = re.findall(r"(?m)^([a-z0-9-]+):.*## ", (ROOT / "Makefile").read_text("utf-8"))
    assert "faults" in listed
    assert len(listed) <= 30
