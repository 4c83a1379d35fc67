"""Checks the names of a request's headers and query parameters. Other modules parse their values.

A client does not notice a dropped TTL or subject until an erasure misses the document. So a route
either uses an input that is meant for Stele, or rejects the request.

Rules
-----
1. A write is rejected if it has an unknown ``Stele-*`` header, or a header of ``_HEADER_ADVICE``
   that its route does not list. Reads change nothing, and ignore such headers.
2. Every write accepts Stele-TTL, because some tools send the same headers with each request. A
   create uses it, and the other writes leave no document that could outlive it.
3. An unknown query parameter is rejected. Only /objects ignores foreign ones, because build tools
   add their own. It still rejects those that resemble an input of Stele.
4. Every read ignores the parameter ``_``, which jQuery adds to bypass caches, and a stray ``&``.
"""

import re
from difflib import get_close_matches
from functools import lru_cache
from typing import Final
from urllib.parse import unquote_plus

from docservice.http.server.messages import Headers, RequestRefused
from docservice.http.wire.headers import (
    COMBINED_HEADER,
    CONSISTENCY_PARAMETERS,
    CREATED_AT_HEADER,
    DELETE_NONCE,
    GENERATION_HEADER,
    HEADER_NAMES,
    HOME_HEADER,
    IDEMPOTENCY_KEY,
    IF_MATCH,
    IF_MODIFIED_SINCE,
    IF_NONE_MATCH,
    IF_UNMODIFIED_SINCE,
    PREDECESSOR_HEADER,
    REQUEST_NONCE,
    SUBJECT_HEADER,
)
from docservice.http.wire.problems import quote_safely, rejection_with_advice

DELETE_PARAMETERS: Final = (*CONSISTENCY_PARAMETERS, "erase")
PRECONDITIONS: Final = (IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE)
#: The headers that only some writes accept, with the advice for the others.
_HEADER_ADVICE: Final = {
    SUBJECT_HEADER: "name subjects in the header Stele-Subject of a PUT, in the 'subjects' field "
    "of a JSON create, or in the 'subject' field of a request to /subjects",
    HOME_HEADER: "name a home in the header Stele-Home of a PUT, or in the 'attributes' field of a "
    "JSON create; a take finds the home in its document",
    GENERATION_HEADER: "the header Stele-Generation limits only deletes on /documents; on "
    "/objects, send the ETag in If-Match",
    CREATED_AT_HEADER: "it limits only a single delete on /documents; a bulk delete has the field "
    "'created_at'",
    DELETE_NONCE: "it identifies only a delete on /documents, or the deletes of a bulk request",
    PREDECESSOR_HEADER: "it applies only to a PUT; a bulk create has the field 'predecessor'",
    COMBINED_HEADER: "it applies only to a bulk request",
    IDEMPOTENCY_KEY: "a take can't be repeated, and a bulk request has the 'idempotency_key' field "
    "in each operation",
    REQUEST_NONCE: "it identifies only a take, a withdrawal or a PUT; send an Idempotency-Key "
    "with a create, and Stele-Generation or If-Match with a delete",
    **dict.fromkeys(
        PRECONDITIONS, "only a DELETE can be conditional, and a PUT with If-None-Match: *"
    ),
}
#: The advice for a misspelled or misplaced input, by the input that the client probably meant.
_ADVICE: Final = {
    **{name: f"did you mean {name!r} in the query string?" for name in CONSISTENCY_PARAMETERS},
    "erase": "the 'erase' query parameter applies only to DELETE",
    "ttl": "send a new document's TTL in the header Stele-TTL, in seconds",
    "subject": _HEADER_ADVICE[SUBJECT_HEADER],
    "generation": _HEADER_ADVICE[GENERATION_HEADER],
    "tenant": "the token selects the tenant",
    "timeout": "send the timeout in the header Stele-Timeout-Ms",
    "session": "send the session token in the header Stele-Session",
}
#: Words that identify an input at the start of a longer name, such as ``ttl_seconds``.
_INPUT_BY_STEM: Final = {
    **dict.fromkeys(("ttl", "timetolive", "time_to_live", "time-to-live", "expir"), "ttl"),
    **{name: name for name in ("subject", "tenant", "timeout", "session")},
}
_CACHE_BUSTER: Final = "_"
#: Signed URLs have this parameter, which is not about the document.
_SIGNED_URL_EXPIRY: Final = "Expires"
#: Matches the parts of a name that do not identify an input.
_DECORATION_PATTERN: Final = re.compile(r"^(?:amp;)?(?:(?:x.)?stele[-_]?)?|[ ?\[\]]")
#: A name that is this similar to an input counts as a mistake. It is low enough for "earse" and
#: "erasure", and too high for "phrase" and "release".
_TYPO_SIMILARITY_MIN: Final = 0.8
#: How many foreign names are cached. Comparing a name takes as long as a read.
_NAME_CACHE_SIZE: Final = 64


class Inputs:
    """The headers and query parameters that one method accepts on one route.

    Args:
        headers: The accepted headers of ``_HEADER_ADVICE``, or None for a read.
        guarded: If set, an unknown parameter is ignored unless it resembles one of these inputs.
    """

    def __init__(
        self,
        parameters: tuple[str, ...],
        headers: tuple[str, ...] | None,
        guarded: tuple[str, ...] = (),
    ) -> None:
        self._parameters, self._guarded = parameters, guarded
        self._is_write = headers is not None
        self.headers = frozenset(HEADER_NAMES).difference(_HEADER_ADVICE).union(headers or ())

    def check(self, headers: Headers, query: str) -> str:
        """Return the query string without foreign parameters. Raises RequestRefused."""
        if self._is_write and not self.headers.issuperset(headers):
            for name in headers:
                if name not in self.headers:
                    _reject_header_unless_foreign(name)
        if not query:
            return query
        kept = []
        for item in query.split("&"):
            name = item.partition("=")[0]
            if name in self._parameters:
                kept.append(item)
            elif (name == _CACHE_BUSTER or not item) and not self._is_write:
                continue
            elif not self._guarded or _intended_input(name) in self._guarded:
                raise self._parameter_error(name)
        return "&".join(kept)

    def _parameter_error(self, name: str) -> RequestRefused:
        # The value may be a key or a subject, which must never be quoted.
        cause = f"This request has no query parameter {quote_safely(name)}"
        intended = _intended_input(name)
        if self._guarded and intended in DELETE_PARAMETERS and intended != name:
            advice = f"did you mean {intended!r}?"
        elif "consistency" not in self._parameters:
            advice = f"it accepts only {self._parameters[0]!r}" if self._parameters else "remove it"
        elif intended and intended not in self._parameters:
            advice = _ADVICE[intended]
        else:
            return rejection_with_advice("invalid-query", cause)
        return RequestRefused("invalid-query", f"{cause}; {advice}")


def without_parameter(query: str, name: str) -> str:
    """Return a query string without any parameter of this name."""
    return "&".join(item for item in query.split("&") if item.partition("=")[0] != name)


def _reject_header_unless_foreign(name: str) -> None:
    if name in _HEADER_ADVICE:
        detail = f"{name.title()} is not allowed in this request; {_HEADER_ADVICE[name]}"
        raise RequestRefused("invalid-header", detail)
    intended = _intended_input(name)
    # An operator's own proxy may add a header such as X-Stele-Backend.
    if intended or name.startswith("stele-"):
        advice = _ADVICE.get(intended, "/docs lists the headers")
        detail = f"The header {quote_safely(name)} is unknown; {advice}"
        raise RequestRefused("invalid-header", detail)


@lru_cache(_NAME_CACHE_SIZE)
def _intended_input(name: str) -> str:
    """Return the input for which a header's or parameter's name is probably a mistake, or ""."""
    if name == _SIGNED_URL_EXPIRY:
        return ""
    # Too much escaping gives ``erase%3Dtrue`` in a URL, and ``&amp;erase`` in HTML.
    plain = _DECORATION_PATTERN.sub("", unquote_plus(name).partition("=")[0].lower())
    matches = [intended for stem, intended in _INPUT_BY_STEM.items() if plain.startswith(stem)]
    return next(iter(matches or get_close_matches(plain, _ADVICE, 1, _TYPO_SIMILARITY_MIN)), "")
