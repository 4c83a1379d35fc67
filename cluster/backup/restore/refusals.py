"""The messages of a start that refuses to serve, or that continues with a warning."""

from typing import Final

from cluster.backup.format.manifest import Manifest
from cluster.backup.restore.decision import Directory, Reason
from cluster.backup.restore.host import Host
from cluster.errors import CommandError, UsageError
from kvnode.views.formatting import format_time

_OVERRIDE: Final = "To serve it anyway, with the documents that were erased since, add --as-is."


def has_several_nodes(manifest: Manifest) -> bool:
    return manifest.configuration is not None and len(manifest.configuration.members) > 1


def build_refusal(
    host: Host, target: str, reason: Reason, manifest: Manifest | None, problem: str
) -> CommandError:
    """Return the error for a refusal. ``problem`` is the reason why there is no manifest."""
    if reason is Reason.IN_USE:
        return CommandError(describe_earlier_refusal(str(host), target) + describe_override(host))
    if reason is Reason.EARLIER_REHEARSAL:
        message = (
            f"{host} has an earlier rehearsal, so nothing was restored, and {target} was not "
            "tested. Delete that copy, which no erasure reaches, and rehearse in an empty "
            "directory."
        )
    elif reason is Reason.IS_REHEARSAL:
        message = (
            f"{host} is a rehearsal, so it must not write to a backup. Restore into an empty "
            "directory. To keep this copy with a new location for --backup, add --as-is to every "
            "start."
        )
    elif reason is Reason.IS_NO_REHEARSAL:
        message = f"{host} has a cluster. Rehearse in an empty directory, or omit --rehearse."
    elif reason is Reason.REPLACED and manifest and has_several_nodes(manifest):
        message = (
            f"{host} is from before its cluster got more hosts, so it must not serve. To bring "
            "the first host back, move that directory away, and restore into an empty one with "
            "--backup-key and --ca-key (see docs/three-hosts.md)."
        )
    elif reason is Reason.REPLACED and manifest and manifest.following:
        message = (
            f"another host has taken {target} over at "
            f"{format_time(manifest.following.taken_over_ms)} UTC, so {host} must not serve. "
            "Keep this host off, or stop the other one and restore into an empty directory. "
            f"{_OVERRIDE} It then needs a new --backup, and --take-over."
        )
    else:
        if reason is not Reason.NO_MANIFEST:
            problem = f"{target} is not the current backup of {host}"
        check = "Check the location, and that its disk or share is mounted."
        message = f"cannot restore {host}, because {problem}. {check}{describe_override(host)}"
    return UsageError(message)


def describe_earlier_refusal(directory: str, target: str) -> str:
    return (
        f"an earlier start has found that the cluster of {target} still runs on another host, so "
        f"{directory} does not take its place. That host may only be rebooting. If it is off for "
        "good, add --alone."
    )


def describe_override(host: Host) -> str:
    """Return the end of an error that has kept an outdated directory from catching up."""
    if not host.has_data:
        return ""
    return (
        f"\n{host} is older than its backup. If it cannot catch up, restore into an empty "
        f"directory. {_OVERRIDE}"
    )


def describe_doubt(
    host: Host, target: str, reason: Reason, directory: Directory, problem: str
) -> str:
    """Return the warning for a directory that starts, without its period, or ""."""
    if reason is Reason.LEFT:
        return (
            f"{host} has left {target} for another backup, so it keeps its documents, but serves "
            "no client now. Pass the location of that other backup to --backup"
        )
    if reason is Reason.DISPUTED:
        return (
            f"{target} has changes that {host} lacks, perhaps from another host, so it is not "
            "updated. See `stele doctor`"
        )
    if reason is Reason.NO_MANIFEST and (directory.followed_id or directory.has_lost_database):
        return f"{host} serves no client until its backup can be read: {problem}"
    return ""
