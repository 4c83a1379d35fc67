"""The console in a real browser, against two regions of real processes."""

import random
import re
import time

import pytest
from playwright.sync_api import Route, expect

from scripts.browser import open_page
from scripts.stage.cluster import call, wait_until
from tests.support.clusters import QUICK

pytestmark = [pytest.mark.cluster, pytest.mark.needs("chromium")]

#: Generous, for a browser on a busy machine. ``tests/simulation/test_fault_visibility.py`` checks
#: how soon a fault is shown.
SEEN_WITHIN_MS = 60_000
expect.set_options(timeout=SEEN_WITHIN_MS)


@pytest.fixture
def complaints():
    """The messages that pages logged to the browser console. There should be none."""
    return []


@pytest.fixture
def asked():
    """The addresses to which the page has sent requests."""
    return []


@pytest.fixture
def page(browser, two, complaints, asked):
    """The console of a1 in a desktop-sized window."""
    with browser.new_context() as context:
        context.on("request", lambda request: asked.append(request.url))
        yield open_page(context, f"{two.ops_url('a1')}/ui", complaints)


def create(page, content):
    """Create a document through the page, and return its id."""
    page.get_by_label("Content").fill(content)
    page.get_by_role("button", name="Create").click()
    expect(page.locator("#answer")).to_have_text("Created.")
    return page.get_by_label("Id").input_value()


def press(page, name, answer):
    """Press one of the buttons for a document."""
    page.get_by_role("button", name=name).click()
    expect(page.locator("#answer")).to_contain_text(answer)


def test_console_can_create_read_inspect_and_delete_a_document(page, two, complaints, asked):
    """Everything happens on one page, and any content is shown as plain text.

    No font, script or image comes from another host, because an operator's machine may have no
    internet access.
    """
    document_id = create(page, "<b>written</b> & read")
    press(page, "Read", "Read.")
    expect(page.locator("#body")).to_contain_text('"content": "<b>written</b> & read"')
    press(page, "Inspect", "Queried all nodes.")
    inspected = page.locator("#inspected")
    expect(inspected).to_contain_text("created, ")
    expect(inspected.get_by_text("Replicas in region b")).to_be_in_viewport()
    # Wait until the document has reached the other region too.
    copies = f"{two.ops_url('a1')}/admin/owners/{document_id}"
    wait_until(lambda: all(one["record"] for one in call("GET", copies).json["replicas"]))
    press(page, "Inspect", "Queried all nodes.")
    expect(inspected.locator("tbody tr").filter(has_text="created")).to_have_count(6)

    # The button is next to Read, and a delete can't be undone.
    questions = []
    page.once("dialog", lambda dialog: (questions.append(dialog.message), dialog.dismiss()))
    page.get_by_role("button", name="Delete").click()
    press(page, "Read", "Read.")
    assert questions == ["Delete this document? This cannot be undone."]
    page.once("dialog", lambda dialog: dialog.accept())
    press(page, "Delete", "Deleted")
    urls = [f"{two.http_url(node)}/documents/{document_id}" for node in two.regions["a"]]
    # The delete was acknowledged by a single node, so wait for the others.
    wait_until(lambda: all(call("GET", url).status == 410 for url in urls))
    press(page, "Inspect", "Queried all nodes.")
    expect(inspected).to_contain_text("purged after")
    expect(inspected).to_contain_text("document.deleted")
    press(page, "Read", "410")
    expect(page.locator("#answer.failed")).to_be_visible()
    assert [one for one in complaints if "410" not in one] == []
    assert [url for url in asked if not url.startswith(f"{two.ops_url('a1')}/ui")] == []

    deadline_s = time.monotonic() + SEEN_WITHIN_MS / 1000
    reads = page.locator("#throughput .reads b")
    # This includes the other region's reads. The rate covers the last second, so it may be 0 again
    # after the last read.
    while not re.search("[1-9]", reads.inner_text()):
        assert time.monotonic() < deadline_s
        for _ in range(20):
            call("GET", f"{two.http_url('b2')}/documents/01a20874-f1e0-76be-9da5-952b92c61729")
    expect(page.locator("#throughput path.reads")).to_have_attribute("d", re.compile("L"))


def test_console_of_a_quiet_cluster_shows_a_documents_life(browser, shared, complaints):
    # No other test has this configuration, so none can have kept the node busy.
    single = shared(nodes=1, config=f"{QUICK}[trace]\nslow_ms = 60000\n")
    url = f"{single.http_url('a1')}/documents"
    with browser.new_context(viewport={"width": 800, "height": 740}) as context:
        page = open_page(context, f"{single.ops_url('a1')}/ui", complaints)
        document_id = call("POST", f"{url}?consistency=quorum", {"content": "Hello"}).json["id"]
        assert [call(verb, f"{url}/{document_id}").status for verb in ("GET", "DELETE")] == [
            200,
            204,
        ]
        row = page.locator("#recent li").filter(has_text=document_id)
        expect(row).to_contain_text(re.compile("create 201.*read 200.*delete 204"))
        row.get_by_role("link").click()
        life = "Created.*GET .* 200.*Deleted.*tombstone is on 1 of 1 replica.*Purge due"
        expect(page.locator("#inspected .life")).to_contain_text(re.compile(life))
        assert page.evaluate("document.documentElement.scrollWidth") <= 800
    assert complaints == []


def test_console_selects_a_document_by_its_key(page, two):
    key = "notes/caf\u00e9 & 1+1?"
    page.locator("#new-key").fill(key)
    document_id = create(page, "named")
    page.locator("#key").fill(key)
    expect(page.get_by_label("Id")).to_be_empty()
    press(page, "Read", "Read.")
    expect(page.locator("#body")).to_contain_text(document_id)
    press(page, "Inspect", "Queried all nodes.")
    expect(page.locator("#inspected")).to_contain_text(document_id)
    page.on("dialog", lambda dialog: dialog.accept())
    press(page, "Delete", "Deleted")
    wait_until(lambda: call("GET", f"{two.http_url('a1')}/documents/{document_id}").status == 410)

    page.locator("#key").fill("mistyped")
    press(page, "Delete", "does not exist")
    assert call("PUT", f"{two.http_url('a1')}/objects/mistyped", "free").status == 201
    page.locator("#key").fill("k" * 256)
    press(page, "Inspect", "1 to 255 bytes")


def test_console_uploads_and_downloads_binary_content_up_to_the_configured_limit(
    browser, shared, complaints
):
    limit = 1_000_000
    cluster = shared(nodes=1, config=f"[documents]\ncontent_bytes_max = {limit}\n")
    data = random.Random(1).randbytes(limit)

    def upload(content, media_type):
        file = {"name": "upload", "mimeType": media_type, "buffer": content}
        page.get_by_label("File").set_input_files(file)

    def download(label):
        press(page, "Read", "Read.")
        with page.expect_download() as started:
            page.get_by_role("link", name=label).click()
        return started.value.path().read_bytes()

    with browser.new_context() as context:
        page = open_page(context, f"{cluster.ops_url('a1')}/ui", complaints)
        expect(page.get_by_placeholder("Up to 1,000,000 bytes")).to_be_visible()
        upload(data + b"!", "image/png")
        press(page, "Create", "has 1,000,001 bytes, and the limit is 1,000,000 bytes")
        upload(data, "image/png")
        press(page, "Create", "Created.")
        assert download("Download 1,000,000 bytes of image/png") == data
        assert len(page.locator("#body").inner_text()) < 1_000

        markup = "<script>alert(1)</script><b>é</b>"
        page.get_by_label("Media type").fill('text/html; x="<i>"')
        create(page, markup)
        assert download('Download 34 bytes of text/html; x="<i>"') == markup.encode()
        expect(page.locator("#body")).to_contain_text(markup)
        expect(page.locator("#body *, #download *")).to_have_count(0)
    assert complaints == []


def test_console_ignores_a_late_response_to_an_earlier_click(page):
    """Otherwise a deleted document could appear to still exist."""
    create(page, "looked for, and deleted meanwhile")
    late: list[Route] = []
    page.route("**/ui/inspect/*", late.append)
    page.on("dialog", lambda dialog: dialog.accept())
    page.get_by_role("button", name="Inspect").click()
    press(page, "Delete", "Deleted")
    with page.expect_response("**/ui/inspect/*") as answered:
        late[0].continue_()
    answered.value.finished()
    # The page has handled the response once a later request of its own has completed.
    page.evaluate("fetch('/livez').then((answer) => answer.text())")
    expect(page.locator("#answer")).to_contain_text("Deleted")
    expect(page.locator("#inspected")).to_be_hidden()


def test_console_shows_a_killed_node_as_down_and_fails_over_to_another_node(
    browser, page, two, complaints
):
    """Regression: the consoles of a killed node froze.

    A page on which somebody is typing stays, names another console, and recovers when its node
    does.
    """
    expect(page.locator("#verdict")).to_have_text("All 6 nodes are healthy")
    with browser.new_context() as context:
        free, used = (open_page(context, f"{two.ops_url('b3')}/ui", []) for _ in range(2))
        for its in (free, used):
            expect(its.locator("#feed")).to_contain_text(re.compile(r"updated \d.* from b3"))
        used.get_by_label("Content").fill("half a text")
        two.kill("b3")
        expect(page.locator("[data-node=b3].down")).to_be_visible()
        expect(page.locator("#findings")).to_contain_text("stele start b3")
        expect(page.locator("#verdict")).to_contain_text("b3 is down")
        expect(page.locator("#rings .legend").last).to_contain_text("b3 is down")
        create(page, "meanwhile")
        expect(used.locator("#feed")).to_contain_text("does not respond")
        # As a rule it is a1; on a busy machine another one may answer first.
        expect(free.locator("#feed")).to_contain_text(re.compile(r"\d from (?!b3)"))
        assert free.url in [f"{two.ops_url(node)}/ui" for node in two.nodes if node != "b3"]
        expect(used.get_by_role("link", name="switch to ")).to_be_visible()
        expect(used.get_by_label("Content")).to_have_value("half a text")
        two.start("b3")
        expect(used.locator("#feed")).to_contain_text(re.compile(r"updated \d"))
    expect(page.locator("[data-node=b3].ready")).to_be_visible()
    expect(page.locator("#verdict")).to_have_text("All 6 nodes are healthy")
    assert complaints == []


def test_console_works_by_keyboard_fits_a_phone_screen_and_has_enough_contrast_in_both_themes(page):
    """The focus is visible, and stays in place while the page updates.

    Nothing is wider than the screen, and text has enough contrast (WCAG AA).
    """
    page.keyboard.press("Tab")
    expect(page.get_by_role("link", name="Skip to the cluster")).to_be_focused()
    page.get_by_label("Content").focus()
    page.keyboard.type("typed")
    for _ in ("file", "media type", "subjects", "key", "TTL", "button"):
        page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.locator("#answer")).to_have_text("Created.")
    page.locator("[data-node=a2] a").focus()
    for _ in range(2):
        before = page.locator("#feed").inner_text()
        expect(page.locator("#feed")).not_to_have_text(before)
    expect(page.locator("[data-node=a2] a")).to_be_focused()

    page.set_viewport_size({"width": 360, "height": 740})
    assert page.evaluate("document.documentElement.scrollWidth") <= 360
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        assert (page.evaluate(_LIGHTNESS, "body") < 0.5) == (scheme == "dark")
        for selector in ("body", ".aside", ".node .state", "dt", "button.danger", "#create button"):
            assert page.evaluate(_CONTRAST, selector) >= 4.5, selector
    page.get_by_role("button", name="Toggle dark mode").click()
    assert page.evaluate(_LIGHTNESS, "body") > 0.5


@pytest.mark.parametrize("width", [360, 1280])
def test_navigation_shows_each_section_below_the_header(page, width):
    page.set_viewport_size({"width": width, "height": 740})
    for heading in page.locator("main h2").all():
        name = heading.inner_text().split()[0]
        page.get_by_role("navigation").get_by_role("link", name=name).click()
        header = page.locator("header").bounding_box()
        assert header["y"] + header["height"] <= heading.bounding_box()["y"] < 740


#: Compares colours as a canvas paints them, because CSS can spell them in many ways.
_PAINTED = """
  const painted = (colour) => {
    const canvas = new OffscreenCanvas(1, 1).getContext("2d");
    canvas.fillStyle = colour;
    canvas.fillRect(0, 0, 1, 1);
    const [r, g, b, a] = canvas.getImageData(0, 0, 1, 1).data;
    const linear = [r, g, b].map((c) => c / 255)
      .map((c) => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4));
    return { opaque: a === 255, l: 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2] };
  };
  let behind = document.querySelector(selector);
  const front = painted(getComputedStyle(behind).color).l;
  while (!painted(getComputedStyle(behind).backgroundColor).opaque) behind = behind.parentElement;
  const back = painted(getComputedStyle(behind).backgroundColor).l;
"""
_LIGHTNESS = f"(selector) => {{ {_PAINTED} return back; }}"
#: Source: WCAG 2.2, contrast ratio.
_CONTRAST = f"""(selector) => {{ {_PAINTED}
  return (Math.max(front, back) + 0.05) / (Math.min(front, back) + 0.05);
}}"""
