"""Serves ``/objects/KEY``, where the HTTP body is a document's raw content instead of JSON.

It accesses the same documents as ``/documents?key=KEY``. Its typical clients are curl and build
tools, which send no session token and know nothing about Stele.

Rules
-----
1. The key is the rest of the path, percent-decoded. Slashes, dots and plus signs are part of it.
   Proxies rewrite paths, so a request without such a rest has its key in the parameter ``key``.
2. Unknown query parameters are ignored, unless they resemble one of Stele's own (``inputs``).
3. ``docservice.keys`` decides every outcome. A key without a value is 404. A PUT returns 201 for a
   new key, and 200 if the key already has a document that can stand for the PUT's. A
   conflict is 409, or 412 if the PUT has ``If-None-Match: *`` and the key has a value.
"""

from functools import lru_cache, partial
from typing import Final

import msgspec

from docservice.client.arguments import KEY_RULE
from docservice.creation import CREATE_BYTES_PER_CONTENT_BYTE, NewDocument
from docservice.http.conditions import CONDITIONAL_HEADERS, is_not_modified, parse_delete_condition
from docservice.http.digests import DIGEST_HEADERS, verify_digests
from docservice.http.headers import (
    CONTENT_ENCODING,
    CONTENT_RANGE,
    CONTENT_TYPE,
    HOME_HEADER,
    IF_NONE_MATCH,
    SUBJECT_HEADER,
    TTL_HEADER,
    content_coding,
    extract_erase_parameter,
    extract_key_parameter,
    parse_consistency,
    parse_request_nonce,
    parse_subjects,
    parse_timeout_ms,
    parse_ttl_s,
    percent_decode_key,
    request_log_fields,
)
from docservice.http.inputs import without_parameter
from docservice.http.problems import method_not_allowed, quote_safely
from docservice.http.ranges import requested_range
from docservice.http.replies import OBJECTS_PREFIX, Reply, ReplyWriter
from docservice.http.server.messages import Headers, HttpExchange, Request, RequestRefused
from docservice.keys import (
    KeyOutlivesTtl,
    KeyQuorums,
    KeyService,
    UnchangedPutResult,
    object_quorums,
)
from docservice.outcomes import ContentTooLarge, UnknownHome
from docservice.service import Caller
from docservice.session import Session
from docservice.subjects import InvalidSubjects
from kvnode.access_log import Access
from kvnode.errors import IdempotencyKeyDeleted, IdempotencyKeyReused
from kvnode.model.attributes import NO_ATTRIBUTES, Attributes
from kvnode.model.record import NEVER_EXPIRES_MS
from kvnode.runtime.ports import Clock
from kvnode.runtime.work import await_callback_result
from kvnode.topology.settings import ClusterSettings

_ALLOWED_METHODS: Final = ("GET", "HEAD", "PUT", "DELETE")
#: How many parsed query strings are cached. Clients use only a few different ones.
_PARSED_QUERY_CACHE_SIZE: Final = 64


class ObjectApi:
    """Serves the requests for ``/objects/KEY``, whose body is a document's raw content."""

    def __init__(self, settings: ClusterSettings, replies: ReplyWriter, clock: Clock) -> None:
        self._replies = replies
        self._now_s = clock.monotonic_s
        self._timeout_ms_max = settings.http.request_timeout_ms
        self._default_ttl_s = settings.documents.object_ttl_s
        self._content_bytes_max = settings.documents.content_bytes_max
        self._default_quorums = object_quorums(settings)
        self._parse_quorums = lru_cache(_PARSED_QUERY_CACHE_SIZE)(
            lambda query: object_quorums(settings, parse_consistency(query))
        )

    async def respond(
        self, exchange: HttpExchange, caller: Caller, session: Session, path: str, query: str
    ) -> Reply:
        """Serve a request. Raises RequestRefused, ClientGone or an error of the service."""
        request, keys = exchange.request, caller.key_service
        if request.method not in _ALLOWED_METHODS:
            raise method_not_allowed(request.method, ", ".join(_ALLOWED_METHODS))
        key, query = extract_object_key(path[len(OBJECTS_PREFIX) :], query)
        erase = False
        if request.method == "DELETE":
            erase, query = extract_erase_parameter(query)
            if erase and caller.trail is not None:
                caller.trail.operation = "erase"
        quorums = self._parse_quorums(query) if query else self._default_quorums
        if request.method == "PUT":
            return await self._put(exchange, caller, session, key, quorums)
        if request.method == "DELETE":
            reply = await self._delete(exchange, keys, session, key, quorums, erase)
        else:
            reply = await self._get(request, caller, session, key, quorums)
        return self._replies.add_content_location(reply, keys.id_of_key(key))

    async def _get(
        self, request: Request, caller: Caller, session: Session, key: str, quorums: KeyQuorums
    ) -> Reply:
        headers = request.headers
        deadline_s = self._now_s() + self._request_timeout_s(headers)
        found = await caller.key_service.get(key, quorums, deadline_s, session)
        if caller.trail is not None:
            caller.trail.add(caller.key_service.id_of_key(key), found.stored_document.attributes)
        if not CONDITIONAL_HEADERS.isdisjoint(headers) and is_not_modified(
            headers, found.stored_document
        ):
            reply = self._replies.not_modified_response(found, session)
        else:
            part = requested_range(request, found.stored_document)
            reply = self._replies.raw_content_response(found, session, part)
        reply.used_native_core = found.used_native_core
        return reply

    async def _put(
        self,
        exchange: HttpExchange,
        caller: Caller,
        session: Session,
        key: str,
        quorums: KeyQuorums,
    ) -> Reply:
        headers, replies = exchange.request.headers, self._replies
        attributes, exclusive = (
            _attributes_from_headers(headers),
            _has_if_none_match_wildcard(headers),
        )
        ttl_seconds, timeout_s = (
            parse_ttl_s(headers, self._default_ttl_s),
            self._request_timeout_s(headers),
        )
        subjects = _hash_subjects(headers, caller) if SUBJECT_HEADER in headers else ()
        nonce = parse_request_nonce(headers)
        content = await _read_content(exchange, self._content_bytes_max)
        if caller.quota_account is not None:
            caller.quota_account.charge(len(content))
        if not DIGEST_HEADERS.isdisjoint(headers):
            verify_digests(headers, content)
        new, request_id = (
            NewDocument(
                content, ttl_seconds, key, attributes, exclusive, NEVER_EXPIRES_MS, subjects, nonce
            ),
            replies.new_create_request_id(),
        )
        deadline_s, get_log_fields = (
            self._now_s() + timeout_s,
            partial(request_log_fields, headers, request_id),
        )
        if caller.trail is not None:
            caller.trail.accesses.append(
                Access(caller.key_service.id_of_key(key), subjects or None)
            )
        try:
            result = await caller.key_service.put(
                new,
                quorums,
                deadline_s,
                session,
                get_log_fields,
                has_default_ttl=TTL_HEADER not in headers,
            )
        except UnknownHome as error:
            raise RequestRefused("invalid-header", f"Stele-Home is not valid: {error}") from None
        except KeyOutlivesTtl:
            detail = (
                "The key already has this content with a longer TTL or none, and documents never "
                "change; give the TTL in the first put, or use another key"
            )
            raise RequestRefused("object-conflict", detail) from None
        except IdempotencyKeyReused:
            if exclusive:
                raise RequestRefused(
                    "precondition-failed",
                    "The request has If-None-Match: *, but the key already has a document",
                ) from None
            difference = "other content or lacks a subject" if subjects else "other content"
            difference += " or another home" if attributes.home else ""
            detail = f"The key has {difference}, and documents never change; use another key"
            raise RequestRefused("object-conflict", detail) from None
        except IdempotencyKeyDeleted as deleted:
            raise RequestRefused("object-conflict", str(deleted)) from None
        if caller.trail is not None:
            caller.trail.confirm(result.document_id, result.stored_document.attributes)
        if isinstance(result, UnchangedPutResult):
            return replies.duplicate_put_response(
                result.document_id, result.stored_document, session
            )
        return replies.created_response(result, session, request_id, False)

    async def _delete(
        self,
        exchange: HttpExchange,
        keys: KeyService,
        session: Session,
        key: str,
        quorums: KeyQuorums,
        erase: bool,
    ) -> Reply:
        headers = exchange.request.headers
        request_id, condition = self._replies.new_request_id(), parse_delete_condition(headers)
        timeout_s = self._request_timeout_s(headers)
        deadline_s, wait = self._now_s() + timeout_s, exchange.client_wait(timeout_s)
        get_log_fields = partial(request_log_fields, headers, request_id)
        stored = await keys.delete(
            key, quorums, deadline_s, session, condition, get_log_fields, erase=erase, wait=wait
        )
        return self._replies.deleted_response(stored, session, request_id)

    def _request_timeout_s(self, headers: Headers) -> float:
        return parse_timeout_ms(headers, self._timeout_ms_max) / 1000


def extract_object_key(rest_of_path: str, query: str) -> tuple[str, str]:
    """Return a request's key, and its other parameters. Raises RequestRefused."""
    others = without_parameter(query, "key") if query else query
    if not rest_of_path and others != query:
        return extract_key_parameter(query)
    key = percent_decode_key(rest_of_path)
    if key is None:
        raise RequestRefused(
            "invalid-id",
            f"The path after {OBJECTS_PREFIX}, or else the 'key' query parameter, must be a key "
            f"of {KEY_RULE}, percent-encoded",
        )
    return key, others


async def _read_content(exchange: HttpExchange, bytes_max: int) -> bytes:
    try:
        content: bytes = await await_callback_result(
            partial(
                exchange.read_body,
                bytes_max,
                cost=lambda length: CREATE_BYTES_PER_CONTENT_BYTE * length,
            )
        )
    except RequestRefused as error:
        if error.code != "body-too-large":
            raise
        body = exchange.request.body
        size = len(body) if isinstance(body, bytes) else body.length
        raise ContentTooLarge(size, bytes_max) from None
    return content


def _attributes_from_headers(headers: Headers) -> Attributes:
    """Convert a PUT's Content-Type and Stele-Home to document attributes.

    Raises RequestRefused if one is invalid, or if the body is encoded or partial.
    """
    if CONTENT_ENCODING in headers and (coding := content_coding(headers)):
        detail = (
            f"Content-Encoding is {quote_safely(coding)}; leave it out to store the bytes as they "
            "are"
        )
        raise RequestRefused("unsupported-media-type", detail)
    if CONTENT_RANGE in headers:
        # RFC 9110, section 14.5: a part must not be mistaken for the complete content.
        raise RequestRefused(
            "invalid-header",
            "Content-Range is not supported; send the whole content in one request",
        )
    media_type, home = headers.get(CONTENT_TYPE), _parse_home(headers)
    if not media_type:
        return NO_ATTRIBUTES if home is None else Attributes(home=home)
    try:
        return msgspec.convert({"media_type": media_type, "home": home}, Attributes)
    except (msgspec.ValidationError, UnicodeError):
        raise RequestRefused(
            "invalid-header",
            f"Content-Type is {quote_safely(media_type)}; it must be a media type such as "
            "image/png, in at most 255 ASCII characters",
        ) from None


def _parse_home(headers: Headers) -> str | None:
    """Return the region in Stele-Home. Raises RequestRefused."""
    if (home := headers.get(HOME_HEADER)) is None:
        return None
    try:
        return msgspec.convert({"home": home}, Attributes).home
    except (msgspec.ValidationError, UnicodeError):
        detail = f"Stele-Home is {quote_safely(home)}; it must be the name of one region, such as a"
        raise RequestRefused("invalid-header", detail) from None


def _hash_subjects(headers: Headers, caller: Caller) -> tuple[bytes, ...]:
    """Return the hashes of a PUT's subjects. Raises RequestRefused."""
    try:
        return caller.subject_service.hashes_to_store(parse_subjects(headers))
    except InvalidSubjects as error:
        raise RequestRefused("invalid-header", f"Stele-Subject is not valid. {error}") from None


def _has_if_none_match_wildcard(headers: Headers) -> bool:
    """Whether a PUT has ``If-None-Match: *``. Raises RequestRefused for any other value."""
    value = headers.get(IF_NONE_MATCH)
    if value not in (None, "*"):
        detail = "The only precondition of a PUT is If-None-Match: *, as documents never change"
        raise RequestRefused("invalid-header", detail)
    return value is not None
