"""``decide`` chooses what ``stele serve --backup`` does with its directory. This module does no IO.

Rules
-----
1. A directory with data starts unless its backup *proves* that it is outdated. If the target is
   down, empty, damaged or another one, the node admits no client until its follower has compared
   it (``is_compared``). The follower keeps checking, and has the node stop and decide again.
2. A directory that was once found outdated stays so until it has caught up, even without a target.
3. A rolled-back directory catches up by merging the backup. That needs every tombstone since the
   rollback. If some may have been purged, or are in a damaged file, the database is set aside.
4. A replaced host never catches up, because two hosts would then serve.
5. An empty directory becomes a new cluster only if the target has no backup.
6. ``--as-is`` overrides every refusal of a directory that has a complete database, except a
   rehearsal's.
7. A start that has met a live host restores nothing from that backup until an operator confirms it
   (``Wishes.alone``). A service's retries would take the backup during that host's next reboot.
8. A host never catches up with a backup that it has left (``cluster.backup.writer.lineage``).
9. An earlier rehearsal proves nothing about the backup, and has the people who were erased since.
   So a rehearsal needs an empty directory.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from cluster.backup.format.manifest import Manifest
from cluster.backup.writer.lineage import Host, Standing, judge_host
from kvnode.views.follower import is_old_copy


class Directory(msgspec.Struct, frozen=True, kw_only=True):
    """What a stopped directory with a cluster shows."""

    cluster_id: str
    secret_id: str
    writer: str = ""
    authority: str = ""
    #: The commit number of each backup, by id, and the id of the followed one.
    commits: Mapping[str, int] = {}
    followed_id: str = ""
    #: The database has every delete from before this time. 0 if that is unknown.
    current_to_ms: int = 0
    #: For how long the backup certainly keeps a tombstone.
    retention_ms: int = 0
    #: Whether the database is corrupt, or has replaced a corrupt one and was never backed up.
    has_lost_database: bool = False
    is_marked_outdated: bool = False
    has_unfinished_restore: bool = False
    is_rehearsal: bool = False


class NoManifest(Enum):
    """Why there is no manifest to judge."""

    ABSENT = auto()
    UNREACHABLE = auto()
    DAMAGED = auto()


class Wishes(msgspec.Struct, frozen=True, kw_only=True):
    """The command's options that affect the decision."""

    as_is: bool = False
    rehearse: bool = False
    salvage: bool = False
    #: Whether an operator states that no other host uses the backup (rule 7).
    alone: bool = False


class Action(Enum):
    """What a start does."""

    CREATE = auto()
    SERVE = auto()
    #: Merge the backup into the database.
    CATCH_UP = auto()
    #: Restore the backup into an empty database. Any complete database is set aside.
    RESTORE = auto()
    REFUSE = auto()


class Reason(Enum):
    """Why a start does not simply serve, or why it serves with a warning."""

    NONE = auto()
    ROLLED_BACK = auto()
    TOO_OLD = auto()
    CORRUPT = auto()
    REPLACED = auto()
    DISPUTED = auto()
    LEFT = auto()
    IN_USE = auto()
    NO_MANIFEST = auto()
    FOREIGN = auto()
    DAMAGED = auto()
    IS_REHEARSAL = auto()
    IS_NO_REHEARSAL = auto()
    EARLIER_REHEARSAL = auto()


class Decision(NamedTuple):
    """An action with its reason."""

    action: Action
    reason: Reason = Reason.NONE


def decide(
    directory: Directory | None,
    backup: Manifest | NoManifest,
    wishes: Wishes,
    *,
    refused_backup_id: str = "",
    has_damaged_files: bool = False,
) -> Decision:
    """Apply the module's rules.

    Args:
        directory: None if it is empty.
        refused_backup_id: The backup on which an earlier start has met a live host, or "".
        has_damaged_files: Finding that out reads the whole backup. So callers verify the files only
            if the decision needs them, and then decide again.
    """
    if directory is not None and directory.is_rehearsal != wishes.rehearse:
        reason = Reason.IS_REHEARSAL if directory.is_rehearsal else Reason.IS_NO_REHEARSAL
        if reason is Reason.IS_NO_REHEARSAL or not wishes.as_is:
            return Decision(Action.REFUSE, reason)
    if directory is None or directory.has_unfinished_restore:
        decision = _decide_without_data(directory, backup, wishes)
    elif wishes.rehearse:
        decision = Decision(Action.REFUSE, Reason.EARLIER_REHEARSAL)
    elif wishes.as_is:
        decision = Decision(Action.SERVE)
    else:
        decision = _decide_with_data(directory, backup)
    if decision.action not in (Action.CATCH_UP, Action.RESTORE):
        return decision
    assert isinstance(backup, Manifest)
    is_in_use = backup.following is not None and backup.following.id == refused_backup_id
    if is_in_use and not (wishes.alone or wishes.rehearse):
        return Decision(Action.REFUSE, Reason.IN_USE)
    if has_damaged_files:
        return Decision(Action.RESTORE if wishes.salvage else Action.REFUSE, Reason.DAMAGED)
    return decision


def is_compared(directory: Directory, backup: Manifest | NoManifest) -> bool:
    """Return whether a directory that may start has been checked against its backup (rule 1)."""
    if isinstance(backup, NoManifest):
        return backup is NoManifest.ABSENT and not directory.followed_id
    state = backup.following
    if state is None or state.id != directory.followed_id:
        return False
    return not is_old_copy(directory.commits.get(state.id, 0), state.commit)


def _decide_without_data(
    directory: Directory | None, backup: Manifest | NoManifest, wishes: Wishes
) -> Decision:
    if backup is NoManifest.ABSENT and directory is None and not wishes.rehearse:
        return Decision(Action.CREATE)
    if isinstance(backup, NoManifest):
        return Decision(Action.REFUSE, Reason.NO_MANIFEST)
    if directory is not None and _is_foreign(directory, backup):
        return Decision(Action.REFUSE, Reason.FOREIGN)
    return Decision(Action.RESTORE)


def _decide_with_data(directory: Directory, backup: Manifest | NoManifest) -> Decision:
    without_proof = Action.REFUSE if directory.is_marked_outdated else Action.SERVE
    if isinstance(backup, NoManifest):
        return Decision(without_proof, Reason.NO_MANIFEST)
    if _is_foreign(directory, backup):
        return Decision(without_proof, Reason.FOREIGN)
    commit = directory.commits.get(backup.following.id, 0) if backup.following else 0
    host = Host(
        directory.writer,
        directory.authority,
        commit,
        directory.followed_id,
        directory.has_lost_database,
    )
    standing = judge_host(backup, host)
    if standing is Standing.ROLLED_BACK:
        return _decide_after_rollback(directory, backup)
    if standing is Standing.REPLACED:
        return Decision(Action.REFUSE, Reason.REPLACED)
    # A catch-up ends with the backup's commit number, and only then removes the marker.
    if directory.is_marked_outdated and backup.following and commit == backup.following.commit:
        return Decision(Action.CATCH_UP, Reason.ROLLED_BACK)
    doubts = {Standing.DISPUTED: Reason.DISPUTED, Standing.LEFT: Reason.LEFT}
    return Decision(without_proof, doubts.get(standing, Reason.NONE))


def _decide_after_rollback(directory: Directory, backup: Manifest) -> Decision:
    """Apply rule 3."""
    newest_ms = max((layer.complete_to_ms for layer in backup.layers), default=0)
    if newest_ms - directory.current_to_ms >= directory.retention_ms:
        return Decision(Action.RESTORE, Reason.TOO_OLD)
    reason = Reason.CORRUPT if directory.has_lost_database else Reason.ROLLED_BACK
    return Decision(Action.CATCH_UP, reason)


def _is_foreign(directory: Directory, backup: Manifest) -> bool:
    return (directory.cluster_id, directory.secret_id) != (backup.cluster_id, backup.secret_id)
