"""Reads the settings that a cluster's nodes use, and waits for a change to reach them."""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from cluster.admin.api import get
from cluster.admin.fanout import ClusterUnreachable, Responses
from kvnode.config.overrides import apply_overrides
from kvnode.topology.settings import COPIES_KEY, ClusterSettings, NodeSettings
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD
from kvnode.views.settings import SettingsChange, SettingsView

#: How long a change may take to reach a node that is running.
_SPREAD_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.1

#: Raises NoResponse for nodes of release 0.1, which lack this route.
settings_request = get("/admin/settings", SettingsView)


class ChangeOutcome(NamedTuple):
    """What each node has done with a change."""

    applied: list[str]
    #: The nodes that have stored the change, and apply it when they restart.
    awaiting_restart: list[str]
    #: The reason of each node that responds, but has not applied the change.
    failed: dict[str, str]
    unreachable: list[str]


def fetch_common_view(nodes: Sequence[NodeSettings]) -> SettingsView:
    """Return the settings of a node that has the most common overrides.

    Raises ClusterUnreachable.
    """
    sample = nodes[:: -(-len(nodes) // LARGE_CLUSTER_THRESHOLD)]
    views = list(Responses(sample, settings_request).received.values())
    overrides = [view.overrides for view in views]
    return max(views, key=lambda view: overrides.count(view.overrides))


def with_cluster_values(settings: ClusterSettings, view: SettingsView) -> ClusterSettings:
    """Return a file's settings with a node's overrides and replication factor."""
    if copies := view.settings.get(COPIES_KEY):
        settings = settings.with_copies(copies.value)
    return apply_overrides(settings, view.overrides)[0]


def wait_for_change(nodes: Sequence[NodeSettings], change: SettingsChange) -> ChangeOutcome:
    """Poll the nodes until those that respond have applied a change, or the time is up."""
    views: dict[str, SettingsView] = {}
    waiting, deadline_s = nodes, time.monotonic() + _SPREAD_TIMEOUT_S
    while True:
        for node in waiting:
            views.pop(node.id, None)
        # The outcome lists the nodes that do not respond.
        with suppress(ClusterUnreachable):
            views |= Responses(waiting, settings_request).received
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
