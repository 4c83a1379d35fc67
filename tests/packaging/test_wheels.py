"""The contents and dependencies of the two wheels."""

import ast
import sys
import tarfile
from email.parser import Parser
from importlib.metadata import packages_distributions
from itertools import product
from zipfile import ZipFile

import pytest
import stele
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import docservice.client
from scripts.package import PROJECTS, ROOT, build_wheels, copy_tree, run
from tests.support.other_system import PRELUDE

pytestmark = pytest.mark.xdist_group("wheels")

SERVER, CLIENT = PROJECTS
#: What the program reads or shows, and what type checkers look for.
DATA = {".css", ".html", ".js", ".md", ".service", ".svg", ".typed"}


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    """A source tree with stale build output from an earlier release, which packaged ``scripts``."""
    tree = copy_tree(tmp_path_factory.mktemp("tree"))
    stale = tree / "build" / "lib" / "scripts"
    stale.mkdir(parents=True)
    (stale / "__init__.py").touch()
    return tree


@pytest.fixture(scope="module")
def wheels(tree, tmp_path_factory):
    """The wheels by distribution name. The server's is built as if there were no compiler."""
    without_compiler = {"CXX": "false", "STELE_OFFLINE": "1", "STELE_REQUIRE_CORE": "0"}
    built = build_wheels(tree, tmp_path_factory.mktemp("wheels"), without_compiler)
    opened = {name: ZipFile(path) for name, path in built.items()}
    yield opened
    for wheel in opened.values():
        wheel.close()


def files(wheel):
    """Return the files of a wheel, except for its metadata."""
    return {name for name in wheel.namelist() if ".dist-info/" not in name}


def metadata(wheel):
    """Name, version, requirements and description."""
    name = next(name for name in wheel.namelist() if name.endswith(".dist-info/METADATA"))
    return Parser().parsestr(wheel.read(name).decode())


def requirements(wheel):
    """Return the names of the distributions that a wheel requires, including extras."""
    lines = metadata(wheel).get_all("Requires-Dist", [])
    return {canonicalize_name(Requirement(line).name) for line in lines}


def imported(wheel):
    """Return the modules and names that a wheel's modules import, at any nesting level."""
    nodes = [
        node
        for name in files(wheel)
        if name.endswith(".py")
        for node in ast.walk(ast.parse(wheel.read(name)))
    ]
    plain = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    parts = [node for node in nodes if isinstance(node, ast.ImportFrom)]
    return plain | {f"{node.module}.{alias.name}" for node in parts for alias in node.names}


def test_server_wheel_contains_exactly_the_source_modules_and_pages(wheels):
    """A missing package would be noticed only where there is no checkout.

    A top-level ``scripts`` or ``tests`` would shadow the user's own packages.
    """
    expected = {
        path.relative_to(ROOT).as_posix().replace("docservice/stele/", "stele/")
        for package in ("cluster", "docservice", "kvnode")
        for path in (ROOT / package).rglob("*")
        if path.suffix in DATA | {".py"}
    }
    expected.add("kvnode/native/core.failure.txt")
    assert files(wheels[SERVER]) == expected - {"docservice/client/README.md"}


def test_source_distribution_contains_all_sources_of_the_native_core(tree, tmp_path):
    """Without the headers it would be installed without the core, and nobody would notice."""
    build = f"from setuptools.build_meta import build_sdist; build_sdist({str(tmp_path)!r})"
    run([sys.executable, "-c", build], tree)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as opened:
        held = {name.partition("/")[2] for name in opened.getnames()}
    needed = run(["git", "ls-files", "setup.py", "kvnode/native", "scripts/corebuild"], tree)
    assert {*needed.split(), "scripts/__init__.py"} <= held


def test_pip_build_fails_if_the_core_is_required_and_cannot_be_built(tree, tmp_path):
    variables = {"CXX": "false", "STELE_OFFLINE": "1", "STELE_REQUIRE_CORE": "1"}
    with pytest.raises(AssertionError, match=r"(?s)core was not built.*false.*STELE_REQUIRE_CORE"):
        build_wheels(tree, tmp_path, variables)
    assert list(tmp_path.glob("stele-*")) == []


def test_other_systems_build_a_pure_wheel_that_needs_neither_leveldb_nor_uvloop(tmp_path):
    """``stele.testing`` is all that they get from it, apart from the client."""
    tree = copy_tree(tmp_path)
    build = f"import setuptools.build_meta\n{PRELUDE}\nsetuptools.build_meta.build_wheel('dist')"
    run([sys.executable, "-c", build], tree)
    with ZipFile(tree / "dist" / f"stele-{stele.__version__}-py3-none-any.whl") as wheel:
        assert "stele/testing.py" in files(wheel)
        required = [*map(Requirement, metadata(wheel).get_all("Requires-Dist"))]
    for system, version in product(("darwin", "win32", "linux"), ("3.14", "3.15")):
        target = {"sys_platform": system, "python_version": version, "extra": ""}
        names = [item.name for item in required if not item.marker or item.marker.evaluate(target)]
        native = [name for name in names if name.startswith(("plyvel", "uvloop"))]
        on_linux = ["plyvel-next", "uvloop"] if version == "3.14" else ["uvloop"]
        assert native == (on_linux if system == "linux" else [])


def test_client_wheel_contains_no_server_files(wheels):
    """Its folder holds the same modules as the server's wheel, and a path file exposes them.

    No file belongs to both: pip would remove it with either of them, and break the other.
    """
    folder = "stele-client/"
    held = {
        name for name in files(wheels[SERVER]) if name.startswith(("docservice/client", "stele"))
    }
    assert files(wheels[CLIENT]) == {f"{folder}{name}" for name in held} | {"stele-client.pth"}
    assert wheels[CLIENT].read("stele-client.pth").decode() == "stele-client\n"
    declared = map(Requirement, metadata(wheels[CLIENT]).get_all("Requires-Dist"))
    markers = {item.name: item.marker and str(item.marker) for item in declared}
    assert markers == {"msgspec": None, "authlib": 'extra == "authlib"'}


@pytest.mark.parametrize("name", PROJECTS)
def test_wheels_import_only_bundled_or_declared_packages(name, wheels):
    """``stele load`` once needed ``scripts``, which only a checkout has."""
    own = {"docservice", "stele"} | {path.split("/")[0] for path in files(wheels[name])}
    # Type checkers have this one built in.
    own |= {"_typeshed"}
    providers = packages_distributions()
    asked_for = requirements(wheels[name])
    missing = {
        imports
        for imports in imported(wheels[name])
        if (top := imports.split(".")[0]) not in own | sys.stdlib_module_names
        # A dependency that only another Python needs is not installed, so only its name is known.
        and not asked_for & {canonicalize_name(one) for one in providers.get(top, [imports])}
    }
    assert missing == set()


def test_server_and_client_wheels_have_the_same_version(wheels):
    """Both equal ``stele.__version__``."""
    versions = {metadata(wheel)["Version"] for wheel in wheels.values()}
    assert versions == {stele.__version__}


def test_build_leaves_the_git_tree_clean(tree, wheels):
    """Otherwise build output could be committed by mistake."""
    assert wheels
    assert run(["git", "status", "--porcelain"], tree) == ""


def test_stele_package_exports_the_entire_client_api():
    """This includes the errors, so that one import is enough."""
    # A test before this one may have imported the modules ``stele.testing`` and ``stele.authlib``.
    names = {name for name in vars(stele) if not name.startswith("_")} - {"testing", "authlib"}
    assert names == {*docservice.client.__all__}
    errors = docservice.client.errors.PROBLEM_CLASSES.values()
    assert {error.__name__ for error in errors} <= names
