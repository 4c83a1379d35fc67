"""Describes how complete a backup is."""

from collections.abc import Sequence

from rich.console import Console

from cluster.backup.format.manifest import BackupLayer, Manifest
from cluster.terminal import print_stderr, print_text
from kvnode.views.formatting import format_count, format_time


def describe_completeness(manifest: Manifest) -> str:
    """Return a sentence with the time up to which a backup contains all writes."""
    if not manifest.complete_to_ms:
        return "no run of this backup has reached enough nodes to be complete"
    return f"the backup is complete up to {format_time(manifest.complete_to_ms)} UTC"


def warn_if_incomplete(layers: Sequence[BackupLayer], console: Console) -> bool:
    """Warn about nodes and partitions that a backup run could not read.

    Returns whether the backup may be incomplete.
    """
    for layer in layers:
        for node, reason in layer.unread.items():
            print_text(console, f"{node} was not read completely: {reason}")
        if not layer.doubtful:
            continue
        missing = "deletions" if layer.kind == "deletions" else "documents and deletions"
        print_stderr(
            f"stele: the backup is incomplete: {missing} from before "
            f"{format_time(layer.complete_to_ms)} UTC may be missing, because too few replicas of "
            f"{format_count(len(layer.doubtful), 'partition')} were read. If that cluster still "
            "runs, back it up again once all nodes are ready."
        )
    return any(layer.doubtful for layer in layers)
