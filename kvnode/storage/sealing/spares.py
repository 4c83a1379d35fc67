"""``Spares`` is the queue of the keys that are durable, and have not sealed a value yet."""

from collections import deque
from collections.abc import Container, Iterator

from kvnode.storage.sealing.pages import KEYS_PER_PAGE
from kvnode.storage.sealing.values import KeyReference, SpareKey, slot_of


class Spares:
    """The oldest keys are used first, so that a page's keys seal values of about the same age."""

    def __init__(self) -> None:
        #: For each refill, oldest first: its time, and its keys with the next one last.
        self._refills: deque[tuple[float, list[SpareKey]]] = deque()
        self.count = 0
        #: The keys that must not be used any more, until the caller destroys them.
        self.retired: list[KeyReference] = []

    def add(self, generated_s: float, keys: list[SpareKey]) -> None:
        if keys:
            self._refills.append((generated_s, keys[::-1]))
            self.count += len(keys)

    def take(self, count: int) -> list[SpareKey]:
        """Remove and return ``count`` keys, or all if there are fewer."""
        taken: list[SpareKey] = []
        while len(taken) < count and self._refills:
            keys, missing = self._refills[0][1], count - len(taken)
            taken += keys[-missing:]
            del keys[-missing:]
            if not keys:
                self._refills.popleft()
        self.count -= len(taken)
        return taken

    def references(self) -> Iterator[KeyReference]:
        return (reference for _, keys in self._refills for reference, _ in keys)

    def retire_older_than(self, time_s: float) -> None:
        while self._refills and self._refills[0][0] < time_s:
            _, keys = self._refills.popleft()
            self._retire(keys)

    def retire_pages(self, numbers: Container[int]) -> None:
        for _, keys in self._refills:
            is_retired = [slot_of(reference) // KEYS_PER_PAGE in numbers for reference, _ in keys]
            self._retire([key for key, goes in zip(keys, is_retired, strict=True) if goes])
            keys[:] = [key for key, goes in zip(keys, is_retired, strict=True) if not goes]

    def take_retired(self) -> list[KeyReference]:
        retired, self.retired = self.retired, []
        return retired

    def _retire(self, keys: list[SpareKey]) -> None:
        self.retired += [reference for reference, _ in keys]
        self.count -= len(keys)
