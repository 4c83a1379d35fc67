"""Clusters of any size can be measured, and the capacity model agrees with the measurements."""

import pytest

from cluster.sizing import (
    RESOURCE_COST_COEFFICIENTS,
    Workload,
    cpu_cores_per_node,
    peer_bytes_sent_per_s,
)
from scripts.bench.growth import CREATES_PER_S, MIX
from scripts.bench.results import lines_of
from tests.simulate.growth import events, play, traffic

PROCESSES, SIMULATED, EVENTS = map(lines_of, ("processes", "simulated", "events"))
READS_PER_S = CREATES_PER_S * (len(MIX) - 1)
COPIES = ZONES = 3
#: The tolerance of the model for each figure. A node's share of a few documents is random. Up to 16
#: nodes all gossip with each other, which costs more when idle than the model predicts.
LENIENCE = {"rest": 0.35, "sent": 0.25, "taken": 0.2, "read": 0.5, "create": 0.5}


def request_us(nodes, regions, *, reads=0, writes=0):
    """Return the model's cost of one request over all nodes, at a million requests per second."""
    in_region, idle = nodes // regions, Workload(0, 0, 0, regions)
    asked = idle._replace(reads_per_s=1e6 * reads, writes_per_s=1e6 * writes)
    return (cpu_cores_per_node(asked, in_region) - cpu_cores_per_node(idle, in_region)) * nodes


def checks():
    """Yield each compared quantity, the node count, the measured value and the model's value."""
    for line in PROCESSES:
        nodes, regions = line["nodes"], line["regions"]
        rest = 100 * cpu_cores_per_node(Workload(0, 0, 0, regions), nodes // regions)
        yield "rest", nodes, line["CPU %"], rest
        yield "read", nodes, line["a read, us"], request_us(nodes, regions, reads=1)
        yield "create", nodes, line["a create, us"], request_us(nodes, regions, writes=1)
    for line in (*PROCESSES, *SIMULATED):
        nodes, regions = line["nodes"], line["regions"]
        used = Workload(READS_PER_S * nodes, CREATES_PER_S * nodes, 0, regions)
        sent = peer_bytes_sent_per_s(used, nodes // regions) / 1000
        yield "sent", nodes, line["used: KB/s"] - line["KB/s"], sent
    for line in EVENTS:
        # Each zone has a copy of every document, which its nodes share.
        of_zone = len(range(line["nodes"] // line["regions"], 0, -ZONES))
        yield "taken", line["nodes"], line["it took"], line["documents"] / of_zone


def test_capacity_model_matches_the_measurements_within_tolerance():
    """This includes cluster sizes from which no coefficient was derived."""
    for what, nodes, measured, model in checks():
        assert model == pytest.approx(measured, rel=LENIENCE[what]), (what, nodes)


def test_capacity_model_coefficients_match_the_growth_measurements():
    """After a new measurement, this test shows whether the model must be updated."""
    few, many = PROCESSES[0], PROCESSES[-1]
    shipping = next(one for one in PROCESSES if one["nodes"] == 12)
    link = (many["CPU %"] - few["CPU %"]) / 100 / (many["nodes"] - few["nodes"])
    measured = {
        "link": link,
        "rest": few["CPU %"] / 100 - link * (few["nodes"] - 1),
        "ship": (shipping["a create, us"] - few["a create, us"]) / (shipping["regions"] - 1),
    }
    for name, value in measured.items():
        assert RESOURCE_COST_COEFFICIENTS[name] == pytest.approx(value, rel=0.02), name


def test_modelled_costs_of_routed_and_forwarded_reads_match_the_measurement():
    [read] = [line for line in lines_of("routing") if line[""] == "read"]
    routed, any_node = (float(read[f"{way}, to 3"].split()[0]) for way in ("routed", "any node"))
    assert RESOURCE_COST_COEFFICIENTS["routed"] == pytest.approx(max(routed, 1), abs=0.01)
    modelled = request_us(12, 1, reads=1) / request_us(3, 1, reads=1)
    assert modelled == pytest.approx(any_node, rel=0.02)


def test_idle_work_per_node_does_not_grow_with_cluster_size():
    """The test counts traffic and calls, because time would depend on the machine."""
    few, many = (play(traffic, size) for size in ("2x5", "2x10"))
    for what in ("frames/s", "KB/s", "calls/s"):
        assert many[what] <= 1.15 * few[what], what
    assert 0 < few["frames/s"] < few["used: frames/s"]
    assert few["links"] == 9


def test_replaced_and_added_nodes_receive_their_share_of_documents():
    """There is no load, so that the time reflects only the mechanisms."""
    found = play(events, "2x3")
    assert 2 < found["death s"] < 5
    assert found["it took"] == found["documents"] > 0, "three nodes have everything"
    assert found["documents"] / 3 < found["it got"] < found["documents"]
    assert 0 < found["replaced s"] < found["added s"] < 40
