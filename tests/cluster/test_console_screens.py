"""The console tells the truth, and stays usable, on a laptop and on a phone."""

import json
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from secrets import token_hex

import pytest
from playwright.sync_api import expect

from kvnode.admin.console.sections import TRACES_SHOWN
from scripts.browser import open_page
from scripts.stage.cluster import call, wait_until
from tests.cluster.mixed import MixedNodes
from tests.support.clusters import QUICK, Cluster
from tests.support.project import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.needs("chromium")]
expect.set_options(timeout=60_000)

DAY_S = 86_400


def console(screen, cluster, node="a1"):
    page = open_page(screen, f"{cluster.ops_url(node)}/ui", [])
    page.on("dialog", lambda dialog: dialog.accept())
    return page


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def press(page, name, answer):
    button(page, name).click()
    expect(page.locator("#answer")).to_contain_text(answer)


def create(cluster, node="a1", **fields):
    """Create a document with a traced request, and return its id."""
    headers = {"traceparent": f"00-{token_hex(16)}-{token_hex(8)}-01"}
    url = f"{cluster.http_url(node)}/documents"
    return call("POST", url, {"content": "text", **fields}, headers).json["id"]


def wait_for_updates(page):
    """Wait until the page has received a complete later state."""
    for _ in range(2):
        expect(page.locator("#feed")).not_to_have_text(page.locator("#feed").inner_text())


@contextmanager
def paused(cluster, *nodes):
    for node in nodes:
        cluster.send_signal(node, signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            cluster.send_signal(node, signal.SIGCONT)


def test_slowest_traces_are_those_of_the_command_also_after_a_stall(screen, two):
    page = console(screen, two, "b1")

    def agrees():
        listed = json.loads(two.stele("traces", "--slowest", "--limit=500", "-o", "json").stdout)
        requests = [one for one in listed["traces"] if not one["name"].startswith("rpc.")]
        shown = page.locator("#traces table").last.locator("a").all_text_contents()
        return shown == [trace["trace_id"] for trace in requests[:TRACES_SHOWN]]

    for _ in range(70):
        create(two)
    wait_until(agrees)
    with ThreadPoolExecutor() as pool:
        with paused(two, "a2", "a3"):
            stalled = pool.submit(create, two)
            expect(page.locator("#verdict")).to_contain_text("a2, a3 do not respond")
        stalled.exception()
    two.restore_all_nodes()
    for _ in range(20):
        create(two)
    wait_until(agrees)


def test_trace_links_to_its_spans_and_its_document(screen, single):
    document_id, page = create(single), console(screen, single)
    row = page.locator("#traces tr").filter(has_text=document_id).first
    row.get_by_role("link").click()
    expect(page.locator("#trace h3")).to_be_in_viewport()
    expect(page.locator("#trace")).to_contain_text("POST /documents")
    page.locator("#trace").get_by_role("link", name=document_id).click()
    expect(page.locator("#inspected > h4")).to_have_text(document_id)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_life_follows_documents_to_their_purge(screen, make_cluster):
    """The clocks of the node advance together, so it sees time pass, and no jump."""
    config = "[lifecycle]\nsweep_interval_s = 1\n[http]\nrequest_timeout_ms = 14000\n"
    cluster = make_cluster(nodes=1, config=QUICK + config)
    nodes = MixedNodes(cluster, {"a1": ROOT}, founder=ROOT)
    try:
        nodes.start("a1")
        expiring, taken = create(cluster, ttl_seconds=DAY_S), create(cluster)
        page = console(screen, cluster)

        def life(document_id):
            page.fill("#document", document_id)
            press(page, "Inspect", "Queried all nodes.")
            return page.locator("#inspected .life").text_content()

        assert re.search("Created.*the document is on 1 of 1 replica.*Expires", life(expiring))
        page.fill("#document", taken)
        press(page, "Take", "Taken.")
        assert re.search("Created.*Deleted.*tombstone is on 1 of 1.*Purge due", life(taken))

        nodes.shift("a1", wall_s=DAY_S + 1, monotonic_s=DAY_S + 1)
        # At the end of an hour, the record's bucket is removed at once.
        assert re.search("[Ee]xpired", life(expiring))
        expect(page.locator("#inspected")).not_to_contain_text("the document is on")
        expect(page.locator("#inspected")).not_to_contain_text("created, ")

        nodes.shift("a1", wall_s=32 * DAY_S, monotonic_s=32 * DAY_S)
        for document_id in (expiring, taken):
            wait_until(lambda document_id=document_id: "no record was found" in life(document_id))
    finally:
        nodes.kill()


def test_hints_of_a_node_that_is_down_are_reported_as_unknown(screen, cluster):
    page = console(screen, cluster)
    cluster.kill("a2")
    create(cluster, "a3")
    expect(page.locator("#hints tbody")).to_contain_text("a3")
    cluster.kill("a3")
    expect(page.locator("#hints")).to_contain_text("Unknown: a2, a3 did not respond.")
    expect(page.locator("#hints")).not_to_contain_text("No hints are pending.")
    expect(page.locator("#verdict")).to_have_text(
        re.compile(r"^a2, a3 are down; \d more problems?$")
    )
    expect(page.locator("#findings")).to_contain_text("no partition has a quorum of nodes up")


def test_paused_node_is_reported_as_unresponsive(screen, cluster):
    page = console(screen, cluster)
    with paused(cluster, "a2"):
        wait_until(lambda: "a2" in cluster.status("a1").get("refused", {}))
        wait_for_updates(page)
        expect(page.locator("#verdict")).to_contain_text("a2 does not respond")
        assert "cannot connect" not in page.locator("#findings").inner_text()
        assert "cannot connect" not in cluster.stele("doctor", exit_code=1).stdout
    expect(page.locator("#errors")).to_contain_text("even if a retry has succeeded")


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    with closing(Cluster(tmp_path_factory.mktemp("secure"), nodes=2, config=QUICK)) as cluster:
        cluster.stele("up", "--secure", *cluster.up_options)
        yield cluster


def test_sign_out_ends_the_session_on_every_node(screen, secure):
    token = secure.stele("token", "new", "ann", "--allow", "operate,read").stdout.strip()
    a1, a2, a2_http = (
        url.replace("http:", "https:")
        for url in (secure.ops_url("a1"), secure.ops_url("a2"), secure.http_url("a2"))
    )
    page = open_page(screen, f"{a1}/ui", [])
    page.get_by_label("Operator token").fill(token)
    button(page, "Sign in").click()
    expect(button(page, "Sign out")).to_be_visible()
    [cookie] = screen.cookies()
    bearer = {"Authorization": f"Bearer {cookie['value']}"}
    urls = [f"{a2}/admin/status", f"{a2_http}/objects/absent"]

    def statuses():
        return [screen.request.get(url, headers=bearer).status for url in urls]

    assert statuses() == [200, 404]
    button(page, "Sign out").click()
    expect(page.get_by_label("Operator token")).to_be_visible()
    screen.add_cookies([cookie])
    page.goto(f"{a1}/ui")
    expect(page.get_by_label("Operator token")).to_be_visible()
    wait_until(lambda: statuses() == [401, 401])


def test_signing_out_stops_the_live_updates(screen, secure):
    page = open_page(screen, f"{secure.ops_url('a1').replace('http:', 'https:')}/ui", [])
    token = secure.stele("token", "new", "bob", "--allow", "operate").stdout.strip()
    # The page's first poll stays in flight, and the page stays although its form is sent.
    page.route("**/ui/live*", lambda _: None)
    page.route("**/ui/sign-out", lambda route: route.fulfill(status=204))
    page.get_by_label("Operator token").fill(token)
    with page.expect_request("**/ui/live*"):
        button(page, "Sign in").click()
    button(page, "Sign out").click(no_wait_after=True)
    page.wait_for_function("() => signingOut.signal.aborted")
    assert page.evaluate("() => fetchUpdate()") is None


def test_live_updates_keep_the_scroll_position_and_the_selection(screen, single):
    page = console(screen, single)
    page.locator("#recent").get_by_role("link", name=create(single)).focus()
    page.locator("#events-title").scroll_into_view_if_needed()
    expect(page.locator("#recent")).to_contain_text(create(single))
    expect(page.locator("#recent a:focus")).to_have_count(1)
    expect(page.locator("#recent a:focus")).not_to_be_in_viewport()

    page.locator("#recent li").first.select_text()
    selected, later = page.evaluate("String(getSelection())"), create(single)
    expect(page.locator("#feed")).to_contain_text("except for the selection")
    wait_for_updates(page)
    assert page.evaluate("String(getSelection())") == selected != ""
    page.evaluate("getSelection().removeAllRanges()")
    expect(page.locator("#recent")).to_contain_text(later)


def test_results_and_errors_are_on_the_screen_together_with_their_button(screen, single):
    page = console(screen, single)
    page.fill("#content", "text")
    for key, name, answer in (
        ("", "Create", "Created."),
        ("", "Read", "Read."),
        ("k" * 256, "Read", re.compile("^400: the key must")),
    ):
        if key:
            page.fill("#key", key)
        press(page, name, answer)
        expect(page.locator("#answer")).to_be_in_viewport(ratio=1)
        expect(button(page, name)).to_be_in_viewport()


def test_id_may_have_spaces_around_it_and_many_tabs_do_not_block_a_read(screen, single):
    document_id = create(single)
    *_, page = tabs = [console(screen, single) for _ in range(7)]
    for tab in tabs:
        expect(tab.locator("#feed")).to_contain_text(re.compile(r"updated \d"))
    page.fill("#document", f" {document_id} ")
    press(page, "Read", "Read.")
