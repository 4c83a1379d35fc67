"""The responses that Envoy sends itself when no node does, as mappers of local replies."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from cluster.edge import policy
from docservice.http.problems import MEDIA_TYPE

Value = dict[str, Any]


def reply_mappers(cors_origins: Sequence[str]) -> list[Value]:
    """Return the mappers for ``local_reply_config``. Envoy applies the first one that matches."""
    problems = [_problem(when, problem, {}) for when, problem in _cases()]
    return [*_cors_mappers(cors_origins), *problems] if cors_origins else problems


def header_matcher(name: str, value: str | None) -> Value:
    """Match a header with exactly this value; None matches any value."""
    return {"name": name} | (
        {"present_match": True} if value is None else {"string_match": {"exact": value}}
    )


def _cases() -> Iterator[tuple[Value, policy.Problem]]:
    """Yield a filter for each kind of failure, and the problem that reports it."""
    unreachable = _flags("UH", "UF", "URX")
    is_retried_write = _any_of(
        _header(":method", "DELETE"), _header(":method", "PUT"), _header(policy.KEY_HEADER)
    )
    yield _flags("UO"), policy.OVERLOADED
    yield _flags("UT"), policy.NO_ANSWER
    yield _flags("UC", "UR", "UPE"), policy.NODE_LOST
    yield _all_of(unreachable, is_retried_write), policy.UNAVAILABLE_AFTER_RETRY
    yield unreachable, policy.UNAVAILABLE
    for problem in (policy.MALFORMED, policy.TOO_SLOW, policy.HEADERS_TOO_LARGE):
        yield _status("EQ", problem["status"]), problem


def _cors_mappers(origins: Sequence[str]) -> Iterator[Value]:
    if policy.ANY_ORIGIN in origins:
        allowed, cors = [], {policy.ALLOW_ORIGIN_HEADER: policy.ANY_ORIGIN}
    else:
        allowed = [_any_of(*(_header("origin", origin) for origin in origins))]
        cors = {policy.ALLOW_ORIGIN_HEADER: "%REQ(origin)%", "vary": "Origin"}
    preflight = _header(":method", "OPTIONS"), _header(policy.PREFLIGHT_HEADER)
    yield {
        "filter": _all_of(*allowed, *preflight, _status("GE", 500)),
        "status_code": policy.PREFLIGHT_STATUS,
        "headers_to_add": _headers_to_add(cors | policy.PREFLIGHT_GRANTED),
        "body": {"inline_string": ""},
    }
    for when, problem in _cases():
        yield _problem(_all_of(*allowed, when), problem, cors)
    # Any other error keeps Envoy's own text.
    yield {"filter": _all_of(*allowed, _status("GE", 400)), "headers_to_add": _headers_to_add(cors)}


def _problem(when: Value, problem: policy.Problem, headers: Mapping[str, str]) -> Value:
    return {
        "filter": when,
        "status_code": problem["status"],
        "headers_to_add": _headers_to_add({"cache-control": "no-store", **headers}),
        "body_format_override": {"json_format": problem, "content_type": MEDIA_TYPE},
    }


def _headers_to_add(headers: Mapping[str, str]) -> list[Value]:
    return [
        {"header": {"key": name, "value": value}, "append_action": "OVERWRITE_IF_EXISTS_OR_ADD"}
        for name, value in headers.items()
    ]


def _all_of(*filters: Value) -> Value:
    # Envoy rejects a combination of fewer than two filters.
    return {"and_filter": {"filters": list(filters)}} if len(filters) > 1 else filters[0]


def _any_of(*filters: Value) -> Value:
    return {"or_filter": {"filters": list(filters)}} if len(filters) > 1 else filters[0]


def _header(name: str, value: str | None = None) -> Value:
    return {"header_filter": {"header": header_matcher(name, value)}}


def _status(comparison: str, status: int) -> Value:
    value = {"default_value": status, "runtime_key": "_"}
    return {"status_code_filter": {"comparison": {"op": comparison, "value": value}}}


def _flags(*flags: str) -> Value:
    """Match failures by the flags that Envoy logs as ``%RESPONSE_FLAGS%``."""
    return {"response_flag_filter": {"flags": list(flags)}}
