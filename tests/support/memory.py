"""``MemoryEngine`` is an engine in memory, for tests and the simulation.

It is the same group commit as on LevelDB, over a sorted map. ``MemoryDisk`` holds what survives a
crash, and a ``MemoryEngine`` is one process's handle on it. A commit reaches the disk when its
latency has passed. A test that crashes a node decides how much of the commit that is in flight
reaches the disk.
"""

from bisect import bisect_left, insort
from itertools import islice
from math import inf

from kvnode.errors import CorruptBlock
from kvnode.runtime.ports import CorruptionTolerantScanResult
from kvnode.storage.commit import Engine


class MemoryDisk:
    """The durable bytes of a simulated node."""

    def __init__(self):
        self.values: dict[bytes, bytes] = {}
        self.sorted_keys: list[bytes] = []
        #: Keys that can't be read until they are written again, as in a damaged block of a table.
        self.damaged: set[bytes] = set()
        #: By key, the deleted and replaced values that LevelDB would still have in its files. A
        #: test that looks at them starts with an empty dict.
        self.old_values: dict[bytes, list[bytes]] | None = None

    def apply(self, changes):
        for key, value in changes.items():
            self.damaged.discard(key)
            if self.old_values is not None and key in self.values:
                self.old_values.setdefault(key, []).append(self.values[key])
            if value is None:
                if self.values.pop(key, None) is not None:
                    del self.sorted_keys[bisect_left(self.sorted_keys, key)]
            else:
                if key not in self.values:
                    insort(self.sorted_keys, key)
                self.values[key] = value


class MemoryEngine(Engine):
    """The engine of one process on a MemoryDisk."""

    def __init__(self, disk, loop, *, commit_latency_s=lambda: 0.0001, failed):
        super().__init__(loop, failed)
        self._disk = disk
        self._commit_latency_s = commit_latency_s

    def get(self, key):
        if key in self._disk.damaged:
            raise CorruptBlock(f"the value of {key.hex()} is damaged")
        return self._disk.values.get(key)

    def scan_skipping_corruption(self, start, stop, limit, bytes_max=inf):
        pairs: list[tuple[bytes, bytes]] = []
        gaps: list[tuple[bytes, bytes]] = []
        for key in self._keys(start, stop):
            if len(pairs) == limit or bytes_max <= 0:
                break
            if key in self._disk.damaged:
                gaps.append((key, key + b"\x00"))
            else:
                pairs.append((key, self._disk.values[key]))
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

    def _start_writing_batch(self, changes):
        self._loop.call_later(self._commit_latency_s(), self._apply, changes)

    def _apply(self, changes):
        try:
            self._disk.apply(changes)
        except OSError as error:
            self.on_commit_finished(error)
        else:
            self.on_commit_finished(None)

    def _close_files(self):
        """Keep the disk, which survives the process."""
