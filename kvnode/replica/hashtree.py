"""Merkle trees, which anti-entropy uses to find where two replicas differ.

Each partition has one tree. ``MerkleForest`` holds a node's trees in memory, and
``kvnode.replica.leaf_store`` stores their leaves on disk.

Rules
-----
1. A record's digest is a hash of its id and its header. The header includes the record's state and
   its content's checksum. A leaf is the XOR of its records' digests. Adding and removing a record
   are therefore the same operation, and equal sets of records have equal leaves.
2. The leaves cover the records without a TTL or a tombstone (LASTING). The last 16 bits of an id
   (its *tail*) select the leaf. A leaf is thus a short key range, and a partition is a range of
   leaves. Roots are kept up to date, and inner nodes are computed on demand.
3. Records with a TTL (EXPIRING) or a tombstone (DELETED) are grouped into time buckets instead of
   leaves (``kvnode.model.codec``). A repair specifies the first bucket of each kind to compare,
   so that it leaves out purged tombstones. A month of tombstones fills 184,000 buckets by
   default, so regular work must not visit them all.
4. Leaves are updated lazily, once per write batch or when they are read. ``pop_changed_digests``
   returns each changed leaf and bucket once, to be stored in the same batch as the records.
5. A bucket's digest is the XOR of two *parts*, which are stored in separate rows. A record's digest
   may go into the *unsealed part* only if it confirms no guess of any content. Any digest may go
   into the *sealed part*, so a record need not leave a bucket through the part that it entered.

Source: DeCandia et al., "Dynamo", SOSP 2007, section 4.7 (Merkle trees, there without XOR); Bellare
and Micciancio, "A New Paradigm for Collision-Free Hashing", EUROCRYPT 1997 (XOR of hashes).
"""

import struct
import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from hashlib import blake2b
from itertools import groupby
from operator import xor
from typing import Final

import msgspec

from kvnode.model.codec import (
    DELETED,
    EXPIRING,
    HEADER_BYTES,
    LASTING,
    LifetimeFamily,
    RecordLifetime,
)
from kvnode.native import core
from kvnode.storage.keys import MERKLE_LEAF_COUNT, TimeBucket, parse_bucket_key

#: The number of children of an inner node.
FANOUT: Final = 16
DIGEST_BYTES: Final = 8
#: In the key of a bucket's digest, the number follows the prefix, the family and the partition.
_BUCKET_NUMBER_OFFSET: Final = 4


class LeafRange(msgspec.Struct, frozen=True, order=True):
    """A Merkle tree node, which covers ``leaf_count`` consecutive leaves from ``first_leaf``."""

    first_leaf: int
    leaf_count: int

    def first_leaves_of_children(self) -> range:
        """Return the first leaf of each child node. The range's step is a child's leaf count.

        A node has at most FANOUT children, and a leaf has none.
        """
        if self.leaf_count == 1:
            return range(0)
        width = max(1, self.leaf_count // FANOUT)
        return range(self.first_leaf, self.first_leaf + self.leaf_count, width)


def leaf_number_of(document_id: bytes) -> int:
    """Return the last 16 bits of a document id, which are the number of its Merkle tree leaf."""
    return document_id[14] << 8 | document_id[15]


#: The limit on records whose digests have not yet been applied to the leaves.
_UNHASHED_RECORDS_MAX: Final = 4096
#: Copying this hash object takes a third of the time of creating a new one.
_EMPTY_HASHER: Final = blake2b(digest_size=DIGEST_BYTES)


def digest_of(document_id: bytes, encoded: bytes) -> int:
    """Return the 64-bit digest of an encoded record and its id."""
    hashed = _EMPTY_HASHER.copy()
    hashed.update(document_id + encoded[:HEADER_BYTES])
    return int.from_bytes(hashed.digest(), "big")


def _xor_records_into_leaves(
    rows: Sequence[bytes], leaves: array[int], roots: array[int], changed: dict[int, None]
) -> int:
    """Add records to the Merkle trees, by XORing each record's digest into its leaf and root.

    Returns the XOR of all these records' digests.

    Args:
        rows: The id and the header of each record.
        changed: Receives the numbers of the changed leaves.
    """
    copy, number_of = _EMPTY_HASHER.copy, int.from_bytes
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


add_leaves: Final = _xor_records_into_leaves if core is None else core.add_leaves


class _BucketSeries:
    """The non-empty time buckets of one family in one partition, oldest first."""

    __slots__ = ("digests", "numbers", "total_digest", "unsealed_parts")

    def __init__(self) -> None:
        self.numbers, self.digests, self.unsealed_parts = array("Q"), array("Q"), array("Q")
        #: The XOR of ``digests``.
        self.total_digest = 0

    def digest_and_unsealed_part(self, number: int) -> tuple[int, int]:
        position = bisect_left(self.numbers, number)
        if position < len(self.numbers) and self.numbers[position] == number:
            return self.digests[position], self.unsealed_parts[position]
        return 0, 0

    def digest_before(self, number: int) -> int:
        return reduce(xor, self.digests[: bisect_left(self.numbers, number)], 0)

    def xor_into(self, number: int, digest: int, unsealed: int) -> int:
        """Change a bucket's digest and its unsealed part, and return the change of that part.

        The result differs from ``unsealed`` if the bucket becomes empty, which clears both parts.
        """
        numbers, digests = self.numbers, self.digests
        self.total_digest ^= digest
        position = bisect_left(numbers, number)
        if position == len(numbers) or numbers[position] != number:
            if digest:
                numbers.insert(position, number)
                digests.insert(position, digest)
                self.unsealed_parts.insert(position, unsealed)
        elif digests[position] == digest:
            del numbers[position], digests[position]
            return self.unsealed_parts.pop(position)
        else:
            digests[position] ^= digest
            self.unsealed_parts[position] ^= unsealed
        return unsealed


class MerkleForest:
    """The Merkle trees of all partitions.

    Args:
        partitions: The number of partitions, a power of two and at most MERKLE_LEAF_COUNT.
        bucket_ms: The duration of a time bucket.
    """

    def __init__(self, partitions: int, bucket_ms: int) -> None:
        self.partitions = partitions
        self.bucket_ms = bucket_ms
        self._leaves_per_partition = MERKLE_LEAF_COUNT // partitions
        self._leaves = array("Q", [0]) * MERKLE_LEAF_COUNT
        #: The XOR of each partition's leaves.
        self._roots = array("Q", [0]) * partitions
        self._buckets = {
            family: [_BucketSeries() for _ in range(partitions)] for family in LifetimeFamily
        }
        self._changed_leaves: dict[int, None] = {}
        #: The buckets whose sealed part has changed, and those whose unsealed part has.
        self._changed_buckets: dict[TimeBucket, None] = {}
        self._changed_unsealed_parts: dict[TimeBucket, None] = {}
        self._total_digest = 0
        #: The XOR of all buckets' unsealed parts.
        self.unsealed_total = 0
        #: The id and header of each LASTING record that was added or removed since the leaves were
        #: last updated.
        self._unhashed_record_headers: list[bytes] = []

    # Updating -----------------------------------------------------------------------------

    def add_or_remove_record(
        self, document_id: bytes, encoded: bytes, lifetime: RecordLifetime, *, sealed: bool = True
    ) -> None:
        """Add a record to the trees, or remove it if it is already in them."""
        if lifetime.family is LASTING:
            self.add_or_remove_non_expiring_records([document_id + encoded[:HEADER_BYTES]])
            return
        self.xor_into_bucket_digest(
            self.bucket_of(document_id, lifetime), digest_of(document_id, encoded), sealed=sealed
        )

    def xor_into_bucket_digest(
        self, bucket: TimeBucket, digest: int, *, sealed: bool = True
    ) -> None:
        """XOR a record's digest into a time bucket. That adds the record, or removes it again.

        Args:
            sealed: Which part takes the digest (rule 5).
        """
        series = self._buckets[bucket.family][bucket.partition]
        unsealed_change = series.xor_into(bucket.number, digest, 0 if sealed else digest)
        self._total_digest ^= digest
        if unsealed_change:
            self.unsealed_total ^= unsealed_change
            self._changed_unsealed_parts[bucket] = None
        if sealed or unsealed_change != digest:
            self._changed_buckets[bucket] = None

    def load_bucket_digest(self, bucket: TimeBucket, digest: int) -> None:
        """XOR ``digest`` into a time bucket's digest, without scheduling a write to disk."""
        series = self._buckets[bucket.family][bucket.partition]
        self.unsealed_total ^= series.xor_into(bucket.number, digest, 0)
        self._total_digest ^= digest

    def load_bucket_rows(self, rows: Iterable[tuple[bytes, bytes]], *, sealed: bool) -> None:
        """Load the rows of one part of all buckets, in key order."""
        for _, group in groupby(rows, key=lambda row: row[0][:_BUCKET_NUMBER_OFFSET]):
            keys, values = zip(*group, strict=True)
            first = parse_bucket_key(keys[0])
            series = self._buckets[first.family][first.partition]
            for key, value in zip(keys, values, strict=True):
                # A corrupt digest of any length only has to fail the check of the stored total.
                digest = int.from_bytes(value[:DIGEST_BYTES])
                number = int.from_bytes(key[_BUCKET_NUMBER_OFFSET:])
                self.unsealed_total ^= series.xor_into(number, digest, 0 if sealed else digest)
                self._total_digest ^= digest

    def add_or_remove_non_expiring_records(self, rows: Sequence[bytes]) -> None:
        """Add records to the Merkle trees, or remove them if they are already present.

        The records must have no TTL and no tombstone. Each item of ``rows`` is a record's id
        followed by its header.
        """
        self._unhashed_record_headers += rows
        if len(self._unhashed_record_headers) >= _UNHASHED_RECORDS_MAX:
            self._update_leaf_digests()

    def _update_leaf_digests(self) -> None:
        if self._unhashed_record_headers:
            changed = self._changed_leaves
            self._total_digest ^= add_leaves(
                self._unhashed_record_headers, self._leaves, self._roots, changed
            )
            self._unhashed_record_headers.clear()

    @property
    def total_digest(self) -> int:
        """The XOR of all records' digests, used to check the Merkle trees at start-up."""
        self._update_leaf_digests()
        return self._total_digest

    def bucket_of(self, document_id: bytes, lifetime: RecordLifetime) -> TimeBucket:
        partition = leaf_number_of(document_id) // self._leaves_per_partition
        return TimeBucket(
            lifetime.family, partition, lifetime.expires_or_purge_at_ms // self.bucket_ms
        )

    def mark_leaves_changed(self, tails: Iterable[int]) -> None:
        """Mark leaves as changed, so that the next batch stores them."""
        self._changed_leaves |= dict.fromkeys(tails)

    def set_leaf_digest(self, tail: int, digest: int) -> None:
        """Set the digest of leaf number ``tail``, without scheduling a write to disk."""
        self._update_leaf_digests()
        change = self._leaves[tail] ^ digest
        self._total_digest ^= change
        self._roots[tail // self._leaves_per_partition] ^= change
        self._leaves[tail] = digest

    def pop_changed_digests(self) -> tuple[list[tuple[int, int]], list[tuple[TimeBucket, int]]]:
        """Return the leaves' digests and the sealed parts that changed since the last call."""
        self._update_leaf_digests()
        # This runs for every commit, so it loops in C, and skips buckets if none have changed.
        tails, buckets = self._changed_leaves, []
        leaves = [*zip(tails, map(self._leaves.__getitem__, tails), strict=True)] if tails else []
        tails.clear()
        if self._changed_buckets:
            buckets = [
                (at, xor(*self.digest_and_unsealed_part(at))) for at in self._changed_buckets
            ]
            self._changed_buckets.clear()
        return leaves, buckets

    def pop_changed_unsealed_parts(self) -> list[tuple[TimeBucket, int]]:
        """Return the buckets' unsealed parts that changed since the last call."""
        if not self._changed_unsealed_parts:
            return []
        changed, self._changed_unsealed_parts = self._changed_unsealed_parts, {}
        return [(bucket, self.digest_and_unsealed_part(bucket)[1]) for bucket in changed]

    def pack_leaf_digests(self, first: int, count: int) -> bytes:
        """Return the digests of ``count`` leaves, starting at leaf ``first``, packed as bytes."""
        self._update_leaf_digests()
        # Takes rewrite up to 16 chunks a second, and ``digests_to_bytes`` needs 20 times as long.
        digests = self._leaves[first : first + count]
        if sys.byteorder == "little":
            digests.byteswap()
        return digests.tobytes()

    def differing_leaves(self, first: int, digests: array[int]) -> list[int]:
        """Return the numbers of the leaves whose digests differ from those in ``digests``.

        ``digests[0]`` is compared with leaf number ``first``, and so on.
        """
        self._update_leaf_digests()
        ours = self._leaves[first : first + len(digests)]
        if ours == digests:
            return []
        return [first + index for index, digest in enumerate(digests) if digest != ours[index]]

    # Comparing ----------------------------------------------------------------------------

    def leaf_range_of_partition(self, partition: int) -> LeafRange:
        """Return the range of leaves that belongs to a partition, as the root node of its tree."""
        return LeafRange(partition * self._leaves_per_partition, self._leaves_per_partition)

    def digest_of_leaf_range(self, span: LeafRange) -> int:
        self._update_leaf_digests()
        return reduce(xor, self._leaves[span.first_leaf : span.first_leaf + span.leaf_count], 0)

    def child_digests(self, span: LeafRange) -> Sequence[int]:
        """Return the digests of a node's children."""
        self._update_leaf_digests()
        leaves, firsts = self._leaves, span.first_leaves_of_children()
        if firsts.step == 1:
            return leaves[firsts.start : firsts.stop]
        return [reduce(xor, leaves[first : first + firsts.step]) for first in firsts]

    def differing_children(self, span: LeafRange, digests: Sequence[int]) -> list[LeafRange]:
        """Return a node's children whose digests differ from ``digests``.

        Raises ValueError unless there is one digest for each child.
        """
        firsts = span.first_leaves_of_children()
        return [
            LeafRange(first, firsts.step)
            for first, ours, theirs in zip(firsts, self.child_digests(span), digests, strict=True)
            if ours != theirs
        ]

    def digest_of_bucket(self, bucket: TimeBucket) -> int:
        """Return a bucket's digest, which is 0 for an empty bucket."""
        return self.digest_and_unsealed_part(bucket)[0]

    def digest_and_unsealed_part(self, bucket: TimeBucket) -> tuple[int, int]:
        series = self._buckets[bucket.family][bucket.partition]
        return series.digest_and_unsealed_part(bucket.number)

    def digest_of_buckets(
        self, family: LifetimeFamily, partition: int, first: int, stop: int
    ) -> int:
        """Return the XOR of a partition's buckets from number ``first`` up to ``stop``."""
        series = self._buckets[family][partition]
        return series.digest_before(max(first, stop)) ^ series.digest_before(first)

    def bucket_numbers_and_digests(
        self, family: LifetimeFamily, partition: int, first: int
    ) -> Iterator[tuple[int, int]]:
        """Yield (number, digest) for a partition's non-empty buckets, starting at ``first``."""
        series = self._buckets[family][partition]
        start = bisect_left(series.numbers, first)
        return zip(series.numbers[start:], series.digests[start:], strict=True)

    def all_buckets(self) -> Iterator[TimeBucket]:
        for family, by_partition in self._buckets.items():
            for partition, series in enumerate(by_partition):
                yield from [TimeBucket(family, partition, number) for number in series.numbers]

    def root_digest(self, partition: int, first_expiring: int, first_deleted: int) -> int:
        """Return the root digest of a partition's Merkle tree.

        ``first_expiring`` and ``first_deleted`` are the first time buckets to include, for records
        with a TTL and for deleted records. Earlier buckets are left out because they are being
        removed.
        """
        self._update_leaf_digests()
        digest = self._roots[partition]
        for family, first in ((EXPIRING, first_expiring), (DELETED, first_deleted)):
            series = self._buckets[family][partition]
            digest ^= series.total_digest ^ series.digest_before(first)
        return digest

    def bucket_numbers_before(
        self, family: LifetimeFamily, partition: int, first: int
    ) -> list[int]:
        """Return the numbers of the non-empty buckets before ``first``, in ascending order."""
        numbers = self._buckets[family][partition].numbers
        return numbers[: bisect_left(numbers, first)].tolist()

    def oldest_bucket_number(self, family: LifetimeFamily, partition: int) -> int | None:
        """Return the number of a partition's oldest non-empty bucket, or None."""
        numbers = self._buckets[family][partition].numbers
        return numbers[0] if numbers else None


def digests_to_bytes(digests: Sequence[int]) -> bytes:
    """Pack digests, DIGEST_BYTES each, big-endian."""
    return struct.pack(f">{len(digests)}Q", *digests)


def digests_from_bytes(packed: bytes) -> list[int]:
    """Unpack the result of ``digests_to_bytes``. Raises ValueError if the length is invalid."""
    if len(packed) % DIGEST_BYTES:
        raise ValueError(
            f"the packed digests have {len(packed)} bytes, which is not a multiple of 8"
        )
    return list(struct.unpack(f">{len(packed) // DIGEST_BYTES}Q", packed))
