"""Decides whether a follower may write to a backup. This module does no IO.

A cluster's id and secret survive the loss of its disks, so they do not show that the cluster still
has what the backup has. A *commit number* does. The manifest and the nodes both store it.

Rules
-----
1. An update that changes the backup takes three steps: the nodes store a reserved number, the
   manifest gets a higher one, and the nodes store that. So after a crash at any point, the cluster
   has the manifest's reserved number, its commit number, or the next reserved number.
2. A cluster with a lower number was emptied or rolled back, or its restore has not finished. No
   option overrides that refusal. Only a finished restore gives the cluster the manifest's number.
3. If the cluster has a higher number, the target is an old copy of the backup.
4. Numbers advance by random strides, so two histories that have forked do not meet again.
5. An unmounted share looks like a new location. So a follower needs ``--take-over`` to replace the
   followed backup, even with an empty location or an old copy. Only a majority of the members can
   show that there is none.
6. A backup without a commit number proves nothing about the cluster. It is adopted only if the
   cluster knows of a backup, and has all of this backup's documents and tombstones.
7. Nobody reads a follower's warnings, so it refuses to write plaintext or to drop a recipient.
8. A host that is behind was rolled back if it has written the manifest itself, and replaced if
   another host has taken the backup over. The id of the *writer* tells the two apart.
9. Earlier releases record no writer, and let a mere test take over. Only the same CA then shows a
   rollback. Without that proof the host may be the real one, so it keeps serving.
10. A host that follows another backup has *left* this one, perhaps to undo its erasures. But if the
    manifest lists that other backup as an earlier one, the host is from before its move here.
"""

import shlex
from collections.abc import Collection
from enum import Enum, auto
from typing import Final

import msgspec
from msgspec.structs import replace

from cluster.backup.format.manifest import (
    FollowState,
    Manifest,
    describe_cluster_mismatch,
    describe_unfit_keys,
)
from cluster.backup.storage.backends import BackupError, Storage
from cluster.backup.writer.verdict import Verdict
from kvnode.views.backup import BackupClusterInfo
from kvnode.views.follower import is_old_copy, lacks_update

#: The number of random bytes in a stride. Ten updates per second then last for 1,700 years.
STRIDE_BYTES: Final = 3


class FollowingRefused(BackupError):
    """The follower leaves the backup alone until an operator has acted."""


class WrongTarget(FollowingRefused):
    """The follower needs another location, key file or option."""


class Host(msgspec.Struct, frozen=True):
    """What the single node of ``stele serve`` knows about a backup of its cluster."""

    #: The id of its directory, and the fingerprint of its CA. Either may be empty.
    writer: str
    authority: str
    #: Its commit number of that backup, and the id of the backup that it follows.
    commit: int
    followed_id: str
    #: Whether it has lost those two with a corrupt database.
    has_lost_database: bool = False


class Standing(Enum):
    """How a host relates to a backup of its cluster (rules 8 to 10)."""

    CURRENT = auto()
    ROLLED_BACK = auto()
    REPLACED = auto()
    #: The host is behind, but nothing proves that the backup's history is its own.
    DISPUTED = auto()
    LEFT = auto()

    @property
    def is_outdated(self) -> bool:
        """Whether the host must not serve as it is."""
        return self in (Standing.ROLLED_BACK, Standing.REPLACED)


def judge_host(manifest: Manifest, host: Host) -> Standing:
    """Apply rules 2 and 8 to 10."""
    state, saved = manifest.following, manifest.configuration
    if state is None or not is_behind(state, host.commit):
        return Standing.CURRENT
    if _has_left(state, host.commit, host.followed_id):
        return Standing.LEFT
    if host.writer and host.writer == state.writer:
        return Standing.ROLLED_BACK
    if host.followed_id not in ("", state.id):
        # An operator has chosen another backup for this host.
        return Standing.DISPUTED
    if state.taken_over_ms:
        has_followed = host.commit or host.has_lost_database
        return Standing.REPLACED if has_followed else Standing.DISPUTED
    has_same_ca = host.authority and saved is not None and saved.authority == host.authority
    return Standing.ROLLED_BACK if has_same_ca else Standing.DISPUTED


def _has_left(state: FollowState, commit: int, followed_id: str) -> bool:
    """Apply rule 10 to a cluster that is behind a backup."""
    if followed_id in ("", state.id):
        return False
    if state.earlier_ids is None:
        # An earlier release has written the manifest. A host cannot leave what it never followed.
        return commit > 0
    return followed_id not in state.earlier_ids


def signed(state: FollowState, writer: str, now_ms: int) -> FollowState:
    """Return a state with the id of the host that writes it (rule 8)."""
    is_takeover = state.writer not in ("", writer)
    at_ms = now_ms if is_takeover else state.taken_over_ms
    return replace(state, writer=writer, taken_over_ms=at_ms)


def taken_over(state: FollowState, writer: str, now_ms: int, stride: int) -> FollowState:
    """Return the state with which a restored host leaves every other host behind (rule 8)."""
    # The old host may have reserved the next number.
    commit = state.commit + 2 + stride
    return replace(state, commit=commit, reserved=commit, writer=writer, taken_over_ms=now_ms)


def next_state(state: FollowState, cluster_commit: int, stride: int) -> FollowState:
    """Return the numbers for the next update that changes the backup (rules 1 and 4)."""
    reserved = max(state.commit + 1, cluster_commit)
    return replace(state, commit=reserved + 1 + stride, reserved=reserved)


def is_behind(state: FollowState, cluster_commit: int) -> bool:
    """Return whether a cluster with this commit number lacks updates of the backup (rule 2)."""
    return lacks_update(cluster_commit, state.commit, state.reserved)


def check_has_not_left(
    storage: Storage, state: FollowState, cluster_commit: int, followed_id: str
) -> None:
    """Raise FollowingRefused if a restore would undo a rollback that was intended (rule 10)."""
    if is_behind(state, cluster_commit) and _has_left(state, cluster_commit, followed_id):
        raise FollowingRefused(
            f"{storage} is ahead of the cluster, which has left it for another backup, so it is "
            "not updated. Follow that other backup. To return to this one and repeat its deletes, "
            f"run {restore_command(storage)}, and pass --take-over."
        )


def check_cluster_is_current(storage: Storage, state: FollowState, cluster_commit: int) -> None:
    """Raise FollowingRefused if the cluster is behind the backup (rule 2)."""
    if is_behind(state, cluster_commit):
        raise cluster_lost_data_error(storage)


def check_target_is_current(storage: Storage, state: FollowState, cluster_commit: int) -> None:
    """Raise FollowingRefused if the target lacks updates that were reported as saved (rule 3)."""
    if is_old_copy(cluster_commit, state.commit):
        raise FollowingRefused(
            f"{storage} is an old copy of the backup that follows this cluster, so it is not "
            "updated. Put the current backup there, or pass --take-over to continue with this copy."
        )


def check_is_followed(
    storage: Storage, manifest: Manifest | None, followed_ids: Collection[str]
) -> None:
    """Raise FollowingRefused if another backup follows the cluster (rule 5)."""
    if not followed_ids:
        return
    if manifest is None:
        raise FollowingRefused(
            f"there is no backup in {storage}, but this cluster has a followed backup. Check the "
            "location, and that it is mounted. To start a new backup there, pass --take-over."
        )
    if manifest.following is None or manifest.following.id not in followed_ids:
        raise FollowingRefused(
            f"{storage} is not the backup that follows this cluster, and only one can. Stop this "
            "follower, or pass --take-over to replace the other backup with this one."
        )


def check_cluster_knows_backup(
    storage: Storage, manifest: Manifest, info: BackupClusterInfo
) -> None:
    """Raise FollowingRefused if the cluster has forgotten a backup's ordinary runs (rule 6)."""
    was_recorded = manifest.following is None and any(old.is_complete for old in manifest.layers)
    if was_recorded and not info.knows_a_backup:
        raise cluster_lost_data_error(storage)


def check_may_adopt(storage: Storage, verdict: Verdict) -> None:
    """Raise FollowingRefused unless the cluster has all of a backup's records (rule 6)."""
    if verdict.doubtful or (verdict.may_be_behind and not verdict.is_behind):
        raise FollowingRefused(
            f"too few nodes were read to check that the cluster has everything in {storage}. "
            "Following starts once `stele status` shows them as ready."
        )
    if verdict.is_behind:
        raise cluster_lost_data_error(storage)


def cluster_lost_data_error(storage: Storage) -> FollowingRefused:
    return FollowingRefused(
        f"{storage} is ahead of the cluster, whose disks may have been lost or rolled back, so it "
        f"is not updated. Run {restore_command(storage)}; following resumes when that has "
        "finished. To keep the cluster as it is, follow a new location with --take-over. Do "
        "that if a test of a restore has written to this backup, which then has the test's deletes."
    )


def restore_command(storage: Storage) -> str:
    return f"`stele restore {shlex.quote(str(storage))}`"


def check_identity(storage: Storage, manifest: Manifest, info: BackupClusterInfo) -> None:
    """Raise WrongTarget if a backup belongs to another cluster."""
    if mismatch := describe_cluster_mismatch(storage, manifest, info):
        raise WrongTarget(f"{mismatch}; choose another location.")


def check_keys(storage: Storage, manifest: Manifest) -> None:
    """Raise WrongTarget unless the keys open a backup and keep its recipients (rule 7)."""
    if problem := describe_unfit_keys(storage, manifest):
        raise WrongTarget(problem)


def check_is_encrypted(storage: Storage, info: BackupClusterInfo) -> None:
    """Raise WrongTarget if the cluster expects encryption, but there is no key (rule 7)."""
    if not storage.keys and (info.secure or info.knows_an_encrypted_backup):
        raise WrongTarget(
            "the backup would not be encrypted, because there is no key file. Pass the cluster's "
            "backup.key with --backup-key; `stele backup new-key FILE` creates the first one. If "
            "you want no encryption, pass --plaintext."
        )
