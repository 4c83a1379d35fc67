"""The ``__main__`` of stele.pyz, which also contains a Python and the wheels.

``python3 stele.pyz install OPTIONS`` puts Stele into /opt/stele, and runs ``stele install``.
``python3 stele.pyz DIRECTORY`` only installs or replaces the program.

Both build a virtual environment in a draft directory, and move it into place once it is complete.
This file runs on the host's own Python, from 3.11 on. It needs only the standard library, not even
pip.
"""

import fcntl
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import ZipFile

#: A host without a package index cannot add an extra later, so these are always installed.
EXTRAS = ("otel", "s3")
HOME = Path("/opt/stele")
#: The version that the wheels are for.
PYTHON = "3.14"
#: The bundled Python, in this file and in the environment. Whatever replaces ``lib`` removes it.
RUNTIME = f"lib/cpython{PYTHON}"
_SYSTEM_PYTHON = "--system-python"
_USAGE = f"""\
usage: python3 stele.pyz install [OPTIONS]   sets up this host's service; try --help
       python3 stele.pyz DIRECTORY           installs only the program, as in /opt/stele
       python3 stele.pyz DIRECTORY {_SYSTEM_PYTHON}
                                             the same, with the host's Python {PYTHON}"""
#: Where Debian, Red Hat and SUSE keep the CA certificates that the host trusts.
_CA_FILES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
)
_SITE_CUSTOMIZE = """\
# This Python's OpenSSL has no CA certificates, and does not know where the host keeps them.
import os

os.environ.setdefault("SSL_CERT_FILE", {!r})
os.environ.setdefault("SSL_CERT_DIR", "/etc/ssl/certs")
"""
#: The core may need a newer glibc than this host has. Stele then works without it.
_WARN = """
import sys
from kvnode.native import NO_CORE_WARNING
if NO_CORE_WARNING:
    print("stele.pyz: warning:", NO_CORE_WARNING, file=sys.stderr)
"""


def _call(*command: str | Path) -> None:
    """Run a program, which prints its own errors, and exit if it fails."""
    if code := subprocess.call(command):
        sys.exit(f"stele.pyz: {Path(command[0]).name} exited with {code}. Nothing was replaced.")


def _check_processor(wheels: list[str]) -> None:
    if not any(name.endswith(f"_{platform.machine()}.whl") for name in wheels):
        sys.exit(
            f"stele.pyz: this file was not built for {platform.machine()}. "
            "Build it on such a machine."
        )


def _find_system_python(home: Path) -> Path:
    name, is_running = f"python{PYTHON}", platform.python_version().startswith(f"{PYTHON}.")
    on_path = (shutil.which(name, path=directory) for directory in os.get_exec_path())
    for found in filter(None, (sys.executable if is_running else None, *on_path)):
        # A Python that an earlier installation has unpacked is about to be removed.
        if not Path(found).resolve().is_relative_to(home.resolve()):
            return Path(found)
    sys.exit(
        f"stele.pyz: this installation needs the host's Python {PYTHON}, but {name} is not on the "
        "PATH. Install it where all users can read it, and run this file with it."
    )


def _unpack_python(package: ZipFile, draft: Path) -> Path | None:
    """Return the interpreter, or None if this file has none for its processor."""
    if not (names := [name for name in package.namelist() if name.startswith(f"{RUNTIME}/")]):
        return None
    package.extractall(draft, names)
    python = draft / RUNTIME / "bin" / f"python{PYTHON}"
    python.chmod(0o755)
    return python


def _trust_host_certificates(draft: Path) -> None:
    ca_file = next(filter(os.path.exists, _CA_FILES), None)
    if (library := draft / RUNTIME / "lib" / f"python{PYTHON}").exists():
        text = _SITE_CUSTOMIZE.format(ca_file or _CA_FILES[0])
        (library / "sitecustomize.py").write_text(text, encoding="utf-8")
    # botocore and the trace exporter read certifi's list instead of OpenSSL's.
    listed = draft / "lib" / f"python{PYTHON}" / "site-packages" / "certifi" / "cacert.pem"
    if ca_file and listed.exists():
        listed.unlink()
        listed.symlink_to(ca_file)


def _build_environment(draft: Path, *, system_python: bool = False) -> str:
    """Install the wheels into a new virtual environment, and return Stele's version, or exit."""
    with TemporaryDirectory(prefix="stele-") as scratch, ZipFile(sys.argv[0]) as package:
        wheels = [name for name in package.namelist() if name.endswith(".whl")]
        _check_processor(wheels)
        bundled = None if system_python else _unpack_python(package, draft)
        bare = ("--without-pip", "--without-scm-ignore-files")
        _call(bundled or _find_system_python(draft.parent), "-I", "-m", "venv", *bare, draft)
        package.extractall(scratch, wheels)
        pip = next(Path(scratch).glob("pip-*.whl")) / "pip"
        stele = next(Path(scratch).glob("stele-*.whl"))
        python = draft / "bin" / "python"
        offline = ("--no-index", "--find-links", scratch, "--disable-pip-version-check")
        wanted = f"{stele}[{','.join(EXTRAS)}]"
        _call(python, "-I", pip, "install", "--isolated", "--quiet", *offline, wanted)
    _trust_host_certificates(draft)
    _call(python, "-I", "-c", _WARN)
    return stele.name.split("-")[1]


def _has_other_programs(home: Path) -> bool:
    if (home / "pyvenv.cfg").exists():
        return home != HOME and (home / "bin").exists() and not (home / "bin" / "stele").exists()
    return any((home / name).exists() for name in ("bin", "lib", "include"))


@contextmanager
def _draft_in(home: Path) -> Iterator[Path]:
    """Lock the home, and provide a temporary directory on its file system."""
    if _has_other_programs(home):
        sys.exit(f"stele.pyz: {home} has other programs. Move them away.")
    draft, had_home = home / ".new", home.exists()
    home.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(home, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit("stele.pyz: another installation is running. Wait for it.")
    shutil.rmtree(draft, ignore_errors=True)
    try:
        yield draft
    finally:
        shutil.rmtree(draft, ignore_errors=True)
        if not had_home and not any(home.iterdir()):
            home.rmdir()


def _install_service(options: list[str]) -> int:
    """Replace the program only once the new one has passed the checks of `stele install`."""
    hint = "" if options else "\nFor only the program, in a directory of that name, pass ./install."
    if os.geteuid():
        # sudo would drop the variables that reach a bucket.
        wanted = (n for n in os.environ if n.startswith("AWS_") or n.upper().endswith("_PROXY"))
        names = ",".join(sorted(filter(str.isidentifier, wanted)))
        sudo = f"`sudo --preserve-env={names}`" if names else "sudo"
        sys.exit(f"stele.pyz: only root can install the service. Use {sudo}.{hint}")
    program = HOME / "bin" / "stele"
    with _draft_in(HOME) as draft:
        print("unpacking Stele", file=sys.stderr)
        version = _build_environment(draft)
        check = [str(draft / "bin" / "stele"), "install", "--dry-run", f"--program={program}"]
        if not {"--dry-run", "--help", "-h"}.isdisjoint(options):
            print(f"stele.pyz would put Stele {version} into {HOME}.", file=sys.stderr)
            return subprocess.call([*check, *options])
        checked = subprocess.run([*check, *options], capture_output=True, text=True, check=False)
        if checked.returncode:
            print(checked.stderr.rstrip() + hint, file=sys.stderr)
            return checked.returncode
        # This copy repairs the installation, and installs further hosts.
        shutil.copyfile(sys.argv[0], draft / "stele.pyz")
        _move_home(draft)
    print(f"{program} is {version}", file=sys.stderr, flush=True)
    return os.execv(program, [str(program), "install", *options])  # noqa: S606


def _move_home(draft: Path) -> None:
    """Replace the virtual environment in the draft's parent, and leave its other files alone."""
    home = draft.parent
    for file in (draft / "pyvenv.cfg", *(draft / "bin").iterdir()):
        if file.is_file() and not file.is_symlink():
            file.write_bytes(file.read_bytes().replace(bytes(draft), bytes(home)))
        elif file.is_symlink() and (target := file.readlink()).is_relative_to(draft):
            file.unlink()
            file.symlink_to(home / target.relative_to(draft))
    _call("sync", "--file-system", draft)
    libraries = [f"lib/{path.name}" for path in (draft / "lib").iterdir()]
    others = {path.name for path in draft.iterdir()} - {"pyvenv.cfg", "lib", "bin"}
    # pyvenv.cfg marks the other entries as replaceable, and bin needs them all.
    for name in ("pyvenv.cfg", *libraries, *others, "bin"):
        old = home / name
        old.parent.mkdir(exist_ok=True)
        if old.is_dir():
            shutil.move(old, draft / f"old-{old.name}")
        (draft / name).replace(old)
    # A service on another version of Python keeps importing from its own directories.
    for old in (home / "lib").glob("*python3*"):
        if f"lib/{old.name}" not in libraries and not _is_in_use(old):
            shutil.move(old, draft / f"old-{old.name}")


def _is_in_use(directory: Path) -> bool:
    """Return whether a process has loaded a program or an extension module from a directory."""
    prefix = bytes(directory.resolve()) + b"/"
    for process in Path("/proc").glob("[0-9]*"):
        # The process may have exited, or may belong to another user.
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            if prefix in (process / "maps").read_bytes():
                return True
    return False


def main() -> int:
    """Run the command line, and return the exit code."""
    first, *options = sys.argv[1:] or ["-"]
    if first.startswith("-") or (first != "install" and options not in ([], [_SYSTEM_PYTHON])):
        print(_USAGE, file=sys.stderr)
        return 2
    # The service runs as another user, who must be able to read all of this. None of it is secret.
    os.umask(0o022)
    if first == "install":
        return _install_service(options)
    home = Path(os.path.abspath(first))  # noqa: PTH100 (as venv does, which keeps links)
    with _draft_in(home) as draft:
        version = _build_environment(draft, system_python=bool(options))
        _move_home(draft)
    print(f"{home}/bin/stele is {version}")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("stele.pyz: interrupted; run the same command again.", file=sys.stderr)
        sys.exit(130)
    except OSError as error:
        sys.exit(f"stele.pyz: {error}. Fix that, and run the same command again.")
