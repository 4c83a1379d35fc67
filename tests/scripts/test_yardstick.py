"""The yardstick credits a search only with failures that a reverted fix has caused."""

from itertools import count
from math import inf
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.simulate import corpus, yardstick
from tests.simulate.case import Failure, Outcome
from tests.simulate.search import Search
from tests.simulate.shadows import shadowed


@pytest.fixture(autouse=True)
def _found_in_a_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.setattr(corpus, "FOUND", tmp_path)


def _product():
    return SimpleNamespace(a=lambda seed: seed, b=lambda seed: seed)


def _ablation(product, name, replacement):
    return lambda patch: patch.setattr(product, name, replacement)


def test_shadow_reports_a_difference_or_a_crash_without_changing_the_result():
    product = _product()
    patches = {
        "differs": _ablation(product, "a", abs),
        "crashes": _ablation(product, "b", lambda seed: seed * seed // seed),
    }
    with shadowed(patches) as differed:
        assert (product.a(1), product.b(1), differed) == (1, 1, set())
        assert (product.a(-1), product.b(0), differed) == (-1, 0, {"differs", "crashes"})


def test_yardstick_counts_only_failures_that_one_ablation_causes(monkeypatch):
    """Seed 0 always fails, seed 1 needs both ablations, seed 2 needs a, and seed 9 needs b."""
    product = _product()

    def play(case):
        a, b = product.a(case.seed) is None, product.b(case.seed) is None
        fails = {0: True, 1: a and b, 2: a, 9: b}.get(case.seed)
        return replace(Outcome(case, cpu_s=10.0), failure=Failure("I1", (), "") if fails else None)

    monkeypatch.setattr(yardstick, "play", play)
    patches, told = {name: _ablation(product, name, lambda _: None) for name in "ab"}, []
    assert yardstick.measure(Search("all", 0), patches, 95, told.append) == {"a": 30, "b": inf}
    assert "all:0 fails without an ablation" in told[0]
    assert "all:1 fails only with several" in told[1]


def test_yardstick_shows_a_median_beyond_the_cap_as_a_lower_bound():
    found_s = dict(zip(yardstick.HALVES["tuning"], count(10, 10), strict=False))
    found_s |= dict.fromkeys(yardstick.HALVES["held-out"], inf)
    lines = [line.strip() for line in yardstick.table(found_s, 100).splitlines()]
    assert {"40  median of tuning", ">100  median of held-out", ">85  median of all"} <= {*lines}
