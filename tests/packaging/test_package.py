"""The one file that installs Stele on hosts without a network."""

import ensurepip
import os
import platform
import shutil
import ssl
import subprocess
import sys
import sysconfig
from pathlib import Path
from zipfile import ZipFile

import pytest

from scripts import install
from scripts.corebuild.options import Options
from scripts.corebuild.runtime import LICENCES
from scripts.package import add_python, build, collect, needs, pack, run
from tests.support.tools import skip_or_fail

METADATA = """\
Metadata-Version: 2.4
Name: some-thing
Version: 1
Requires-Dist: always>=2
Requires-Dist: old[fast]>=1.5; python_version < "3.15"
Requires-Dist: new>=2.1; python_version >= "3.15"
Requires-Dist: extra; extra == "more"
"""


def test_dependencies_are_resolved_for_the_installers_python(tmp_path):
    """Even with another target version, pip resolves dependencies for the Python that runs it."""
    wheel = tmp_path / "some_thing-1-py3-none-any.whl"
    with ZipFile(wheel, "w") as made:
        made.writestr("some_thing-1.dist-info/METADATA", METADATA)
    assert needs(wheel) == ["always>=2", "old[fast]>=1.5"]
    assert needs(wheel, extras=["more"]) == ["always>=2", "old[fast]>=1.5", "extra"]


def test_a_dependency_without_a_pin_stops_the_build(tmp_path, monkeypatch):
    monkeypatch.setattr("scripts.package.download", lambda *call: {**call[-1], "newcomer": "1.0"})
    with pytest.raises(SystemExit, match=r"no version for newcomer\. Run"):
        collect(tmp_path / "stele.whl")


def test_build_skips_bytecode_that_another_process_is_writing(tmp_path, monkeypatch):
    for name in ("cluster", "kvnode/__pycache__", "docservice/stele", "scripts"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("pyproject.toml", "setup.py", "README.md", "docservice/stele/__init__.py"):
        (tmp_path / name).touch()
    # Like Python's temporary file, it is listed but cannot be opened.
    (tmp_path / "kvnode/__pycache__/node.cpython-314.pyc.1234").symlink_to("renamed")
    monkeypatch.setattr("scripts.package.ROOT", tmp_path)
    monkeypatch.setattr("scripts.package.build_wheels", lambda *_: sys.exit("copied"))
    with pytest.raises(SystemExit, match="copied"):
        build(tmp_path, "1")


@pytest.fixture(scope="module")
def host_python():
    """The oldest Python that runs the installer, which is that of Debian 12."""
    return shutil.which("python3.11", path="/usr/bin") or skip_or_fail("there is no Python 3.11")


@pytest.fixture(scope="module")
def contents(tmp_path_factory):
    contents = tmp_path_factory.mktemp("contents")
    yield contents
    shutil.rmtree(contents)


@pytest.fixture
def bundled(contents, system_certificates):
    """A directory with the installer's own Python, which is downloaded unless it is cached."""
    if not ((contents / install.RUNTIME).exists() or add_python(contents)):
        pytest.skip("no Python is pinned for this machine")
    return contents


def installer(contents, version="1", *, requires="", machine=None):
    """Pack a stand-in for Stele, whose command prints its version, with the real pip."""
    for old in contents.glob("*.whl"):
        old.unlink()
    name, tag = f"stele-{version}", f"py3-none-linux_{machine or platform.machine()}"
    metadata = f"Metadata-Version: 2.1\nName: stele\nVersion: {version}\n"
    metadata += "".join(f"Provides-Extra: {extra}\n" for extra in install.EXTRAS)
    files = {
        "kvnode/__init__.py": f"def main(): print({version})",
        "kvnode/native/__init__.py": "NO_CORE_WARNING = 'GLIBC_2.36 not found'",
        # pip compiles it, which adds a directory to bin.
        f"{name}.data/scripts/tool.py": "",
        "certifi/cacert.pem": "certifi's own list",
        f"{name}.dist-info/METADATA": metadata + f"Requires-Dist: {requires}\n" * bool(requires),
        f"{name}.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true",
        f"{name}.dist-info/entry_points.txt": "[console_scripts]\nstele = kvnode:main",
        f"{name}.dist-info/RECORD": "",
    }
    with ZipFile(contents / f"{name}-{tag}.whl", "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)
    own = Path(ensurepip.__file__).with_name("_bundled")
    pip = next(Path(sysconfig.get_config_var("WHEEL_PKG_DIR") or own).glob("pip-*.whl"))
    (contents / pip.name).symlink_to(pip)
    pack(contents, contents / "stele.pyz")
    return contents / "stele.pyz"


def attempt(*command, path=os.defpath, **options):
    """Run a command without this process's variables, such as those for certificates."""
    return subprocess.run(
        command, env={"PATH": path}, capture_output=True, text=True, check=False, **options
    )


def output(*command, **options):
    result = attempt(*command, **options)
    assert not result.returncode, result.stderr
    return result.stdout.strip()


@pytest.fixture
def path_with_python():
    """A PATH that has the version of Python that the wheels are for."""
    name = f"python{install.PYTHON}"
    python = shutil.which(name) or skip_or_fail(f"there is no {name}")
    return f"{Path(python).parent}:{os.defpath}"


@pytest.fixture
def home(bundled, host_python):
    """An installation with its own Python, which the host's Python has made. Tests share it."""
    home = bundled / "opt" / "my stele"
    if not home.exists():
        result = attempt(host_python, installer(bundled), home, umask=0o077)
        assert not result.returncode, result.stderr
        assert "warning: GLIBC_2.36 not found" in result.stderr
    return home


def test_an_installation_runs_on_its_own_python(home):
    assert output(home / "bin/stele") == "1"
    libraries = "import ssl, lzma, compression.zstd; print(open('/proc/self/maps').read())"
    loaded = output(home / "bin/python", "-c", libraries)
    for name in (
        f"bin/python{install.PYTHON}",
        "lib/libssl.so",
        "lib/libzstd.so",
        "lib/liblzma.so",
    ):
        assert f"{home / install.RUNTIME}/{name}" in loaded
    notices = (home / install.RUNTIME / LICENCES).read_text()
    assert "PYTHON SOFTWARE FOUNDATION LICENSE" in notices
    assert "===== openssl =====" in notices


def test_an_installation_is_readable_by_the_service_user_under_any_umask(home):
    """Regression: under umask 027 the service could not start."""
    paths = (home.parent, *home.parent.rglob("*"))
    assert [path for path in paths if not path.lstat().st_mode & 0o004] == []


def test_an_installation_trusts_the_hosts_certificates(home):
    system = Path("/etc/ssl/certs/ca-certificates.crt")
    if not system.exists():
        skip_or_fail("the host has no CA certificates")
    count = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))"
    expected = len(ssl.create_default_context(cafile=system).get_ca_certs())
    assert int(output(home / "bin/python", "-c", count)) == expected > 0
    assert next(home.rglob("certifi/cacert.pem")).samefile(system)
    own = "import ssl; print(ssl.get_default_verify_paths().cafile)"
    assert output("env", f"SSL_CERT_FILE={__file__}", home / "bin/python", "-c", own) == __file__


def test_the_bundled_python_does_not_name_the_builders_cache(bundled):
    cache = bytes(Options.read().cache)
    files = filter(Path.is_file, (bundled / install.RUNTIME).rglob("*"))
    assert [file for file in files if cache in file.read_bytes()] == []


def test_system_python_option_leaves_the_bundled_one_out(tmp_path, bundled, path_with_python):
    home = tmp_path / "home"
    output(sys.executable, installer(bundled), home, "--system-python", path=path_with_python)
    assert output(home / "bin/stele") == "1"
    assert not (home / install.RUNTIME).exists()


def test_the_python_that_is_being_replaced_does_not_count_as_the_hosts(home, bundled):
    command = (home / "bin/python", installer(bundled), home, "--system-python")
    assert "needs the host's Python" in attempt(*command, path=str(home / "bin")).stderr
    assert output(home / "bin/stele") == "1"


def test_a_file_without_a_python_names_the_one_that_it_needs(tmp_path, host_python):
    result = attempt(host_python, installer(tmp_path), tmp_path / "home", path=str(tmp_path))
    assert "needs the host's Python 3.14" in result.stderr
    assert result.returncode == 1
    assert not (tmp_path / "home").exists()


def test_rejects_another_processor(tmp_path, host_python):
    result = attempt(host_python, installer(tmp_path, machine="s390x"), tmp_path / "home")
    assert f"not built for {platform.machine()}" in result.stderr


@pytest.mark.parametrize("files", [["bin/ls"], ["bin/django-admin", "pyvenv.cfg"]])
def test_rejects_a_directory_with_other_programs(tmp_path, host_python, files):
    (tmp_path / "home/bin").mkdir(parents=True)
    for name in files:
        (tmp_path / "home" / name).touch()
    result = attempt(host_python, installer(tmp_path), tmp_path / "home")
    assert "has other programs" in result.stderr
    assert (tmp_path / "home" / files[0]).exists()


def test_a_failed_upgrade_leaves_the_old_program(tmp_path, host_python, path_with_python):
    home = tmp_path / "home"
    output(host_python, installer(tmp_path), home, path=path_with_python)
    before = sorted(home.rglob("*"))
    broken = installer(tmp_path, "2", requires="missing")
    assert (
        "Nothing was replaced" in attempt(host_python, broken, home, path=path_with_python).stderr
    )
    assert sorted(home.rglob("*")) == before
    assert output(home / "bin/stele") == "1"


def test_an_upgrade_keeps_another_pythons_modules_while_they_are_in_use(
    tmp_path, host_python, path_with_python
):
    home = tmp_path / "home"
    output(host_python, "-m", "venv", "--without-pip", home)
    (home / "bin/stele").touch()
    (home / "notes").write_text("the operator's")
    packages = home / "lib/python3.11/site-packages"
    (packages / "lazy.py").write_text("print('imported')")
    shutil.copy(output(host_python, "-c", "import _ssl; print(_ssl.__file__)"), packages)
    program = "import ctypes, sys; ctypes.CDLL(sys.argv[1]); input('ready\\n'); import lazy"
    command = [home / "bin/python", "-uc", program, next(packages.glob("*.so"))]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as service:
        assert service.stdout.readline() == "ready\n"
        output(host_python, installer(tmp_path), home, path=path_with_python)
        assert service.communicate("\n")[0] == "imported\n"
    output(host_python, installer(tmp_path, "2"), home, path=path_with_python)
    assert output(home / "bin/stele") == "2"
    assert not packages.parent.exists()
    assert (home / "notes").read_text() == "the operator's"


@pytest.mark.cluster
@pytest.mark.long  # It downloads all that Stele needs.
@pytest.mark.usefixtures("system_certificates")
def test_installer_installs_and_upgrades_offline(tmp_path, host_python):
    """This works without a package index, and even if both builds have the same version."""
    wheels, package, target = tmp_path / "wheels", tmp_path / "dist" / "stele.pyz", tmp_path / "opt"
    wheels.mkdir()
    for name in ("1", "2"):
        for old in wheels.glob("stele-*.whl"):
            old.unlink()
        stele = build(wheels, name)
        if name == "1":
            collect(stele)
            add_python(wheels)
        pack(wheels, package)
        nothing = {"PATH": "/usr/bin:/bin", "PIP_INDEX_URL": "http://127.0.0.1:9/"}
        subprocess.run([host_python, package, target], env=nothing, check=True)
        assert run([target / "bin" / "stele", "--version"], tmp_path).strip().endswith(f"+{name}")
    output(target / "bin/python", "-c", "import zoneinfo; zoneinfo.ZoneInfo('Europe/Berlin')")
