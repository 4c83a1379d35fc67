"""Builds the console's view of a cluster, and reads the HTML that the console renders."""

from html.parser import HTMLParser

from kvnode.admin.console.overview import build_overview
from kvnode.topology.rings import build_initial_rings
from kvnode.views.poller import Poller
from tests.support.cluster_views import SETTINGS
from tests.support.statuses import snapshot_of

RINGS = build_initial_rings(SETTINGS)


def look(views):
    """Return the console's view of these statuses. A node without a status is unreachable."""
    poller = Poller(SETTINGS.node)
    for name, view in views.items():
        if view.status:
            poller.nodes[name].record_snapshot(snapshot_of(view.status), 0.0)
        else:
            poller.nodes[name].discard_snapshot(view.problem)
    return build_overview(SETTINGS, RINGS, poller, 0.0)


class Page(HTMLParser):
    def __init__(self, html):
        super().__init__()
        self.tags = set()
        self.text = ""
        self.attributes = []
        self.feed(html)
        self.close()

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)
        self.attributes += [name for name, _ in attrs]

    def handle_data(self, data):
        self.text += data
