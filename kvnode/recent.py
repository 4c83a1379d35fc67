"""``RecentCache`` keeps what was used lately, in bounded memory.

Values are in two generations. A value that is used moves into the young one. When that is full, it
becomes the old one, and what was left in the old one is forgotten. So the values that are used most
stay, and no order has to be kept.
"""

from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T")


class RecentCache(Generic[T]):
    """Values by key.

    Args:
        bytes_max: The largest size of all values together.
    """

    def __init__(self, bytes_max: int) -> None:
        self._generation_bytes = bytes_max // 2
        self._young: dict[Hashable, tuple[T, int]] = {}
        self._old: dict[Hashable, tuple[T, int]] = {}
        self._young_bytes = 0

    def get(self, key: Hashable) -> T | None:
        held = self._young.get(key)
        if held is None:
            held = self._old.get(key)
            if held is None:
                return None
            self.keep(key, *held)
        return held[0]

    def keep(self, key: Hashable, value: T, size_bytes: int) -> None:
        self._old.pop(key, None)
        held = self._young.pop(key, None)
        if held is not None:
            self._young_bytes -= held[1]
        if self._young_bytes + size_bytes > self._generation_bytes:
            self._young, self._old, self._young_bytes = {}, self._young, 0
        self._young[key] = value, size_bytes
        self._young_bytes += size_bytes
