"""``stele replace`` warns before a region is rebuilt from one that may have missed takes."""

from types import SimpleNamespace

import pytest

from cluster.commands import repair
from kvnode.views import routes
from kvnode.views.nodes import RegionsView
from tests.simulation.cluster import settings_of
from tests.support.admin import cluster_of_file, fake_admin_api


@pytest.mark.parametrize(
    ("regions", "replaced", "states", "is_warned"),
    [
        ("ab", "b1 b2", RegionsView(), True),
        ("ab", "a1 b1", RegionsView(), False),
        ("ab", "b1 b2 b3", RegionsView(gone_regions=["b"]), False),
        ("ab", "b1 b2 b3", RegionsView(returning_regions=["b"]), False),
        ("b", "b1 b2 b3", RegionsView(), False),
    ],
)
def test_replacing_a_majority_of_an_active_region_is_warned_of(
    monkeypatch, capsys, regions, replaced, states, is_warned
):
    rings = {name: SimpleNamespace(owners=[[f"{name}{n}" for n in "123"]]) for name in regions}
    responses = {routes.RING: SimpleNamespace(all_regions=rings), routes.REGIONS: states}
    fake_admin_api(monkeypatch, lambda _, request: responses[request.route])
    repair._warn_of_lost_takes(cluster_of_file(settings_of(regions=regions)), {*replaced.split()})
    assert ("region gone b --yes" in " ".join(capsys.readouterr().err.split())) == is_warned
