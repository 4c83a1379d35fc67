"""Sends requests at a fixed rate, to show what an erasure does to their latency.

Latency counts from when a request was due, so a stall counts for every request that it delays.
"""

import time
from collections.abc import Callable, Iterable, Iterator

from scripts.stage.quantile import quantile


def paced(numbers: Iterable[int], per_s: float, send: Callable[[int], object]) -> Iterator[float]:
    """Call ``send`` with each of the numbers 0, 1 and so on, and yield the latencies in seconds."""
    started_s = time.monotonic()
    for number in numbers:
        due_s = started_s + number / per_s
        time.sleep(max(0.0, due_s - time.monotonic()))
        send(number)
        yield time.monotonic() - due_s


def quantile_ms(latencies_s: Iterable[float], share: float) -> float:
    return 1000 * (quantile(sorted(latencies_s), share) or 0.0)
