"""Assembles the OpenAPI document from the endpoints' descriptions."""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from docservice.client.errors import CATALOGUE
from docservice.http.openapi import components
from docservice.http.openapi.components import JsonObject, component_reference
from docservice.http.wire.problems import MEDIA_TYPE, SECURE_CLUSTER_ERROR_CODES, Problem
from kvnode.security.tokens import Scope

_JSON_MEDIA_TYPE: Final = "application/json"
_BINARY_MEDIA_TYPE: Final = "application/octet-stream"
_NULL_SCHEMA: Final = {"type": "null"}
#: The error codes that every endpoint can return.
_COMMON_ERROR_CODES: Final = (
    *("malformed-request", "invalid-session", "invalid-query", "invalid-consistency"),
    *("invalid-header", "method-not-allowed", "request-timeout", "target-too-long"),
    *("expectation-failed", "too-many-requests", "overloaded", "headers-too-large", "internal"),
    *("unavailable", "too-many-connections", "unsupported-format", "host-not-allowed"),
)


class Success(msgspec.Struct, frozen=True):
    """A response that is not an error."""

    summary: str
    headers: Sequence[str]
    #: A struct for JSON, or ``bytes`` for raw content.
    body: type | None = None


class Description(msgspec.Struct, frozen=True):
    """The documentation of one endpoint."""

    operation_id: str
    summary: str
    parameters: Sequence[JsonObject]
    responses: Mapping[str, Success]
    #: The errors that it can return besides the common ones.
    error_codes: Sequence[str]
    #: A struct for JSON, or ``bytes`` for raw content.
    body: type | None = None
    details: str = ""
    #: Whether a client can choose its consistency level.
    has_quorum: bool = True
    #: The parameter, in the path or the query, that names what the request is about.
    target: JsonObject | None = None
    #: Whether it needs no token. It then has no session either, and none of the common parameters.
    is_open: bool = False


def build_document(
    endpoints: Sequence[tuple[str, str, Scope | None, Description]], *, secure: bool
) -> bytes:
    """Build the document as JSON, given each endpoint's method, route, scope and description."""
    common_codes = [*_COMMON_ERROR_CODES, *(SECURE_CLUSTER_ERROR_CODES if secure else ())]
    paths: dict[str, JsonObject] = {}
    bodies: list[type | None] = [Problem]
    for method, route, scope, description in endpoints:
        path, target = paths.setdefault(route, {}), description.target
        operation = _build_operation(
            description, scope, () if description.is_open else common_codes
        )
        if description.is_open:
            operation |= {"parameters": [*description.parameters], "security": []}
        if target and target["in"] == "path":
            path["parameters"] = [target]
        elif target:
            operation["parameters"].insert(0, target)
        if method == "HEAD":
            # Generated clients would otherwise try to read the bodies.
            for response in operation["responses"].values():
                response.pop("content", None)
        path[method.lower()] = operation
        bodies += description.body, *(success.body for success in description.responses.values())
    _, schemas = msgspec.json.schema_components(
        [body for body in bodies if body not in (None, bytes)],
        ref_template="#/components/schemas/{name}",
    )
    described: JsonObject = {
        "openapi": "3.1.0",
        "info": {
            "title": "Stele",
            "version": "1",
            "summary": "A distributed key-value store for small, immutable documents.",
            "description": "Documents are created, read and deleted; they are never updated. "
            "Errors are application/problem+json (RFC 9457); `outcome` decides retries.",
        },
        "paths": paths,
        "components": {
            "schemas": {name: _simplify_schema(schema) for name, schema in schemas.items()},
            "headers": components.RESPONSE_HEADERS,
            "parameters": components.PARAMETERS,
        },
    }
    if secure:
        described["components"]["securitySchemes"] = {"token": components.BEARER_SCHEME}
        described["security"] = [{"token": []}]
    return msgspec.json.encode(described)


def _simplify_schema(schema: JsonObject) -> JsonObject:
    """Rewrite a JSON schema into the subset that client generators understand.

    Each enum gets a type, a nullable value is not written as a union, and tagged unions use oneOf.
    """
    simplified = dict(schema)
    for name, value in schema.items():
        if isinstance(value, dict):
            simplified[name] = _simplify_schema(value)
        elif name == "anyOf":
            simplified[name] = [_simplify_schema(variant) for variant in value]
    if simplified.get("enum") == [True]:
        del simplified["enum"]
        simplified["type"] = "boolean"
    elif "enum" in simplified:
        simplified["type"] = "string"
    if _NULL_SCHEMA in simplified.get("anyOf", ()):
        (value,) = (variant for variant in simplified.pop("anyOf") if variant != _NULL_SCHEMA)
        # A reference has no type of its own to add null to. Clients omit such a field.
        simplified |= value | ({"type": [value["type"], "null"]} if "type" in value else {})
    if "discriminator" in simplified:
        simplified["oneOf"] = simplified.pop("anyOf")
    return simplified


def _build_operation(
    description: Description, scope: Scope | None, common_codes: Sequence[str]
) -> JsonObject:
    by_status: dict[str, list[str]] = {}
    for code in dict.fromkeys((*common_codes, *description.error_codes)):
        by_status.setdefault(str(CATALOGUE[code].status), []).append(code)
    problems = {
        status: {
            "description": "; ".join(f"`{code}`: {CATALOGUE[code].title}" for code in status_codes),
            "content": {MEDIA_TYPE: {"schema": _schema_reference(Problem)}},
        }
        for status, status_codes in sorted(by_status.items())
    }
    successes = {status: _build_response(item) for status, item in description.responses.items()}
    operation: JsonObject = {
        "operationId": description.operation_id,
        "summary": description.summary,
        "description": f"{description.details} {_describe_scope(description, scope)}".lstrip(),
        "parameters": [
            *(components.QUORUM_PARAMETERS if description.has_quorum else ()),
            *components.COMMON_PARAMETERS,
            *description.parameters,
        ],
        "responses": successes | problems,
    }
    if description.body is not None:
        content = _build_content(description.body, _BINARY_MEDIA_TYPE)
        operation["requestBody"] = {"required": True, "content": content}
    return operation


def _describe_scope(description: Description, scope: Scope | None) -> str:
    if description.is_open:
        return "Needs no token."
    if scope is None:
        return "Each operation needs its own scope."
    alternative = ", or both read and delete" if scope is Scope.TAKE else ""
    return f"Needs the scope {scope.value}{alternative}."


def _build_response(success: Success) -> JsonObject:
    response: JsonObject = {
        "description": success.summary,
        "headers": {name: component_reference("headers", name) for name in success.headers},
    }
    return response | ({"content": _build_content(success.body, "*/*")} if success.body else {})


def _build_content(body: type, raw_media_type: str) -> JsonObject:
    if body is bytes:
        return {raw_media_type: {"schema": {"type": "string", "format": "binary"}}}
    return {_JSON_MEDIA_TYPE: {"schema": _schema_reference(body)}}


def _schema_reference(struct: type) -> JsonObject:
    return component_reference("schemas", struct.__name__)
