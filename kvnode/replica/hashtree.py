"""The hash trees, which show whether and where the records of two replicas differ.

Each partition has one tree. ``HashForest`` holds the trees of a node, and ``LeafLog`` stores their
leaves. Every record changes a leaf, and hardly any two records of a batch change the same one. A
row for each leaf would therefore mean as many rows as records, and a tenth of the CPU time of a
create. So each batch puts all leaves that it changed in one row, and now and then all leaves are
written.

Rules
-----
1. A record's digest covers its id and its whole header, and so its state and its content's
   checksum. A leaf is the XOR of the digests of its records. So adding and removing a record cost
   the same, in any order, and equal sets of records have equal leaves.
2. The last 16 bits of its id (the tail) select the leaf of a LASTING record. So a leaf is one short
   range of keys, and a partition is a range of leaves. Roots are kept up to date; the inner nodes
   below them are computed on request.
3. EXPIRING and DELETED records are in buckets, by the time at which they end (``kvnode.codec``). A
   comparison names the first bucket of each family that counts. The ones before are being removed.
4. Leaves are summed for a whole batch at once, or when somebody asks for them. Changed leaves and
   buckets are handed out once, to be stored in the same batch as the records.
5. Batches that change leaves are numbered. The leaves of batch n go to slot n modulo SLOTS, behind
   the number n. Slots are overwritten, and deleted only to erase the digests in them.
6. A batch writes all leaves, in chunks, if it would overwrite a slot that is still needed, or if
   there have been as many changes as there are leaves. Each chunk has the number of that batch.
7. To restore the leaves, read the chunks and then apply the changes of later batches, in order.

Source: DeCandia et al., "Dynamo", SOSP 2007, section 4.7 (Merkle trees, there without XOR);
Bellare and Micciancio, "A New Paradigm for Collision-Free Hashing", EUROCRYPT 1997 (XOR of hashes).
"""

import struct
from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from hashlib import blake2b
from itertools import chain
from operator import xor
from typing import Final

import msgspec

from kvnode.codec import DELETED, EXPIRING, HEADER_BYTES, LASTING, Family, Lifetime
from kvnode.native import core
from kvnode.storage.commit import Engine
from kvnode.storage.keys import LEAVES, Bucket, change_key, leaves_key
from kvnode.storage.rows import Row

#: How many children an inner node has.
FANOUT: Final = 16
DIGEST_BYTES: Final = 8


class Span(msgspec.Struct, frozen=True, order=True):
    """A node of the tree over LASTING records, which covers ``width`` leaves from ``first`` on."""

    first: int
    width: int

    def children(self) -> "list[Span]":
        """Return the child nodes: at most FANOUT, and none for a leaf."""
        if self.width == 1:
            return []
        width = max(1, self.width // FANOUT)
        return [Span(first, width) for first in range(self.first, self.first + self.width, width)]


def tail_of(document_id: bytes) -> int:
    """Return the number of the leaf that a document's record belongs to while it is LASTING."""
    return document_id[14] << 8 | document_id[15]


#: How many records may wait to be summed.
_UNSUMMED_MAX: Final = 4096
#: A copy of this takes a third of the time that a new hash object takes.
_EMPTY: Final = blake2b(digest_size=DIGEST_BYTES)


def digest_of(document_id: bytes, encoded: bytes) -> int:
    """Return the 64-bit digest of an encoded record and its id."""
    hashed = _EMPTY.copy()
    hashed.update(document_id + encoded[:HEADER_BYTES])
    return int.from_bytes(hashed.digest(), "big")


def _add_leaves(
    rows: Sequence[bytes], leaves: "array[int]", roots: "array[int]", changed: dict[int, None]
) -> int:
    """Add the digests of rows to leaves and roots, and return the XOR of all of them.

    Args:
        rows: The id and the header of each record.
        changed: Gets the numbers of the leaves.
    """
    copy, number_of = _EMPTY.copy, int.from_bytes
    width, total = len(leaves) // len(roots), 0
    for row in rows:
        hashed = copy()
        hashed.update(row)
        digest = number_of(hashed.digest(), "big")
        tail = row[14] << 8 | row[15]
        total ^= digest
        leaves[tail] ^= digest
        roots[tail // width] ^= digest
        changed[tail] = None
    return total


add_leaves: Final = _add_leaves if core is None else core.add_leaves


class HashForest:
    """The hash trees of all partitions.

    Args:
        partitions: Their number, a power of two and at most LEAVES.
        bucket_ms: The length of a bucket.
    """

    def __init__(self, partitions: int, bucket_ms: int) -> None:
        self.partitions = partitions
        self.bucket_ms = bucket_ms
        self._width = LEAVES // partitions
        self._leaves = array("Q", [0]) * LEAVES
        #: The XOR of each partition's leaves.
        self._roots = array("Q", [0]) * partitions
        self._buckets: dict[Bucket, int] = {}
        #: The numbers of the buckets that are not empty, by family and partition.
        self._numbers: dict[tuple[Family, int], dict[int, None]] = {}
        self._changed_leaves: dict[int, None] = {}
        self._changed_buckets: dict[Bucket, None] = {}
        self._total = 0
        #: The id and the header of each LASTING record that has come or gone since leaves were
        #: summed.
        self._unsummed: list[bytes] = []

    # Changing -----------------------------------------------------------------------------

    def toggle(self, document_id: bytes, encoded: bytes, lifetime: Lifetime) -> None:
        """Add a record that was not in the trees, or remove one that was."""
        if lifetime.family is LASTING:
            self.toggle_lasting([document_id + encoded[:HEADER_BYTES]])
            return
        self.toggle_in(self.bucket(document_id, lifetime), digest_of(document_id, encoded))

    def toggle_in(self, bucket: Bucket, digest: int) -> None:
        """Add or remove a record of a bucket, of which only the digest is given."""
        self.restore_bucket(bucket, digest)
        self._changed_buckets[bucket] = None

    def restore_bucket(self, bucket: Bucket, digest: int) -> None:
        """Do the same with a digest that the database has already."""
        self._total ^= digest
        digest ^= self._buckets.get(bucket, 0)
        numbers = self._numbers.setdefault((bucket.family, bucket.partition), {})
        if digest:
            self._buckets[bucket] = digest
            numbers[bucket.number] = None
        else:
            self._buckets.pop(bucket, None)
            numbers.pop(bucket.number, None)

    def toggle_lasting(self, rows: Sequence[bytes]) -> None:
        """Add or remove LASTING records, of which each row has the id and the header."""
        self._unsummed += rows
        if len(self._unsummed) >= _UNSUMMED_MAX:
            self._sum()

    def _sum(self) -> None:
        if self._unsummed:
            changed = self._changed_leaves
            self._total ^= add_leaves(self._unsummed, self._leaves, self._roots, changed)
            self._unsummed.clear()

    @property
    def total(self) -> int:
        """The XOR of all digests. It shows whether the rows in the database belong together."""
        self._sum()
        return self._total

    def bucket(self, document_id: bytes, lifetime: Lifetime) -> Bucket:
        partition = tail_of(document_id) // self._width
        return Bucket(lifetime.family, partition, lifetime.ends_at_ms // self.bucket_ms)

    def mark(self, tail: int) -> None:
        """Have a leaf stored in the next batch."""
        self._changed_leaves[tail] = None

    def restore_leaf(self, tail: int, digest: int) -> None:
        self._sum()
        change = self._leaves[tail] ^ digest
        self._total ^= change
        self._roots[tail // self._width] ^= change
        self._leaves[tail] = digest

    def take_changed(self) -> tuple[list[tuple[int, int]], list[tuple[Bucket, int]]]:
        """Return the leaves and the buckets that changed since the last call, with digests."""
        self._sum()
        leaves = [(tail, self._leaves[tail]) for tail in self._changed_leaves]
        buckets = [(bucket, self._buckets.get(bucket, 0)) for bucket in self._changed_buckets]
        self._changed_leaves.clear()
        self._changed_buckets.clear()
        return leaves, buckets

    def pack_leaves(self, first: int, count: int) -> bytes:
        """Return the digests of ``count`` leaves, DIGEST_BYTES each."""
        self._sum()
        return struct.pack(f">{count}Q", *self._leaves[first : first + count])

    def differing_leaves(self, first: int, digests: "array[int]") -> list[int]:
        """Return which of the leaves from ``first`` on differ from the given digests."""
        self._sum()
        ours = self._leaves[first : first + len(digests)]
        if ours == digests:
            return []
        return [first + at for at, digest in enumerate(digests) if digest != ours[at]]

    # Comparing ----------------------------------------------------------------------------

    def span_of(self, partition: int) -> Span:
        """Return the root of the tree over a partition's LASTING records."""
        return Span(partition * self._width, self._width)

    def digest_of_span(self, span: Span) -> int:
        self._sum()
        return reduce(xor, self._leaves[span.first : span.first + span.width], 0)

    def digest_of_bucket(self, bucket: Bucket) -> int:
        """Return a bucket's digest, which is 0 for an empty bucket."""
        return self._buckets.get(bucket, 0)

    def buckets(self, family: Family, partition: int, first: int) -> Iterator[tuple[int, int]]:
        """Yield (number, digest) of a partition's buckets from ``first`` on, without empty ones."""
        for number in sorted(self._numbers.get((family, partition), ())):
            if number >= first:
                yield number, self._buckets[Bucket(family, partition, number)]

    def all_buckets(self) -> Iterator[Bucket]:
        return iter(list(self._buckets))

    def root(self, partition: int, first_expiring: int, first_deleted: int) -> int:
        """Return one digest over all records of a partition that count in a comparison (rule 3)."""
        self._sum()
        digest = self._roots[partition]
        for family, first in ((EXPIRING, first_expiring), (DELETED, first_deleted)):
            for _, of_bucket in self.buckets(family, partition, first):
                digest ^= of_bucket
        return digest

    def before(self, family: Family, partition: int, first: int) -> list[int]:
        """Return the numbers of the buckets before ``first`` that are not empty, ascending."""
        numbers = self._numbers.get((family, partition))
        return sorted(number for number in numbers if number < first) if numbers else []

    def oldest(self, family: Family, partition: int) -> int | None:
        """Return the lowest number of a bucket that is not empty."""
        return min(self._numbers.get((family, partition), ()), default=None)


def digests_to_bytes(digests: Iterable[int]) -> bytes:
    """Pack digests, DIGEST_BYTES each, big-endian."""
    return b"".join(digest.to_bytes(DIGEST_BYTES, "big") for digest in digests)


def digests_from_bytes(packed: bytes) -> list[int]:
    """Unpack what ``digests_to_bytes`` packed. Raises ValueError if the length is impossible."""
    if len(packed) % DIGEST_BYTES:
        raise ValueError("not a whole number of digests")
    return [
        int.from_bytes(packed[at : at + DIGEST_BYTES], "big")
        for at in range(0, len(packed), DIGEST_BYTES)
    ]


#: How many batches have their changes in rows of their own (rule 5).
SLOTS: Final = 4096
#: How many leaves are in one row when all leaves are written.
_CHUNK_LEAVES: Final = 4096
_NUMBER: Final = Row(">Q")
_CHUNK: Final = Row(f">{1 + _CHUNK_LEAVES}Q")
_CHANGE: Final = Row(">HQ")


class LeafLog:
    """Stores the leaves of a node's hash trees (rules 5 to 7)."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        #: The number of the last batch that changed leaves.
        self._number = 0
        #: The number of the last batch that wrote all leaves.
        self._written_out = 0
        self._changes_since = 0
        self._used_slots: dict[int, None] = {}
        #: Whether the next batch is to write all leaves and delete all slots.
        self.drops_history = False

    def restore(
        self, forest: HashForest, chunks: Iterable[bytes], changes: Iterable[bytes]
    ) -> None:
        """Put the stored leaves into a forest that has none.

        Args:
            chunks: The values under LEAVES_PREFIX, in the order of their keys.
            changes: The values under CHANGES_PREFIX.

        Raises:
            CorruptBlock: one of the values was not made by ``put``.
        """
        first = 0
        for chunk in chunks:
            self._number, *digests = _CHUNK.unpack(chunk)
            self._written_out = self._number
            for digest in digests:
                if digest:
                    forest.restore_leaf(first, digest)
                first += 1
        for number, change in sorted((_NUMBER.unpack_from(one)[0], one) for one in changes):
            self._used_slots[number % SLOTS] = None
            if number <= self._written_out:
                continue
            for tail, digest in _CHANGE.iter_unpack(change[_NUMBER.size :]):
                forest.restore_leaf(tail, digest)
                self._changes_since += 1
            self._number = number

    def put(self, forest: HashForest, changed: list[tuple[int, int]]) -> None:
        """Store the leaves that a batch changed, in the same batch."""
        self._number += 1
        self._changes_since += len(changed)
        if self.drops_history:
            self._write_out(forest)
            for slot in self._used_slots:
                self._engine.delete(change_key(slot))
            self._used_slots, self.drops_history = {}, False
            return
        if self._number - self._written_out >= SLOTS or self._changes_since >= LEAVES:
            self._write_out(forest)
            return
        packed = struct.pack(f">{'HQ' * len(changed)}", *chain.from_iterable(changed))
        self._used_slots[self._number % SLOTS] = None
        self._engine.put(change_key(self._number % SLOTS), _NUMBER.pack(self._number) + packed)

    def _write_out(self, forest: HashForest) -> None:
        self._written_out, self._changes_since = self._number, 0
        number = _NUMBER.pack(self._number)
        for chunk, first in enumerate(range(0, LEAVES, _CHUNK_LEAVES)):
            packed = forest.pack_leaves(first, _CHUNK_LEAVES)
            self._engine.put(leaves_key(chunk), number + packed)
