"""Fixtures for tests with real processes. No process outlives the tests.

A start takes seconds, so most tests share a cluster, which is restored to health before each test.
A test must count only its own documents and requests, never the totals.
"""

import os
from contextlib import closing

import pytest

from scripts.browser import chromium
from scripts.stage.cluster import LocalCluster
from tests.support.clusters import QUICK, REGIONS, UNTRACED, Cluster
from tests.support.collector import CAN_EXPORT, Collector


@pytest.fixture
def make_cluster(tmp_path):
    """``make_cluster(nodes=3, regions=1, config=TOML, edge=False)``; ``up`` starts the result."""
    made: list[LocalCluster] = []

    def make(**options):
        directory = tmp_path / f"cluster{len(made)}"
        directory.mkdir()
        made.append(Cluster(directory, **options))
        return made[-1]

    yield make
    for cluster in made:
        cluster.close()


@pytest.fixture(scope="package")
def shared(tmp_path_factory):
    """``shared(regions=2)`` returns a running, healthy cluster.

    Equal arguments share one cluster.
    """
    made: dict[str, LocalCluster] = {}

    def get(**options):
        name = repr(sorted(options.items()))
        if name not in made:
            made[name] = Cluster(tmp_path_factory.mktemp("shared"), **options)
        made[name].restore_all_nodes()
        return made[name]

    yield get
    for cluster in made.values():
        cluster.close()


@pytest.fixture(scope="package")
def collector():
    """A trace collector for the spans of the two-region cluster."""
    with closing(Collector()) as started:
        yield started


@pytest.fixture
def cluster(shared):
    """Three nodes, ready."""
    return shared(config=QUICK + UNTRACED)


@pytest.fixture
def single(shared):
    """One node, ready."""
    return shared(nodes=1, config=QUICK)


@pytest.fixture
def two(shared, collector):
    """Regions a and b of three nodes each, ready."""
    exports = f'otlp_endpoint = "{collector.url}"\n' if CAN_EXPORT else ""
    return shared(regions=2, config=QUICK + REGIONS + UNTRACED + exports)


@pytest.fixture
def core_hider(monkeypatch, tmp_path):
    """While this file exists, the import of the core fails in every new Python process."""
    pytest.importorskip("plyvel_next")
    file = tmp_path / "sitecustomize.py"
    file.write_text("import sys\nsys.modules['kvnode.native.core'] = None\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return file


@pytest.fixture(scope="module")
def browser():
    """One browser for all tests of a file. Each test has its own profile."""
    with chromium() as started:
        yield started


@pytest.fixture(params=[(1280, 740), (390, 740)], ids=["laptop", "phone"])
def screen(request, browser):
    """A browser profile with the window of a laptop, and then with that of a phone."""
    viewport = dict(zip(("width", "height"), request.param, strict=True))
    with browser.new_context(viewport=viewport, ignore_https_errors=True) as context:
        yield context
