"""The messages between ``stele backup --follow`` and a node.

``kvnode.services.backup.followed`` describes the protocol.
"""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvnode.views.formatting import format_duration

#: The prefix of the registry's entries with the commit number of a backup.
BACKUP_COMMIT_KEY_PREFIX: Final = b"m"
BACKUP_COMMIT_MAX: Final = (1 << 63) - 1
#: The lag from which ``stele doctor`` warns. The alert has the same threshold.
BACKUP_LAG_WARNING_S: Final = 60.0
BACKUP_ID_PATTERN: Final = "[0-9a-f]{32}"
INSTANCE_ID_BYTES: Final = 16
#: A follower that runs ends a node's wait within this time, so only a longer wait is reported.
WAIT_NOTICE_S: Final = 8.0
WAIT_ADVICE: Final = (
    "start all nodes and the backup's follower, and read the follower's log; to serve without the "
    "comparison, run `stele backup --accept-loss`"
)

#: The random id of a cluster's disks (``kvnode.services.backup.gate``), or "" if it has none.
InstanceId = Annotated[str, Meta(pattern=r"\A([0-9a-f]{32})?\Z")]


class BackupName(msgspec.Struct, frozen=True):
    """Names a backup by the random id in its manifest."""

    backup_id: Annotated[str, Meta(pattern=f"^{BACKUP_ID_PATTERN}$(?!\n)")]


class MarkRequest(BackupName, frozen=True):
    """Starts an update, and reports what the follower has just read in the manifest."""

    commit: Annotated[int, Meta(ge=0, le=BACKUP_COMMIT_MAX)] = 0
    reserved: Annotated[int, Meta(ge=0, le=BACKUP_COMMIT_MAX)] = 0
    #: Whether the node of ``stele serve`` has been rolled back or replaced, so must stop serving.
    is_outdated: bool = False


class NodeMark(msgspec.Struct, frozen=True):
    """A node's state at the start of an update."""

    #: Opaque. Only the process that has issued it accepts it.
    mark: str
    #: The highest commit number of the named backup that the node knows, or 0.
    commit: int
    #: The id of the followed backup, or "" if there is none.
    followed_id: str
    #: Whether a confirmation of this mark could make another erasure ``backed_up``.
    covers_more: bool = True
    #: None if the node is never closed, because it is alone and runs its own follower.
    instance: InstanceId | None = None
    #: The random id of the node's process.
    process: str = ""
    #: Whether the cluster has had the manifest's commit number since its last full stop.
    has_been_current: bool = False
    has_closure: bool = False
    #: The ids of all backups of which the node has a commit number.
    backup_ids: tuple[str, ...] = ()


class Confirmation(BackupName, frozen=True):
    """Reports that the backup durably has everything that the cluster had at a mark."""

    mark: str


class Reservation(BackupName, frozen=True):
    """Announces the commit number of the manifest that the follower is about to write."""

    mark: str
    commit: Annotated[int, Meta(ge=0, le=BACKUP_COMMIT_MAX)]
    #: The id that the manifest will have. A node without an instance id adopts it.
    instance: InstanceId = ""


class Closure(BackupName, frozen=True):
    """States that an instance of the cluster must serve no client until it has a commit number."""

    instance: InstanceId
    commit: Annotated[int, Meta(ge=0, le=BACKUP_COMMIT_MAX)]


class GateOrder(msgspec.Struct, frozen=True):
    """The follower's verdict on whether the cluster may serve. It ends a starting node's wait."""

    closure: Closure | None = None
    #: Whether a copy of the cluster's disks has continued the backup.
    is_copied: bool = False


class FollowedBackupView(msgspec.Struct, frozen=True):
    """What one node knows about the followed backup."""

    #: Empty until a follower has registered its backup.
    backup_id: str = ""
    #: The time since the start of the last complete update, or else since the follower first ran.
    lag_s: float = 0.0
    #: The followed time: the backup has all writes from before it. None if that is unknown.
    complete_to_ms: int | None = None
    #: Whether this node lacks an update that the backup has. That matters only if all nodes do.
    is_ahead: bool = False

    def describe(self) -> str:
        """Return the lag as the rest of a sentence about the backup."""
        lag = format_duration(self.lag_s)
        if self.complete_to_ms is None:
            return f"has had no complete update for {lag}"
        return f"is {lag} behind"


class AcceptedLoss(msgspec.Struct, frozen=True):
    """A node's response to ``stele backup --accept-loss``."""

    #: Whether the node knew that it was behind its backup.
    was_behind: bool
    #: Whether it was waiting for the follower's first verdict.
    was_waiting: bool


def lacks_update(own_commit: int, commit: int, reserved: int) -> bool:
    """Return whether a node or cluster is behind a backup with these two numbers."""
    return own_commit < commit and own_commit != reserved


def is_old_copy(own_commit: int, commit: int) -> bool:
    """Return whether a backup with this number lacks updates that a node or cluster has seen."""
    return own_commit > commit + 1


def least_lagging(views: Iterable[FollowedBackupView]) -> FollowedBackupView | None:
    """Return the cluster's view, or None if no node knows a follower.

    An update covers all nodes, even if its confirmation has reached only one of them.
    """
    known = (view for view in views if view.backup_id or view.lag_s)
    return min(known, key=lambda view: view.lag_s, default=None)


def encode_backup_commit(backup_id: str, commit: int) -> tuple[bytes, bytes]:
    """Encode the registry entry which states that the cluster has all of a backup's commit."""
    return BACKUP_COMMIT_KEY_PREFIX + backup_id.encode(), commit.to_bytes(8, "big")
