"""Configures the error responses that Envoy generates itself when no node responds."""

from collections.abc import Iterator, Mapping
from typing import Any

from cluster.edge import policy
from docservice.http.wire.problems import MEDIA_TYPE
from kvnode.topology.settings import ClusterSettings

JsonObject = dict[str, Any]


def error_response_rewrite_rules(settings: ClusterSettings) -> list[JsonObject]:
    """Return the rules that turn Envoy's own error responses into JSON errors.

    They are the ``mappers`` of ``local_reply_config``. Envoy applies the first rule that matches.
    """
    problems = [
        _error_response_rewrite_rule(when, problem, {})
        for when, problem in _failure_filters_with_error_bodies(settings)
    ]
    return (
        [*_cors_error_response_rules(settings), *problems]
        if settings.http.cors_origins
        else problems
    )


def header_matcher(name: str, value: str | None) -> JsonObject:
    """Return an Envoy matcher for a header with exactly this value.

    If ``value`` is None, the matcher only requires the header to be present.
    """
    return {"name": name} | (
        {"present_match": True} if value is None else {"string_match": {"exact": value}}
    )


def request_matchers(pattern: policy.RequestPattern) -> list[JsonObject]:
    """Return the Envoy header matchers that together match the requests of a pattern."""
    return [
        header_matcher(":method", pattern.method),
        *(header_matcher(name, None) for name in pattern.required_headers),
        *({"name": name, "present_match": False} for name in pattern.forbidden_headers),
        *([regex_matcher(":path", pattern.target_regex)] if pattern.target_regex else []),
    ]


def regex_matcher(name: str, regex: str) -> JsonObject:
    """Return an Envoy matcher for a header whose entire value matches a regular expression."""
    return {"name": name, "string_match": {"safe_regex": {"regex": regex}}}


def _failure_filters_with_error_bodies(
    settings: ClusterSettings,
) -> Iterator[tuple[JsonObject, policy.ErrorBody]]:
    """Yield (Envoy filter, error response body) for each kind of failure."""
    # Envoy sends 507 if a body outgrows the buffer while the request waits for a retry.
    unreachable = _any_of(_response_flag_filter("UH", "UF", "URX"), _status_filter("EQ", 507))
    overloaded = _response_flag_filter("UO")
    is_retried_write = _any_of(
        *(
            _all_of(*({"header_filter": {"header": header}} for header in request_matchers(write)))
            for write in policy.repeatable_writes(settings)
        )
    )
    # These come first, because Envoy also sets "UO" if the retry budget prevents a retry.
    yield _response_flag_filter("UT"), policy.RESPONSE_TIMEOUT_ERROR
    yield _response_flag_filter("UC", "UR", "UPE"), policy.NODE_CONNECTION_LOST_ERROR
    yield _all_of(overloaded, is_retried_write), policy.OVERLOADED_AFTER_RETRY_ERROR
    yield overloaded, policy.OVERLOADED_ERROR
    yield _all_of(unreachable, is_retried_write), policy.UNAVAILABLE_AFTER_RETRY_ERROR
    yield unreachable, policy.UNAVAILABLE_ERROR
    for problem in (
        policy.MALFORMED_REQUEST_ERROR,
        policy.REQUEST_TIMEOUT_ERROR,
        policy.HEADERS_TOO_LARGE_ERROR,
    ):
        yield _status_filter("EQ", problem["status"]), problem


def _cors_error_response_rules(settings: ClusterSettings) -> Iterator[JsonObject]:
    """Yield the Envoy rules that let web pages from allowed origins read Envoy's own errors."""
    origins = settings.http.cors_origins
    if policy.ANY_ORIGIN in origins:
        allowed, cors = [], {policy.ALLOW_ORIGIN_HEADER: policy.ANY_ORIGIN}
    else:
        allowed = [_any_of(*(_header_filter("origin", origin) for origin in origins))]
        cors = {policy.ALLOW_ORIGIN_HEADER: "%REQ(origin)%", "vary": "Origin"}
    preflight = (
        _header_filter(":method", "OPTIONS"),
        _header_filter(policy.CORS_PREFLIGHT_REQUEST_HEADER),
    )
    yield {
        "filter": _all_of(*allowed, *preflight, _status_filter("GE", 500)),
        "status_code": policy.PREFLIGHT_STATUS,
        "headers_to_add": _headers_to_add(cors | policy.PREFLIGHT_RESPONSE_HEADERS),
        "body": {"inline_string": ""},
    }
    for when, problem in _failure_filters_with_error_bodies(settings):
        yield _error_response_rewrite_rule(_all_of(*allowed, when), problem, cors)
    # Any other error keeps Envoy's own text.
    yield {
        "filter": _all_of(*allowed, _status_filter("GE", 400)),
        "headers_to_add": _headers_to_add(cors),
    }


def _error_response_rewrite_rule(
    when: JsonObject, problem: policy.ErrorBody, headers: Mapping[str, str]
) -> JsonObject:
    return {
        "filter": when,
        "status_code": problem["status"],
        "headers_to_add": _headers_to_add({"cache-control": "no-store", **headers}),
        "body_format_override": {"json_format": problem, "content_type": MEDIA_TYPE},
    }


def _headers_to_add(headers: Mapping[str, str]) -> list[JsonObject]:
    return [
        {"header": {"key": name, "value": value}, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}
        for name, value in headers.items()
    ]


def _all_of(*filters: JsonObject) -> JsonObject:
    # Envoy rejects a combination of fewer than two filters.
    return {"and_filter": {"filters": list(filters)}} if len(filters) > 1 else filters[0]


def _any_of(*filters: JsonObject) -> JsonObject:
    return {"or_filter": {"filters": list(filters)}} if len(filters) > 1 else filters[0]


def _header_filter(name: str, value: str | None = None) -> JsonObject:
    return {"header_filter": {"header": header_matcher(name, value)}}


def _status_filter(comparison: str, status: int) -> JsonObject:
    value = {"default_value": status, "runtime_key": "_"}
    return {"status_code_filter": {"comparison": {"op": comparison, "value": value}}}


def _response_flag_filter(*flags: str) -> JsonObject:
    """Return an Envoy filter that matches any of these ``%RESPONSE_FLAGS%`` codes."""
    return {"response_flag_filter": {"flags": list(flags)}}
