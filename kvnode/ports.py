"""The ports through which a node reaches the outside world: clock, entropy and disk space.

A node gets one adapter for each port. The simulation has its own adapters, and its own engine
(``kvnode.storage.commit``). The network needs no port, because the simulation's event loop has its
own ``create_server`` and ``create_connection``. So the RPC code runs there unmodified.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

#: A page of a scan over records ends with the value that takes it to this size.
PAGE_BYTES: Final = 2 * 1024 * 1024


class Clock(Protocol):
    """Three clocks that must not be confused."""

    def wall_ms(self) -> int:
        """Return Unix time. It may jump, so use it only for stored times, never for measuring."""

    def monotonic_s(self) -> float:
        """Return a time that never goes back. Use it for measuring and deadlines; never store it.

        It stands still while the machine is suspended. So a node that wakes up does not think that
        all its peers were silent, and its requests keep the time that they had left.
        """

    def elapsed_s(self) -> float:
        """Return a time like ``monotonic_s`` that goes on while the machine is suspended.

        Use it for time in which other nodes act, such as the time of a lease
        (``kvnode.services.membership.checkin``).
        """


class Entropy(Protocol):
    """The source of all randomness."""

    def random_bytes(self, count: int) -> bytes:
        """Return unpredictable bytes, for ids and nonces."""

    def uniform(self, low: float, high: float) -> float:
        """Return a number in [low, high), for jitter."""


class Salvage(NamedTuple):
    """The content of a range, as far as it can be read."""

    #: In key order, each key with its newest value.
    pairs: list[tuple[bytes, bytes]]
    #: Ranges (start, stop) in which keys may be missing from ``pairs``.
    gaps: list[tuple[bytes, bytes]]


def is_last_page(page: Sequence[tuple[bytes, bytes]], limit: int) -> bool:
    """Return whether a scan reached the end of its range, not ``limit`` pairs or PAGE_BYTES."""
    return len(page) < limit and sum(len(value) for _, value in page) < PAGE_BYTES


class Disk(Protocol):
    """The disk space of a node (``kvnode.storage.disk``)."""

    #: As of the last ``check``.
    free_bytes: int
    #: Whether creates must be refused.
    low: bool

    def place(self) -> bytes:
        """Return bytes that stay the same until the node's files are copied.

        They are empty if the file system can't tell a copy.
        """

    def check(self) -> None:
        """Measure free space, and allocate or release the ballast."""
