"""Encodes the single calls of a program as one bulk request, and splits its response.

``docservice.client.combining`` has the rules. This module does no IO.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from docservice.client import wire
from docservice.client.dispatch import Setback
from docservice.client.errors import Deleted, KeyReused, NotFound, SteleError
from docservice.client.hedging import HEDGED_BODY_BYTES_MAX, HedgeKind
from docservice.client.model import CreatedDocument, How
from docservice.client.retrying import Endpoint
from docservice.client.wire import Answer, Operation, Request, Result

#: A node stores this many documents in one batch.
CALLS_MAX: Final = 64
#: A call with a larger operation gains little, and would delay the others.
CALL_BYTES_MAX: Final = HEDGED_BODY_BYTES_MAX
REQUEST_BYTES_MAX: Final = 128 * 1024
_encode: Final = msgspec.json.Encoder().encode


class Kind(NamedTuple):
    """What the calls of one combined request have in common."""

    name: str
    how: How
    hedge_as: HedgeKind | None
    has_unique_key: bool


class Share(msgspec.Struct):
    """What a combined request has done for one of its calls."""

    #: The server that has responded, or has failed first.
    endpoint: Endpoint
    result: Result
    #: Whether an attempt may have taken effect without a response.
    maybe_applied: bool = False
    document_id: str = ""
    session_token: str | None = None

    @property
    def is_conclusive(self) -> bool:
        """Whether a request of the call's own would have ended with this result too."""
        result = self.result
        if not isinstance(result, SteleError):
            return True
        return isinstance(result, NotFound | Deleted | KeyReused) and not self.maybe_applied

    def take_error(self) -> SteleError:
        """Return the error and forget it, because its traceback will refer to this object."""
        error, self.result = self.result, None
        assert isinstance(error, SteleError)
        return error

    def as_setback(self) -> Setback:
        assert isinstance(self.result, SteleError)
        return Setback(self.endpoint, self.result, self.maybe_applied)


def kind_of(operation: Operation, how: How, *, elects_keys: bool) -> Kind | None:
    """Return an operation's kind, or None if the bulk API cannot run it as the single API does."""
    if (name := operation["op"]) == "create":
        is_chosen = wire.has_chosen_key(operation)
        hedge_as = None if is_chosen else wire.hedge_kind(operation, b"")
        return Kind(name, how, hedge_as, not (is_chosen and elects_keys))
    if name not in wire.HEDGE_KINDS or "generation" in operation:
        return None
    return Kind(name, how, wire.HEDGE_KINDS[name], False)


def encode_call(operation: Operation, session_tokens: str | None) -> bytes:
    """Encode one call. ``session_tokens`` is None if it has no session."""
    return _encode(
        operation if session_tokens is None else {**operation, "session": session_tokens}
    )


def share_nonce(kind: Kind, operations: Iterable[Operation]) -> str:
    """Return a nonce for combined deletes, and note it in each for a retry of its own."""
    if kind.name != "delete":
        return ""
    nonce = wire.new_nonce()
    for operation in operations:
        operation["nonce"] = nonce
    return nonce


def combined_request(kind: Kind, encoded_calls: Sequence[bytes], nonce: str) -> Request:
    headers = {**wire.JSON_HEADERS, wire.COMBINED_HEADER: "true"}
    if kind.name == "delete":
        headers[wire.GENERATION_HEADER] = wire.UNKNOWN_GENERATION
        headers[wire.DELETE_NONCE_HEADER] = nonce
    if kind.has_unique_key:
        headers["Prefer"] = "unique-key"
    return Request(
        method="POST",
        target=wire.BULK_PATH + wire.query_string(kind.how),
        body=b'{"operations":[%b]}' % b",".join(encoded_calls),
        headers=headers,
        hedge_as=kind.hedge_as,
    )


def shares_in(answer: Answer, endpoint: Endpoint, operations: Sequence[Operation]) -> list[Share]:
    """Decode the response to a combined request. Raises NotStele."""
    shares = [
        Share(endpoint, result, answer.maybe_applied, document_id, token)
        for result, document_id, token in wire.results_with_tokens_in(answer, operations)
    ]
    if answer.was_hedged:
        # A hedged create has a random key, so it can only have met the document of its own twin.
        for share in shares:
            if isinstance(share.result, CreatedDocument):
                share.result = replace(share.result, replayed=False)
    return shares
