"""Tests of the browser that other tests and the screenshot use."""

import pytest

from scripts.browser import chromium, open_page


@pytest.mark.needs("chromium")
def test_chromium_starts_if_the_temporary_directory_is_too_deep_for_a_socket(tmp_path, monkeypatch):
    (deep := tmp_path / ("d" * 108)).mkdir()
    monkeypatch.setenv("TMPDIR", str(deep))
    with chromium() as browser, browser.new_context() as context:
        assert open_page(context, "data:text/html,<title>Up</title>", []).title() == "Up"
