"""Lets web pages of other origins use the API, if ``[http] cors_origins`` names them.

Rules
-----
1. Browsers keep an answer from a page of another origin unless it names that origin. So refusals do
   as well: otherwise a page would see no more than that something has failed.
2. Before most requests a browser asks whether it may send them (a preflight). It does so without a
   token, so the question is answered before tokens are checked.
3. There are no cookies here. A page sends its token itself, and no answer allows credentials.

Source: Fetch Standard, section 3.3 (CORS protocol).
"""

from typing import Final

from docservice.http.headers import ORIGIN, REQUEST_METHOD, first
from docservice.http.server.messages import Headers

_ANY: Final = "*"
#: What a page may read of an answer, beside what it always may.
_EXPOSED: Final = (
    "Access-Control-Expose-Headers: Content-Location, ETag, Idempotency-Replayed, Location, "
    "Preference-Applied, Retry-After, Stele-Acks, Stele-Region, Stele-Routing, Stele-Session, "
    "traceparent, X-Request-Id\r\n"
)
#: ``*`` stands for the headers that libraries add, but never for Authorization. Chromium remembers
#: the answer for two hours at most, and for five seconds if it isn't told how long.
_PREFLIGHT: Final = (
    "Access-Control-Allow-Methods: GET, HEAD, POST, PUT, DELETE\r\n"
    "Access-Control-Allow-Headers: Authorization, Content-Type, Idempotency-Key, If-Match, "
    "If-None-Match, Prefer, Stele-Session, Stele-Timeout-Ms, traceparent, *\r\n"
    "Access-Control-Max-Age: 7200\r\n"
)


class Cors:
    def __init__(self, origins: tuple[str, ...]) -> None:
        self._origins = frozenset(origins)

    def lines(self, headers: Headers) -> str:
        """Return the header lines with which the page that sent a request may read the answer."""
        if _ANY in self._origins:
            return f"Access-Control-Allow-Origin: *\r\n{_EXPOSED}"
        # Caches must know that a page of another origin gets another answer.
        varies = "Vary: Origin\r\n"
        origin = first(headers.get(ORIGIN, ""))
        if origin not in self._origins:
            return varies
        return f"{varies}Access-Control-Allow-Origin: {origin}\r\n{_EXPOSED}"

    def preflight(self, method: str, headers: Headers) -> str:
        """Return further lines for the answer to a preflight, and nothing if this is none."""
        if method != "OPTIONS" or REQUEST_METHOD not in headers:
            return ""
        allowed = _ANY in self._origins or first(headers.get(ORIGIN, "")) in self._origins
        return _PREFLIGHT if allowed else ""
