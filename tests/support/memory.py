"""``MemoryEngine`` is an engine in memory, for tests and the simulation.

It is the same group commit and sealing as on LevelDB, over a sorted map. ``MemoryDisk`` holds what
survives a crash, and a ``MemoryEngine`` is one process's handle on it. A commit reaches the disk
when its latency has passed. A test that crashes a node decides how much of the commit that is in
flight reaches the disk.

The engine reads and writes sealed bytes. Tests see what those bytes mean to someone who has the
disk: ``values`` has the rows in plaintext, and ``old_values`` the dropped ones that can still be
opened. So a search for a secret fails for as long as its key exists.
"""

from bisect import bisect_left, insort
from collections import deque
from errno import ENOSPC
from itertools import islice
from math import inf
from random import Random

from kvnode.errors import CorruptBlock, ReadFailed
from kvnode.runtime.ports import CorruptionTolerantScanResult
from kvnode.storage.keys import KEY_RING_PREFIX, SEALING_PROGRESS_KEY
from kvnode.storage.sealing.engine import SealingEngine
from kvnode.storage.sealing.key_ring import FULL_DISK_RETRY_INTERVAL_S
from kvnode.storage.sealing.node_keys import NO_NODE_KEYS
from kvnode.storage.sealing.pages import KEYS_PER_PAGE, PAGE_BYTES
from kvnode.storage.sealing.values import (
    KEY_BYTES,
    SEALED_PREFIXES,
    has_content,
    is_sealed,
    reference_in,
    reference_to,
    slot_of,
)
from tests.support.key_files import MemoryKeyFiles

#: Most work on the key files is a write and a sync of each copy.
_KEY_FILE_STEPS = 4
_STUCK_POLL_S = 0.05


class DiskImage(dict):
    """A copy of a disk's rows in plaintext, which also has their stored form and their keys."""

    sealed: dict
    ring_rows: dict
    key_files: tuple
    node_keys: dict


class MemoryDisk:
    """The durable bytes of a simulated node."""

    def __init__(self):
        self.values: dict[bytes, bytes] = {}
        self.sorted_keys: list[bytes] = []
        #: Keys that can't be read until they are written again, as in a damaged block of a table.
        self.damaged: set[bytes] = set()
        #: Returns whether reading the row with this key fails now, as in a table after EIO.
        self.fails_to_read = lambda key: False
        #: "hung" or "full" while no commit can finish.
        self.stuck = ""
        #: By key, the deleted and replaced values that LevelDB would still have in its files, as
        #: far as they can be opened. A test that looks at them starts with an empty dict.
        self.old_values: dict[bytes, list[bytes]] | None = None
        #: For each sealed row, its plaintext and its stored bytes.
        self.sealed: dict[bytes, tuple[bytes, bytes]] = {}
        #: The rows of the key ring, which are not in ``values``.
        self.ring_rows: dict[bytes, bytes] = {}
        self.key_files = MemoryKeyFiles()
        self.key_files.on_overwrite = self._check_no_live_key_is_destroyed
        #: The pages of keys that a test has corrupted or rolled back.
        self.damaged_key_pages: set[int] = set()
        #: The engine that has opened the disk last, and the work on the key files that it runs.
        self.engine = self.key_file_work = None
        #: The rows that need each key, and the old values that each key still opens.
        self._rows_by_key: dict[bytes, bytes] = {}
        self._old_values_by_key: dict[bytes, tuple[bytes, bytes]] = {}

    def stored(self, key):
        """Return a row as the engine reads it. A value that a test has assigned is not sealed."""
        value = self.values.get(key)
        plain, sealed = self.sealed.get(key, (None, None))
        return self.ring_rows.get(key) if value is None else sealed if plain is value else value

    def key_of(self, key):
        """Return the reference of the key that seals a row, or None."""
        stored = self.stored(key)
        return reference_in(stored) if stored and is_sealed(key, stored) else None

    def apply(self, changes, stored=None):
        """Write a batch. ``stored`` is its sealed form; without it, nothing is sealed."""
        for key, value in changes.items():
            self.damaged.discard(key)
            self._drop(key)
            if value is None:
                if self.values.pop(key, None) is not None:
                    del self.sorted_keys[bisect_left(self.sorted_keys, key)]
            else:
                if key not in self.values:
                    insort(self.sorted_keys, key)
                self.values[key] = value
        for key, value in (stored or {}).items():
            if not key.startswith(KEY_RING_PREFIX):
                if key in changes and value != changes[key]:
                    self._add_sealed(key, value)
            elif value is None:
                del self.ring_rows[key]
            else:
                self.ring_rows[key] = value

    def _drop(self, key):
        if key not in self.values:
            return
        reference = self.key_of(key)
        if key in self.sealed:
            self._rows_by_key.pop(reference_in(self.sealed.pop(key)[1]), None)
        if self.old_values is not None and (not reference or self.key_files.has_key(reference)):
            self.old_values.setdefault(key, []).append(self.values[key])
            if reference:
                self._old_values_by_key[reference] = key, self.values[key]

    def _add_sealed(self, key, stored):
        reference = reference_in(stored)
        assert reference not in self._rows_by_key, f"I49: the key of the row {key!r} is used twice"
        assert self._is_durable(reference), f"I49: the row {key!r} is written before its key"
        self.sealed[key] = self.values[key], stored
        self._rows_by_key[reference] = key

    def _is_durable(self, reference):
        is_damaged = slot_of(reference) // KEYS_PER_PAGE in self.damaged_key_pages
        return is_damaged or any(f.has_key(reference, durably=True) for f in self.key_files.copies)

    def _check_no_live_key_is_destroyed(self, number, before, after):
        if not self._rows_by_key:
            return
        old_pages, new_page = self.key_files.readings_of(before), self.key_files.unwrap(after)
        for old_page in old_pages:
            for index, at in enumerate(range(0, KEYS_PER_PAGE * KEY_BYTES, KEY_BYTES)):
                if (secret := old_page[at : at + KEY_BYTES]) != new_page[at : at + KEY_BYTES]:
                    reference = reference_to(number * KEYS_PER_PAGE + index, secret)
                    key = self._rows_by_key.get(reference)
                    is_live = key is not None and self.key_of(key) is not None
                    assert not is_live, f"I49: the key of the live row {key!r} is destroyed"

    def rows_without_key(self):
        """Return the rows that can no longer be opened."""
        return [
            key
            for key in self.sealed
            if (reference := self.key_of(key)) and not self.key_files.has_key(reference)
        ]

    def destroy_key_of(self, key):
        """Corrupt the key of one row in both files, which breaks its page."""
        number, index = divmod(slot_of(self.key_of(key)), KEYS_PER_PAGE)
        self.damaged_key_pages.add(number)
        for file in self.key_files.copies:
            file.content[number * PAGE_BYTES + index * KEY_BYTES] ^= 1

    def unsealed_rows(self):
        """Return the rows that have content, and that no key protects."""
        return [
            key
            for key, value in self.values.items()
            if key[0] in SEALED_PREFIXES and has_content(key, value) and not self.key_of(key)
        ]

    def forget_unreadable_old_values(self):
        """Remove the old values whose key has left the disk."""
        for reference in [*self._old_values_by_key]:
            if not self.key_files.has_key(reference):
                key, value = self._old_values_by_key.pop(reference)
                if value in (old := (self.old_values or {}).get(key, ())):
                    old.remove(value)
                    if not old:
                        del self.old_values[key]

    def stop_key_file_work(self, chance):
        """Let the work of a process that has died get as far as it may have got."""
        call, self.key_file_work = self.key_file_work, None
        if call is not None:
            self.key_files.crash_during(call, chance.randint(0, _KEY_FILE_STEPS))

    def image(self):
        """Return a copy of the disk, for ``replace``."""
        image = DiskImage(self.values)
        image.sealed, image.ring_rows = dict(self.sealed), dict(self.ring_rows)
        image.key_files, image.node_keys = self.key_files.image(), self.key_files.node_keys
        return image

    def __deepcopy__(self, _):
        copy = MemoryDisk()
        copy.replace(self.image())
        copy.damaged = set(self.damaged)
        return copy

    def replace(self, values):
        """Replace all values. Unless they are an ``image``, they are stored unsealed."""
        is_image = isinstance(values, DiskImage)
        self.values = dict(values)
        if not is_image:
            self.values.pop(SEALING_PROGRESS_KEY, None)
        self.sorted_keys = sorted(self.values)
        self.sealed = dict(values.sealed) if is_image else {}
        self.ring_rows = dict(values.ring_rows) if is_image else {}
        self.key_files.restore(values.key_files if is_image else (b"", b""))
        self.key_files.node_keys |= values.node_keys if is_image else {}
        self.key_file_work = None
        self._rows_by_key = {reference_in(row[1]): key for key, row in self.sealed.items()}
        self._old_values_by_key.clear()
        self.damaged.clear()
        self.damaged_key_pages.clear()
        if self.old_values:
            self.old_values.clear()


class KeyFileQueue:
    """Runs an engine's work on its key files in order, and in simulated time."""

    def __init__(self, engine, disk, loop, latency_s):
        self._engine, self._disk, self._loop, self._latency_s = engine, disk, loop, latency_s
        self._queue = deque()

    def run(self, call):
        self._queue.append((call, future := self._loop.create_future()))
        if len(self._queue) == 1:
            self._start()
        return future

    def _start(self):
        call = self._queue[0][0]
        if self._disk.engine is self._engine:
            self._disk.key_file_work = call
        self._loop.call_later(self._latency_s(), self._finish, call)

    def _finish(self, call):
        # A test that restarts a node on the same loop leaves the old engine's timers running.
        if self._disk.engine is not self._engine:
            return
        _, future = self._queue.popleft()
        self._disk.key_file_work = None
        try:
            future.set_result(call())
        except OSError as error:
            future.set_exception(error)
        self._disk.forget_unreadable_old_values()
        if self._queue:
            self._start()


class MemoryEngine(SealingEngine):
    """The engine of one process on a MemoryDisk.

    Args:
        chance: Decides how far the previous process got with its work on the key files.
        key_latency_s: Returns how long a piece of work on the key files takes.
    """

    #: Faults that strike a random page should mostly strike one that is in use.
    reserved_slot_count = KEYS_PER_PAGE

    def __init__(
        self,
        disk,
        loop,
        *,
        commit_latency_s=lambda: 0.0001,
        failed,
        chance=None,
        key_latency_s=None,
        now_s=None,
        bad_pages=frozenset(),
        node_keys=NO_NODE_KEYS,
        owner=None,
    ):
        super().__init__(loop, failed, now_s or loop.time, node_keys)
        self._disk = disk
        self._share_node_keys(node_keys.all)
        self._commit_latency_s = commit_latency_s
        self._key_file_queue = KeyFileQueue(self, disk, loop, key_latency_s or commit_latency_s)
        disk.engine = self
        disk.stop_key_file_work(chance or Random(0))
        self._load_keys(bad_pages=bad_pages, owner=owner)
        disk.forget_unreadable_old_values()

    def is_all_durable(self):
        return not (self._pending or self.batch_in_flight)

    def _check_readable(self, key):
        if self._disk.fails_to_read(key):
            raise ReadFailed(f"the disk fails to read {key.hex()}")

    def get_stored(self, key):
        self._check_readable(key)
        if key in self._disk.damaged:
            raise CorruptBlock(f"the value of {key.hex()} is damaged")
        return self._disk.stored(key)

    def scan_stored(self, start, stop, limit, bytes_max=inf):
        pairs: list[tuple[bytes, bytes]] = []
        gaps: list[tuple[bytes, bytes]] = []
        self._check_readable(start)
        for key in self._keys(start, stop):
            if len(pairs) == limit or bytes_max <= 0:
                break
            self._check_readable(key)
            if key in self._disk.damaged:
                gaps.append((key, key + b"\x00"))
            else:
                pairs.append((key, self._disk.stored(key)))
                bytes_max -= len(pairs[-1][1])
        return CorruptionTolerantScanResult(pairs, gaps)

    def _keys(self, start, stop):
        keys = self._disk.sorted_keys
        first = bisect_left(keys, start)
        return islice(keys, first, bisect_left(keys, stop, first))

    async def compact(self, start, stop):
        """Return the size of the range. There is nothing to compact in memory."""
        return self.size_bytes(start, stop)

    async def erase_deleted_from_disk(self, start, stop):
        await self.wait_until_durable()
        old_values = self._disk.old_values or {}
        for key in [key for key in old_values if start <= key < stop]:
            del old_values[key]
        return self.size_bytes(start, stop)

    def size_bytes(self, start, stop):
        values = self._disk.values
        return sum(len(key) + len(values[key]) for key in self._keys(start, stop))

    def _start_writing_stored(self, changes):
        self._loop.call_later(self._commit_latency_s(), self._apply, self.batch_in_flight, changes)

    def _apply(self, changes, stored):
        if self._disk.stuck:
            self.out_of_space = self._disk.stuck == "full"
            self._loop.call_later(_STUCK_POLL_S, self._apply, changes, stored)
            return
        try:
            self._disk.apply(changes, stored)
        except OSError as error:
            self.on_commit_finished(error)
        else:
            self.on_commit_finished(None)

    def on_commit_finished(self, error):
        """Let a batch that lacks keys wait for space, as ``LevelDBEngine`` does."""
        lacks_keys = getattr(error, "errno", None) == ENOSPC and not self.stored_batch_in_flight
        self.out_of_space = lacks_keys
        if lacks_keys:
            self._loop.call_later(FULL_DISK_RETRY_INTERVAL_S, self._start_writing_batch)
        else:
            super().on_commit_finished(error)

    def _share_node_keys(self, keys):
        self._disk.key_files.learn(keys)

    def _has_key_files(self):
        return any(self._disk.key_files.image())

    def _open_key_files(self):
        return self._disk.key_files.copies

    def run_key_file_io(self, call):
        return self._key_file_queue.run(call)

    def sync_log(self):
        """Do nothing, because every commit is synced."""

    def _close_files(self):
        """Keep the disk, which survives the process."""
        if self.key_ring is not None:
            self.key_ring.stop()
