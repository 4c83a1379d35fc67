"""A fake of the nodes' admin API, for tests of commands."""

from pathlib import Path

from cluster.admin import api
from cluster.admin.cluster import Cluster
from cluster.directory import ClusterDirectory
from kvnode.views import routes
from kvnode.views.members import ClusterView


def fake_admin_api(patch, respond=None, **view):
    """Serve every request with ``respond(node, request)``, except that for the members.

    For the members, each node is ready and reports nothing that differs from the file, unless
    ``view`` has other fields of ``ClusterView``.
    """

    def send(node, request, *_, **__):
        if request.route is routes.CLUSTER:
            return ClusterView(node.id, **{"ready": True, "regions": {}, "nodes": []} | view)
        return respond(node, request)

    patch.setattr(api, "send", send)


def cluster_of_file(settings):
    """Return a cluster whose file has these settings, without a directory."""
    return Cluster(ClusterDirectory(Path("nowhere")), lambda: settings)
