"""The soak's verdict tells a leak from a warm-up, a sawtooth and a stall."""

import pytest

from scripts.bench.ageing.soak import DISK, LATENCY, MEMORY, RECORDS, growth_error


def sampled(curve):
    return [(step / 600, curve(step / 600)) for step in range(600)]


@pytest.mark.parametrize(
    ("figure", "curve"),
    [
        (MEMORY, lambda at: 40 + 100 * min(at, 0.3)),
        (DISK, lambda at: 5 + 20 * (7 * at % 1)),
        (LATENCY, lambda at: 2_000 if 0.8 < at < 0.85 else 20),
    ],
)
def test_figure_that_levels_off_passes(figure, curve):
    assert growth_error(figure, sampled(curve)) == ""


@pytest.mark.parametrize(
    ("figure", "curve"),
    [
        (MEMORY, lambda at: 60 + 8 * at),
        (DISK, lambda at: 5 + 12 * at + 2 * (7 * at % 1)),
        (RECORDS, lambda at: 2_000 + 500 * at),
        (LATENCY, lambda at: 5 + 100 * at),
    ],
)
def test_steady_growth_fails(figure, curve):
    assert growth_error(figure, sampled(curve)).startswith(f"{figure.name} grew from")


def test_figure_without_samples_at_the_end_fails():
    assert "not measured" in growth_error(LATENCY, sampled(lambda _: 20)[:300])
