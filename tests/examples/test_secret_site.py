"""The TypeScript site of docs/clients.md, compiled against the packed client, in Chromium."""

import os
import shutil
import subprocess
from urllib.parse import urljoin

import pytest
import stele.testing
from playwright.sync_api import expect

from scripts.browser import chromium, open_page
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
    return page.inner_text("#sender")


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
    text = SOURCE.read_text().replace("{ purpose, ttlSeconds }", "{ purpose, ttlSeconds, ttl: 1 }")
    (project / "misspelt.mts").write_text(text)
    errors = compile_errors(project, *OPTIONS, "--noEmit", "misspelt.mts")
    assert "'ttl' does not exist in type 'CreateSecretOptions'" in errors


@pytest.mark.needs("chromium")
def test_both_links_show_the_status_and_offer_a_button_only_while_it_is_waiting(page, store):
    markup = "<b>hunter2</b> & é"
    links = {
        state: (share(page, markup), link_for_reader(page))
        for state in ("taken", "withdrawn", "expired")
    }
    assert {state(page, link) for pair in links.values() for link in pair} == {"waiting"}
    reveal(page, links["taken"][1])
    expect(page.locator("#secret")).to_have_text(markup)
    page.goto(links["withdrawn"][0])
    page.get_by_role("button", name="Withdraw").click()
    expect(page.locator("#state")).to_have_text("withdrawn")
    for seconds in (DAY_S + 10, 28 * DAY_S):
        store.advance(seconds)
        for expected, (sender, reader) in links.items():
            # Neither a late reader nor a late withdrawal changes the report.
            assert (page.request.post(reader).status, page.request.post(sender).ok) == (410, True)
            for link in sender, reader:
                assert (state(page, link), page.get_by_role("button").count()) == (expected, 0)


@pytest.mark.needs("chromium")
def test_site_reports_a_home_that_is_down_or_lost(page, store):
    sender, reader = share(page), link_for_reader(page)
    with store.failing("home-unavailable"):
        assert page.goto(reader).status == 503
    assert state(page, reader) == "waiting"
    store.lose_home()
    assert state(page, sender) == state(page, reader) == "unknown"


@pytest.mark.needs("chromium")
def test_site_reports_a_lost_take_and_rejects_invalid_input(page, store, site):
    sender, reader = share(page), link_for_reader(page)
    with store.failing("take-outcome-unknown"):
        reveal(page, reader)
        expect(page.locator("body")).to_contain_text("may be lost")
    assert state(page, sender) == "taken"
    for wrong in reader.replace("/secret/", "/status/"), sender.replace("/status/", "/secret/"):
        assert page.goto(wrong).status == page.request.post(wrong).status == 404
    assert page.goto(reader[:-1]).status == 404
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
    assert state(page, sender + suffix) == "taken"
    assert page.goto(site + suffix).ok
