"""The arithmetic of the tables of scaling, of other stores and of Python calls."""

from types import SimpleNamespace

from scripts.bench.peers.table import peers_line
from scripts.bench.rounds import burst_size
from scripts.bench.scaling import REQUESTS, ROWS_BY_NAME, scaling_line
from scripts.bench.versions import THIS_TREE


def lane(name, cpu_us):
    return SimpleNamespace(name=name, cpu_us=[cpu_us] * 3)


def test_each_version_is_compared_with_its_own_three_nodes():
    six, three = ([lane(THIS_TREE, new), lane("old", old)] for new, old in ((170, 600), (100, 200)))
    row = ROWS_BY_NAME["keyed-6"]
    line = scaling_line(row, {row.measured: six, row.baseline: three})
    assert (line["ratio to three nodes"], line["old ratio"]) == ("1.700 ± 0.000", "3.000 ± 0.000")
    assert (line["cost"], line["old cost"]) == (170, 600)


def test_every_connection_sends_at_least_ten_requests_per_burst():
    for row in ROWS_BY_NAME.values():
        connections = row.measured.connections
        assert burst_size(REQUESTS, connections) >= 10 * connections


def test_table_of_peers_names_the_stores_that_cost_less_than_stele():
    costs = {"Stele": 100, "old": 50, "PostgreSQL 18.6": 200, "Valkey 9.1": 25, "C floor": 10}
    line = peers_line("read", [lane(*cost) for cost in costs.items()], [THIS_TREE, "old"])
    assert (line["x PostgreSQL"], line["x Valkey"]) == ("0.500 ± 0.000", "4.000 ± 0.000")
    assert line["Stele loses to"] == "Valkey"
