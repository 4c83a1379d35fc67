"""Returns the memory that a burst of requests has freed to the kernel.

glibc keeps freed memory for later use, and the kernel counts it against the container's limit. A
node that had once come near that limit would therefore keep rejecting large requests.
"""

import ctypes
import gc
import sys
from typing import Final

from kvnode.capacity.capacity import Capacity, Resource

#: Memory is released only if requests have freed at least this much, so small requests never pay.
_FREED_BYTES_MIN: Final = 16 * 1024 * 1024
#: None in C libraries that return memory without being asked, such as musl.
_malloc_trim: Final = (
    getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
)
#: The interval between releases. After each one, new requests have to fault their pages in again.
RELEASE_INTERVAL_S: Final = 3.0


def release_free_memory() -> None:
    # The collection frees the cycles that libraries create. Requests create none of their own.
    gc.collect()
    if _malloc_trim is not None:
        _malloc_trim(0)


class HeapTrimmer:
    """Decides when to return free memory to the kernel."""

    def __init__(self, capacity: Capacity) -> None:
        self._capacity = capacity
        self._next_check_s = 0.0
        self._previous_peak_bytes = self._seen_rejection_count = 0

    def trim_if_due(self, now_s: float) -> None:
        """Release free memory after a burst, or if requests were rejected for lack of memory."""
        if now_s < self._next_check_s:
            return
        self._next_check_s, capacity = now_s + RELEASE_INTERVAL_S, self._capacity
        # A burst counts for two intervals, because LevelDB frees its write buffer with a delay.
        peak_bytes = max(self._previous_peak_bytes, capacity.reserved_bytes_peak)
        self._previous_peak_bytes = capacity.reserved_bytes_peak
        capacity.reserved_bytes_peak = capacity.reserved_bytes
        rejection_count = capacity.rejection_counts[Resource.MEMORY]
        if (
            peak_bytes - capacity.reserved_bytes >= _FREED_BYTES_MIN
            or rejection_count > self._seen_rejection_count
            or capacity.is_machine_low_on_memory
        ):
            self._seen_rejection_count = rejection_count
            capacity.release_free_memory()
            capacity.measure_memory()
