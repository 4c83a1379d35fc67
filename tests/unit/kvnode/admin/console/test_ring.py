"""The picture of the ring agrees with the layout, and shows the nodes that are down."""

import re

import pytest

from cluster.planner import plan_cluster
from kvnode.admin.console.overview import build_overview
from kvnode.admin.console.ring import render_place_on_rings, render_rings
from kvnode.topology.rings import build_initial_rings
from kvnode.views.findings import make_finding
from kvnode.views.poller import Poller
from tests.support.cluster_views import silent, sound
from tests.support.console import RINGS, Page, look
from tests.support.statuses import snapshot_of


def overview_with_a2_down(node_count):
    settings = plan_cluster(
        cluster_id="ab" * 16, nodes=node_count, regions=1, port_base=8000, config=None
    )
    poller = Poller(settings.node)
    for polled in poller.nodes.values():
        polled.record_snapshot(snapshot_of(sound()["a1"].status), 0.0)
    poller.nodes["a2"].discard_snapshot(make_finding("down", "a2"))
    return build_overview(settings, build_initial_rings(settings), poller, 0.0)


def drawn_owners(html):
    """Read the picture: for each partition, the names of its colours from the outside in."""
    slices = {}
    for name, circles in re.findall(r"<title>(.*?)</title>(.*?)</g>", html):
        for radius, dashes in re.findall(r' r="([\d.]+)".*?dasharray="([\d ]+)"', circles):
            start = 0
            for index, length in enumerate(map(int, dashes.split())):
                for partition in range(start, start + length * (index % 2 == 0)):
                    slices.setdefault(partition, []).append((-float(radius), name))
                start += length
    return [[name for _, name in sorted(slices[partition])] for partition in sorted(slices)]


@pytest.mark.parametrize("node_count", [3, 30])
def test_each_slice_shows_the_replicas_of_its_partition_in_order(node_count):
    overview = overview_with_a2_down(node_count)
    assert drawn_owners(render_rings(overview)) == [
        ["a2 is down" if node == "a2" else node for node in replicas]
        for replicas in overview.owners_by_region["a"]
    ]


def test_large_region_is_coloured_by_zone():
    drawn = drawn_owners(render_rings(overview_with_a2_down(31)))
    assert {name for names in drawn for name in names} == {"zone z1", "zone z2", "zone z3", "down"}


def test_counts_under_replicated_and_unavailable_partitions():
    views = sound()
    for name, unled, unserved in zip(list(views), (0, 256, 256), (0, 0, 256), strict=True):
        silent(views, name, code="down")
        shown = Page(render_rings(look(views))).text
        assert f"under-replicated256without a quorum{unled}unavailable{unserved}" in shown


def test_partition_is_marked_at_its_angle_with_its_replicas():
    views, owners = sound(), RINGS.by_region["a"].owners[64]
    silent(views, owners[1], code="down")
    html = render_place_on_rings(look(views), 64)
    assert "rotate(90.70)" in html
    assert Page(html).text.endswith(f"{owners[0]}{owners[1]}down{owners[2]}")
