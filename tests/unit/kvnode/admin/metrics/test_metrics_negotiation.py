"""``/metrics`` claims only a version of the text format that the scraper accepts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.admin.metrics.negotiation import metrics_content_type

OPENMETRICS = "application/openmetrics-text;version=1.0.0"


@pytest.mark.parametrize(
    ("accept", "version"),
    [
        ("", "0.0.4"),
        ("*/*", "0.0.4"),
        ("text/plain", "0.0.4"),
        ("text/plain;version=0.0.4", "0.0.4"),
        (f"{OPENMETRICS},text/plain;version=0.0.4;q=0.5,*/*;q=0.1", "0.0.4"),
        (f"{OPENMETRICS};q=0.5,text/plain;version=1.0.0;q=0.3,text/plain;q=0.2", "1.0.0"),
        ('Text/Plain; version="1.0.0"', "1.0.0"),
        ("text/plain;version=1.0.0;q=0.2, text/plain;version=0.0.4", "0.0.4"),
        ("text/plain;version=1.0.0;q=0", "0.0.4"),
        ("text/plain;version=1.0.0;q=high", "0.0.4"),
        ("text/plain;version=2.0.0", "0.0.4"),
    ],
)
def test_version_is_the_one_that_the_scraper_prefers(accept, version):
    assert metrics_content_type(accept) == f"text/plain; version={version}; charset=utf-8"


@given(st.lists(st.sampled_from(["text/plain", ";", ",", "q=", "version=", "nan", "1", ".", '"'])))
def test_malformed_header_gets_the_version_that_every_scraper_reads(parts):
    assert "0.0.4" in metrics_content_type("".join(parts))
