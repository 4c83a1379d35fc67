"""Explains why a cluster's upgrade cannot be finalized yet."""

from kvnode.rpc.handshake import OLDEST_PEER_FORMAT, OLDEST_PEER_RELEASE
from kvnode.topology.formats import OLDEST_SERVED_FORMAT, UpgradeView


def describe_upgrade_blockers(view: UpgradeView) -> str:
    """Return the steps that are needed before the upgrade can be finalized, or "" if none."""
    sentences = []
    if outdated := view.ids_in_state("outdated"):
        step = "upgrade and restart each"
        if view.format < OLDEST_SERVED_FORMAT:
            step = (
                "install release 0.3 on each, or stop all nodes and migrate "
                "(see docs/reference/earlier-releases.md)"
            )
        elif view.format < OLDEST_PEER_FORMAT:
            step += (
                f", first to {OLDEST_PEER_RELEASE} if it is older "
                "(see docs/reference/earlier-releases.md)"
            )
        sentences.append(f"Older release on {', '.join(outdated)}: {step}.")
    if down := view.ids_in_state("down"):
        sentences.append(
            f"No connection to {', '.join(down)}: start each. For a lost disk run "
            "`stele replace NODE`, for a lost host `stele replace NODE=HOST`, and for a lost "
            "region `stele region gone REGION`."
        )
    return " ".join(sentences)
