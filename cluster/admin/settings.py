"""Reads the settings that a cluster's nodes use, and waits for a change to reach them."""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.admin import discovery
from cluster.admin.cluster import Cluster, ClusterUnreachable
from kvnode.config.overrides import apply_overrides, values_by_key
from kvnode.topology.settings import COPIES_KEY, ClusterSettings, NodeSettings
from kvnode.views import routes
from kvnode.views.settings import SettingsChange, SettingsView

#: How long a change may take to reach a node that is running.
_SPREAD_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.1


class ChangeOutcome(NamedTuple):
    """What each node has done with a change."""

    applied: list[str]
    #: The nodes that have stored the change, and apply it when they restart.
    awaiting_restart: list[str]
    #: The reason of each node that responds, but has not applied the change.
    failed: dict[str, str]
    unreachable: list[str]


def fetch_common_view(cluster: Cluster, nodes: Sequence[NodeSettings]) -> SettingsView:
    """Return the settings of a node that has the most common overrides.

    Raises ClusterUnreachable.
    """
    views = list(cluster.send_to_all(routes.SETTINGS(), discovery.sample(nodes)).received.values())
    overrides = [view.overrides for view in views]
    return max(views, key=lambda view: overrides.count(view.overrides))


def fetch_settings(cluster: Cluster) -> ClusterSettings:
    """Return the cluster's current nodes and settings. Raises ClusterUnreachable.

    A value that was edited in the operator's file counts before those in the hosts' files, so that
    a load balancer can be prepared for it.
    """
    settings = replace(cluster.file, node=tuple(cluster.nodes))
    view, own = fetch_common_view(cluster, cluster.serving_nodes()), values_by_key(settings)
    if copies := view.settings.get(COPIES_KEY):
        settings = settings.with_copies(copies.value)
    on_hosts = {
        key: setting.wanted
        for key, setting in view.settings.items()
        if own.get(key) == setting.default != setting.wanted
    }
    return apply_overrides(settings, cluster.var.site.adopt_values(on_hosts) | view.overrides)[0]


def wait_for_change(cluster: Cluster, change: SettingsChange) -> ChangeOutcome:
    """Poll the nodes until those that respond have applied a change, or the time is up."""
    views: dict[str, SettingsView] = {}
    nodes = cluster.nodes
    waiting, deadline_s = nodes, time.monotonic() + _SPREAD_TIMEOUT_S
    while True:
        for node in waiting:
            views.pop(node.id, None)
        # The outcome lists the nodes that do not respond.
        with suppress(ClusterUnreachable):
            views |= cluster.send_to_all(routes.SETTINGS(), waiting).received
        outcome = judge_change([node.id for node in nodes], views, change)
        waiting = [node for node in waiting if node.id in outcome.failed]
        if not waiting or time.monotonic() >= deadline_s:
            return outcome
        time.sleep(_POLL_INTERVAL_S)


def judge_change(
    names: Sequence[str], views: Mapping[str, SettingsView], change: SettingsChange
) -> ChangeOutcome:
    """Classify the nodes by the settings that they report after a change."""
    outcome, keys = ChangeOutcome([], [], {}, []), (*change.values, *change.unset)
    for name in names:
        if (view := views.get(name)) is None:
            outcome.unreachable.append(name)
            continue
        stored = {key: value for key, value in view.overrides.items() if key in keys}
        changed = [view.settings[key] for key in keys if key in view.settings]
        if stored != change.values:
            outcome.failed[name] = (
                "the setting is pinned to its file"
                if any(setting.source == "pinned" for setting in changed)
                else "it has not received the change, or a later change has replaced it"
            )
        elif problems := [setting.problem for setting in changed if setting.problem]:
            outcome.failed[name] = problems[0]
        elif any(setting.value != setting.wanted for setting in changed):
            outcome.awaiting_restart.append(name)
        else:
            outcome.applied.append(name)
    return outcome
