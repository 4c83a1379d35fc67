"""A *combined request* is a bulk request whose operations are separate calls of a program.

The clients send one for calls that are made at the same time (``docservice.client.combining``), and
mark it with the header Stele-Combined.

Rules
-----
1. A load balancer may repeat such a request, so an operation is rejected unless that is safe.
2. The metrics count each operation as the request that it replaces.
3. The response has the routing hint for its first document. The client then sorts its calls.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from docservice.http.server.messages import Headers, RequestRefused
from docservice.http.wire.bodies import CreateOperation, DeleteOperation, GetOperation, Operation
from docservice.http.wire.headers import COMBINED_HEADER, GENERATION_HEADER
from docservice.http.wire.routes import BULK_ROUTE, DOCUMENT_BY_ID_ROUTE, DOCUMENTS_ROUTE

_METHODS: Final[Mapping[type, str]] = {
    CreateOperation: "POST",
    GetOperation: "GET",
    DeleteOperation: "DELETE",
}
#: Every encoded result starts with its status.
_STATUS_DIGITS: Final = slice(len('{"status":'), len('{"status":200'))


def only_repeatable(
    operations: Sequence[Operation | RequestRefused], headers: Headers
) -> list[Operation | RequestRefused]:
    """Put an error in place of each operation that breaks rule 1. Raises RequestRefused."""
    if headers[COMBINED_HEADER] != "true":
        raise RequestRefused("invalid-header", "Stele-Combined must be 'true', or be omitted")
    limits_deletes = GENERATION_HEADER in headers
    return [
        _unrepeatable("a create needs an idempotency_key")
        if type(operation) is CreateOperation and not operation.idempotency_key
        else _unrepeatable("a delete needs the header Stele-Generation")
        if type(operation) is DeleteOperation and not limits_deletes
        else operation
        for operation in operations
    ]


def _unrepeatable(need: str) -> RequestRefused:
    return RequestRefused(
        "invalid-document", f"With Stele-Combined, {need}, because the request may be repeated"
    )


def as_calls(
    operations: Sequence[Operation | RequestRefused], results: Sequence[bytes]
) -> list[tuple[str, str, int]]:
    """Return the method, route and status of each operation that has a result (rule 2)."""
    return [
        (
            _METHODS.get(type(operation), "POST"),
            _route_of(operation),
            int(result[_STATUS_DIGITS]),
        )
        for operation, result in zip(operations, results, strict=False)
    ]


def _route_of(operation: Operation | RequestRefused) -> str:
    if isinstance(operation, CreateOperation):
        return DOCUMENTS_ROUTE
    if isinstance(operation, RequestRefused):
        return BULK_ROUTE
    return DOCUMENTS_ROUTE if operation.key else DOCUMENT_BY_ID_ROUTE
