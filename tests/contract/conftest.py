"""Runs each contract test on every engine, and on every LevelDB binding."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from tests.contract.engines import BENCHES, LIBRARIES, running_on
from tests.support.torn import memory_directory


@pytest.fixture
def tmp_path():
    """A directory in memory, because every write is synced."""
    with memory_directory() as name:
        yield Path(name)


@pytest.fixture(params=BENCHES)
def bench(request, tmp_path):
    """Each engine in turn. It is empty, except for the identity row in LevelDB."""
    library = LIBRARIES.get(request.param)
    with running_on(library) if library else nullcontext():
        bench = BENCHES[request.param](tmp_path)
        yield bench
        bench.close()
    assert bench.failures == []


@pytest.fixture(params=LIBRARIES)
def library(request):
    """The LevelDB binding with which databases are opened."""
    with running_on(LIBRARIES[request.param]):
        yield
