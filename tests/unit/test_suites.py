"""Renaming a file does not silently move its tests to another suite."""

import re

from tests.suites import QUICK_FILES, SLOW_PATHS, TESTS


def test_every_listed_path_exists():
    makefile = (TESTS.parent / "Makefile").read_text().replace("\\\n", "")
    names = re.search(r"^CONSISTENCY := (.+)", makefile, re.MULTILINE)[1].split()
    paths = [*SLOW_PATHS, *QUICK_FILES, *(f"unit/{name}.py" for name in names)]
    assert [path for path in paths if not (TESTS / path).exists()] == []
