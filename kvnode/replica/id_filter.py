"""Proves that a new document's id is not stored yet, without reading the disk.

Without this filter, every create would look up an absent key on every replica. That is LevelDB's
most expensive read, because it searches every level. LevelDB also compacts a table after 128
unsuccessful lookups that started in it. With three nodes and W=1, these compactions took more than
half of a create's CPU time, and even more in larger databases.

Rules
-----
1. The filter can prove only that an id is absent. Every other id must be looked up on disk.
2. A UUIDv7 id contains the time at which it was generated. The *floor* is the latest such time
   among the records that existed at start-up. An id that is later than the floor is absent, unless
   it has been stored since start-up.
3. The UUIDv7 ids stored since start-up are kept in two sets (*generations*). When the newer set is
   full, the older one is dropped, and the floor rises to the latest dropped id.
4. An id that is derived from an idempotency key contains no time. Such ids are added to a Bloom
   filter when they are stored. The Bloom filter is used only once it contains all such ids that
   existed at start-up.
5. The *horizon* is the latest plausible time of an id. A later id comes from a wrong clock or was
   made up by a client. It goes into the Bloom filter instead of raising the floor, because
   otherwise every create would need a lookup until that time.
6. The floor may still be beyond the horizon, for example after a restart. It is lowered to the
   horizon once all stored ids have been passed to ``add_stored`` again.

Source: Bloom, "Space/time trade-offs in hash coding with allowable errors", CACM 13(7), 1970;
Almeida et al., "Scalable Bloom Filters", 2007 (a series of growing filters); Putze et al., "Cache-,
hash- and space-efficient Bloom filters", 2007 (blocked filters).
"""

from array import array
from hashlib import shake_128
from typing import TYPE_CHECKING, Final

from kvnode.native import core

#: The number of ids in a generation. At full speed that lasts several seconds, and takes 5 MiB.
RECENT_IDS_PER_SET_MAX: Final = 65_536
#: The capacity of the first Bloom filter. Each further filter is twice as large.
FIRST_BLOOM_FILTER_CAPACITY: Final = 65_536
_TIME_ORDERED_UUID_VERSION: Final = 7
#: A UUIDv7 id starts with its timestamp in milliseconds, big-endian.
_TIMESTAMP_BYTES: Final = 6
#: The suffix of the last possible id of a millisecond.
_MAX_ID_SUFFIX: Final = b"\xff" * 10
#: This gives a full filter a false positive rate of 1 in 200.
_BLOOM_FILTER_BITS_PER_ID: Final = 16
_WORD_BITS: Final = 64
_BLOOM_BITS_SET_PER_ID: Final = 5
#: The precomputed bit patterns that an id can set in its word. Part of the id selects one.
_BLOOM_BIT_PATTERNS: Final = tuple(
    sum({1 << byte % _WORD_BITS for byte in bits})
    for bits in zip(
        *[iter(shake_128(b"").digest(4096 * _BLOOM_BITS_SET_PER_ID))] * _BLOOM_BITS_SET_PER_ID,
        strict=True,
    )
)
#: The position of the id's bits that select the pattern, above those that select the word.
_BLOOM_PATTERN_INDEX_SHIFT: Final = 40


class _PythonIdFilter:
    """An in-memory filter that can prove that a document id is not in the database.

    Args:
        newest_ms: An upper bound on the timestamps of all stored UUIDv7 ids.
    """

    def __init__(
        self,
        newest_ms: int,
        *,
        generation_ids: int = RECENT_IDS_PER_SET_MAX,
        filter_ids: int = FIRST_BLOOM_FILTER_CAPACITY,
    ) -> None:
        self._ids_per_generation = generation_ids
        # Whole ids are compared, because they sort by timestamp.
        self._newest_id = self._max_id_needing_lookup = (
            newest_ms.to_bytes(_TIMESTAMP_BYTES, "big") + _MAX_ID_SUFFIX
        )
        self._last_plausible_id = b"\xff" * _TIMESTAMP_BYTES + _MAX_ID_SUFFIX
        #: Whether the Bloom filters contain a UUIDv7 id whose timestamp was implausibly far ahead.
        self._has_future_ids = False
        self._new_generation: set[bytes] = set()
        self._old_generation: set[bytes] = set()
        self._bloom_filters = [_BloomFilter(filter_ids)]
        #: Whether all ids that existed at start-up have been passed to ``add_stored``.
        self.complete = False

    @property
    def newest_ms(self) -> int:
        return int.from_bytes(self._newest_id[:_TIMESTAMP_BYTES], "big")

    @property
    def floor_ms(self) -> int:
        """The UUIDv7 timestamp up to which this filter cannot prove that an id is absent."""
        return int.from_bytes(self._max_id_needing_lookup[:_TIMESTAMP_BYTES], "big")

    def set_horizon(self, horizon_ms: int) -> None:
        """Set the latest plausible timestamp of a UUIDv7 id.

        An id with a later timestamp is tracked in the Bloom filter, not by its timestamp.
        """
        self._last_plausible_id = horizon_ms.to_bytes(_TIMESTAMP_BYTES, "big") + _MAX_ID_SUFFIX

    def lower_floor(self) -> None:
        """Lower ``floor_ms`` to the latest plausible timestamp, so that new ids need no lookup.

        Every id with a timestamp up to ``floor_ms`` must be looked up on disk, and one stored id
        with a future timestamp can push ``floor_ms`` into the future (module rule 6). First pass
        all stored ids to ``add_stored``, and do not call ``set_horizon`` between those calls and
        this one.
        """
        self._max_id_needing_lookup = min(self._max_id_needing_lookup, self._last_plausible_id)

    def surely_absent(self, document_id: bytes) -> bool:
        """Return True only if no record is stored under an id."""
        if document_id[6] >> 4 == _TIME_ORDERED_UUID_VERSION:
            if (
                document_id <= self._max_id_needing_lookup
                or document_id in self._new_generation
                or document_id in self._old_generation
            ):
                return False
            if not self._has_future_ids:
                return True
        elif not self.complete:
            return False
        for bloom in self._bloom_filters:  # noqa: SIM110 (half the time of ``any``)
            if bloom.may_contain(document_id):
                return False
        return True

    def add(self, document_id: bytes) -> None:
        """Register an id whose record is being stored for the first time."""
        if (
            document_id[6] >> 4 != _TIME_ORDERED_UUID_VERSION
            or document_id <= self._max_id_needing_lookup
        ):
            self.add_stored(document_id)
            return
        self._newest_id = max(self._newest_id, document_id)
        self._new_generation.add(document_id)
        if len(self._new_generation) >= self._ids_per_generation:
            self._rotate_recent_id_sets()

    def _rotate_recent_id_sets(self) -> None:
        newest = max(self._old_generation, default=self._max_id_needing_lookup)
        if newest > self._last_plausible_id:
            for document_id in sorted(self._old_generation):
                self.add_stored(document_id)
            newest = max(
                (
                    candidate
                    for candidate in self._old_generation
                    if candidate <= self._last_plausible_id
                ),
                default=self._max_id_needing_lookup,
            )
        # Ids arrive in any order, so the floor may already be beyond all of these.
        self._max_id_needing_lookup = max(
            self._max_id_needing_lookup, newest[:_TIMESTAMP_BYTES] + _MAX_ID_SUFFIX
        )
        self._new_generation, self._old_generation = set(), self._new_generation

    def add_stored(self, document_id: bytes) -> None:
        """Add the id of an existing record to the Bloom filter.

        UUIDv7 ids are skipped, because their timestamps already show whether they may exist. The
        exception is an id whose timestamp is implausibly far in the future (module rule 5).
        """
        if document_id[6] >> 4 == _TIME_ORDERED_UUID_VERSION:
            if document_id <= self._last_plausible_id:
                return
            self._has_future_ids = True
        newest = self._bloom_filters[-1]
        if newest.free_capacity == 0:
            newest = _BloomFilter(2 * newest.capacity)
            self._bloom_filters.append(newest)
        newest.add(document_id)


class _BloomFilter:
    """A blocked Bloom filter: all bits of an id are in one word, so a lookup is one access.

    The ids are hashes themselves, so their bits serve as hash values.
    """

    __slots__ = ("_word_index_mask", "_words", "capacity", "free_capacity")

    def __init__(self, capacity: int) -> None:
        assert capacity & (capacity - 1) == 0, "a power of two"
        self.capacity = self.free_capacity = capacity
        size = max(1, capacity * _BLOOM_FILTER_BITS_PER_ID // _WORD_BITS)
        self._words = array("Q", bytes(8 * size))
        self._word_index_mask = size - 1

    def add(self, document_id: bytes) -> None:
        hashed = int.from_bytes(document_id[9:], "big")
        self._words[hashed & self._word_index_mask] |= _BLOOM_BIT_PATTERNS[
            hashed >> _BLOOM_PATTERN_INDEX_SHIFT & 4095
        ]
        self.free_capacity -= 1

    def may_contain(self, document_id: bytes) -> bool:
        hashed = int.from_bytes(document_id[9:], "big")
        pattern = _BLOOM_BIT_PATTERNS[hashed >> _BLOOM_PATTERN_INDEX_SHIFT & 4095]
        return self._words[hashed & self._word_index_mask] & pattern == pattern


if TYPE_CHECKING:
    IdFilter = _PythonIdFilter
else:
    IdFilter = _PythonIdFilter if core is None else core.IdFilter
