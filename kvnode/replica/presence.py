"""Tells that the id of a new document is not stored yet, without reading the disk.

Every create looks for a key that is absent, on every replica. That is the most expensive read for
LevelDB, which looks through each of its levels. It also counts each read that found nothing in the
first table against that table, and compacts the table after 128 of them. With three nodes and W=1
these compactions took more than half of the CPU time of a create, and even more in larger
databases.

Rules
-----
1. The only certain answer is "surely absent". All other ids must be looked up.
2. An id of version 7 contains the time at which it was minted. If that is later than for every
   record that was stored when this process started, and the id was not stored since, it is absent.
3. The ids that were stored since are remembered in two generations. When the older one is dropped,
   the time of rule 2 moves up to that of the latest id in it.
4. An id of another version comes from an idempotency key, and contains no time. Such ids are put in
   a Bloom filter when they are stored. The filter counts only once it has all ids that were stored
   when the process started.
5. An id from beyond the *horizon*, minted by a wrong clock or made up by a client, goes into the
   Bloom filter too. If it raised the time of rule 2, every create would be looked up until then.
6. The time of rule 2 may still be beyond the horizon, as after a restart. It is lowered to
   the horizon once all stored ids have been shown to ``add_stored`` again.

Source: Bloom, "Space/time trade-offs in hash coding with allowable errors", CACM 13(7), 1970;
Almeida et al., "Scalable Bloom Filters", 2007 (a row of filters, each larger than the one before);
Putze et al., "Cache-, hash- and space-efficient Bloom filters", 2007 (all bits of an id together).
"""

from array import array
from hashlib import shake_128
from typing import TYPE_CHECKING, Final

from kvnode.native import core

#: The number of ids in a generation. At full speed that is several seconds, and takes about 5 MiB.
GENERATION_IDS: Final = 65_536
#: The number of ids in the first filter. Each further filter has room for twice as many.
FILTER_IDS: Final = 65_536
_VERSION: Final = 7
#: The first bytes of a version-7 id are the milliseconds at which it was minted, big-endian.
_MINTED_BYTES: Final = 6
#: The end of the last possible id of a millisecond.
_LAST: Final = b"\xff" * 10
#: With this many bits, one absent id in 200 is looked up for nothing when a filter is full.
_BITS_PER_ID: Final = 16
_WORD_BITS: Final = 64
_BITS_SET: Final = 5
#: Which bits of its word an id sets. A part of the id chooses one of these.
_PATTERNS: Final = tuple(
    sum({1 << byte % _WORD_BITS for byte in bits})
    for bits in zip(*[iter(shake_128(b"").digest(4096 * _BITS_SET))] * _BITS_SET, strict=True)
)
#: Where that part begins: beyond the bits that choose the word.
_PATTERN_AT: Final = 40


class _Presence:
    """Knows which ids may be stored.

    Args:
        newest_ms: The latest time at which any stored id of version 7 can have been minted.
    """

    def __init__(
        self,
        newest_ms: int,
        *,
        generation_ids: int = GENERATION_IDS,
        filter_ids: int = FILTER_IDS,
    ) -> None:
        self._generation_ids = generation_ids
        # Whole ids are compared, for they are in the order of their minting.
        self._newest = self._floor = newest_ms.to_bytes(_MINTED_BYTES, "big") + _LAST
        self._horizon = b"\xff" * _MINTED_BYTES + _LAST
        #: Whether the filters have any id of version 7.
        self._has_future = False
        self._young: set[bytes] = set()
        self._old: set[bytes] = set()
        self._filters = [_Filter(filter_ids)]
        #: Whether all that was stored at the start has been shown to ``add_stored``.
        self.complete = False

    @property
    def newest_ms(self) -> int:
        return int.from_bytes(self._newest[:_MINTED_BYTES], "big")

    @property
    def floor_ms(self) -> int:
        """Ids of version 7 that were minted up to this time must be looked up."""
        return int.from_bytes(self._floor[:_MINTED_BYTES], "big")

    def set_horizon(self, horizon_ms: int) -> None:
        self._horizon = horizon_ms.to_bytes(_MINTED_BYTES, "big") + _LAST

    def lower_floor(self) -> None:
        """Apply rule 6. The horizon must not have moved since the first of the ids was shown."""
        self._floor = min(self._floor, self._horizon)

    def surely_absent(self, document_id: bytes) -> bool:
        """Return True only if no record is stored under an id."""
        if document_id[6] >> 4 == _VERSION:
            if document_id <= self._floor or document_id in self._young or document_id in self._old:
                return False
            if not self._has_future:
                return True
        elif not self.complete:
            return False
        for known in self._filters:  # noqa: SIM110 (half the time of ``any``)
            if known.may_hold(document_id):
                return False
        return True

    def add(self, document_id: bytes) -> None:
        """Note an id under which a record is stored for the first time."""
        if document_id[6] >> 4 != _VERSION or document_id <= self._floor:
            self.add_stored(document_id)
            return
        self._newest = max(self._newest, document_id)
        self._young.add(document_id)
        if len(self._young) >= self._generation_ids:
            self._begin_generation()

    def _begin_generation(self) -> None:
        newest = max(self._old, default=self._floor)
        if newest > self._horizon:
            for document_id in sorted(self._old):
                self.add_stored(document_id)
            newest = max((one for one in self._old if one <= self._horizon), default=self._floor)
        # Ids arrive in any order, so the floor may already be beyond all of these.
        self._floor = max(self._floor, newest[:_MINTED_BYTES] + _LAST)
        self._young, self._old = set(), self._young

    def add_stored(self, document_id: bytes) -> None:
        """Note an id that was found in the database. Rule 2 covers most ids of version 7."""
        if document_id[6] >> 4 == _VERSION:
            if document_id <= self._horizon:
                return
            self._has_future = True
        newest = self._filters[-1]
        if newest.room == 0:
            newest = _Filter(2 * newest.capacity)
            self._filters.append(newest)
        newest.add(document_id)


class _Filter:
    """A Bloom filter, in which all bits of an id are in one word, so one look is enough.

    The ids are hashes themselves, so their bits serve as hash values.
    """

    __slots__ = ("_mask", "_words", "capacity", "room")

    def __init__(self, capacity: int) -> None:
        assert capacity & (capacity - 1) == 0, "a power of two"
        self.capacity = self.room = capacity
        size = max(1, capacity * _BITS_PER_ID // _WORD_BITS)
        self._words = array("Q", bytes(8 * size))
        self._mask = size - 1

    def add(self, document_id: bytes) -> None:
        hashed = int.from_bytes(document_id[9:], "big")
        self._words[hashed & self._mask] |= _PATTERNS[hashed >> _PATTERN_AT & 4095]
        self.room -= 1

    def may_hold(self, document_id: bytes) -> bool:
        hashed = int.from_bytes(document_id[9:], "big")
        pattern = _PATTERNS[hashed >> _PATTERN_AT & 4095]
        return self._words[hashed & self._mask] & pattern == pattern


if TYPE_CHECKING:
    Presence = _Presence
else:
    Presence = _Presence if core is None else core.Presence
