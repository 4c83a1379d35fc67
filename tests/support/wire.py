"""Converts between typed messages and the fields that a peer receives."""

import msgspec

from kvnode.rpc.connection import RpcFailure, parse_outcome
from kvnode.rpc.operations import Op
from kvnode.rpc.response_types import flatten_response
from kvnode.rpc.schema import Empty, Operation

#: A MERGE with arbitrary fields, for tests of the connection itself.
RAW_MERGE = Operation(Op.MERGE, Empty, list, flatten=list)
RAW_MERGE.name = Op.MERGE.name


def over_the_wire(fields):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(fields, enc_hook=int))


def fields_of(op, request):
    return over_the_wire(op.flatten(request))


def response_fields(response):
    return over_the_wire(flatten_response(response))


def received(op, response):
    """Return the outcome that the sender of a request gets for a handler's response."""
    return parse_outcome(op, response_fields(response))


def parsing(op, on_outcome):
    """Return a callback that takes a failure, or a response's fields as they are on the wire."""
    return lambda outcome: on_outcome(
        outcome if isinstance(outcome, RpcFailure) else parse_outcome(op, outcome)
    )


def raw_response(fields):
    """Return a response with arbitrary fields."""
    return msgspec.defstruct("Raw", [f"field{at}" for at in range(len(fields))])(*fields)
