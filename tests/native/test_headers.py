"""A core built with the headers of any supported Python runs on all of them."""

import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from kvnode.native import core
from tests.native.building import compile_command, needs_core
from tests.support.tools import skip_or_fail

VERSIONS = ("3.14", "3.15")
CHECK = """
import probe
constants = probe.none(), probe.true(), probe.false(), probe.not_implemented()
assert constants == (None, True, False, NotImplemented)
assert probe.formats(len, b"abc") == (b"abc", 3, 1)
"""


@cache
def installed(version):
    """Return an interpreter of this version that has headers, and their directory."""
    own = [sys.executable] if sys.version.startswith(f"{version}.") else []
    query = "import sysconfig; print(sysconfig.get_path('include'))"
    for python in filter(None, [*own, shutil.which(f"python{version}")]):
        result = subprocess.run([python, "-c", query], capture_output=True, text=True, check=False)
        include = Path(result.stdout.strip())
        if result.returncode == 0 and (include / "Python.h").exists():
            return python, include
    return skip_or_fail(f"Python {version} is not installed with its headers")


@needs_core
@pytest.mark.parametrize("version", VERSIONS)
def test_the_built_core_loads_on_each_python(version):
    python, _ = installed(version)
    subprocess.run([python, "-c", "import core"], cwd=Path(core.__file__).parent, check=True)


@needs_core
@pytest.mark.parametrize("version", VERSIONS)
def test_extension_built_with_any_python_headers_runs_on_each_python(version, tmp_path):
    """Newer headers can assume a newer interpreter, whatever Py_LIMITED_API specifies."""
    _, include = installed(version)
    source = Path(__file__).with_name("headers_probe.cc")
    command = compile_command("-shared", "-isystem", include)
    subprocess.run([*command, source, "-o", tmp_path / "probe.abi3.so"], check=True)
    for python, _ in map(installed, VERSIONS):
        subprocess.run([python, "-c", CHECK], cwd=tmp_path, check=True)
