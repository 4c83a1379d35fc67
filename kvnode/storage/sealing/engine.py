"""``SealingEngine`` is the layer between group commit and the files. Its callers see plaintext.

Rules
-----
1. Once sealing has started, every row with content is written sealed. Unsealed rows stay readable:
   they are from an older format, or from a time when the disk was too full for more keys.
2. When a batch replaces or deletes a sealed value, the value's key is destroyed. If the value is
   unsealed or unreadable, or its key is lost, no key protects it. It is then reported to
   ``on_unprotected_drop``, within the batch, so that its tables get rewritten. Callers therefore
   cannot forget to erase a row.
3. A row that does not open is corrupt, never absent. It is reported, so that it gets replaced
   (``kvnode.replica.lost_rows``).
4. A batch is sealed once. A retry on a full disk writes the same bytes.
5. A row that the disk fails to read is neither corrupt nor absent (``kvnode.storage.read_errors``).
"""

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Final, NamedTuple, TypeVar

from kvnode.errors import (
    CannotStart,
    CorruptBlock,
    DatabaseCorrupt,
    DatabaseUnreadable,
    KeyFilesMismatch,
    LostKey,
    ReadFailed,
)
from kvnode.runtime.ports import SCAN_PAGE_BYTES, CorruptionTolerantScanResult, is_last_page
from kvnode.storage.commit import DiskErasureFailed, Engine, KeyValueChanges
from kvnode.storage.disk import DISK_FULL_ERRNOS
from kvnode.storage.keys import KEY_RING_PREFIX, RECORD_PREFIX, prefix_end_key
from kvnode.storage.sealing.key_file import (
    KeyCensus,
    KeyFile,
    KeyFileVersion,
    PageFile,
    has_destroyed_keys,
)
from kvnode.storage.sealing.key_ring import KeyRing
from kvnode.storage.sealing.values import (
    OVERHEAD_BYTES,
    SEALED_PREFIXES,
    KeyReference,
    has_content,
    is_sealed,
    reference_in,
    seal,
    slot_of,
    unseal,
)

#: What must happen when a row is dropped, if there is no key to destroy.
_NOTHING_TO_ERASE: Final = b""
_UNPROTECTED: Final = b"?"
#: The limit on the rows whose key is cached.
_CACHED_ROWS_MAX: Final = 16_384
_COUNTED_MISSING_KEYS_MAX: Final = 100_000

_T = TypeVar("_T")


class CheckedRows(NamedTuple):
    """The result of ``SealingEngine.seal_and_check``."""

    #: Where to continue; None after the last row.
    next_key: bytes | None
    visited_count: int
    visited_bytes: int
    sealed_count: int
    #: The rows whose key is lost.
    lost: list[bytes]
    #: Whether some rows could not be read at all.
    has_gaps: bool


class SealingEngine(Engine):
    """An engine whose rows can be erased without rewriting its files.

    A subclass stores the bytes, and must call ``_load_keys`` once its database is open.

    Args:
        now_s: The clock by which spare keys age. It must count the time of a suspend.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        failed: Callable[[BaseException], None],
        now_s: Callable[[], float],
    ) -> None:
        super().__init__(loop, failed)
        self.now_s = now_s
        #: None until sealing has started.
        self.key_ring: KeyRing | None = None
        #: The keys of a database that is only read, whatever state they are in.
        self._unchecked_keys: KeyFile | None = None
        self.on_unprotected_drop: Callable[[bytes], None] = lambda _: None
        #: Called when sealing starts, when a row is left unsealed, and when a lost key is noticed.
        self.on_check_needed: Callable[[], None] = lambda: None
        #: The batch in flight, as it is stored.
        self.stored_batch_in_flight: KeyValueChanges = {}
        #: For some rows, the reference of the newest value that has left the pending batch, or one
        #: of the constants above. This saves a lookup before most writes.
        self._reference_by_key: dict[bytes, bytes] = {}
        #: The rows of the batch in flight that must be sealed, and the keys that it drops.
        self._keys_to_seal: list[bytes] = []
        self._dropped = b""
        self._keys_to_write_unchanged: list[bytes] = []
        #: How many rows were written unsealed, because the disk was too full for more keys.
        self.unsealed_write_count = 0
        #: How often a row did not open, or a page of keys was found broken.
        self.lost_key_count = 0
        #: The keys that rows have needed, and that neither copy had.
        self.missing_keys: set[KeyReference] = set()
        #: The rows other than records that did not open, until ``take_lost_rows`` returns them.
        self.lost_rows: dict[bytes, None] = {}

    # Implemented by each engine.

    @abstractmethod
    def get_stored(self, key: bytes) -> bytes | None:
        """Like ``get``, but return the value as it is stored."""

    @abstractmethod
    def scan_stored(
        self, start: bytes, stop: bytes, limit: int, bytes_max: float = inf
    ) -> CorruptionTolerantScanResult:
        """Like ``scan_skipping_corruption``, but return the values as they are stored."""

    @abstractmethod
    def _start_writing_stored(self, changes: KeyValueChanges) -> None:
        """Start writing a sealed batch, and later call ``on_commit_finished``."""

    @abstractmethod
    def _has_key_files(self) -> bool: ...

    @abstractmethod
    def _open_key_files(self) -> Sequence[PageFile]:
        """Return both copies of the keys, and create any that is missing. Raises OSError."""

    @abstractmethod
    def run_key_file_io(self, call: Callable[[], _T]) -> "asyncio.Future[_T]":
        """Run a call outside the event loop, after all earlier ones."""

    @abstractmethod
    def sync_log(self) -> None:
        """Make the committed batches survive a power cut, whatever the setting ``fsync`` is."""

    # Starting and stopping.

    @property
    def is_sealing(self) -> bool:
        return self.key_ring is not None

    def _load_keys(
        self, *, only_to_read: bool = False, bad_pages: frozenset[int] = frozenset()
    ) -> None:
        """Load the keys of a database that has any. Raises DatabaseCorrupt or CannotStart.

        With ``only_to_read``, the key files are neither checked nor changed.
        """
        try:
            if only_to_read:
                self._unchecked_keys = KeyFile(self._open_key_files(), KeyFileVersion(b""))
            elif self.get_stored(KEY_RING_PREFIX) is not None:
                files = self._open_key_files()
                self.key_ring = KeyRing(self, self._loop, files, bad_pages=bad_pages)
            elif self._has_key_files() and has_destroyed_keys(self._open_key_files()):
                raise KeyFilesMismatch("its key files are newer than its tables")
        except ReadFailed as error:
            raise DatabaseUnreadable(str(error)) from error
        except CorruptBlock as error:
            raise DatabaseCorrupt(f"its list of keys is unreadable: {error}") from error
        except OSError as error:
            raise CannotStart(f"cannot use the database's key files: {error}") from error

    def start_sealing(self) -> None:
        """Seal all rows from the pending batch on. On a full or failing disk, call this again."""
        if self.key_ring is None:
            try:
                self.key_ring = KeyRing(self, self._loop, self._open_key_files())
            except (ReadFailed, DatabaseUnreadable):
                # Rows stay unsealed until the next call, as on a full disk.
                return
            except OSError as error:
                if error.errno not in DISK_FULL_ERRNOS:
                    self.fail(error)
            else:
                self.on_check_needed()

    def fail(self, error: BaseException) -> None:
        """Stop writing, because the key files cannot be written."""
        Engine.on_commit_finished(self, error)

    async def _finish_writes(self) -> None:
        await super()._finish_writes()
        if self.key_ring is not None:
            await self.key_ring.close()

    # Reading.

    @property
    def has_read_errors(self) -> bool:
        """Whether a read has failed, and has not worked since."""
        return self.key_ring is not None and self.key_ring.has_read_errors

    def get(self, key: bytes) -> bytes | None:
        stored = self.get_stored(key)
        return self._open(key, stored) if stored and is_sealed(key, stored) else stored

    def _get_before_write(self, key: bytes) -> bytes | None:
        value = stored = self.get_stored(key)
        if key[0] in SEALED_PREFIXES:
            if stored and is_sealed(key, stored):
                value = self._open(key, stored)
                reference = _UNPROTECTED if value is stored else reference_in(stored)
            else:
                reference = _erasure_of_unsealed(key, stored)
            if len(self._reference_by_key) >= _CACHED_ROWS_MAX:
                self._reference_by_key.clear()
            self._reference_by_key[key] = reference
        return value

    def _open(self, key: bytes, stored: bytes) -> bytes:
        if (value := self._unseal(key, stored)) is not None:
            return value
        self._count_if_key_is_missing(stored)
        self.note_lost_keys()
        if key.startswith(RECORD_PREFIX):
            # These bytes fail the record's CRC, so it is repaired like any other corrupt record.
            return stored
        self.lost_rows[key] = None
        raise LostKey("a row does not open, because its key is lost")

    def _unseal(self, key: bytes, stored: bytes) -> bytes | None:
        file = self._unchecked_keys if self.key_ring is None else self.key_ring.file
        if file is None:
            return None
        slot, has_read_error = slot_of(reference_in(stored)), False
        for copy in (0, 1):
            if (secret := file.read_key(slot, copy)) is None:
                has_read_error = True
            elif (value := unseal(key, stored, secret)) is not None:
                return value
        if has_read_error:
            if self.key_ring is not None:
                self.key_ring.note_read_error(slot)
            raise ReadFailed("the disk cannot read the key files: check the disk")
        return None

    def _count_if_key_is_missing(self, sealed: bytes) -> None:
        reference = reference_in(sealed)
        has_key = self.key_ring is not None and self.key_ring.may_have_key(reference)
        if not has_key and len(self.missing_keys) < _COUNTED_MISSING_KEYS_MAX:
            self.missing_keys.add(reference)

    def note_lost_keys(self) -> None:
        self.lost_key_count += 1
        self.on_check_needed()

    def take_lost_rows(self, limit: int) -> Iterator[bytes]:
        """Yield some of ``lost_rows``, except those that have been replaced since."""
        for _ in range(min(limit, len(self.lost_rows))):
            key, _ = self.lost_rows.popitem()
            try:
                stored = self.get_stored(key)
            except CorruptBlock:
                # Each kind of row has its own handling of corrupt blocks. After a read error, the
                # next read or the next pass reports the row again.
                continue
            if stored and is_sealed(key, stored) and self._is_lost(key, stored):
                yield key

    def _is_lost(self, key: bytes, sealed: bytes) -> bool:
        """Return whether a row does not open, and no batch is changing it."""
        if key in self._pending or key in self.batch_in_flight:
            return False
        try:
            if self._unseal(key, sealed) is not None:
                return False
        except CorruptBlock:
            return False
        self._count_if_key_is_missing(sealed)
        # The row's tables must be rewritten, because the key may be merely corrupt.
        self._reference_by_key[key] = _UNPROTECTED
        return True

    def size_of_lost_row(self, key: bytes) -> int:
        """Return the size that a durable row had before it was sealed."""
        return len(self.get_stored(key) or b"") - OVERHEAD_BYTES

    def scan_skipping_corruption(
        self, start: bytes, stop: bytes, limit: int, bytes_max: float = inf
    ) -> CorruptionTolerantScanResult:
        pairs: list[tuple[bytes, bytes]] = []
        gaps: list[tuple[bytes, bytes]] = []
        # Callers take a short page for the last one, so the limits apply to what they receive.
        while True:
            wanted = limit - len(pairs)
            page, unreadable = self.scan_stored(start, stop, wanted, bytes_max)
            gaps += unreadable
            stored_bytes = value_bytes = 0
            for key, stored in page:
                stored_bytes += len(stored)
                try:
                    value = self._open(key, stored) if is_sealed(key, stored) else stored
                except LostKey:
                    gaps.append((key, key + b"\x00"))
                else:
                    value_bytes += len(value)
                    pairs.append((key, value))
            is_exhausted = not page or (len(page) < wanted and stored_bytes < bytes_max)
            if is_exhausted or len(pairs) == limit or value_bytes >= bytes_max:
                return CorruptionTolerantScanResult(pairs, sorted(gaps))
            start, bytes_max = page[-1][0] + b"\x00", bytes_max - value_bytes

    # Writing.

    def note_absent(self, keys: Iterable[bytes]) -> None:
        """Note that these rows are about to be written, and have no value as far as callers see.

        This saves a lookup for each, and those make LevelDB compact the tables that they miss.
        """
        pending, in_flight = self._pending, self.batch_in_flight
        for key in keys:
            if key not in pending and key not in in_flight:
                self._reference_by_key[key] = _NOTHING_TO_ERASE

    def write_unchanged(self, key: bytes) -> None:
        """Write a row again as it is stored, so that a compaction rewrites the tables below it."""
        self._keys_to_write_unchanged.append(key)
        # A batch is committed only if it contains a change. The empty key never exists.
        self.delete(b"")

    def _prepare_batch(self) -> None:
        """Find out what the pending batch replaces. No other batch is in flight."""
        known, is_sealing = self._reference_by_key, self.key_ring is not None
        self._keys_to_seal = to_seal = []
        dropped, unprotected = [], []
        for key, value in self._pending.items():
            if not key or key[0] not in SEALED_PREFIXES:
                continue
            reference = known.get(key)
            if reference is None:
                reference = self._look_up_reference(key)
            if reference is _UNPROTECTED:
                unprotected.append(key)
            elif reference:
                dropped.append(reference)
            if value is None or not has_content(key, value):
                known[key] = _NOTHING_TO_ERASE
            else:
                known[key] = _UNPROTECTED
                if is_sealing:
                    to_seal.append(key)
        self._dropped = b"".join(dropped)
        for key in unprotected:
            self.on_unprotected_drop(key)

    def _look_up_reference(self, key: bytes) -> bytes:
        try:
            stored = self.get_stored(key)
        except CorruptBlock:
            return _UNPROTECTED
        if stored is None or not is_sealed(key, stored):
            return _erasure_of_unsealed(key, stored)
        reference = reference_in(stored)
        is_protected = self.key_ring is not None and self.key_ring.may_have_key(reference)
        return reference if is_protected else _UNPROTECTED

    def _start_writing_batch(self) -> None:
        if self.key_ring is None:
            self._seal_and_write()
        else:
            self.key_ring.call_with_spares(len(self._keys_to_seal), self._seal_and_write)

    def _seal_and_write(self) -> None:
        if self.has_failed:
            return
        changes, known = self.batch_in_flight, self._reference_by_key
        self.stored_batch_in_flight = stored = changes.copy()
        if len(known) >= _CACHED_ROWS_MAX:
            known.clear()
        if self.key_ring is not None:
            spares = self.key_ring.take_spares(len(self._keys_to_seal))
            for key, spare in zip(self._keys_to_seal, spares, strict=False):
                stored[key] = seal(key, changes[key] or b"", spare)
                known[key] = spare[0]
            if len(spares) < len(self._keys_to_seal):
                self.unsealed_write_count += len(self._keys_to_seal) - len(spares)
                self.on_check_needed()
            self.key_ring.add_rows(stored, self._dropped)
        while self._keys_to_write_unchanged and b"" in changes:
            key = self._keys_to_write_unchanged.pop()
            try:
                stored.setdefault(key, self.get_stored(key))
            except CorruptBlock:
                # The compaction will fail at this block too, and report it.
                continue
        self._start_writing_stored(stored)

    def on_commit_finished(self, error: BaseException | None) -> None:
        if error is None and not self.has_failed:
            self.stored_batch_in_flight = {}
            if self.key_ring is not None:
                self.key_ring.batch_committed()
        super().on_commit_finished(error)

    @property
    def has_keys_to_destroy(self) -> bool:
        return self.key_ring is not None and self.key_ring.has_dropped_keys

    @property
    def key_destruction_bytes(self) -> int:
        return 0 if self.key_ring is None else self.key_ring.destruction_bytes

    async def destroy_dropped_keys(self) -> None:
        """Commit all changes so far, and destroy the keys that they drop.

        Raises DiskErasureFailed.
        """
        if self.has_failed or self.is_closed:
            raise DiskErasureFailed("nothing can be erased, because the node is stopping")
        if self.out_of_space:
            raise DiskErasureFailed("the disk is full: free up some space")
        await self.wait_until_durable()
        if self.key_ring is not None:
            await self.key_ring.destroy_dropped()

    # Checking.

    def seal_and_check(self, start: bytes, limit: int, census: KeyCensus) -> CheckedRows:
        """Visit a page of the rows that can have content, from the key ``start`` on.

        An unsealed row is written again, which seals it. A sealed row is added to ``census``.
        """
        prefix = next(bytes((p,)) for p in SEALED_PREFIXES if not start or p >= start[0])
        stop = prefix_end_key(prefix)
        page, gaps = self.scan_stored(max(start, prefix), stop, limit, SCAN_PAGE_BYTES)
        sealed_count = 0
        lost = []
        for key, stored in page:
            is_changing = key in self._pending or key in self.batch_in_flight
            if is_sealed(key, stored):
                census.add(reference_in(stored))
                if self._is_lost(key, stored):
                    lost.append(key)
            elif not is_changing and has_content(key, stored):
                self._reference_by_key[key] = _UNPROTECTED
                self.put(key, stored)
                sealed_count += 1
        next_key: bytes | None
        if not is_last_page(page, limit):
            next_key = page[-1][0] + b"\x00"
        else:
            next_key = stop if stop[0] <= SEALED_PREFIXES[-1] else None
        size_bytes = sum(len(stored) for _, stored in page)
        return CheckedRows(next_key, len(page), size_bytes, sealed_count, lost, bool(gaps))


def _erasure_of_unsealed(key: bytes, stored: bytes | None) -> bytes:
    """Return what must happen when a row that is absent or not sealed is dropped."""
    return _UNPROTECTED if stored is not None and has_content(key, stored) else _NOTHING_TO_ERASE
