"""A test whose program is missing is skipped, or fails where all programs are required."""

import pytest

from tests.support.tools import require


@pytest.mark.parametrize(
    ("required", "outcome"), [("", pytest.skip.Exception), ("1", pytest.fail.Exception)]
)
def test_missing_program_fails_a_test_only_if_tools_are_required(monkeypatch, required, outcome):
    monkeypatch.setenv("STELE_REQUIRE_TOOLS", required)
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception)) as ended:
        require("no-such-program")
    assert ended.type is outcome
    assert "no-such-program is not installed" in str(ended.value)


@pytest.mark.needs("sh")
def test_first_installed_program_is_returned():
    assert require("no-such-program", "sh").endswith("/sh")
