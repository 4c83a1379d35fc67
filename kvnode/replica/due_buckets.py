"""``DueBuckets`` lists the buckets of tombstones in which content may have to be erased, and when.

``kvnode.services.removal.deleted_content_eraser`` reads only these buckets, so a tombstone that has
nothing left to erase is not read again, even after a restart.

Rules
-----
1. A batch that changes a bucket of tombstones makes that bucket due at once. It need not if all
   those tombstones are erased, as those of takes are.
2. The list is *complete* once every bucket has been read under the current recovery window.
3. Earlier releases do not maintain the list. So it stays complete across a restart only if the
   node's previous incarnation left it complete.
"""

from math import inf
from typing import Final

from kvnode.storage.commit import Engine
from kvnode.storage.identity import decode_identity
from kvnode.storage.keys import (
    DUE_BUCKET_PREFIX,
    IDENTITY_KEY,
    TimeBucket,
    bucket_key,
    parse_bucket_key,
    scan_prefix_skipping_corruption,
)

_UINT64_BYTES: Final = 8


class DueBuckets:
    """The durable times at which buckets of tombstones must be searched for content to erase."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        #: By partition and bucket number.
        self._due_ms: dict[int, dict[int, int]] = {}
        self._incarnation = 0
        #: The encoded recovery window for which the list is complete; None if it is incomplete.
        self._complete_for: bytes | None = None

    def set_due(self, bucket: TimeBucket, due_ms: float) -> None:
        """Store when a bucket is due next, in the current batch. inf stands for never."""
        by_number = self._due_ms.setdefault(bucket.partition, {})
        if by_number.get(bucket.number, inf) == due_ms:
            return
        key = bucket_key(DUE_BUCKET_PREFIX, bucket)
        if due_ms == inf:
            del by_number[bucket.number]
            self._engine.delete(key)
        else:
            by_number[bucket.number] = int(due_ms)
            self._engine.put(key, int(due_ms).to_bytes(_UINT64_BYTES))

    def numbers_due(self, partition: int, until_ms: float) -> list[int]:
        """Return the numbers of a partition's buckets that are due by ``until_ms``."""
        by_number = self._due_ms.get(partition, {})
        return sorted(number for number, due_ms in by_number.items() if due_ms <= until_ms)

    def is_complete(self, window_ms: int | None) -> bool:
        return self._complete_for == _encode_window(window_ms)

    def mark_complete(self, window_ms: int | None) -> None:
        self._complete_for = _encode_window(window_ms)
        self._store_completeness()

    def mark_incomplete(self) -> None:
        if self._complete_for is not None:
            self._complete_for = None
            self._store_completeness()

    def _store_completeness(self) -> None:
        if self._complete_for is None:
            self._engine.delete(DUE_BUCKET_PREFIX)
        else:
            incarnation = self._incarnation.to_bytes(_UINT64_BYTES)
            self._engine.put(DUE_BUCKET_PREFIX, incarnation + self._complete_for)

    def load_from_disk(self) -> None:
        """Load the list. Call this once, at start-up."""
        gaps: list[tuple[bytes, bytes]] = []
        header = b""
        for key, value in scan_prefix_skipping_corruption(self._engine, DUE_BUCKET_PREFIX, gaps):
            if key == DUE_BUCKET_PREFIX:
                header = value
            else:
                bucket = parse_bucket_key(key)
                self._due_ms.setdefault(bucket.partition, {})[bucket.number] = int.from_bytes(value)
        if identity := self._engine.get_including_uncommitted(IDENTITY_KEY):
            self._incarnation = decode_identity(identity).incarnation
        if header:
            if not gaps and int.from_bytes(header[:_UINT64_BYTES]) == self._incarnation - 1:
                self._complete_for = header[_UINT64_BYTES:]
            self._store_completeness()


def _encode_window(window_ms: int | None) -> bytes:
    return b"" if window_ms is None else window_ms.to_bytes(_UINT64_BYTES)
