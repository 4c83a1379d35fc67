"""The operations that messages name, their numbers, and the types of their answers.

PROTOCOL.md has the fields of each operation. The module that sends one packs them, and the handler
beside it unpacks them. The answers of coordinators are read in several places, so the functions for
them are here.

Rules
-----
1. The numbers are on the wire, so never reuse one.
2. A peer with a bug, or of a release that nobody has tried with this one, may answer anything. The
   connection checks each answer before anybody reads it (``fault_in``), and reports a malformed one
   as lost. So those who ask need not be ready for it: a service that raises an error ends its node.
"""

from collections.abc import Mapping
from enum import IntEnum, unique
from typing import Any, Final

import msgspec

from kvnode.codec import decode, encode
from kvnode.record import Record
from kvnode.store import Fetched, Stored, Taken


@unique
class Op(IntEnum):
    """The first element of a message. Other releases have used 43."""

    REPLY = 0
    FAILED = 1
    HELLO = 2
    PROOF = 3
    REFUSED = 4
    PULSE = 5

    # Between replicas.
    MERGE = 16
    FETCH = 17
    VOTE = 20
    #: Only to nodes with the feature "vote-merge" (kvnode.coordinator.fast_election).
    VOTE_MERGE = 64

    # Read-once (kvnode.replica.reservations). Only in cluster format 5, as is TAKE.
    RESERVE = 60
    CONSUME = 61
    RELEASE = 62

    # Who is up (kvnode.services.membership.gossip).
    GOSSIP = 18
    NEWS = 19
    SUMMARY = 41
    DOUBT = 42

    # Between nodes whose link may rest (kvnode.rpc.links, kvnode.services.membership.neighbours).
    REST = 44
    FOLLOW = 45
    SEEN = 46
    SILENT = 50

    # Between owners of the same partitions (kvnode.services.repair.exchange).
    COMPARE = 21
    TREE = 22
    BUCKETS = 23
    PAGE = 24

    # To purge deleted records (kvnode.services.removal.purge).
    PROMISE = 25
    PURGED = 26

    # To recognise a node's disk (kvnode.services.membership.checkin).
    CHECKIN = 27

    # Between regions (kvnode.services.regions).
    SHIP = 28
    WATERMARK = 29
    REPORT = 47
    COMPARED_SINCE = 30
    STANDING = 36

    # Requests that ask other regions (kvnode.coordinator.regions).
    READ_HERE = 31
    WRITE_HERE = 35

    # What operators have said (kvnode.services.access), on encrypted links only.
    ACCESS = 39
    ACCESS_PAGE = 40

    # Changes of layouts (kvnode.services.layout.phases).
    LAYOUT = 38

    # The cluster's format (kvnode.services.membership.upgrade). Only to nodes with format 5.
    FORMAT = 55

    # Another request, together with the spans that wait for it (kvnode.tracing).
    TRACED = 37

    # From a document service to a coordinator.
    CREATE = 32
    READ = 33
    DELETE = 34
    TAKE = 63

    # For operators (kvnode.replica.handlers and kvnode.admin.traces).
    INSPECT = 48
    TRACES = 49

    # For ``stele erase`` (kvnode.services.removal.receipts).
    ERASE = 70


@unique
class FetchResult(IntEnum):
    FOUND = 0
    #: Its record has exactly the header that came with the request.
    SAME = 1
    #: It is an owner, and is sure that it has no record.
    ABSENT = 2
    #: It is not an owner, or is not sure.
    UNKNOWN = 3


@unique
class Reserved(IntEnum):
    """The response to RESERVE."""

    GRANTED = 0
    #: Try again: another take has the reservation, or the request names an outdated layout.
    BUSY = 1
    #: The replica has a tombstone, or has no vote.
    REFUSED = 2


#: How many requests a node may have open on one connection.
OPEN_REQUESTS_MAX: Final = 65_536
#: How many records a MERGE may have. Its answer may hold another record for each, and must fit in a
#: frame.
MERGE_RECORDS_MAX: Final = 256
#: The code of a request whose answer is malformed.
BAD_ANSWER: Final = "bad-answer"
Fields = list[Any]


def _fields(**types: object) -> type[msgspec.Struct]:
    """The fields of an answer, in their order.

    A tuple of types would say the same, but takes four times as long to check.
    """
    return msgspec.defstruct(
        "Fields", list(types.items()), array_like=True, forbid_unknown_fields=True
    )


_STORED: Final = _fields(record=bytes, acked=int, required=int, copies=int, hints=int)
_READ: Final = _fields(record=bytes | None, answered=int, required=int, copies=int)
#: Missing are the operations whose answers nobody reads, and those whose readers check them: MERGE,
#: INSPECT, TRACES, ERASE, what gossip asks, and what owners compare.
ANSWERS: Final[Mapping[Op, type[msgspec.Struct]]] = {
    Op.FETCH: _fields(result=int, record=bytes | None),
    Op.VOTE: _fields(fingerprint=bytes, record=bytes | None),
    Op.RESERVE: _fields(state=int, record=bytes | None),
    Op.CONSUME: _fields(vote=bool),
    Op.PROMISE: _fields(veto=str | None, absent=list[str]),
    Op.CHECKIN: _fields(
        remembered=list[tuple[int, bytes]],
        purges=list[tuple[int, int, int]],
        of_others=list[tuple[str, tuple[int, bytes]]],
    ),
    Op.WATERMARK: _fields(wall_ms=int),
    Op.REPORT: _fields(wall_ms=int, regions=list[tuple[str, int, int, int, str]]),
    Op.COMPARED_SINCE: _fields(process=bytes, count=int, done=list[bool]),
    Op.REST: _fields(closes=bool),
    Op.FOLLOW: _fields(seen=list[str]),
    Op.LAYOUT: _fields(
        versions=list[Any], layouts=list[bytes], region=str, epoch=int, stages=list[Any]
    ),
    Op.FORMAT: _fields(number=int),
    Op.ACCESS_PAGE: _fields(rows=list[tuple[bytes, bytes]]),
    Op.CREATE: _STORED,
    Op.DELETE: _STORED,
    Op.WRITE_HERE: _STORED,
    Op.TAKE: _fields(won=bytes | None, record=bytes | None, acked=int, required=int, copies=int),
    Op.READ: _READ,
    Op.READ_HERE: _READ,
}


def fault_in(op: Op, fields: Fields) -> str:
    """Return what is wrong with the fields of an answer; empty if nothing is."""
    expected = ANSWERS.get(op)
    if expected is None:
        return ""
    try:
        # Otherwise a text would be taken for the base64 of bytes.
        msgspec.convert(fields, expected, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        return f"the answer is malformed: {error}"
    return ""


def traced(contexts: bytes, op: Op, fields: Fields) -> tuple[Op, Fields]:
    return Op.TRACED, [contexts, op, *fields]


def stored_to_wire(document_id: bytes, stored: Stored) -> tuple[Fields, int]:
    """Return the fields of an answer to CREATE, DELETE or WRITE_HERE, and their size."""
    encoded = encode(document_id, stored.record)
    fields = [encoded, stored.acked, stored.required, stored.copies, stored.hints]
    return fields, len(encoded)


def stored_from_wire(document_id: bytes, fields: Fields) -> Stored:
    encoded, acked, required, copies, hints = fields
    return Stored(decode(document_id, encoded), acked, required, copies, hints)


def fetched_to_wire(document_id: bytes, fetched: Fetched) -> tuple[Fields, int]:
    """Return the fields of an answer to READ or READ_HERE, and their size."""
    encoded = encode(document_id, fetched.record) if fetched.record is not None else None
    fields = [encoded, fetched.answered, fetched.required, fetched.copies]
    return fields, len(encoded) if encoded else 0


def fetched_from_wire(document_id: bytes, fields: Fields) -> Fetched:
    encoded, answered, required, copies = fields
    record = decode(document_id, encoded) if encoded is not None else None
    return Fetched(record, answered, required, copies)


def taken_to_wire(document_id: bytes, taken: Taken) -> tuple[Fields, int]:
    """Return the fields of a response to TAKE, and their size."""
    won = encode(document_id, Record(taken.create)) if taken.create is not None else None
    encoded = encode(document_id, taken.record) if taken.record is not None else None
    fields = [won, encoded, taken.acked, taken.required, taken.copies]
    return fields, len(won or b"") + len(encoded or b"")


def taken_from_wire(document_id: bytes, fields: Fields) -> Taken:
    won, encoded, acked, required, copies = fields
    create = decode(document_id, won).create if won is not None else None
    record = decode(document_id, encoded) if encoded is not None else None
    return Taken(create, record, acked, required, copies)
