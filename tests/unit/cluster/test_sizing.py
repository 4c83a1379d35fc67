"""Capacity planning gives the smallest sufficient cluster, based on measured costs.

``tests/scripts/test_growth.py`` compares the model with clusters of several sizes.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.sizing import (
    RESOURCE_COST_COEFFICIENTS,
    Workload,
    ciphertext_bytes,
    node_usage,
    plan_capacity,
)
from docservice.operations.tickets import SecretAddress, Ticket, TicketCodec
from kvnode.model.attributes import Home
from kvnode.topology.ids import secret_id
from kvnode.topology.settings import NODES_MAX, REGIONS_MAX
from scripts.bench.ageing.logins import Used, compare_with_model
from scripts.bench.results import lines_of
from scripts.bench.secrets.table import Burst, Figures, capacity_coefficients

#: How far measurements may drift before the model needs new coefficients. On a shared machine the
#: same create may take 50 % longer.
LENIENCE = 0.5
SHORT_LIVED = "taken_per_s", "expiring_per_s"

demands = st.builds(
    Workload,
    reads_per_s=st.floats(0, 1e8),
    writes_per_s=st.floats(0, 1e7),
    documents=st.floats(0, 1e12),
    regions=st.integers(1, REGIONS_MAX),
    copies=st.integers(1, 9),
    content_bytes=st.integers(1, 100_000),
    taken_per_s=st.floats(0, 1e5),
    expiring_per_s=st.floats(0, 1e5),
    secrets_per_s=st.floats(0, 1e5),
    secret_ttl_s=st.floats(0, 1e7),
    retention_s=st.floats(0, 1e8),
    routing_clients=st.just(0) | st.floats(1, 1e7),
)


@pytest.mark.slow
@given(demands)
def test_planned_cluster_size_is_sufficient_and_minimal(demand):
    """One node fewer is not enough, and neither is one cluster fewer at the maximum size."""
    found = plan_capacity(demand)
    part = demand.divided_among_clusters(found.clusters)
    assert found.usage_per_node == node_usage(part, found.nodes)
    assert found.usage_per_node.is_within_limits
    most = NODES_MAX // demand.regions
    assert demand.copies <= found.nodes <= most
    if found.nodes > demand.copies:
        assert not node_usage(part, found.nodes - 1).is_within_limits
    if found.clusters > 1:
        assert not node_usage(
            demand.divided_among_clusters(found.clusters - 1), most
        ).is_within_limits


@pytest.mark.slow
@given(
    demands,
    st.sampled_from([name for name in Workload._fields if name.endswith("_s")] + ["documents"]),
)
def test_higher_demand_never_needs_fewer_resources(demand, what):
    more = demand._replace(**{what: 2 * getattr(demand, what)})
    assert node_usage(more, 9).cores >= node_usage(demand, 9).cores
    assert plan_capacity(more).clusters >= plan_capacity(demand).clusters


def test_modelled_read_cost_on_three_nodes_matches_the_measurement():
    """With three nodes every read is local, so the measured row is the entire cost."""
    reads_per_s = 30_000
    busy = (
        node_usage(Workload(reads_per_s, 0, 0, 1), 3).cores
        - node_usage(Workload(0, 0, 0, 1), 3).cores
    )
    assert busy * 3 == pytest.approx(reads_per_s * RESOURCE_COST_COEFFICIENTS["read"] / 1e6)


def test_routing_saves_the_hop_unless_each_client_reads_too_rarely_to_learn_the_routes():
    def read_us(clients):
        workload = Workload(1e6, 0, 0, 1, routing_clients=clients)
        idle = workload._replace(reads_per_s=0)
        return 100 * (node_usage(workload, 100).cores - node_usage(idle, 100).cores)

    on_replica = RESOURCE_COST_COEFFICIENTS["read"] * RESOURCE_COST_COEFFICIENTS["routed"]
    assert read_us(1) == pytest.approx(on_replica, rel=0.001)
    # Each of these clients reads 1,000 documents a minute, and misses each of the 100 nodes once.
    assert read_us(60_000) == pytest.approx(on_replica + RESOURCE_COST_COEFFICIENTS["hop"] / 10)
    assert read_us(1e9) == pytest.approx(read_us(0), rel=0.05)


@pytest.mark.parametrize(("name", "row"), [("read", "read, R=1"), ("create", "create, W=1")])
def test_cpu_coefficients_match_the_benchmark_table(name, row):
    """This fails when the table is updated and the model needs to follow."""
    cpu_us = {line[""]: line["Stele"] for line in lines_of("peers")}[f"{row}, 33 connections"]
    assert RESOURCE_COST_COEFFICIENTS[name] == pytest.approx(cpu_us, rel=LENIENCE)


def test_a_month_of_takes_leaves_tombstones_and_expiry_leaves_none():
    idle = Workload(0, 0, 0, 1)
    taken, expiring = (node_usage(idle._replace(**{name: 1}), 6) for name in SHORT_LIVED)
    assert (taken.tombstones, expiring.tombstones) == (30 * 86_400 / 2, 0)
    assert taken.disk_bytes > expiring.disk_bytes == 0
    assert taken.rebuild_s > 0
    assert taken.cores > expiring.cores > node_usage(idle, 6).cores


def test_every_secret_waits_as_ciphertext_and_then_leaves_a_tombstone():
    workload = Workload(0, 0, 0, 1, content_bytes=20, retention_s=1_000, secrets_per_s=2)
    usage = node_usage(workload._replace(secret_ttl_s=10), 3)
    assert (usage.tombstones, usage.disk_bytes) == (2_000, 20 * (96 + 240) + 2_000 * 220)
    assert usage.cores > node_usage(Workload(0, 0, 0, 1), 3).cores


@pytest.mark.parametrize("size", [1, 63, 64, 1024])
def test_modelled_size_of_a_secret_is_that_of_its_ciphertext(size):
    ticket = Ticket(SecretAddress(secret_id(1, bytes(10)), 2, Home("a", 0)), bytes(16), "login")
    ciphertext = TicketCodec(bytes(32), bytes(16), "").encrypt(ticket, bytes(size), bytes(16))
    assert ciphertext_bytes(size) == len(ciphertext)


def test_erasure_writes_two_pages_a_second_at_most_whatever_is_stored(monkeypatch):
    def written(taken_per_s, documents=0):
        return node_usage(Workload(0, 0, documents, 1, taken_per_s=taken_per_s), 3).disk_write_bytes

    rare, frequent = written(0.001), written(1_000)
    assert (written(0), written(1_000, 1e9)) == (0, frequent)
    monkeypatch.setitem(RESOURCE_COST_COEFFICIENTS, "erasure", 0)
    assert rare - written(0.001) == pytest.approx(0.001 * 8_192, rel=0.01)
    assert frequent - written(1_000) == pytest.approx(8_192)


def test_coefficients_that_the_benchmark_prints_predict_its_run(monkeypatch):
    run = 50.0, Used(9_000, 8_000, 0), Used(2_000, 1_500, 0)
    for name, value in compare_with_model(*run)[1].items():
        monkeypatch.setitem(RESOURCE_COST_COEFFICIENTS, name, value)
    requests, deferred, total = compare_with_model(*run)[0]
    assert (requests["predicted ms"], requests["predicted KB"]) == pytest.approx((9, 8))
    assert (deferred["predicted ms"], deferred["predicted KB"]) == pytest.approx((2, 1.5))
    assert total["predicted ms"] == pytest.approx(11, rel=0.02)


def test_coefficients_that_the_benchmark_prints_predict_the_cost_of_a_secret(monkeypatch):
    measured = Figures("Stele", bursts={12: [Burst(3.0, 1.0, [])]}, deferred_ms=0.6)
    for name, value in capacity_coefficients(measured).items():
        monkeypatch.setitem(RESOURCE_COST_COEFFICIENTS, name, value)
    idle = Workload(0, 0, 0, 1, retention_s=0, secret_ttl_s=0)
    cores = node_usage(idle._replace(secrets_per_s=1), 3).cores - node_usage(idle, 3).cores
    assert 3 * cores == pytest.approx(0.0036)


def test_plan_for_an_absurd_workload_is_found_quickly():
    assert plan_capacity(Workload(1e100, 0, 0, 1, taken_per_s=1e100)).clusters > 1e90
