"""The ``__main__`` of stele.pyz, which also contains the wheels.

``python3 stele.pyz install OPTIONS`` puts Stele into /opt/stele, and runs ``stele install``.
``python3 stele.pyz DIRECTORY`` only installs or replaces the program.

It needs only the standard library, not even pip.
"""

import fcntl
import os
import platform
import shutil
import subprocess
import sys
import venv
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import ZipFile

#: A host without a package index cannot add an extra later, so these are always installed.
EXTRAS = ("otel", "s3")
_HOME = Path("/opt/stele")
#: In the home, so that it is on the same file system.
_DRAFT = _HOME / ".new"
_USAGE = """\
usage: python3 stele.pyz install [OPTIONS]   sets up this host's service; try --help
       python3 stele.pyz DIRECTORY           installs only the program, as in /opt/stele"""
#: The core may need a newer glibc than this host has. Stele then works without it.
_WARN = """
import sys
from kvnode.native import NO_CORE_WARNING
if NO_CORE_WARNING:
    print("stele.pyz: warning:", NO_CORE_WARNING, file=sys.stderr)
"""


def _incompatibility(wheels: list[str]) -> str:
    """Return why the wheels do not fit this Python or processor, or "" if they do."""
    tags = [name.removesuffix(".whl").split("-")[-3:] for name in wheels]
    # A wheel for the stable ABI names the oldest Python that it fits, which Stele may not support.
    builds = [(int(abi[3:]), system) for _, abi, system in tags if abi.startswith("cp3")]
    if not any(system.endswith(platform.machine()) for _, system in builds):
        return f"this file was not built for {platform.machine()}. Build it on such a machine."
    minors = sorted({minor for minor, _ in builds})
    if sys.version_info[1] in minors:
        return ""
    return (
        f"this file needs Python 3.{minors[0]} to 3.{minors[-1]}, "
        f"not {platform.python_version()}.\n"
        f"Install one of those, and run the command with it, such as python3.{minors[-1]}."
    )


def _install_program(directory: Path) -> str:
    """Install the wheels into a virtual environment, and return Stele's version, or exit."""
    with TemporaryDirectory(prefix="stele-") as scratch, ZipFile(sys.argv[0]) as package:
        wheels = [name for name in package.namelist() if name.endswith(".whl")]
        if problem := _incompatibility(wheels):
            sys.exit(f"stele.pyz: {problem}")
        package.extractall(scratch, wheels)
        pip = next(Path(scratch).glob("pip-*.whl")) / "pip"
        stele = next(Path(scratch).glob("stele-*.whl"))
        venv.create(directory, symlinks=True)
        command = [str(directory / "bin" / "python"), str(pip), "install", "--isolated", "--quiet"]
        offline = ["--no-index", "--find-links", scratch, "--disable-pip-version-check"]
        # Reinstall everything, so that a downgrade also gets exactly this file's versions.
        wanted = ["--force-reinstall", f"{stele}[{','.join(EXTRAS)}]"]
        if code := subprocess.run([*command, *offline, *wanted], check=False).returncode:
            sys.exit(code)
    subprocess.run([directory / "bin" / "python", "-I", "-c", _WARN], check=False)
    return stele.name.split("-")[1]


def _install_service(options: list[str]) -> int:
    """Replace the program only once the new one has passed the checks of `stele install`."""
    hint = "" if options else "\nFor only the program, in a directory of that name, pass ./install."
    if os.geteuid():
        sys.exit(f"stele.pyz: only root can install the service. Use sudo.{hint}")
    is_other = not (_HOME / "pyvenv.cfg").exists() and any(
        (_HOME / name).exists() for name in ("bin", "lib", "include")
    )
    if is_other:
        sys.exit(f"stele.pyz: {_HOME} has other programs. Move them away.")
    _HOME.parent.mkdir(exist_ok=True)
    try:
        fcntl.flock(os.open(_HOME.parent, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit("stele.pyz: another installation is running. Wait for it.")
    program, had_home = _HOME / "bin" / "stele", _HOME.exists()
    shutil.rmtree(_DRAFT, ignore_errors=True)
    try:
        print("unpacking Stele", file=sys.stderr)
        version = _install_program(_DRAFT)
        check = [str(_DRAFT / "bin" / "stele"), "install", "--dry-run", f"--program={program}"]
        if not {"--dry-run", "--help", "-h"}.isdisjoint(options):
            print(f"stele.pyz would put Stele {version} into {_HOME}.", file=sys.stderr)
            return subprocess.call([*check, *options])
        checked = subprocess.run([*check, *options], capture_output=True, text=True, check=False)
        if checked.returncode:
            print(checked.stderr.rstrip() + hint, file=sys.stderr)
            return checked.returncode
        _move_draft_home()
    finally:
        shutil.rmtree(_DRAFT, ignore_errors=True)
        if not had_home and _HOME.exists() and not any(_HOME.iterdir()):
            _HOME.rmdir()
    print(f"{program} is {version}", file=sys.stderr, flush=True)
    return os.execv(program, [str(program), "install", *options])  # noqa: S606


def _move_draft_home() -> None:
    """Replace the home's virtual environment, and leave its other files alone."""
    # This copy repairs the installation after an upgrade of Python, and installs further hosts.
    shutil.copyfile(sys.argv[0], _DRAFT / "stele.pyz")
    for file in (_DRAFT / "pyvenv.cfg", *(_DRAFT / "bin").iterdir()):
        if file.is_file() and not file.is_symlink():
            file.write_bytes(file.read_bytes().replace(bytes(_DRAFT), bytes(_HOME)))
    subprocess.run(["sync", "--file-system", _DRAFT], check=True)
    # pyvenv.cfg comes first, because it marks the other entries as replaceable.
    for new in sorted(_DRAFT.iterdir(), key=lambda path: path.name != "pyvenv.cfg"):
        old = _HOME / new.name
        if old.is_dir():
            old.rename(_DRAFT / f"old-{new.name}")
        new.replace(old)


def main() -> int:
    """Run the command line, and return the exit code."""
    first, *options = sys.argv[1:] or ["-"]
    if first.startswith("-") or (options and first != "install"):
        print(_USAGE, file=sys.stderr)
        return 2
    # The service runs as another user, who must be able to read all of this. None of it is secret.
    os.umask(0o022)
    if first == "install":
        return _install_service(options)
    directory = Path(first).absolute()
    print(f"{directory}/bin/stele is {_install_program(directory)}")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("stele.pyz: interrupted; run the same command again.", file=sys.stderr)
        sys.exit(130)
    except OSError as error:
        sys.exit(f"stele.pyz: {error}. Fix that, and run the same command again.")
