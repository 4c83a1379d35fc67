"""Parses the id or the key with which a request names a document."""

from docservice.client.arguments import KEY_RULE
from docservice.http.server.messages import RequestRefused
from docservice.http.wire.headers import extract_key_parameter, percent_decode_key
from docservice.http.wire.inputs import without_parameter
from docservice.http.wire.problems import quote_safely, rejection_with_advice
from docservice.http.wire.routes import OBJECTS_PREFIX
from kvnode.topology.ids import DocumentId, is_secret_id, parse_document_id


def require_document_id(text: str) -> DocumentId:
    """Parse an id from a client. Raises RequestRefused, also for the id of a secret."""
    document_id = parse_document_id(text)
    if document_id is None:
        raise rejection_with_advice(
            "invalid-id", f"{quote_safely(text)} is not a valid document id"
        )
    if is_secret_id(document_id):
        raise RequestRefused(
            "invalid-id",
            f"{quote_safely(text)} is the id of a secret, not of a document. Take it with its "
            "ticket at /secrets/take, or withdraw it with its handle at /secrets/withdraw",
        )
    return document_id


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
