"""Capacity planning gives the smallest sufficient cluster, based on measured costs.

``tests/scripts/test_growth.py`` compares the model with clusters of several sizes.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.sizing import RESOURCE_COST_COEFFICIENTS, Workload, node_usage, plan_capacity
from kvnode.topology.settings import NODES_MAX, REGIONS_MAX
from scripts.bench.results import lines_of

#: How far measurements may drift before the model needs new coefficients. On a shared machine the
#: same create may take 50 % longer.
LENIENCE = 0.5

demands = st.builds(
    Workload,
    reads_per_s=st.floats(0, 1e8),
    writes_per_s=st.floats(0, 1e7),
    documents=st.floats(0, 1e12),
    regions=st.integers(1, REGIONS_MAX),
    copies=st.integers(1, 9),
    content_bytes=st.integers(1, 100_000),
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
@given(demands, st.sampled_from(["reads_per_s", "writes_per_s", "documents"]))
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


@pytest.mark.parametrize(("name", "row"), [("read", "read, R=1"), ("create", "create, W=1")])
def test_cpu_coefficients_match_the_benchmark_table(name, row):
    """This fails when the table is updated and the model needs to follow."""
    cpu_us = {line[""]: line["Stele"] for line in lines_of("peers")}[f"{row}, 33 connections"]
    assert RESOURCE_COST_COEFFICIENTS[name] == pytest.approx(cpu_us, rel=LENIENCE)
