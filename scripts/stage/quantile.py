"""Quantiles of measurements such as latencies."""

from collections.abc import Sequence
from math import ceil


def quantile(ordered: Sequence[float], share: float) -> float | None:
    """Return the nearest-rank quantile of sorted values, or None if there are none."""
    return ordered[max(ceil(share * len(ordered)) - 1, 0)] if ordered else None
