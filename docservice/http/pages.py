"""Serves the pages that describe the API, for people and for programs.

Rules
-----
1. A page loads no scripts, styles, fonts or images from elsewhere. Its Content-Security-Policy
   forbids that, and allows the scripts and styles within the page by their hashes.
2. Pages are built when the listener starts. Only the page that explains an error code is rendered
   for each request.
"""

import base64
import hashlib
import html
import re
from importlib.resources import files
from string import Template
from typing import Final

from docservice.client.errors import CATALOGUE, PROBLEM_TYPE_PREFIX, Problem
from docservice.http.server.messages import Headers, RequestRefused
from docservice.http.wire.headers import prefers_html
from docservice.http.wire.problems import (
    SECURE_CLUSTER_ERROR_CODES,
    method_not_allowed,
    quote_safely,
)
from docservice.http.wire.replies import Reply, ReplyWriter
from docservice.http.wire.routes import DOCS_ROUTE, OPENAPI_ROUTE, ROOT_ROUTE

_HTML_MEDIA_TYPE: Final = "text/html; charset=utf-8"
#: Matches a section of a page that only a secure cluster shows, including its two markers.
_SECURE_ONLY_SECTION_PATTERN = re.compile(r"<!-- secure -->\n.*?<!-- /secure -->\n", re.DOTALL)
_SECURE_ONLY_TAG_PATTERN = re.compile(r"<!-- /?secure -->\n")
_PALETTE_PATTERN = re.compile(r":root \{.*?\}", re.DOTALL)
_INLINE_SCRIPT_OR_STYLE = re.compile(r"<(script|style)>(.*?)</\1>", re.DOTALL)


class DocsPages:
    """Serves /docs, /openapi.json, and the page at /problems/CODE that explains each error."""

    def __init__(
        self, replies: ReplyWriter, openapi_json: bytes, *, secure: bool, content_bytes_max: int
    ) -> None:
        self._replies = replies
        problem = _load_template("problem.html")
        docs = _load_template("docs.html").replace(
            "<!-- problems -->", _error_code_table_rows(secure=secure)
        )
        docs = (_SECURE_ONLY_TAG_PATTERN if secure else _SECURE_ONLY_SECTION_PATTERN).sub("", docs)
        docs = docs.replace("<!-- limit -->", f"{content_bytes_max:,}")
        self._docs_html = docs.encode()
        self._docs_headers = _html_security_headers(docs)
        self._problem_template = Template(problem)
        self._problem_headers = _html_security_headers(problem)
        self._openapi_json = openapi_json

    def respond(self, method: str, target: str, headers: Headers) -> Reply:
        """Return the page at a path. Raises RequestRefused."""
        kind = CATALOGUE.get(target.removeprefix(PROBLEM_TYPE_PREFIX))
        if kind is None and target not in {ROOT_ROUTE, DOCS_ROUTE, OPENAPI_ROUTE}:
            raise RequestRefused(
                "no-such-page", f"{quote_safely(target)} does not exist; /docs lists all paths"
            )
        # HAProxy's `option httpchk` sends this request.
        if method == "OPTIONS" and target == ROOT_ROUTE:
            return self._replies.ok(b"", "text/plain", "Allow: GET, HEAD, OPTIONS\r\n")
        if method not in {"GET", "HEAD"}:
            raise method_not_allowed(method, "GET, HEAD")
        if kind is not None:
            return self._problem_page(kind, headers)
        if target == OPENAPI_ROUTE:
            return self._replies.ok(self._openapi_json, "application/json")
        if target == DOCS_ROUTE:
            return self._replies.ok(self._docs_html, _HTML_MEDIA_TYPE, self._docs_headers)
        return self._replies.redirect(DOCS_ROUTE)

    def _problem_page(self, kind: Problem, headers: Headers) -> Reply:
        facts = {
            "status": str(kind.status),
            "code": kind.code,
            "title": kind.title,
            "explanation": kind.detail,
            "retryable": "yes" if kind.retryable else "no",
            "outcome": kind.outcome.replace("_", " "),
        }
        if prefers_html(headers):
            escaped = {name: html.escape(fact) for name, fact in facts.items()}
            page = self._problem_template.substitute(escaped)
            return self._replies.ok(page.encode(), _HTML_MEDIA_TYPE, self._problem_headers)
        text = (
            f"{kind.status} {kind.code}: {kind.title}\n\n{kind.detail}\n\n"
            f"Retry unchanged: {facts['retryable']}\nOutcome: {facts['outcome']}\n"
        )
        return self._replies.ok(text.encode(), "text/plain; charset=utf-8")


def _load_template(name: str) -> str:
    """Load a page, and give it the console's colours and fonts."""
    style = files("kvnode.admin").joinpath("console/style.css").read_text(encoding="utf-8")
    palette = _PALETTE_PATTERN.search(style)
    assert palette is not None
    page = files("docservice.http").joinpath(name).read_text(encoding="utf-8")
    return page.replace("/* palette */", palette[0])


def _error_code_table_rows(*, secure: bool) -> str:
    """Format the API's error codes as the rows of an HTML table."""
    return "\n".join(
        f"<tr><td>{kind.status}</td>"
        f'<td><a href="{PROBLEM_TYPE_PREFIX}{kind.code}">{kind.code}</a></td>'
        f"<td>{html.escape(kind.title)}</td>"
        f'<td data-name="Retry unchanged">{"yes" if kind.retryable else ""}</td></tr>'
        for kind in sorted(CATALOGUE.values(), key=lambda kind: kind.status)
        if secure or kind.code not in SECURE_CLUSTER_ERROR_CODES
    )


def _html_security_headers(page: str) -> str:
    """Build a page's security headers, which allow only its own inline scripts and styles."""
    sources: dict[str, list[str]] = {"script": [], "style": []}
    for element, text in _INLINE_SCRIPT_OR_STYLE.findall(page):
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        sources[element].append(f"'sha256-{digest}'")
    directives = "; ".join(
        f"{element}-src {' '.join(hashes)}" for element, hashes in sources.items() if hashes
    )
    return (
        f"Content-Security-Policy: default-src 'none'; {directives}; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n"
        "X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\n"
    )
