"""Raises the replication factor, for ``stele config set replication.copies N`` and for a restore.

Rules
-----
1. Each region raises its factor by a layout change of its own (``kvnode.topology.layout``). All
   regions are checked before the first one starts, because a raise cannot be undone.
2. The nodes finish a started change without this command. Repeating the command starts the regions
   that are left, and follows the others.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Final

from cluster.admin import jobs
from cluster.admin.cluster import Cluster
from cluster.errors import CommandError, UsageError
from cluster.terminal import Report
from kvnode.topology.layout import find_copies_problem
from kvnode.topology.settings import COPIES_KEY, ReplicationSettings
from kvnode.views import routes
from kvnode.views.backup import encode_restored_copies
from kvnode.views.formatting import format_count, format_list
from kvnode.views.layout import CopiesRequest, LayoutView, RegionLayout

#: How long the final layout may take to reach every member.
_SPREAD_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.2


def raise_replication_factor(
    cluster: Cluster, output: Report, copies: int, *, wait: bool = True, only: str = ""
) -> dict[str, RegionLayout]:
    """Raise every active region's replication factor, and return the regions' layouts.

    ``only`` limits that to one region. Raises UsageError or CommandError.
    """
    regions = [only] if only else cluster.regions
    gone = [region for region in regions if region in cluster.roster.gone_regions]
    views = {name: _check_region(cluster, name, copies) for name in regions if name not in gone}
    layouts = _start_regions(cluster, output, views, copies)
    for region in gone:
        output.report(f"region {region} is declared gone; repeat this command if it comes back")
    if not wait:
        output.report("`stele layout --watch` shows the progress")
        return layouts
    for region, started in layouts.items():
        view = jobs.follow_layout_change(cluster, region, started.epoch - 1, output.console)
        layouts[region] = layout = view.own_region_layout
        _require_members_in_effect(cluster, layout, copies)
        kept = format_count(layout.copies, "copy", "copies")
        output.report(f"region {region} keeps {kept} of each document")
    return layouts


def accept_restored_copies(cluster: Cluster, output: Report, copies: int) -> bool:
    """End the warning about a backup's higher replication factor, if ``copies`` is the present one.

    Returns whether there was such a warning.
    """
    status = cluster.send_to_any(routes.STATUS(query=routes.BRIEF))
    if not copies == status.copies < status.restored_copies:
        return False
    infos = cluster.send_to_all(routes.BACKUP_INFO(query=routes.BRIEF)).received.values()
    entry = encode_restored_copies(0, max(info.now_ms for info in infos))
    cluster.send_to_all(routes.RESTORE_ACCESS(body=[entry]))
    output.report(f"accepted fewer copies than the restored backup's {status.restored_copies}")
    return True


def advise_more_copies(output: Report, view: LayoutView) -> None:
    """Print the next step for a cluster whose requests cannot survive the loss of a node."""
    copies, advised = view.own_region_layout.target_copies, ReplicationSettings().copies
    if not 0 < copies < advised:
        return
    has_nodes = all(len(layout.members) >= advised for layout in view.regions.values())
    condition = "" if has_nodes else f"once each region has {advised} nodes, "
    output.report(
        f"the replication factor is {copies}, so some requests fail while any node is down; "
        f"{condition}raise it with `stele config set {COPIES_KEY} {advised}`"
    )


def _check_region(cluster: Cluster, region: str, copies: int) -> LayoutView:
    """Return a region's layout, or raise the reason why it cannot get ``copies`` now."""
    views = jobs.fetch_layout_views(cluster, region)
    view = jobs.newest_layout_view(views)
    layout = view.own_region_layout
    if problem := find_copies_problem(region, layout.target_copies, len(layout.members), copies):
        raise UsageError(f"{problem}.")
    if layout.target_copies == copies:
        return view
    if not layout.is_stable:
        raise CommandError(
            f"region {region} is rebalancing. Wait until `stele layout` shows it as stable, and "
            "repeat this command."
        )
    if down := _members_not_among(layout, [other.node for other in views]):
        raise CommandError(
            f"raising the replication factor needs every node, but there is no response from "
            f"{format_list(down)}. Run `stele doctor` for the remedy, and repeat this command."
        )
    return view


def _start_regions(
    cluster: Cluster, output: Report, views: Mapping[str, LayoutView], copies: int
) -> dict[str, RegionLayout]:
    layouts: dict[str, RegionLayout] = {}
    for region, view in views.items():
        layout = view.own_region_layout
        if layout.target_copies != copies:
            first = cluster.node_named(view.change_initiator_node)
            try:
                layout = cluster.send(first, routes.RAISE_COPIES(body=CopiesRequest(copies)))
            except CommandError as error:
                if not layouts:
                    raise
                raise CommandError(
                    f"{str(error).rstrip('.')}. Other regions have accepted the change, so repeat "
                    f"this command for region {region}.",
                    error.exit_code,
                ) from error
        if layout.copies < copies:
            output.report(
                f"region {region}: raising the replication factor from {layout.copies} to "
                f"{copies}, copying {format_count(layout.moves_left, 'replica')}"
            )
        layouts[region] = layout
    return layouts


def _require_members_in_effect(cluster: Cluster, layout: RegionLayout, copies: int) -> None:
    """Raise CommandError unless all members soon report the final layout and ``copies``."""
    nodes = cluster.region_nodes(layout.region)
    deadline_s = time.monotonic() + _SPREAD_TIMEOUT_S
    while True:
        confirmed = [
            name
            for name, view in cluster.send_to_all(routes.LAYOUT(), nodes).received.items()
            if view.own_region_layout.epoch >= layout.epoch
            and view.own_region_layout.copies >= copies
        ]
        if not (missing := _members_not_among(layout, confirmed)):
            return
        if time.monotonic() >= deadline_s:
            raise CommandError(
                f"region {layout.region} has a replication factor of {layout.copies}, but "
                f"{format_list(missing)} did not confirm {copies}. Run `stele doctor`."
            )
        time.sleep(_POLL_INTERVAL_S)


def _members_not_among(layout: RegionLayout, names: Sequence[str]) -> list[str]:
    return [name for name in layout.ids if name not in names]
