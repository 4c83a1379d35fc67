"""The one-time-secret service of docs/secrets.md. Its tests need no cluster."""

import runpy
from concurrent.futures import ThreadPoolExecutor

import pytest
import stele.testing
from fastapi.testclient import TestClient

from tests.support.project import ROOT

EXAMPLE = ROOT / "docs/examples/secret_service.py"


@pytest.fixture
def url():
    with stele.testing.server() as url:
        yield url


@pytest.fixture
def browser(url):
    with TestClient(runpy.run_path(str(EXAMPLE))["service"](url)) as browser:
        yield browser


def test_only_one_of_eight_concurrent_readers_gets_the_secret(browser):
    link = browser.post("/", content="hunter2").text
    assert browser.get(link).status_code == 405
    with ThreadPoolExecutor(8) as threads:
        responses = list(threads.map(browser.post, [link] * 8))
    assert sorted(response.status_code for response in responses) == [200] + [410] * 7
    assert [response.text for response in responses].count("hunter2") == 1


def test_parameter_that_a_chat_program_adds_is_ignored(browser):
    link = browser.post("/", content="hunter2").text
    assert browser.post(f"{link}?fbclid=abc").text == "hunter2"


def test_an_expired_secret_looks_like_an_unknown_link(url, browser):
    link = browser.post("/", content="hunter2").text
    url.advance(86_400)
    assert browser.post(link).status_code == browser.post("/unknown").status_code == 410


def test_link_works_again_once_its_home_has_returned(url, browser):
    link = browser.post("/", content="hunter2").text
    with url.failing("home-unavailable"):
        assert browser.post(link).status_code == 503
    assert browser.post(link).text == "hunter2"
