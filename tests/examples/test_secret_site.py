"""The TypeScript site of docs/javascript.md, compiled against the packed client, in Chromium."""

import os
import shutil
import subprocess
from hashlib import sha256
from urllib.parse import urljoin

import pytest
import stele.testing
from playwright.sync_api import expect

from scripts.browser import chromium, open_page
from scripts.stage.cluster import wait_until
from tests.support.npm import compile_errors, install_packed_client, link_types_of_node
from tests.support.project import ROOT

pytestmark = [
    *map(pytest.mark.needs, ("node", "npm", "tsc")),
    pytest.mark.slow,
    pytest.mark.xdist_group("secret site"),
]

SOURCE = ROOT / "docs/examples/secret_site.mts"
OPTIONS = ("--module", "nodenext", "--types", "node")
DAY_S = 86_400


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    project = tmp_path_factory.mktemp("site")
    install_packed_client(project)
    link_types_of_node(project)
    shutil.copy(SOURCE, project)
    assert compile_errors(project, *OPTIONS, SOURCE.name) == ""
    return project


@pytest.fixture
def store():
    with stele.testing.server(secure=True) as url:
        yield url


@pytest.fixture
def site(project, store):
    variables = os.environ | {"PORT": "0", "STELE_URL": store, "STELE_TOKEN": store.token}
    command = ["node", project / "secret_site.mjs"]
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().strip()
        finally:
            process.kill()


@pytest.fixture
def page(site):
    with chromium() as browser, browser.new_context() as context:
        yield open_page(context, site, [])


def share(page, secret="hunter2", ttl_seconds=DAY_S):
    """Return the sender's link."""
    page.goto(urljoin(page.url, "/"))
    page.get_by_label("Secret").fill(secret)
    page.get_by_label("Expires after").fill(str(ttl_seconds))
    page.get_by_role("button", name="Share").click()
    page.wait_for_url("**/status/*")
    return page.url


def link_for_reader(page):
    """Return the link as the sender would copy it."""
    return page.inner_text("#reader")


def state(page, link):
    page.goto(link)
    return page.inner_text("#state")


def reveal(page, link):
    page.goto(link)
    page.get_by_role("button", name="Reveal").click()


def test_compiler_rejects_a_misspelt_option(project):
    text = SOURCE.read_text().replace("ttlSeconds: STATUS", "ttlSecond: STATUS")
    (project / "misspelt.mts").write_text(text)
    errors = compile_errors(project, *OPTIONS, "--noEmit", "misspelt.mts")
    assert "'ttlSecond' does not exist in type 'CreateOptions'" in errors


@pytest.mark.needs("chromium")
def test_status_page_shows_waiting_read_withdrawn_and_expired(page, store):
    markup = "<b>hunter2</b> & é"
    read, reader = share(page, markup), link_for_reader(page)
    page.goto(reader)
    assert state(page, read) == "waiting"
    reveal(page, reader)
    expect(page.locator("#secret")).to_have_text(markup)
    reveal(page, reader)
    expect(page.locator("body")).to_contain_text("no longer valid")

    withdrawn, reader = share(page), link_for_reader(page)
    page.get_by_role("button", name="Withdraw").click()
    expect(page.locator("#state")).to_have_text("withdrawn")
    reveal(page, reader)
    expect(page.locator("body")).to_contain_text("no longer valid")

    # The site compares the expiry with its own clock, so this TTL has to pass in real time.
    expired = share(page, ttl_seconds=1)
    wait_until(lambda: state(page, expired) == "expired")
    expiry = page.inner_text("time")
    late_reader = "/secret/" + sha256(f"reader {expired[-64:]}".encode()).hexdigest()
    for seconds in (0, 2 * 3600, 28 * DAY_S):
        store.advance(seconds)
        # Neither a late reader nor a late withdrawal changes the report.
        assert page.request.post(urljoin(expired, late_reader)).status == 410
        for link, expected in ((read, "read"), (withdrawn, "withdrawn"), (expired, "expired")):
            assert page.request.post(link).ok
            assert state(page, link) == expected
            expect(page.locator("time")).to_be_visible()
        assert page.inner_text("time") == expiry
    store.advance(DAY_S)
    assert [page.goto(link).status for link in (read, withdrawn, expired)] == [410] * 3


@pytest.mark.needs("chromium")
def test_site_reports_a_lost_take_and_rejects_invalid_input(page, store, site):
    sender, reader = share(page), link_for_reader(page)
    with store.failing("take-outcome-unknown"):
        reveal(page, reader)
        expect(page.locator("body")).to_contain_text("may be lost")
    assert state(page, sender) == "read"
    assert page.goto(reader.replace("/secret/", "/status/")).status == 410
    for secret, ttl, status in (("", 5, 400), ("a", 0.5, 400), ("a" * 3000, 5, 413)):
        assert page.request.post(site, form={"secret": secret, "ttl": ttl}).status == status


@pytest.mark.needs("chromium")
def test_double_click_sends_a_form_once(page):
    def double_click():
        """Return how often the form was sent. The browser merges clicks within one task."""
        return page.evaluate("""() => {
            let sent = 0;
            document.forms[0].addEventListener("submit", () => sent++);
            for (const _ of [1, 2]) document.querySelector("button").click();
            return sent;
        }""")

    page.get_by_label("Secret").fill("hunter2")
    assert double_click() == 1
    page.wait_for_url("**/status/*")
    page.goto(link_for_reader(page))
    assert double_click() == 1
    expect(page.locator("#secret")).to_have_text("hunter2")


@pytest.mark.needs("chromium")
def test_without_scripts_a_second_click_does_not_replace_the_secret(page):
    share(page)
    with page.context.browser.new_context(java_script_enabled=False) as context:
        reader, tabs = context.new_page(), []
        reader.goto(link_for_reader(page))
        for text in "hunter2", "no longer valid":
            with context.expect_page() as opened:
                reader.get_by_role("button", name="Reveal").click()
            tabs.append(opened.value)
            expect(tabs[-1].locator("body")).to_contain_text(text)
        expect(tabs[0].locator("#secret")).to_have_text("hunter2")


@pytest.mark.needs("chromium")
@pytest.mark.parametrize("suffix", ["?fbclid=abc", "/?utm_source=mail#top"])
def test_links_work_with_added_parameters(page, site, suffix):
    sender, reader = share(page), link_for_reader(page)
    reveal(page, reader + suffix)
    expect(page.locator("#secret")).to_have_text("hunter2")
    assert state(page, sender + suffix) == "read"
    assert page.goto(site + suffix).ok
