"""Selects the part of a document's content that a Range header requests.

Rules
-----
1. Only a GET with a single byte range gets a part. Any other Range header is ignored, as the RFC
   allows, and the response has the complete content.
2. If-Range must be the document's strong ETag. A date never matches, because responses have no
   Last-Modified header. After a purge, a key may name another document, and parts of the two must
   not be combined.

Source: RFC 9110, sections 13.1.5 and 14.
"""

import re
from typing import Final

from docservice.http.server.messages import Request, RequestRefused
from docservice.http.wire.conditions import etag_of
from docservice.http.wire.headers import IF_RANGE, RANGE
from kvnode.model.record import Create

#: Matches ``bytes=FIRST-LAST``, ``bytes=FIRST-`` and ``bytes=-COUNT``. A list may have empty items.
_SINGLE_RANGE_PATTERN: Final = re.compile(
    r"bytes=[ \t,]*([0-9]*)-([0-9]*)[ \t,]*", re.IGNORECASE | re.ASCII
)
#: The most digits of a position that are parsed. A longer number is beyond any content anyway.
_POSITION_DIGITS_MAX: Final = 20


def requested_range(request: Request, create: Create) -> range | None:
    """Return the positions of the requested bytes, or None for the complete content.

    Raises RequestRefused if the range selects no byte.
    """
    headers, length = request.headers, len(create.content)
    # Content-Range cannot describe a part of empty content.
    if RANGE not in headers or request.method != "GET" or not length:
        return None
    match, etag = _SINGLE_RANGE_PATTERN.fullmatch(headers[RANGE]), etag_of(create)
    if match is None or headers.get(IF_RANGE, etag) != etag:
        return None
    first, last = map(_parse_position, match.groups())
    if first is None and last is not None:
        selected = range(max(0, length - last), length)
    elif first is not None and (last is None or first <= last):
        selected = range(first, length if last is None else min(last + 1, length))
    else:
        return None
    if not selected:
        raise RequestRefused(
            "range-not-satisfiable",
            f"The range selects no byte of the content; request positions from 0 to {length - 1}",
            headers=f"Content-Range: bytes */{length}\r\n",
        )
    return selected


def _parse_position(digits: str) -> int | None:
    return int(digits.lstrip("0")[:_POSITION_DIGITS_MAX] or 0) if digits else None
