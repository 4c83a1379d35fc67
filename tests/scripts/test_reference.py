"""The generated pages of the manual match the code."""

import re

import pytest

from kvnode.views.catalog import FINDING_TYPES_BY_CODE
from scripts.reference import PAGES, render
from scripts.reference.troubleshooting import RULES


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_generated_reference_page_is_up_to_date(page):
    is_current = page.read_text(encoding="utf-8") == render(page)
    assert is_current, f"{page} is out of date; run `make reference`"


def test_troubleshooting_explains_every_finding_and_alert():
    text = render(next(page for page in PAGES if page.name == "troubleshooting.md"))
    names = [
        *FINDING_TYPES_BY_CODE,
        *re.findall(r"alert: (\w+)", RULES.read_text(encoding="utf-8")),
    ]
    assert [name for name in names if f"| `{name}` |" not in text] == []
    # The text for a finding whose template needs a value that the page has no example for.
    assert "newer release of stele" not in text
