"""``SealingEngine`` is the layer between group commit and the files. Its callers see plaintext.

Rules
-----
1. Once sealing has started, every row with content is written sealed. Unsealed rows stay readable:
   they are from an older format, or from a time when the disk was too full for more keys.
2. When a batch replaces or deletes a sealed value, the value's key is destroyed. If the value is
   unsealed or unreadable, or its key is lost, no key protects it. It is then reported to
   ``on_unprotected_drop``, within the batch, so that its tables get rewritten. Callers therefore
   cannot forget to erase a row.
3. A row that does not open is corrupt, never absent. It is added to ``lost_rows``, so that it gets
   replaced.
4. A batch is sealed once. A retry on a full disk writes the same bytes.
5. A row that the disk fails to read is neither corrupt nor absent (``kvnode.storage.read_errors``).
"""

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from math import inf
from typing import Final, TypeVar

from kvnode.errors import (
    CannotStart,
    CorruptBlock,
    DatabaseCorrupt,
    DatabaseUnreadable,
    KeyFilesMismatch,
    LostKey,
    ReadFailed,
)
from kvnode.runtime.ports import CorruptionTolerantScanResult
from kvnode.storage.commit import DiskErasureFailed, Engine, KeyValueChanges
from kvnode.storage.disk import DISK_FULL_ERRNOS
from kvnode.storage.keys import KEY_RING_PREFIX, RECORD_PREFIX
from kvnode.storage.sealing.key_file import (
    KeyFile,
    KeyFileVersion,
    PageFile,
    has_destroyed_keys,
)
from kvnode.storage.sealing.key_ring import KeyRing
from kvnode.storage.sealing.lost_rows import LostRows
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

#: The limit on the rows whose protection is cached.
_CACHED_ROWS_MAX: Final = 16_384

_T = TypeVar("_T")


class _NoKey(Enum):
    """Why the drop of a value destroys no key."""

    #: The row is absent, or has no content.
    NOTHING_TO_ERASE = auto()
    #: The value is unsealed or unreadable, or its key is lost (rule 2).
    UNPROTECTED = auto()


#: What erases a value once it is dropped.
_Protection = KeyReference | _NoKey
# Each written row needs these, and a global is found faster than an attribute of an enum.
_NOTHING_TO_ERASE: Final = _NoKey.NOTHING_TO_ERASE
_UNPROTECTED: Final = _NoKey.UNPROTECTED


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
        #: For some rows, the protection of the newest value that has left the pending batch. This
        #: saves a lookup before most writes.
        self._protections: dict[bytes, _Protection] = {}
        #: The rows of the batch in flight that must be sealed, and the keys that it drops.
        self._keys_to_seal: list[bytes] = []
        self._dropped = b""
        self._keys_to_write_unchanged: list[bytes] = []
        #: How many rows were written unsealed, because the disk was too full for more keys.
        self.unsealed_write_count = 0
        #: How often a row did not open, or a page of keys was found broken.
        self.lost_key_count = 0
        self.lost_rows = LostRows(self)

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
            protection: _Protection
            if stored and is_sealed(key, stored):
                value = self._open(key, stored)
                protection = _UNPROTECTED if value is stored else reference_in(stored)
            else:
                protection = _protection_of_unsealed(key, stored)
            if len(self._protections) >= _CACHED_ROWS_MAX:
                self._protections.clear()
            self._protections[key] = protection
        return value

    def _open(self, key: bytes, stored: bytes) -> bytes:
        if (value := self.unseal(key, stored)) is not None:
            return value
        self.lost_rows.add(key, stored)
        self.note_lost_keys()
        if key.startswith(RECORD_PREFIX):
            # These bytes fail the record's CRC, so it is repaired like any other corrupt record.
            return stored
        raise LostKey("a row does not open, because its key is lost")

    def unseal(self, key: bytes, stored: bytes) -> bytes | None:
        """Return a sealed row's plaintext, or None if its key is lost. Raises ReadFailed."""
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

    def may_have_key(self, reference: KeyReference) -> bool:
        return self.key_ring is not None and self.key_ring.may_have_key(reference)

    def note_lost_keys(self) -> None:
        self.lost_key_count += 1
        self.on_check_needed()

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

    def is_changing(self, key: bytes) -> bool:
        """Return whether the pending batch or the batch in flight changes a row."""
        return key in self._pending or key in self.batch_in_flight

    def note_unprotected(self, key: bytes) -> None:
        """Note that no key protects a row that is not changing, so its drop must be reported."""
        self._protections[key] = _UNPROTECTED

    def note_absent(self, keys: Iterable[bytes]) -> None:
        """Note that these rows are about to be written, and have no value as far as callers see.

        This saves a lookup for each, and those make LevelDB compact the tables that they miss.
        """
        pending, in_flight = self._pending, self.batch_in_flight
        for key in keys:
            if key not in pending and key not in in_flight:
                self._protections[key] = _NOTHING_TO_ERASE

    def write_unchanged(self, key: bytes) -> None:
        """Write a row again as it is stored, so that a compaction rewrites the tables below it."""
        self._keys_to_write_unchanged.append(key)
        # A batch is committed only if it contains a change. The empty key never exists.
        self.delete(b"")

    def _prepare_batch(self) -> None:
        """Find out what the pending batch replaces. No other batch is in flight."""
        known, is_sealing = self._protections, self.key_ring is not None
        self._keys_to_seal = to_seal = []
        dropped, unprotected = [], []
        for key, value in self._pending.items():
            if not key or key[0] not in SEALED_PREFIXES:
                continue
            protection = known.get(key)
            if protection is None:
                protection = self._look_up_protection(key)
            if protection is _UNPROTECTED:
                unprotected.append(key)
            elif protection is not _NOTHING_TO_ERASE:
                dropped.append(protection)
            if value is None or not has_content(key, value):
                known[key] = _NOTHING_TO_ERASE
            else:
                known[key] = _UNPROTECTED
                if is_sealing:
                    to_seal.append(key)
        self._dropped = b"".join(dropped)
        for key in unprotected:
            self.on_unprotected_drop(key)

    def _look_up_protection(self, key: bytes) -> _Protection:
        try:
            stored = self.get_stored(key)
        except CorruptBlock:
            return _UNPROTECTED
        if stored is None or not is_sealed(key, stored):
            return _protection_of_unsealed(key, stored)
        reference = reference_in(stored)
        return reference if self.may_have_key(reference) else _UNPROTECTED

    def _start_writing_batch(self) -> None:
        if self.key_ring is None:
            self._seal_and_write()
        else:
            self.key_ring.call_with_spares(len(self._keys_to_seal), self._seal_and_write)

    def _seal_and_write(self) -> None:
        if self.has_failed:
            return
        changes, known = self.batch_in_flight, self._protections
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


def _protection_of_unsealed(key: bytes, stored: bytes | None) -> _NoKey:
    """Return the protection of a row that is absent or not sealed."""
    return _UNPROTECTED if stored is not None and has_content(key, stored) else _NOTHING_TO_ERASE
