"""Installs or replaces Stele on a host: ``python3 stele.pyz /opt/stele``.

This file is the ``__main__`` of stele.pyz, which also contains the wheels. It needs only the
standard library, not even pip.
"""

import os
import platform
import subprocess
import sys
import venv
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import ZipFile

#: A host without a package index cannot add an extra later, so these are always installed.
EXTRAS = ("otel", "s3")
#: The core may need a newer glibc than this host has. Stele then works without it.
_WARN = """
import sys
from kvnode.native import NO_CORE_WARNING
if NO_CORE_WARNING:
    print("stele.pyz: warning:", NO_CORE_WARNING, file=sys.stderr)
"""


def _incompatibility(wheels: list[str]) -> str:
    """Return why the wheels do not fit this Python or processor, or "" if they do."""
    python_tag = f"cp{sys.version_info[0]}{sys.version_info[1]}"
    machines = {name.removesuffix(".whl").partition("_")[2] for name in wheels if "-cp" in name}
    pythons = sorted({part for name in wheels for part in name.split("-") if part[:3] == "cp3"})
    fits = python_tag in pythons and any(name.endswith(platform.machine()) for name in machines)
    if fits:
        return ""
    known = " and ".join(f"3.{tag[3:]}" for tag in pythons if tag != "cp3")
    return (
        f"this file was built for Python {known}, but this is Python {platform.python_version()} "
        f"on {platform.machine()}; use another Python, or build it on a matching machine."
    )


def main() -> int:
    """Install into the directory given on the command line. Returns the exit code."""
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        print("usage: python3 stele.pyz DIRECTORY, as in /opt/stele", file=sys.stderr)
        return 2
    directory = Path(sys.argv[1]).absolute()
    # The service runs as another user, who must be able to read all of this. None of it is secret.
    os.umask(0o022)
    with TemporaryDirectory(prefix="stele-") as scratch, ZipFile(sys.argv[0]) as package:
        wheels = [name for name in package.namelist() if name.endswith(".whl")]
        if problem := _incompatibility(wheels):
            print(f"stele.pyz: {problem}", file=sys.stderr)
            return 1
        package.extractall(scratch, wheels)
        pip = next(Path(scratch).glob("pip-*.whl")) / "pip"
        stele = next(Path(scratch).glob("stele-*.whl"))
        venv.create(directory, symlinks=True)
        command = [str(directory / "bin" / "python"), str(pip), "install", "--isolated", "--quiet"]
        offline = ["--no-index", "--find-links", scratch, "--disable-pip-version-check"]
        # Reinstall everything, so that a downgrade also gets exactly this file's versions.
        wanted = ["--force-reinstall", f"{stele}[{','.join(EXTRAS)}]"]
        if code := subprocess.run([*command, *offline, *wanted], check=False).returncode:
            return code
        print(f"{directory}/bin/stele is {stele.name.split('-')[1]}", flush=True)
    subprocess.run([directory / "bin" / "python", "-I", "-c", _WARN], check=False)
    return 0


if __name__ == "__main__":
    sys.exit(main())
