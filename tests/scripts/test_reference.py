"""The generated pages of the manual match the code."""

import pytest

from kvnode.views.catalog import FINDING_TYPES_BY_CODE
from scripts.reference import PAGES, render


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_generated_reference_page_is_up_to_date(page):
    is_current = page.read_text(encoding="utf-8") == render(page)
    assert is_current, f"{page} is out of date; run `make reference`"


def test_troubleshooting_explains_every_finding():
    text = render(next(page for page in PAGES if page.name == "troubleshooting.md"))
    assert [code for code in FINDING_TYPES_BY_CODE if f"| `{code}` |" not in text] == []
