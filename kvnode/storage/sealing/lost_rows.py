"""``LostRows`` tracks the rows that do not open, until each is repaired or discarded.

Rules
-----
1. A record that does not open fails its CRC, and is repaired like any other corrupt record. So only
   the other rows are listed here (``kvnode.replica.lost_rows``).
2. A row is checked again just before it is handed out, because it may have been replaced since.
3. A row that the disk fails to read is not lost.
"""

from collections.abc import Iterator
from typing import Final, Protocol

from kvnode.errors import Unreadable
from kvnode.storage.keys import RECORD_PREFIX
from kvnode.storage.sealing.values import KeyReference, is_sealed, reference_in

_COUNTED_MISSING_KEYS_MAX: Final = 100_000


class LostRowsHost(Protocol):
    """What ``LostRows`` needs from its engine."""

    def get_stored(self, key: bytes) -> bytes | None: ...
    def unseal(self, key: bytes, stored: bytes) -> bytes | None: ...
    def is_changing(self, key: bytes) -> bool: ...
    def may_have_key(self, reference: KeyReference) -> bool: ...
    def note_unprotected(self, key: bytes) -> None: ...


class LostRows:
    """The keys of the rows that reads have found lost, and that ``take`` has not returned yet."""

    def __init__(self, host: LostRowsHost) -> None:
        self._host = host
        self._keys: dict[bytes, None] = {}
        #: The sealing keys that rows have needed, and that neither copy had.
        self.missing_keys: set[KeyReference] = set()

    def __contains__(self, key: bytes) -> bool:
        return key in self._keys

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._keys)

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, key: bytes, sealed: bytes) -> None:
        """Note that a row has failed to open."""
        self._count_if_key_is_missing(sealed)
        if not key.startswith(RECORD_PREFIX):
            self._keys[key] = None

    def take(self, limit: int) -> Iterator[bytes]:
        """Remove up to ``limit`` rows, and yield those that are still lost."""
        for _ in range(min(limit, len(self._keys))):
            key, _ = self._keys.popitem()
            try:
                stored = self._host.get_stored(key)
            except Unreadable:
                # Each kind of row has its own handling of corrupt blocks. After a read error, the
                # next read or the next pass reports the row again.
                continue
            if stored and is_sealed(key, stored) and self.confirm(key, stored):
                yield key

    def confirm(self, key: bytes, sealed: bytes) -> bool:
        """Return whether a row does not open, and no batch is changing it."""
        if self._host.is_changing(key):
            return False
        try:
            if self._host.unseal(key, sealed) is not None:
                return False
        except Unreadable:
            return False
        self._count_if_key_is_missing(sealed)
        # The row's tables must be rewritten, because the key may be merely corrupt.
        self._host.note_unprotected(key)
        return True

    def _count_if_key_is_missing(self, sealed: bytes) -> None:
        reference = reference_in(sealed)
        has_key = self._host.may_have_key(reference)
        if not has_key and len(self.missing_keys) < _COUNTED_MISSING_KEYS_MAX:
            self.missing_keys.add(reference)
