"""Changes the settings of a running cluster, and of a local cluster's load balancer."""

from collections.abc import Callable

import msgspec

from cluster.admin import api
from cluster.admin.cluster import Cluster, ClusterUnreachable
from cluster.admin.settings import ChangeOutcome, wait_for_change
from cluster.errors import UsageError
from cluster.local import balancer_settings
from kvnode.views import routes
from kvnode.views.settings import SettingsChange, SettingsView


def apply_change(
    cluster: Cluster, change: SettingsChange, report: Callable[[str], None]
) -> ChangeOutcome:
    """Validate and store a change, update a local load balancer, and wait for the nodes."""
    nodes, views = cluster.nodes, cluster.send_to_all(routes.SETTINGS()).received
    responding = [node for node in nodes if node.id in views]

    def send(body: SettingsChange) -> SettingsView:
        return cluster.send_to_any(routes.CHANGE_SETTINGS(body=body), responding)

    try:
        before = send(msgspec.structs.replace(change, dry_run=True)).overrides
    except api.RequestRejected as error:
        raise UsageError(f"{error}. Nothing was changed.".replace("?.", "?")) from error
    after = {name: value for name, value in before.items() if name not in change.unset}
    after |= change.values
    with balancer_settings.reconfiguring(cluster.var, before, after, report):
        try:
            send(change)
        except ClusterUnreachable as error:
            raise ClusterUnreachable(
                f"{error} The change may have been stored; check with `stele config get`."
            ) from error
        return wait_for_change(cluster, change)
