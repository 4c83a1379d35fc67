"""The arithmetic of the tables of targets and of Python calls."""

from types import SimpleNamespace

from scripts.bench.counting.table import Count, typical_counts
from scripts.bench.peers.targets import TARGETS, target_line
from scripts.bench.versions import THIS_TREE


def lane(name, cpu_us, balancer_us=0.0, took_ms=()):
    rounds = {"cpu_us": [cpu_us] * 3, "balancer_cpu_us": [balancer_us] * 3}
    return SimpleNamespace(name=name, took_ms=[*took_ms] * 3, **rounds)


def test_cost_includes_the_load_balancer_and_versions_share_a_baseline():
    measured = [lane(THIS_TREE, 50.0, 100.0), lane("old", 100.0, 100.0)]
    line = target_line(TARGETS["target-balancer"], measured, [lane("PostgreSQL", 50.0)])
    assert (line["ratio"], line["met"], line["old"]) == ("3.000 ± 0.000", "no", "4.000 ± 0.000")


def test_latency_targets_compare_their_own_quantile():
    ours, theirs = (lane(THIS_TREE, 1.0, took_ms=took) for took in ([9, 2, 2], [1, 1, 1]))
    assert target_line(TARGETS["target-keyed-p50"], [ours], [theirs])["met"] == "yes"
    assert target_line(TARGETS["target-take-p99"], [ours], [theirs])["cost"] == 9


def test_counts_ignore_background_work_and_which_replica_was_busier():
    first, busy, idle, noise = (Count(calls, 30 * calls) for calls in (5, 8, 2, 900))
    samples = [[first, busy, idle], [first, idle, busy], [noise, busy, idle], [first, idle, noise]]
    assert typical_counts(samples) == [first, busy, idle]
