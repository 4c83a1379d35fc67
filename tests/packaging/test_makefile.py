"""How ``make`` handles the existing Python and virtual environment."""

import os
import shutil
import subprocess
import sys

import pytest

from scripts.package import ROOT


@pytest.fixture
def checkout(tmp_path):
    """A checkout with a virtual environment, as ``make up`` leaves it."""
    checkout = tmp_path / "a checkout"
    binaries = checkout / ".venv" / "bin"
    binaries.mkdir(parents=True)
    for name in ("pyproject.toml", "Makefile"):
        shutil.copy(ROOT / name, checkout)
    (binaries / "python").symlink_to(sys.executable)
    (binaries / "pip").write_text(f"#!{binaries}/python\n")
    (checkout / ".venv" / "installed").touch()
    return checkout


def make(checkout, *typed):
    """Run ``make status``, and return the result."""
    command, path = ["make", "-C", checkout, "status", *typed], {"PATH": os.environ["PATH"]}
    return subprocess.run(command, capture_output=True, text=True, check=False, env=path)


def makes_anew(checkout, *typed):
    """Whether ``make`` would create a new virtual environment."""
    return "-m venv" in make(checkout, "--dry-run", *typed).stdout


def test_broken_virtual_environment_is_recreated(checkout):
    """Its scripts contain its absolute path, which changes when the checkout moves."""
    assert not makes_anew(checkout)
    moved = checkout.rename(checkout.with_name("moved"))
    assert makes_anew(moved)
    moved.rename(checkout)
    assert not makes_anew(checkout)
    python = checkout / ".venv" / "bin" / "python"
    python.unlink()
    python.symlink_to("/gone/python3.14")
    assert makes_anew(checkout)


def test_virtual_environment_is_recreated_when_the_python_variable_changes(checkout, tmp_path):
    """Setting the variable to the same Python changes nothing."""
    assert not makes_anew(checkout, f"PYTHON={sys.executable}")
    other = tmp_path / "python"
    other.write_text("#!/bin/sh\necho /usr/bin/another\n")
    other.chmod(0o755)
    assert makes_anew(checkout, f"PYTHON={other}")


@pytest.mark.parametrize(("version", "said"), [((3, 13), "is 3.13."), (None, "is missing.")])
def test_older_python_is_rejected_with_the_remedy(checkout, tmp_path, version, said):
    """The user does not get pip or compiler errors instead."""
    shutil.rmtree(checkout / ".venv")
    python = tmp_path / "python"
    if version is not None:  # which says of itself what the case says
        python.write_text(
            f'#!/bin/sh\nshift\nexec python3 -c "import sys; sys.version_info = {version}\n$1"\n'
        )
        python.chmod(0o755)
    made = make(checkout, f"PYTHON={python}")
    assert made.returncode != 0
    assert "Stele needs Python 3.14 or newer; " in made.stderr
    assert "run: make python" in made.stderr
    assert said in made.stderr
    assert not (checkout / ".venv").exists()
