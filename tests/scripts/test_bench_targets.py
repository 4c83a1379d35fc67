"""The arithmetic of the tables of targets, of other stores and of Python calls."""

from pathlib import Path
from types import SimpleNamespace

from scripts.bench.counting.table import Count, typical_counts
from scripts.bench.peers.table import peers_line
from scripts.bench.rounds import burst_size
from scripts.bench.targets import REFERENCE_COMMIT, REQUESTS, TARGETS, target_line
from scripts.bench.versions import THIS_TREE

VERSIONS = {THIS_TREE: Path("here"), "old": Path(f"{REFERENCE_COMMIT}0123-cpython-311")}


def lane(name, cpu_us, took_ms=()):
    return SimpleNamespace(name=name, took_ms=[*took_ms] * 3, cpu_us=[cpu_us] * 3)


def line_of(name, measured, baselines=(), versions=VERSIONS):
    target = TARGETS[name]
    return target_line(target, {target.measured: measured, target.baseline: baselines}, versions)


def test_each_version_is_compared_with_its_own_three_nodes():
    six, three = ([lane(THIS_TREE, new), lane("old", old)] for new, old in ((170, 600), (100, 200)))
    line = line_of("target-keyed-6", six, three)
    assert (line["ratio"], line["old ratio"]) == ("1.700 ± 0.000", "3.000 ± 0.000")
    assert (line["cost"], line["old cost"], line["target"], line["met"]) == (170, 600, 1.8, "yes")


def test_versions_share_postgresql_as_their_baseline():
    line = line_of("target-take", [lane(THIS_TREE, 110), lane("old", 130)], [lane("PG", 100)])
    assert (line["ratio"], line["old ratio"]) == ("1.100 ± 0.000", "1.300 ± 0.000")
    assert line["met"] == "no"


def test_target_relative_to_the_reference_commit_is_not_judged_against_another_version():
    ours, theirs = lane(THIS_TREE, 80), lane("old", 100)
    assert line_of("target-delete", [ours, theirs])["met"] == "yes"
    for versions in (VERSIONS | {"old": Path("0123")}, {THIS_TREE: Path("here")}):
        line = line_of("target-delete", [ours, theirs][: len(versions)], versions=versions)
        assert line["met"] == f"needs AGAINST={REFERENCE_COMMIT}"


def test_latency_rows_compare_median_latency_and_not_cpu_time():
    lanes = [lane(THIS_TREE, 1, took_ms=[9, 2, 2]), lane("old", 5, took_ms=[1, 1, 1])]
    line = line_of("target-latency-take", lanes)
    assert (line["cost"], line["ratio"], line["met"]) == (2, "2.000 ± 0.000", "no")


def test_every_connection_sends_at_least_ten_requests_per_burst():
    for target in TARGETS.values():
        connections = target.measured.connections
        assert burst_size(REQUESTS, connections) >= 10 * connections


def test_table_of_peers_names_the_stores_that_cost_less_than_stele():
    costs = {"Stele": 100, "old": 50, "PostgreSQL 18.6": 200, "Valkey 9.1": 25, "C floor": 10}
    line = peers_line("read", [lane(*cost) for cost in costs.items()], VERSIONS)
    assert (line["x PostgreSQL"], line["x Valkey"]) == ("0.500 ± 0.000", "4.000 ± 0.000")
    assert line["Stele loses to"] == "Valkey"


def test_counts_ignore_background_work_and_which_replica_was_busier():
    first, busy, idle, noise = (Count(calls, 30 * calls) for calls in (5, 8, 2, 900))
    samples = [[first, busy, idle], [first, idle, busy], [noise, busy, idle], [first, idle, noise]]
    assert typical_counts(samples) == [first, busy, idle]
