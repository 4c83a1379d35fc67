"""Converts between typed requests and the fields that a peer receives."""

import msgspec

from kvnode.rpc.operations import Op
from kvnode.rpc.schema import Empty, Operation

#: A MERGE with arbitrary fields, for tests of the connection itself.
RAW_MERGE = Operation(Op.MERGE, Empty, flatten=list)
RAW_MERGE.name = Op.MERGE.name


def over_the_wire(fields):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(fields, enc_hook=int))


def fields_of(op, request):
    return over_the_wire(op.flatten(request))
