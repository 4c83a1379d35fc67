"""Both distributions work with their oldest supported dependencies: ``make oldest``."""

import tomllib

import pytest
from packaging.requirements import Requirement

from scripts.package import PROJECTS, ROOT, build_wheels, copy_tree, pythons
from tests.packaging.environments import PROGRAM, Environment, find_python, started

#: These tests download the libraries.
pytestmark = [pytest.mark.cluster, pytest.mark.long]
#: The oldest libraries have no wheels for a new Python.
PYTHON = pythons()[0]


def oldest(project):
    """Return each dependency at the oldest version that pyproject.toml allows."""
    text = (ROOT / PROJECTS[project] / "pyproject.toml").read_text()
    for line in tomllib.loads(text)["project"]["dependencies"]:
        needed = Requirement(line)
        if needed.marker is not None and not needed.marker.evaluate({"python_version": PYTHON}):
            continue
        (least,) = (one.version for one in needed.specifier if one.operator == ">=")
        yield f"{needed.name}=={least}"


def test_cluster_works_with_the_oldest_supported_library_versions(tmp_path):
    """A user's other programs, or a rarely updated index, may hold the libraries back."""
    (tmp_path / "tree").mkdir()
    wheels = build_wheels(copy_tree(tmp_path / "tree"), tmp_path)
    environments, python = {}, find_python(PYTHON, tmp_path / "python")
    for project, wheel in wheels.items():
        (tmp_path / project).mkdir()
        made = environments[project] = Environment(tmp_path / project, python)
        made.pip("install", "--no-compile", wheel, *oldest(project))
    (tmp_path / "cluster").mkdir()
    with started(environments["stele"], tmp_path / "cluster") as cluster:
        for made in environments.values():
            assert made.python("-c", PROGRAM, cluster.http_url("a1")).endswith(" not-found")
