"""The keys of a node's database. DO NOT CHANGE: these bytes are on disk.

FORMAT.md lists them, with the values.

A record's key starts with the last 16 bits of its id, which select the partition. So the records of
a partition are one range of keys, whatever the number of partitions.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from kvnode.codec import Family
from kvnode.ports import PAGE_BYTES, is_last_page
from kvnode.storage.commit import Engine
from kvnode.topology.ids import DocumentId, NodeId

#: How many leaves a hash tree over the whole key space has.
LEAVES: Final = 1 << 16


class Bucket(msgspec.Struct, frozen=True, order=True):
    """Names one bucket of a partition's EXPIRING or DELETED records (``kvnode.codec``, rule 4)."""

    family: Family
    partition: int
    number: int


RECORD_PREFIX: Final = b"r"
VOTE_PREFIX: Final = b"v"
HINT_PREFIX: Final = b"h"
PENDING_REPAIR_PREFIX: Final = b"x"
IDENTITY_KEY: Final = b"i"
REPLACED_KEY: Final = b"d"
RECORDS_KEY: Final = b"n"
TREE_PREFIX: Final = b"t"
LEAVES_PREFIX: Final = b"l"
CHANGES_PREFIX: Final = b"m"
ENDING_PREFIX: Final = b"e"
PURGE_PREFIX: Final = b"f"
PROBATION_PREFIX: Final = b"R"
QUARANTINE_PREFIX: Final = b"q"
INCARNATION_PREFIX: Final = b"b"
PLACE_KEY: Final = b"p"
OWN_INCARNATION_PREFIX: Final = b"o"
OUTBOX_PREFIX: Final = b"w"
CURSOR_PREFIX: Final = b"a"
REGION_REPAIR_PREFIX: Final = b"y"
REGION_STATE_PREFIX: Final = b"g"
CONFLICT_PREFIX: Final = b"c"
LAYOUT_PREFIX: Final = b"k"
ACCESS_PREFIX: Final = b"u"
CLOCK_KEY: Final = b"z"
RESIDUE_PREFIX: Final = b"s"


def record_key(document_id: bytes) -> bytes:
    return b"r" + document_id[14:] + document_id[:14]


def vote_key(document_id: bytes) -> bytes:
    """Return the key of this replica's vote on the body of an idempotency key's document."""
    return VOTE_PREFIX + document_id[14:] + document_id[:14]


def vote_time_key(document_id: bytes) -> bytes:
    """Return the key of the time at which that vote last counted in an election."""
    return vote_key(document_id) + b"t"


def document_id_of(record_key: bytes) -> DocumentId:
    """Return the document's id from a key that ends with it."""
    return DocumentId(record_key[-14:] + record_key[-16:-14])


def partition_range(partition: int, partitions: int) -> tuple[bytes, bytes]:
    """Return the keys (start, stop) between which a partition's records are."""
    width = LEAVES // partitions
    return tail_key(partition * width), tail_key((partition + 1) * width)


def hint_prefix(target: NodeId) -> bytes:
    """Return the prefix of all hints for one target. No target's prefix starts with another's."""
    name = target.encode()
    return HINT_PREFIX + bytes((len(name),)) + name


def hint_key(target: NodeId, document_id: bytes) -> bytes:
    return hint_prefix(target) + document_id[14:] + document_id[:14]


def hint_target_of(hint_key: bytes) -> NodeId:
    return NodeId(hint_key[2 : 2 + hint_key[1]].decode())


def hint_tails(target: NodeId, start: bytes, stop: bytes) -> range:
    """Return the id tails of all hints for a target that may lie between two keys."""
    prefix = hint_prefix(target)
    tail_at = slice(len(prefix), len(prefix) + 2)
    if stop <= prefix or start >= prefix_stop(prefix):
        return range(0)
    first = int.from_bytes(start[tail_at], "big") if start.startswith(prefix) else 0
    last = int.from_bytes(stop[tail_at], "big") if stop.startswith(prefix) else LEAVES - 1
    return range(first, last + 1)


def pending_repair_key(
    lacking: str, partition: int, prefix: bytes = PENDING_REPAIR_PREFIX
) -> bytes:
    """Return the key of what a node lacks, or with REGION_REPAIR_PREFIX a region."""
    name = lacking.encode()
    return prefix + bytes((len(name),)) + name + partition.to_bytes(2, "big")


def parse_pending_repair_key(key: bytes) -> tuple[NodeId, int]:
    """Return (node or region, partition) from the key of what either lacks."""
    return hint_target_of(key), int.from_bytes(key[-2:], "big")


def quarantine_key(document_id: bytes) -> bytes:
    """Return the key of a copy that must not be merged before the document's owners were asked."""
    return QUARANTINE_PREFIX + document_id[14:] + document_id[:14]


def tail_key(tail: int) -> bytes:
    """Return the first key of a tail's records; for the tail ``LEAVES``, the one behind all."""
    return RECORD_PREFIX + tail.to_bytes(2, "big") if tail < LEAVES else prefix_stop(RECORD_PREFIX)


def leaves_key(chunk: int) -> bytes:
    return LEAVES_PREFIX + bytes((chunk,))


def change_key(slot: int) -> bytes:
    return CHANGES_PREFIX + slot.to_bytes(2, "big")


def bucket_key(bucket: Bucket) -> bytes:
    return TREE_PREFIX + _bucket_bytes(bucket)


def bucket_of_key(key: bytes) -> Bucket:
    partition, number = int.from_bytes(key[2:4], "big"), int.from_bytes(key[4:], "big")
    return Bucket(Family(key[1]), partition, number)


def ending_prefix(bucket: Bucket) -> bytes:
    return ENDING_PREFIX + _bucket_bytes(bucket)


def ending_key(bucket: Bucket, document_id: bytes) -> bytes:
    return ending_prefix(bucket) + document_id[14:] + document_id[:14]


def number_of(key: bytes) -> int:
    """Return the number behind a prefix: of a purge state, of a conflict, or in the outbox."""
    return int.from_bytes(key[1:], "big")


def name_of(key: bytes) -> NodeId:
    """Return the node or region behind a prefix."""
    return NodeId(key[1:].decode())


def purge_key(partition: int) -> bytes:
    return PURGE_PREFIX + partition.to_bytes(2, "big")


def probation_key(partition: int) -> bytes:
    return PROBATION_PREFIX + partition.to_bytes(2, "big")


def incarnation_key(node: NodeId) -> bytes:
    return INCARNATION_PREFIX + node.encode()


def own_incarnation_key(number: int, incarnation_id: bytes) -> bytes:
    """Return the key that exists if this disk knows a certain incarnation of its own node."""
    return OWN_INCARNATION_PREFIX + number.to_bytes(8, "big") + incarnation_id


def outbox_key(sequence: int) -> bytes:
    return OUTBOX_PREFIX + sequence.to_bytes(8, "big")


def cursor_key(region: str) -> bytes:
    return CURSOR_PREFIX + region.encode()


def region_state_key(region: str) -> bytes:
    return REGION_STATE_PREFIX + region.encode()


def layout_key(region: str) -> bytes:
    return LAYOUT_PREFIX + region.encode()


def conflict_key(number: int) -> bytes:
    return CONFLICT_PREFIX + number.to_bytes(8, "big")


def _bucket_bytes(bucket: Bucket) -> bytes:
    return (
        bytes((bucket.family,))
        + bucket.partition.to_bytes(2, "big")
        + bucket.number.to_bytes(6, "big")
    )


def prefix_stop(prefix: bytes) -> bytes:
    """Return the first key behind all that start with ``prefix``, which must not be all 0xff."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,))


#: How many pairs are read from the engine at once.
_PAGE: Final = 1000


def scan_prefix(engine: Engine, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield every durable pair with a prefix, in key order. Raises CorruptRecord."""
    return scan_range(engine, prefix, prefix_stop(prefix))


def scan_range(engine: Engine, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield every durable pair with start <= key < stop, in key order, as ``scan_prefix`` does."""
    while True:
        found = engine.scan(start, stop, _PAGE, PAGE_BYTES)
        yield from found
        if is_last_page(found, _PAGE):
            return
        start = found[-1][0] + b"\x00"


def salvage_prefix(
    engine: Engine, prefix: bytes, gaps: list[tuple[bytes, bytes]] | None = None
) -> Iterator[tuple[bytes, bytes]]:
    """Yield every durable pair with a prefix that can be read, in key order.

    Args:
        gaps: Filled with the ranges where others may be (``kvnode.ports.Salvage``).
    """
    start, stop = prefix, prefix_stop(prefix)
    while True:
        found = engine.salvage(start, stop, _PAGE, PAGE_BYTES)
        if gaps is not None:
            gaps += found.gaps
        yield from found.pairs
        if is_last_page(found.pairs, _PAGE):
            return
        start = found.pairs[-1][0] + b"\x00"
