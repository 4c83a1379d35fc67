"""Evaluates preconditions: headers like If-Match, which make a request depend on the document.

Rules
-----
1. The order is that of RFC 9110, section 13.2.2. If-Match is checked first; if it is absent,
   If-Unmodified-Since is checked instead. If-None-Match is checked next; if it is absent, a read
   checks If-Modified-Since instead.
2. A document never changes. So its entity tag is its checksum, and it was last modified when it was
   created, rounded down to the whole seconds of HTTP dates. A key's generations may have the same
   content, so the tag of any but the first also has the generation.
3. A delete is rejected if its If-Match or If-None-Match can't be parsed, because ignoring the
   header could delete the wrong document. A read ignores such a header. An invalid date is always
   ignored, as the RFC requires.
4. A delete gets no checksum of a document that is not live (``docservice.operations.deletes``). Any
   tag of its generation then matches.

Source: RFC 9110 sections 5.6.7 (dates), 8.8.3.2 (comparison) and 13.
"""

import re
from collections.abc import Callable, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final

from docservice.http.server.messages import Headers, RequestRefused
from docservice.http.wire.headers import (
    IF_MATCH,
    IF_MODIFIED_SINCE,
    IF_NONE_MATCH,
    IF_UNMODIFIED_SINCE,
    joined_header_values,
)
from docservice.http.wire.problems import quote_safely
from kvnode.model.record import Create

#: Returns whether a request may proceed, given the document or None if there is none.
PreconditionCheck = Callable[[Create | None], bool]

#: The names of the headers that make a request conditional.
CONDITIONAL_HEADERS: Final = frozenset(
    {IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE}
)

_ENTITY_TAG_REGEX = r'(?:W/)?"[\x21\x23-\x7e\x80-\uffff]*"'
_ENTITY_TAG_LIST_PATTERN = re.compile(
    rf"[ \t,]*{_ENTITY_TAG_REGEX}(?:[ \t]*,[ \t,]*{_ENTITY_TAG_REGEX})*[ \t,]*"
)
_ETAG_SEARCH_PATTERN = re.compile(r'(?:W/)?"[^"]*"')
_CHECKSUM_PATTERN = re.compile("[0-9a-f]{64}")
_WILDCARD: Final = "*"
_TIME_OF_DAY_PATTERN = r"[0-9]{2}:[0-9]{2}:[0-9]{2}"
#: The current form of an HTTP date, and the two obsolete ones that servers must still accept.
_HTTP_DATE_PATTERN = re.compile(
    rf"[A-Z][a-z]{{2}}, [0-9]{{2}} [A-Z][a-z]{{2}} [0-9]{{4}} {_TIME_OF_DAY_PATTERN} GMT"
    rf"|[A-Z][a-z]{{5,8}}, [0-9]{{2}}-[A-Z][a-z]{{2}}-[0-9]{{2}} {_TIME_OF_DAY_PATTERN} GMT"
    rf"|[A-Z][a-z]{{2}} [A-Z][a-z]{{2}} [0-9 ][0-9] {_TIME_OF_DAY_PATTERN} [0-9]{{4}}"
)


def etag_of(create: Create) -> str:
    """Return a document's entity tag: its checksum and any later generation, in quotes."""
    if create.generation:
        return f'"{create.checksum.hex()}-{create.generation}"'
    return f'"{create.checksum.hex()}"'


def parse_delete_condition(headers: Headers) -> PreconditionCheck | None:
    """Parse the preconditions of a delete, or return None if it has none. Raises RequestRefused."""
    precondition = _parse_match_condition(headers, strict=True)
    if IF_NONE_MATCH not in headers:
        return precondition
    excluded = _parse_etags(headers, IF_NONE_MATCH, strict=True)
    return lambda create: (
        (precondition is None or precondition(create))
        and (create is None or not _etags_match(excluded, create, weak=True))
    )


def is_not_modified(headers: Headers, create: Create) -> bool:
    """Return whether a read's conditional headers call for the response 304 (Not Modified).

    Raises RequestRefused if the precondition in If-Match or If-Unmodified-Since fails.
    """
    precondition = _parse_match_condition(headers, strict=False)
    if precondition is not None and not precondition(create):
        raise RequestRefused("precondition-failed")
    value = headers.get(IF_NONE_MATCH)
    if value is None:
        since_s = _parse_date_header_s(headers, IF_MODIFIED_SINCE)
        return since_s is not None and create.created_at_ms // 1000 <= since_s
    return value == etag_of(create) or _etags_match(
        _parse_etags(headers, IF_NONE_MATCH, strict=False), create, weak=True
    )


def _parse_match_condition(headers: Headers, *, strict: bool) -> PreconditionCheck | None:
    """Build a predicate from If-Match, or else If-Unmodified-Since. None if both are absent."""
    if IF_MATCH in headers:
        tags = _parse_etags(headers, IF_MATCH, strict=strict)
        if not tags:
            return None
        return lambda create: create is not None and _etags_match(tags, create, weak=False)
    since_s = _parse_date_header_s(headers, IF_UNMODIFIED_SINCE)
    if since_s is None:
        return None
    # If there is no document, there is no date to compare, so the condition is met.
    return lambda create: create is None or create.created_at_ms // 1000 <= since_s


def _parse_etags(headers: Headers, name: str, *, strict: bool) -> Sequence[str]:
    """Return the entity tags in the header ``name``, or ``("*",)`` for the wildcard.

    If the header is invalid, the function raises RequestRefused in ``strict`` mode, and otherwise
    returns no tags.
    """
    value = joined_header_values(headers, name)
    if value.strip() == _WILDCARD:
        return (_WILDCARD,)
    if _ENTITY_TAG_LIST_PATTERN.fullmatch(value):
        return _ETAG_SEARCH_PATTERN.findall(value)
    if strict:
        raise RequestRefused(
            "invalid-header",
            f"{name.title()} is {quote_safely(value)}; it must be * or ETags in quotation marks",
        )
    return ()


def _etags_match(tags: Sequence[str], create: Create, *, weak: bool) -> bool:
    """Whether ``tags`` match a document's ETag. A weak tag matches only if ``weak`` is set."""
    etag = etag_of(create)
    if not create.checksum:
        tags = [_CHECKSUM_PATTERN.sub("", tag) for tag in tags]
    return _WILDCARD in tags or etag in tags or (weak and f"W/{etag}" in tags)


def _parse_date_header_s(headers: Headers, name: str) -> float | None:
    """Parse a date as seconds since 1970. Returns None if the header is not a single valid date."""
    value = headers.get(name, "")
    if not _HTTP_DATE_PATTERN.fullmatch(value):
        return None
    try:
        date = parsedate_to_datetime(value)
    except ValueError:
        return None
    return (date if date.tzinfo is not None else date.replace(tzinfo=UTC)).timestamp()
