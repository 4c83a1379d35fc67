"""``ApproximateLruCache`` is an approximate LRU cache with a size limit in bytes.

It has two generations. A value that is used moves into the new generation. When that is full, it
becomes the old generation, and the previous old one is dropped. Frequently used values therefore
stay, without the cost of maintaining an order.
"""

from collections.abc import Hashable


class ApproximateLruCache[T]:
    """A cache that evicts the values that have not been used recently.

    Args:
        bytes_max: The limit on the total size of all values.
    """

    def __init__(self, bytes_max: int) -> None:
        self._generation_bytes = bytes_max // 2
        self._new_generation: dict[Hashable, tuple[T, int]] = {}
        self._old_generation: dict[Hashable, tuple[T, int]] = {}
        self._new_generation_bytes = 0

    def get(self, key: Hashable) -> T | None:
        entry = self._new_generation.get(key)
        if entry is None:
            entry = self._old_generation.get(key)
            if entry is None:
                return None
            self.put(key, *entry)
        return entry[0]

    def put(self, key: Hashable, value: T, size_bytes: int) -> None:
        self._old_generation.pop(key, None)
        entry = self._new_generation.pop(key, None)
        if entry is not None:
            self._new_generation_bytes -= entry[1]
        if self._new_generation_bytes + size_bytes > self._generation_bytes:
            self._new_generation, self._old_generation, self._new_generation_bytes = (
                {},
                self._new_generation,
                0,
            )
        self._new_generation[key] = value, size_bytes
        self._new_generation_bytes += size_bytes
