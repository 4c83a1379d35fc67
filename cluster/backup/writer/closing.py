"""``Closer`` closes a cluster that lacks erasures, deletes or revocations of its followed backup.

A closed cluster serves no client (``kvnode.services.backup.gate``). A false alarm is a total
outage, so each rule must hold. Otherwise the cluster keeps serving, and ``stele doctor`` reports
that it is behind.

Rules
-----
1. Every member was read, and all have a lower commit number than one that a majority of each region
   has stored. No stale or replaced replica, and no node that is down, can explain that.
2. The backup's history is this cluster's own. Either the manifest has the cluster's instance id and
   one of its addresses, or the cluster has lost all disks, and knows of no backup. Earlier releases
   write no instance id, so a cluster that was behind before its upgrade keeps serving.
3. The cluster has not been current with the backup since its last full stop. A rollback stops every
   node, so otherwise a copy of the disks has continued the backup. The cluster then gets a new
   instance id, which keeps that knowledge through a full stop.
4. The cluster follows no other backup.
5. A comparison finds a revocation or a delete that the cluster lacks. Lost creates close nothing.
6. Waiting nodes are released only by a comparison with their own, current backup. A target or a
   node that cannot be read leaves the verdict open, and so does another or an older backup.
"""

from collections.abc import Collection
from enum import Enum, auto
from typing import Final

from cluster.backup.format.index import Index
from cluster.backup.format.manifest import FollowState, Manifest, describe_invalid_access
from cluster.backup.nodes.client import BackupClient
from cluster.backup.nodes.marks import MarkedNodes, send_gate_order
from cluster.backup.storage.backends import Storage
from cluster.backup.writer.comparing import BackupComparison, Baseline
from cluster.backup.writer.verdict import Facts, judge
from kvnode.state.registry_kinds import REVOCATION, expiry_time_s
from kvnode.views.backup import BackupClusterInfo
from kvnode.views.follower import Closure, GateOrder, NodeMark

_PARTITIONS_PER_COMPARISON: Final = 16


class History(Enum):
    """What the commit numbers and instance ids show about a cluster."""

    #: It is current, or nothing proves that it has lost its own state.
    NOT_PROVEN = auto()
    #: It may have lost its own state, but some member was not read.
    UNDECIDED = auto()
    #: A copy of its disks has continued the backup (rule 3).
    COPIED = auto()
    #: It was rolled back, or has lost all disks.
    LOST = auto()


def judge_history(
    manifest: Manifest, info: BackupClusterInfo, marks: Collection[NodeMark], *, has_read_all: bool
) -> History:
    """Apply rules 1 to 4."""
    state, commit = manifest.following, max(mark.commit for mark in marks)
    if state is None or not state.instance or commit >= state.replicated:
        return History.NOT_PROVEN
    if any(mark.instance is None or mark.followed_id not in ("", state.id) for mark in marks):
        return History.NOT_PROVEN
    if not has_read_all:
        return History.UNDECIDED
    instances = {mark.instance for mark in marks} - {""}
    is_emptied = not (instances or commit or info.knows_a_backup)
    is_rolled_back = instances == {state.instance} and _shares_an_address(manifest, info)
    if not (is_emptied or is_rolled_back):
        return History.NOT_PROVEN
    return History.COPIED if any(mark.has_been_current for mark in marks) else History.LOST


def _shares_an_address(manifest: Manifest, info: BackupClusterInfo) -> bool:
    saved, current = (
        {(node.host, node.rpc_port) for node in (configuration.members if configuration else ())}
        for configuration in (manifest.configuration, info.configuration)
    )
    return not saved.isdisjoint(current)


def lacks_revocation(manifest: Manifest, info: BackupClusterInfo) -> bool:
    """Return whether a cluster may accept a token that its backup knows to be revoked."""
    if describe_invalid_access(manifest):
        return False
    stored, now_s = dict(info.token_and_quota_entries), info.latest_possible_now_ms / 1000
    return any(
        key.startswith(REVOCATION.prefix)
        and value > stored.get(key, b"")
        and expiry_time_s(key, value) > now_s
        for key, value in manifest.access or ()
    )


async def lacks_delete(client: BackupClient, storage: Storage, manifest: Manifest) -> bool | None:
    """Compare until the first missing delete. Returns None if some replica was not read."""
    baseline = Baseline(Index(storage, manifest.layers), history=Facts(has_older_commit=True))
    members, has_read_all = client.cluster_info.members, True
    for first in range(0, manifest.partitions, _PARTITIONS_PER_COMPARISON):
        partitions = range(first, min(first + _PARTITIONS_PER_COMPARISON, manifest.partitions))
        comparison = BackupComparison(client, baseline, partitions, lambda *_: None)
        verdict = judge(await comparison.run(), members)
        if verdict.doubtful or not verdict.unread.keys().isdisjoint(members):
            has_read_all = False
            continue
        # A key gets a later document only once its earlier one has been deleted, or has expired.
        has_deleted_key = any(old.is_live for old in comparison.working.outdated.values())
        if verdict.lost_deletes or has_deleted_key:
            return True
    return False if has_read_all else None


class Closer:
    """Gives the nodes a verdict at the start of each update."""

    def __init__(self) -> None:
        #: The backup's state and the nodes' processes when a comparison last found nothing to close
        #: for. Until either changes, another one would only repeat that.
        self._cleared: tuple[FollowState, frozenset[str]] | None = None

    async def review(
        self, storage: Storage, manifest: Manifest | None, nodes: MarkedNodes, *, may_release: bool
    ) -> None:
        """Apply the module's rules. Raises BackupError or OSError if the backup cannot be read."""
        order = await self._decide(storage, manifest, nodes) if manifest else GateOrder()
        if order is not None and (may_release or order != GateOrder()):
            await send_gate_order(nodes.client, order)

    async def _decide(
        self, storage: Storage, manifest: Manifest, nodes: MarkedNodes
    ) -> GateOrder | None:
        client, marks, state = nodes.client, nodes.marks, manifest.following
        history = judge_history(manifest, client.cluster_info, marks, has_read_all=not nodes.unread)
        if history is History.UNDECIDED:
            return None
        if history is not History.LOST or all(mark.has_closure for mark in marks):
            return GateOrder(is_copied=history is History.COPIED)
        assert state is not None
        compared = state, frozenset(mark.process for mark in marks)
        if compared == self._cleared:
            return GateOrder()
        must_close = lacks_revocation(manifest, client.cluster_info) or await lacks_delete(
            client, storage, manifest
        )
        if must_close is None:
            return None
        if must_close:
            return GateOrder(Closure(state.id, nodes.instance or "", state.replicated))
        self._cleared = compared
        return GateOrder()
