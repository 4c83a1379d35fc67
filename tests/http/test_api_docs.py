"""The API documentation that the server serves, for programs and for people."""

import asyncio
import json
import re

import pytest

from docservice.http.endpoints import openapi_json
from docservice.http.wire.problems import CATALOGUE, SECURE_CLUSTER_ERROR_CODES
from docservice.http.wire.routes import (
    BULK_ROUTE,
    DOCUMENT_BY_ID_ROUTE,
    DOCUMENTS_ROUTE,
    ERASE_SUBJECT_ROUTE,
    ERASURE_ROUTE,
    OBJECT_ROUTE,
    TAKE_BY_ID_ROUTE,
    TAKE_BY_KEY_ROUTE,
)
from kvnode import errors
from kvnode.errors import StoreError
from kvnode.state.registry import ClusterRegistry
from scripts.browser import chromium, open_page
from tests.support.http import bearer, one_loop, serving
from tests.support.project import ROOT

OPENAPI = json.loads(openapi_json(secure=True))
METHODS = ("get", "head", "post", "delete", "put", "patch", "options", "trace")


def references(value):
    if isinstance(value, dict):
        found = [value["$ref"]] if "$ref" in value else []
        return found + [ref for item in value.values() for ref in references(item)]
    if isinstance(value, list):
        return [ref for item in value for ref in references(item)]
    return []


def operations():
    return [
        (method, path, item[method])
        for path, item in OPENAPI["paths"].items()
        for method in METHODS
        if method in item
    ]


async def test_the_openapi_document_is_served(served):
    """GET and HEAD both work. The root URL redirects to the documentation page."""
    got = await served.call("GET", "/openapi.json")
    head = await served.call("HEAD", "/openapi.json")
    root = await served.call("GET", "/")
    assert got.json(dict)["openapi"].startswith("3.1.")
    assert got.body == openapi_json(secure=False)
    assert head.headers["content-length"] == str(len(got.body))
    assert (root.status, root.headers["location"]) == (302, "/docs")


def test_every_openapi_reference_resolves():
    """A dangling reference breaks every client generator."""
    assert references(OPENAPI)
    for reference in references(OPENAPI):
        node = OPENAPI
        for part in reference.removeprefix("#/").split("/"):
            node = node[part]


def test_openapi_operations_have_unique_ids_and_error_responses():
    """Operation ids become function names in generated clients."""
    names = [operation["operationId"] for _, _, operation in operations()]
    assert len(set(names)) == len(names) == 24
    assert {path for _, path, _ in operations()} == {
        DOCUMENTS_ROUTE,
        DOCUMENT_BY_ID_ROUTE,
        BULK_ROUTE,
        TAKE_BY_ID_ROUTE,
        TAKE_BY_KEY_ROUTE,
        OBJECT_ROUTE,
        ERASE_SUBJECT_ROUTE,
        ERASURE_ROUTE,
        "/subjects/documents",
        "/keys/hash",
        "/probe",
        *("/secrets", "/secrets/take", "/secrets/status", "/secrets/withdraw"),
    }
    for _, _, operation in operations():
        assert {"400", "405", "429", "503"} <= set(operation["responses"])
        assert all(response["description"] for response in operation["responses"].values())


def test_every_error_code_is_documented_for_some_operation():
    """Codes for unknown paths, load balancer errors and unparsable requests are exempt."""
    described = json.dumps(OPENAPI["paths"])
    assert {code for code in CATALOGUE if f"`{code}`" not in described} == {
        *("no-such-page", "not-implemented", "http-version-not-supported"),
        *("node-lost", "no-answer"),
    }


async def test_allowed_methods_match_the_openapi_document(served):
    """The OpenAPI document and the routes are written separately, so they could diverge."""
    for path in OPENAPI["paths"]:
        target = path.replace("{id}", "01890a5d-ac96-774b-bcce-b302099a8057")
        described = {method.upper() for method, known, _ in operations() if known == path}
        refused = await served.call("PATCH", target)
        assert set(refused.headers["allow"].split(", ")) == described
    for target in ("/openapi.json", "/docs", "/problems/deleted"):
        assert (await served.call("DELETE", target)).headers["allow"] == "GET, HEAD"


async def test_docs_page_loads_no_external_resources(served):
    """The page has no external URL, and its content security policy would block one."""
    page = await served.call("GET", "/docs")
    text = page.body.decode()
    policy = page.headers["content-security-policy"]
    assert page.status == 200
    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert re.findall(r"https?://|//[a-z]|src=|@import|url\(", text) == []
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert len(re.findall(r"'sha256-[^']{44}'", policy)) == 2
    assert re.findall(r"\son[a-z]+=|\sstyle=", text) == []


@pytest.mark.parametrize("path", ["/docs", "/problems/deleted"])
async def test_pages_take_all_their_colours_and_fonts_from_the_console(served, path):
    page = (await served.call("GET", path, Accept="text/html")).body.decode()
    style = re.search(r"(?s)<style>\n(:root \{.*?\})(.*?)</style>", page)
    assert style[1] in (ROOT / "kvnode/admin/console/style.css").read_text()
    assert set(re.findall(r"var\((.+?)\)", style[2])) <= set(re.findall(r"(--.+?):", style[1]))
    assert re.findall(r"#[0-9a-f]{6}\b|rgb\(|serif", style[2]) == []


TELEPHONE = {"width": 360, "height": 844}
#: Finds elements that overflow the window or a scrollable box to the right.
OUT_OF_VIEW = """() => [...document.querySelectorAll("body *")]
  .filter((one) => one.getBoundingClientRect().right > document.documentElement.clientWidth + 1)
  .map((one) => one.tagName + " " + one.textContent.trim().slice(0, 40))"""


@pytest.mark.slow
@one_loop
@pytest.mark.needs("chromium")
async def test_docs_pages_work_on_mobile_and_hide_the_token():
    """Nothing overflows a phone's screen, and each response is scrolled into view.

    The command shown beside a response takes the token from a variable.
    """
    header = bearer()
    token = header["Authorization"].removeprefix("Bearer ")
    complaints = []
    asked, codes = [], []

    def look(port):
        with chromium() as browser, browser.new_context(viewport=TELEPHONE) as context:
            page = open_page(context, f"http://127.0.0.1:{port}/docs", complaints)
            page.on("dialog", lambda dialog: (asked.append(dialog.message), dialog.dismiss()))

            def press(button):
                page.evaluate("document.getElementById('code').textContent = ''")
                page.click(button)
                page.locator("#code").filter(has_text=re.compile(r"\d")).wait_for()
                top = page.evaluate("document.getElementById('code').getBoundingClientRect().top")
                assert 0 <= top < TELEPHONE["height"] / 2
                codes.append(page.inner_text("#code"))

            page.fill("#token", token)
            press("#create button.primary")
            assert '-H "Authorization: Bearer $TOKEN"' in page.inner_text("body")
            assert token not in page.inner_text("body")
            press("#read button.primary")
            press("#read button.primary")
            page.fill("#name", "a/b c")
            press("#read button.primary")
            assert "other" in page.inner_text("#body")
            page.click("#delete")
            press("#read button.primary")
            for width in (360, 1280):
                page.set_viewport_size(TELEPHONE | {"width": width})
                complaints.extend(page.evaluate(OUT_OF_VIEW))
            page.goto(f"http://127.0.0.1:{port}/problems/{max(CATALOGUE, key=len)}")
            complaints.extend(page.evaluate(OUT_OF_VIEW))

    async with serving(book=ClusterRegistry()) as served:
        body = b'{"content":"other"}'
        await served.call("POST", "/documents", body, Idempotency_Key="a/b c", **header)
        await asyncio.to_thread(look, served.port)
    assert (codes, complaints) == (["201", "200", "200", "200", "200"], [])
    assert asked == ["This document was not created on this page. Delete it permanently?"]


async def test_docs_page_lists_every_error_code(served):
    """Each code links to its explanation. A cluster without authentication omits token errors."""
    plain = (await served.call("GET", "/docs")).body.decode()
    async with serving(book=ClusterRegistry()) as secure:
        text = (await secure.call("GET", "/docs")).body.decode()
        described = (await secure.call("GET", "/openapi.json")).body
    listed = re.compile(r'href="/problems/([a-z0-9-]+)"')
    assert set(listed.findall(text)) == set(CATALOGUE)
    assert set(listed.findall(plain)) == set(CATALOGUE) - set(SECURE_CLUSTER_ERROR_CODES)
    assert ('id="token"' in plain, 'id="token"' in text) == (False, True)
    assert "secure -->" not in plain + text
    assert json.loads(described) == OPENAPI


async def test_url_of_each_error_type_serves_an_explanation(served):
    """Browsers get an HTML page, and terminals get plain text."""
    for code, kind in CATALOGUE.items():
        page = await served.call("GET", f"/problems/{code}", Accept="text/html,*/*;q=0.8")
        text = await served.call("GET", f"/problems/{code}")
        assert page.headers["content-type"] == "text/html; charset=utf-8"
        assert kind.code in page.body.decode()
        assert "$" not in page.body.decode()
        assert text.headers["content-type"] == "text/plain; charset=utf-8"
        assert text.body.decode().startswith(f"{kind.status} {kind.code}: {kind.title}\n")
        assert kind.detail in text.body.decode()


def test_http_error_catalogue_matches_the_store_error_classes():
    """The catalogue omits only startup errors, and errors that are internal to replicas."""
    known = [one for one in vars(errors).values() if isinstance(one, type)]
    by_code = {one.code: one for one in known if issubclass(one, StoreError)}
    assert by_code.keys() - CATALOGUE.keys() == {
        "cannot-start",
        "fenced",
        "late-copy",
        "not-owner",
    }
    for code in by_code.keys() & CATALOGUE.keys() - {StoreError.code}:
        kind, error = CATALOGUE[code], by_code[code]
        assert (kind.retryable, kind.outcome) == (error.retryable, error.outcome), code
