"""The one file that installs Stele on hosts without a network."""

import ensurepip
import platform
import subprocess
import sys
import sysconfig
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile

import pytest

from scripts import install
from scripts.package import build, collect, needs, pack, run

METADATA = """\
Metadata-Version: 2.4
Name: some-thing
Version: 1
Requires-Dist: always>=2
Requires-Dist: old[fast]>=1.5; python_version < "3.12"
Requires-Dist: new>=2.1; python_version >= "3.12"
Requires-Dist: extra; extra == "more"
"""


@pytest.mark.parametrize(
    ("python", "needed"), [("3.11", "old[fast]>=1.5"), ("3.12", "new>=2.1"), ("3.14", "new>=2.1")]
)
def test_dependencies_are_resolved_for_the_target_python(tmp_path, python, needed):
    """Even with another target version, pip resolves dependencies for the Python that runs it."""
    wheel = tmp_path / "some_thing-1-py3-none-any.whl"
    with ZipFile(wheel, "w") as made:
        made.writestr("some_thing-1.dist-info/METADATA", METADATA)
    assert needs(wheel, python) == ["always>=2", needed]
    assert needs(wheel, python, extras=["more"]) == ["always>=2", needed, "extra"]


def test_a_dependency_without_a_pin_stops_the_build(tmp_path, monkeypatch):
    monkeypatch.setattr("scripts.package.download", lambda *call: {**call[-1], "newcomer": "1.0"})
    with pytest.raises(SystemExit, match=r"no version for newcomer\. Run"):
        collect(tmp_path / "stele.whl", ["3.12"])


def test_build_skips_bytecode_that_another_process_is_writing(tmp_path, monkeypatch):
    for name in ("cluster", "kvnode/__pycache__", "docservice/stele", "scripts"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("pyproject.toml", "setup.py", "README.md", "docservice/stele/__init__.py"):
        (tmp_path / name).touch()
    # Like Python's temporary file, it is listed but cannot be opened.
    (tmp_path / "kvnode/__pycache__/node.cpython-311.pyc.1234").symlink_to("renamed")
    monkeypatch.setattr("scripts.package.ROOT", tmp_path)
    monkeypatch.setattr("scripts.package.build_wheels", lambda *_: sys.exit("copied"))
    with pytest.raises(SystemExit, match="copied"):
        build(tmp_path, "1")


@pytest.mark.parametrize(
    ("minor", "machine", "said"),
    [
        (10, "x86_64", "needs Python 3.11 to 3.14, not 3.10.1"),
        (11, "x86_64", ""),
        (14, "x86_64", ""),
        (15, "x86_64", "such as python3.14"),
        (14, "aarch64", "not built for aarch64"),
    ],
)
def test_installer_names_the_pythons_that_it_fits(monkeypatch, minor, machine, said):
    """Regression: a wheel for the stable ABI of 3.10 made that version look supported."""
    wheels = [
        "pip-26.0-py3-none-any.whl",
        "pyrage-1.4.0-cp310-abi3-manylinux_2_17_x86_64.manylinux2014_x86_64.whl",
        *(f"uvloop-0.24.0-cp3{n}-cp3{n}-manylinux2014_x86_64.whl" for n in range(11, 15)),
    ]
    monkeypatch.setattr(install, "sys", SimpleNamespace(version_info=(3, minor)))
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(platform, "python_version", lambda: f"3.{minor}.1")
    problem = install._incompatibility(wheels)
    assert said in problem
    assert bool(problem) == bool(said)


def test_an_installation_is_readable_by_the_service_user_under_any_umask(tmp_path):
    """Regression: under umask 027 the service could not start. Also reports a missing core."""
    python = f"cp3{sys.version_info[1]}"
    tag = f"{python}-{python}-linux_{platform.machine()}"
    with ZipFile(tmp_path / f"stele-0-{tag}.whl", "w") as wheel:
        wheel.writestr("kvnode/native/__init__.py", "NO_CORE_WARNING = 'GLIBC_2.36 not found'")
        wheel.writestr(
            "stele-0.dist-info/METADATA", "Metadata-Version: 2.1\nName: stele\nVersion: 0"
        )
        wheel.writestr("stele-0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        wheel.writestr("stele-0.dist-info/RECORD", "")
    bundled = Path(ensurepip.__file__).with_name("_bundled")
    pip = next(Path(sysconfig.get_config_var("WHEEL_PKG_DIR") or bundled).glob("pip-*.whl"))
    (tmp_path / pip.name).symlink_to(pip)
    pack(tmp_path, tmp_path / "stele.pyz")
    top = tmp_path / "opt"
    command = [sys.executable, tmp_path / "stele.pyz", top / "stele"]
    result = subprocess.run(command, umask=0o077, capture_output=True, text=True, check=True)
    assert "warning: GLIBC_2.36 not found" in result.stderr
    assert any(top.rglob("native/__init__.py"))
    assert [path for path in (top, *top.rglob("*")) if not path.lstat().st_mode & 0o004] == []


@pytest.mark.cluster
@pytest.mark.long  # It downloads all that Stele needs.
def test_installer_installs_and_upgrades_offline(tmp_path):
    """This works without a package index, and even if both builds have the same version."""
    wheels, package, target = tmp_path / "wheels", tmp_path / "dist" / "stele.pyz", tmp_path / "opt"
    wheels.mkdir()
    for name in ("1", "2"):
        for old in wheels.glob("stele-*.whl"):
            old.unlink()
        stele = build(wheels, name)
        if name == "1":
            collect(stele, [f"{sys.version_info[0]}.{sys.version_info[1]}"])
        pack(wheels, package)
        nothing = {"PATH": "/usr/bin:/bin", "PIP_INDEX_URL": "http://127.0.0.1:9/"}
        subprocess.run([sys.executable, package, target], env=nothing, check=True)
        assert run([target / "bin" / "stele", "--version"], tmp_path).strip().endswith(f"+{name}")
