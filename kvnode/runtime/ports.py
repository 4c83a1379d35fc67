"""The interfaces through which a node uses the clock, randomness and disk space.

The simulation supplies its own implementations and its own storage engine
(``kvnode.storage.commit``). The network needs no such interface, because the simulation's event
loop implements ``create_server`` and ``create_connection``, so the RPC code runs there unmodified.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

#: A page of a record scan ends once its values reach this total size.
SCAN_PAGE_BYTES: Final = 2 * 1024 * 1024


class Stopwatch(Protocol):
    """Two monotonic clocks, which are not interchangeable."""

    @property
    def monotonic_s(self) -> Callable[[], float]:
        """Returns monotonic time. Use it for durations and deadlines, and never store it.

        It stops while the machine is suspended. A node that resumes therefore does not suspect all
        its peers, and its requests keep their remaining time.
        """

    @property
    def monotonic_with_suspend_s(self) -> Callable[[], float]:
        """Returns monotonic time that includes periods in which the machine was suspended.

        Use it for intervals in which other nodes may act, such as a lease
        (``kvnode.services.membership.lease_manager``).
        """


class MachineClock(Stopwatch, Protocol):
    """The clocks of the operating system. Only ``kvnode.clocks`` reads them for decisions."""

    def wall_ms(self) -> int:
        """Return Unix time. It may be wrong, and may jump in either direction."""


class Clock(Stopwatch, Protocol):
    """The source of time for all other code (``kvnode.clocks.guard``)."""

    def now_ms(self) -> int:
        """Return the Unix time for dates and for expiry. Never use it to measure a duration."""


class Entropy(Protocol):
    """The source of all randomness."""

    def random_bytes(self, count: int) -> bytes:
        """Return unpredictable bytes, for ids and nonces."""

    def uniform(self, low: float, high: float) -> float:
        """Return a number in [low, high), for jitter."""


class CorruptionTolerantScanResult(NamedTuple):
    """The key-value pairs that could be read from a key range, and the gaps left by corruption."""

    #: The key-value pairs in key order, each with the key's newest value.
    key_value_pairs: list[tuple[bytes, bytes]]
    #: Ranges (start, stop) in which keys may be missing from ``key_value_pairs``.
    lost_key_ranges: list[tuple[bytes, bytes]]


def is_last_page(page: Sequence[tuple[bytes, bytes]], limit: int) -> bool:
    """Return whether a page of scan results is the last one in its key range.

    It is the last if it has fewer than ``limit`` entries and its values total less than
    SCAN_PAGE_BYTES.
    """
    return len(page) < limit and sum(len(value) for _, value in page) < SCAN_PAGE_BYTES


class Disk(Protocol):
    """The disk space of a node (``kvnode.storage.disk``)."""

    #: The free space at the last ``refresh_free_space``.
    free_bytes: int
    #: Whether free space is so low that creates must be rejected.
    is_low_on_space: bool

    def database_file_identity(self) -> bytes:
        """Return an identifier that changes when the node's files are copied.

        It is empty if the file system offers no way to detect a copy.
        """

    def refresh_free_space(self) -> None:
        """Measure free space, and create or delete the ballast file (an emergency reserve)."""
