"""``Timeline`` counts events in intervals that are as short as one screen allows."""

from collections import Counter
from typing import Final

#: Each width is a multiple of the one before, so that counts can be combined.
_WIDTHS_S: Final = (1, 10, 60, 600, 3_600, 21_600, 86_400, 864_000, 8_640_000)
_ROWS_MAX: Final = 16


class Timeline:
    """A histogram over time, of constant size. It has no rows for empty intervals."""

    def __init__(self) -> None:
        self._wider_s = iter(_WIDTHS_S)
        self.width_s = next(self._wider_s)
        self._counts = Counter[int]()

    def add(self, at_ms: int) -> None:
        self._counts[at_ms // 1000 // self.width_s * self.width_s] += 1
        while len(self._counts) > _ROWS_MAX and (width_s := next(self._wider_s, None)):
            narrow, self._counts, self.width_s = self._counts, Counter(), width_s
            for start_s, count in narrow.items():
                self._counts[start_s // width_s * width_s] += count

    def rows(self) -> list[tuple[int, int]]:
        """Return the start of each interval in Unix milliseconds, with its count, oldest first."""
        return [(1000 * start_s, count) for start_s, count in sorted(self._counts.items())]
