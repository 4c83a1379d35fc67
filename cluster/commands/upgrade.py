"""``stele upgrade``: shows the progress of a rolling upgrade, and finalizes it."""

from http import HTTPStatus
from typing import Final

from cluster.commands.options import Invocation
from cluster.local import admin
from cluster.local.admin import MANY, Answers, Ask, Unreachable, first_answer
from kvnode.topology.formats import NEWEST_FORMAT, OLDEST_FORMAT, Participant, UpgradeView
from kvnode.topology.settings import NodeSettings

#: In a large cluster the node first connects to every member.
_TIMEOUT_S: Final = 45.0
_STATES: Final = {"ready": "up to date", "outdated": "runs an older release", "down": "down"}


def status(call: Invocation) -> None:
    """Show the cluster's format, and which nodes still run an older release."""
    view = _ask(call, admin.get("/admin/upgrade", UpgradeView))
    shown = [node for node in view.nodes if len(view.nodes) <= MANY or node.state != "ready"]
    width = max((len(node.id) for node in shown), default=0)
    lines = [f"{node.id:{width}}  {_STATES[node.state]}" for node in shown]
    if view.finalized:
        summary = f"The cluster uses format {view.format}, the newest. Nothing is left to finalize."
    else:
        step = _obstacles(view) or "Every node is ready: run `stele upgrade finalize`."
        summary = (
            f"The cluster uses format {view.format}, and this release supports "
            f"{view.newest_format}. Nodes can still be rolled back. {step}"
        )
    call.finish(view, *lines, summary)


def finalize(call: Invocation) -> None:
    """Enable the newest format once every node is upgraded. This cannot be undone.

    Erasure, take, attributes, and binary or large content need it. Afterwards the earlier release
    no longer starts on the nodes' data and cannot join the cluster. Exits with 1 and changes
    nothing if a member is down or runs an older release.
    """
    view = _ask(call, admin.post("/admin/upgrade/finalize", UpgradeView))
    if view.finalized:
        summary = f"The upgrade is finalized: the cluster uses format {view.format}."
    else:
        summary = f"Not finalized: the cluster stays at format {view.format}. {_obstacles(view)}"
    call.finish(view, summary, exit_code=not view.finalized)


def _ask(call: Invocation, ask: Ask[UpgradeView]) -> UpgradeView:
    """Query one running node of this release. Raises Unreachable if no node runs."""
    nodes = call.settings.node
    running = Answers(nodes, admin.readiness).given
    asked = [node for node in nodes if node.id in running]
    try:
        return first_answer(asked, lambda node, _: ask(node, _TIMEOUT_S))
    except Unreachable:
        if not all(map(_lacks_route, asked)):
            raise
    outdated = [
        Participant(node.id, node.region, "outdated", OLDEST_FORMAT)
        if node.id in running
        else Participant(node.id, node.region, "down", None)
        for node in nodes
    ]
    return UpgradeView(OLDEST_FORMAT, NEWEST_FORMAT, finalized=False, nodes=outdated)


def _lacks_route(node: NodeSettings) -> bool:
    """Return whether a node runs a release without ``/admin/upgrade``."""

    def is_missing(node: NodeSettings, timeout_s: float) -> bool:
        with admin.answering(node, "/admin/upgrade", timeout_s) as response:
            return response.status == HTTPStatus.NOT_FOUND

    return admin.attempt(node, is_missing) is True


def _obstacles(view: UpgradeView) -> str:
    """Return what has to happen before finalizing, as sentences; empty if nothing does."""
    sentences = []
    if outdated := view.named("outdated"):
        sentences.append(f"Older release on {', '.join(outdated)}: upgrade and restart each.")
    if down := view.named("down"):
        sentences.append(
            f"No connection to {', '.join(down)}: start each. For a lost node run "
            "`stele replace NODE`, and for a lost region `stele region gone REGION`."
        )
    return " ".join(sentences)
