"""The forms of ``/docs`` in a real browser, on a laptop and on a phone."""

from uuid import uuid4

import pytest
from playwright.sync_api import expect

from scripts.browser import open_page
from scripts.stage.cluster import call

pytestmark = [pytest.mark.cluster, pytest.mark.needs("chromium")]
expect.set_options(timeout=60_000)


@pytest.fixture
def page(screen, single):
    """The page, which confirms every question, and must have no script error."""
    messages = []
    opened = open_page(screen, f"{single.http_url('a1')}/docs", messages)
    opened.on("dialog", lambda dialog: dialog.accept())
    yield opened
    assert [message for message in messages if "Failed to load resource" not in message] == []


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def press(page, name, code):
    button(page, name).click()
    expect(page.locator("#code")).to_have_text(code)


def test_only_copy_of_a_secret_survives_a_double_click_and_a_second_take(page):
    takes = []
    page.on("request", lambda request: takes.extend(["/take"] * request.url.endswith("/take")))
    press(page, "Create secret", "201")
    button(page, "Take secret").dblclick()
    expect(page.locator("#body")).to_contain_text('"content": "correct horse"')
    assert len(takes) == 1
    press(page, "Take secret", "410")
    expect(page.locator("#only-copies")).to_contain_text("Taken: correct horse")


def test_enter_in_the_ticket_field_queries_the_secret_and_no_ticket_is_lost(page):
    press(page, "Create secret", "201")
    ticket = page.input_value("#ticket")
    page.press("#ticket", "Enter")
    expect(page.locator("#body")).to_contain_text('"status": "waiting"')
    assert page.input_value("#ticket") == ticket
    press(page, "Create secret", "201")
    expect(page.locator("#only-copies")).to_contain_text(ticket)


@pytest.mark.parametrize("name", ["Delete", "Erase"])
def test_deleting_a_mistyped_key_fails_and_leaves_the_key_free(page, single, name):
    key = uuid4().hex
    page.fill("#name", key)
    press(page, name, "412")
    assert call("PUT", f"{single.http_url('a1')}/objects/{key}", "free").status == 201
    press(page, name, "204")


def test_pending_request_hides_the_previous_response_and_a_late_one_replaces_no_newer(page):
    press(page, "Create", "201")
    held = []
    page.route("**/take", held.append)
    with page.expect_request("**/take"):
        press(page, "Take", "…")
    expect(page.locator("#body")).to_be_hidden()
    press(page, "Create secret", "201")
    held[0].continue_()
    expect(page.locator("#only-copies")).to_contain_text("Taken: What is carved in stone")
    expect(page.locator("#code")).to_have_text("201")


def test_each_response_is_on_the_screen_together_with_its_button(page):
    for name, code in (("Create", "201"), ("Read", "200"), ("Create secret", "201")):
        press(page, name, code)
        expect(page.locator("#code")).to_be_in_viewport(ratio=1)
        expect(button(page, name)).to_be_in_viewport()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_back_restores_the_forms_without_their_credentials(page, single):
    page.fill("#key", "typed")
    press(page, "Create secret", "201")
    ticket = page.input_value("#ticket")
    expect(page.get_by_role("link", name="OpenAPI")).to_have_attribute("target", "_blank")
    page.goto(f"{single.http_url('a1')}/problems/deleted")
    page.go_back()
    expect(page.locator("#key")).to_have_value("typed")
    assert ticket not in page.evaluate("history.state")


def test_input_that_a_browser_cannot_send_is_named(page):
    for dots in ("", ".", ".."):
        page.fill("#id", dots)
        press(page, "Read", "not sent")
        expect(page.locator("#meaning")).to_have_text("Enter an id or a key")
    press(page, "Create", "201")
    page.fill("#etag", "\u201cabc\u201d")
    press(page, "Read", "not sent")
    expect(page.locator("#meaning")).to_contain_text("If-None-Match must be plain ASCII")
