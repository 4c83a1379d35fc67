"""``stele replace`` stops before a region is rebuilt from one that may have missed takes."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from cluster.commands import repair
from cluster.errors import UsageError
from kvnode.views import routes
from kvnode.views.nodes import RegionsView
from tests.simulation.cluster import settings_of
from tests.support.admin import cluster_of_file, fake_admin_api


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
    rings = {name: SimpleNamespace(owners=[[f"{name}{n}" for n in "123"]]) for name in regions}
    responses = {routes.RING: SimpleNamespace(all_regions=rings), routes.REGIONS: states}
    fake_admin_api(monkeypatch, lambda _, request: responses[request.route])
    cluster = cluster_of_file(settings_of(regions=regions))
    with pytest.raises(UsageError, match="region gone b --yes") if is_rejected else nullcontext():
        repair._reject_loss_of_takes(cluster, {*replaced.split()})
