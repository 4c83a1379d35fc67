"""Computes how long large writes should wait so that LevelDB's compaction can keep up.

Each full write buffer becomes a table in level 0. With twelve such tables and another full buffer,
LevelDB stops all writes until a compaction has finished, which can take many seconds. Its own
slowdown, a millisecond per batch, is too small to matter for batches of a megabyte.

Rules
-----
1. From SLOWDOWN_TABLES on, the database has a target write rate, which halves with each further
   table. That costs no sustained throughput, because compaction is busy from four tables on.
2. The *write delay* is the time by which the commits are ahead of that rate. Commits themselves are
   never delayed, because small writes share them. Coordinators wait for that long before they send
   a large document (``kvnode.coordinator.backpressure``).
3. At STOP_TABLES, large values are rejected, which leaves the last write buffer to small ones.
"""

from typing import Final

#: The native core stops throttling compactions at the same number (``kvnode/native/env.cc``).
SLOWDOWN_TABLES: Final = 6
#: LevelDB's ``kL0_StopWritesTrigger``.
STOP_TABLES: Final = 12
#: The target rate at SLOWDOWN_TABLES, as the time to fill one write buffer.
_SECONDS_PER_BUFFER: Final = 4.0
WRITE_DELAY_MAX_S: Final = 30.0


class CompactionBacklog:
    """The write delay of one database, which is a leaky bucket of the bytes that it commits."""

    def __init__(self, write_buffer_bytes: int) -> None:
        self._seconds_per_byte = _SECONDS_PER_BUFFER / write_buffer_bytes
        self._updated_at_s = 0.0
        #: The total size of all commits, as of the last update.
        self.committed_bytes = 0
        self.write_delay_s = 0.0
        #: Whether large values must be rejected (rule 3).
        self.is_full = False

    def update(self, level0_tables: int, committed_bytes: int, now_s: float) -> None:
        """Account for the time and the commits since the last update."""
        if level0_tables < SLOWDOWN_TABLES:
            self.write_delay_s = 0.0
        else:
            factor = 1 << (min(level0_tables, STOP_TABLES) - SLOWDOWN_TABLES)
            added_s = (committed_bytes - self.committed_bytes) * self._seconds_per_byte * factor
            left_s = max(0.0, self.write_delay_s - (now_s - self._updated_at_s))
            self.write_delay_s = min(WRITE_DELAY_MAX_S, left_s + added_s)
        self.is_full = level0_tables >= STOP_TABLES
        self.committed_bytes, self._updated_at_s = committed_bytes, now_s
