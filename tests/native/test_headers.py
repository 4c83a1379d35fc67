"""A core built with the headers of any supported Python runs on the oldest one."""

import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from scripts.package import pythons
from tests.native.building import compile_command, needs_core
from tests.support.tools import skip_or_fail

CHECK = """
import os, sys, probe
for call in (probe.none, probe.true, probe.false, probe.not_implemented):
    constant = call()
    before = sys.getrefcount(constant)
    results = [call() for _ in range(100)]
    if sys.version_info < (3, 12) and sys.getrefcount(constant) < before + 100:
        print(f"returning {constant} adds no reference", flush=True)
        os._exit(1)  # A normal exit could abort.
assert probe.formats(len, b"abc") == (b"abc", 3, 1)
"""


@cache
def installed(version):
    """Return an interpreter of this version that has headers, and their directory; or None."""
    name = f"python{version}"
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    own = [sys.executable] if sys.version.startswith(f"{version}.") else []
    query = "import sysconfig; print(sysconfig.get_path('include'))"
    for python in filter(None, [*own, *pyenv.glob(f"versions/*/bin/{name}"), shutil.which(name)]):
        result = subprocess.run([python, "-c", query], capture_output=True, text=True, check=False)
        include = Path(result.stdout.strip())
        if result.returncode == 0 and (include / "Python.h").exists():
            return python, include
    return None


@needs_core
@pytest.mark.parametrize("version", pythons())
def test_extension_built_with_new_python_headers_runs_on_the_oldest_python(version, tmp_path):
    """3.12's headers return None without a reference, and 3.13's break "#" formats."""
    if installed(version) is None:
        skip_or_fail(f"Python {version} is not installed with its headers")
    _, include = installed(version)
    source = Path(__file__).with_name("headers_probe.cc")
    command = compile_command("-shared", "-isystem", include)
    subprocess.run([*command, source, "-o", tmp_path / "probe.abi3.so"], check=True)
    oldest, _ = next(filter(None, map(installed, pythons())))
    subprocess.run([oldest, "-c", CHECK], cwd=tmp_path, check=True)
