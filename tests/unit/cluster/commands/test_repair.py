"""``stele replace`` stops before a region is rebuilt from one that may have missed takes."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from cluster.admin.api import NoResponse
from cluster.commands import repair
from cluster.errors import UsageError
from kvnode.views import routes
from kvnode.views.findings import make_finding
from kvnode.views.nodes import RegionsView
from tests.simulation.cluster import settings_of
from tests.support.admin import cluster_of_file, fake_admin_api


def check(monkeypatch, regions, replaced, states, conditions):
    """Run the guard. ``conditions`` has the nodes that are down, fenced or on probation."""
    rings = {name: SimpleNamespace(owners=[[f"{name}{n}" for n in "123"]]) for name in regions}

    def respond(node, request):
        condition = conditions.get(node.id)
        if condition == "down":
            raise NoResponse("connection refused")
        status = SimpleNamespace(
            fenced_partitions=[0] * (condition == "fenced"),
            findings=[make_finding("probation", node.id, count=1)] * (condition == "probation"),
        )
        ring = SimpleNamespace(all_regions=rings)
        return {routes.RING: ring, routes.REGIONS: states, routes.STATUS: status}[request.route]

    fake_admin_api(monkeypatch, respond)
    repair._reject_loss_of_takes(cluster_of_file(settings_of(regions=regions)), {*replaced.split()})


@pytest.mark.parametrize(
    ("regions", "replaced", "states", "is_rejected"),
    [
        ("ab", "b1 b2", RegionsView(), True),
        ("ab", "a1 b1", RegionsView(), False),
        ("ab", "b1 b2 b3", RegionsView(gone_regions=["b"]), False),
        ("ab", "b1 b2 b3", RegionsView(returning_regions=["b"]), False),
        ("b", "b1 b2 b3", RegionsView(), False),
    ],
)
def test_replacing_a_majority_of_an_active_region_is_rejected(
    monkeypatch, regions, replaced, states, is_rejected
):
    with pytest.raises(UsageError, match="region gone b --yes") if is_rejected else nullcontext():
        check(monkeypatch, regions, replaced, states, {})


@pytest.mark.parametrize("condition", ["down", "fenced", "probation"])
def test_replacing_a_majority_one_node_at_a_time_is_rejected(monkeypatch, condition):
    with pytest.raises(UsageError, match="shows b1 as up and rebuilt"):
        check(monkeypatch, "ab", "b2", RegionsView(), {"b1": condition})
    check(monkeypatch, "ab", "b1", RegionsView(), {"b1": condition})
    check(monkeypatch, "ab", "a1", RegionsView(), {"b1": condition, "b2": condition})
