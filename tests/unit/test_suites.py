"""Renaming a file does not silently move its tests to another suite."""

from tests.consistency import PROPERTIES
from tests.suites import QUICK_FILES, SLOW_PATHS, TESTS


def test_every_listed_path_exists():
    names = [name for files in PROPERTIES.values() for name in files]
    paths = [*SLOW_PATHS, *QUICK_FILES, *(f"unit/{name}" for name in names)]
    assert [path for path in paths if not (TESTS / path).exists()] == []
