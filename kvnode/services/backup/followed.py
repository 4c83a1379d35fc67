"""``FollowedBackup`` is this node's record of the backup that ``stele backup --follow`` updates.

In each update, the follower gets a *mark* from every node, and then reads the cluster. If anything
has changed, it *reserves* a commit number and writes a manifest with that number. If the update was
complete, it *confirms* each node's mark.

Rules
-----
1. One backup is followed at a time, and only its confirmations count.
2. A commit number is durable here before it is in a manifest. So a cluster with a lower number than
   the manifest's has been emptied or rolled back. A finished restore adopts the manifest's number.
3. A mark is valid only in the process that has issued it. The next process may have another disk.
4. A confirmed mark *covers* the erasure orders whose content this node had durably dropped before
   the mark (``kvnode.replica.erasure_orders``, rule 7). If every member's drop is covered, the last
   of those updates has started after all drops. No clock is involved.
5. A mark covers nothing once the members have changed. A node that has left may have supplied a
   document to that update, and can no longer report that its own drop is not covered.
6. The lag is measured on the monotonic clock. The stored time only bridges a restart, and the next
   confirmation replaces it even if it is in the future.
"""

import asyncio
import hashlib
from collections.abc import Callable
from math import ceil
from typing import Final

import msgspec
from msgspec.structs import replace

from kvnode.errors import AdminRequestRefused, MalformedAdminRequest
from kvnode.rpc.erasure_messages import BackupCoverage
from kvnode.services.access import AccessRegistrySync
from kvnode.services.backup.gate import ClientGate
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.state.registry import ClusterRegistry
from kvnode.views.follower import (
    BACKUP_LAG_WARNING_S,
    AcceptedLoss,
    BackupName,
    Confirmation,
    FollowedBackupView,
    GateOrder,
    MarkRequest,
    NodeMark,
    Reservation,
    encode_backup_commit,
    is_old_copy,
    lacks_update,
)

_INVALID_MARK: Final = "the mark is invalid; send the one that this node has issued for the backup"
_LAG_CHECK_INTERVAL_S: Final = 10.0
_LAG_WARNING_INTERVAL_S: Final = 3600.0


class _Mark(msgspec.Struct, frozen=True, array_like=True):
    process: bytes
    backup_id: str
    #: On the monotonic clock.
    issued_at_s: float
    drop_count: int
    membership: bytes


def membership_digest(context: ServiceContext) -> bytes:
    """Return a digest that changes with every layout and every region's state (rule 5)."""
    versions = context.rings.layout_versions, context.node_state.region_states.change_count
    return hashlib.blake2b(msgspec.msgpack.encode(versions), digest_size=8).digest()


class FollowedBackup(ServiceBase):
    """Serves the follower's requests, and reports its lag and the erasures that it has saved."""

    def __init__(
        self,
        context: ServiceContext,
        registry: ClusterRegistry,
        sync: AccessRegistrySync,
        gate: ClientGate,
        *,
        expects_follower: bool,
        on_outdated: Callable[[], None],
    ) -> None:
        super().__init__(context)
        self._registry = registry
        self._sync, self._gate = sync, gate
        self._confirmed: _Mark | None = None
        #: Whether this process runs a follower.
        self.expects_follower = expects_follower
        #: Called when the follower reports that this node has been rolled back or replaced.
        self.on_outdated = on_outdated
        #: The last numbers that a follower has reported of the followed backup.
        self._position: MarkRequest | None = None
        #: The followed backup's id, and the monotonic time at which this process first saw it.
        self._first_seen = self.backup_id, self._monotonic_s()

    @property
    def backup_id(self) -> str:
        """The id of the followed backup, or "" if there is none."""
        return self._registry.followed_backup_id

    @property
    def has_follower(self) -> bool:
        """Whether a backup follows, or this process runs a follower that has yet to register."""
        return bool(self.backup_id) or self.expects_follower

    async def follow(self, request: BackupName) -> FollowedBackupView:
        """Make a backup the followed one, in place of any other. Raises AdminRequestRefused."""
        if request.backup_id != self.backup_id:
            await self._set_followed(request.backup_id)
            self._log.info("backup.followed", backup=request.backup_id)
        return self.report()

    async def unfollow(self) -> FollowedBackupView:
        """Record that no backup follows the cluster. Raises AdminRequestRefused."""
        if backup_id := self.backup_id:
            await self._set_followed("")
            self._log.info("backup.unfollowed", backup=backup_id)
        self._gate.stop_waiting()
        return self.report()

    async def mark(self, request: MarkRequest) -> NodeMark:
        """Return this node's state at the start of an update."""
        commit = self._registry.backup_commits.get(request.backup_id, 0)
        if request.commit and self.backup_id in ("", request.backup_id):
            self._position = request
            is_behind = lacks_update(commit, request.commit, request.reserved)
            if not (is_behind or is_old_copy(commit, request.commit)):
                self._gate.current_with = request.backup_id
        if request.is_outdated:
            self.on_outdated()
        mark = _Mark(
            self._context.incarnation.incarnation_id,
            request.backup_id,
            self._monotonic_s(),
            self._replica.erasure_orders.drop_count,
            self._membership(),
        )
        last = self._last_confirmed()
        # The node of `stele serve --backup` restores itself instead, until it has peers.
        is_never_closed = self.expects_follower and len(self._rings.nodes) == 1
        covers_more = last is None or mark != replace(last, issued_at_s=mark.issued_at_s)
        return NodeMark(
            msgspec.msgpack.encode(mark).hex(),
            commit,
            self.backup_id,
            covers_more,
            instance=None if is_never_closed else self._registry.instance_id,
            process=mark.process.hex(),
            has_been_current=self._gate.current_with == request.backup_id,
            has_closure=self._gate.has_closure,
            backup_ids=tuple(self._registry.backup_commits),
        )

    async def reserve(self, request: Reservation) -> FollowedBackupView:
        """Store a commit number (rule 2). Raises AdminRequestRefused or MalformedAdminRequest."""
        self._open_mark(request)
        self._require_disk_space()
        entry = encode_backup_commit(request.backup_id, request.commit)
        self._registry.merge([entry], self._sync.now_s)
        if request.instance and not self._registry.instance_id:
            self._sync.adopt_instance_id(request.instance)
        self._gate.current_with = request.backup_id
        await self._disk.wait_until_durable()
        return self.report()

    async def apply_gate_order(self, order: GateOrder) -> FollowedBackupView:
        """Apply the follower's verdict on whether the cluster may serve clients."""
        if order.closure is not None:
            self._gate.close(order.closure)
        elif order.is_copied:
            self._gate.keep_present_state("a copy of the cluster's disks has continued the backup")
        self._gate.stop_waiting()
        await self._wait_until_durable_unless_full()
        return self.report()

    async def accept_loss(self) -> AcceptedLoss:
        """Serve clients with the present state, whatever the backup has."""
        gate = self._gate
        accepted = AcceptedLoss(gate.has_closure or self.report().is_ahead, gate.is_waiting)
        if accepted.was_behind:
            gate.keep_present_state("an operator has accepted the loss")
        gate.stop_waiting()
        await self._wait_until_durable_unless_full()
        return accepted

    async def confirm(self, request: Confirmation) -> FollowedBackupView:
        """Record a complete update. Raises AdminRequestRefused or MalformedAdminRequest."""
        mark, last = self._open_mark(request), self._last_confirmed()
        if last is None or mark.issued_at_s >= last.issued_at_s:
            self._confirmed = mark
            if not self._disk.out_of_space:
                at_ms = self._time_of(mark)
                self._registry.set_followed_time(
                    self._node, mark.backup_id, at_ms, self._sync.now_s
                )
        return self.report()

    def coverage_of(self, order_id: bytes) -> BackupCoverage | None:
        """Return whether this node's drop is covered (rule 4), or None without a follower."""
        if not self.has_follower:
            return None
        mark = self._last_confirmed()
        number = self._replica.erasure_orders.drop_numbers.get(order_id)
        if mark is None or number is None or mark.membership != self._membership():
            return BackupCoverage(self.backup_id, is_covered=False)
        return BackupCoverage(self.backup_id, is_covered=number <= mark.drop_count)

    def report(self) -> FollowedBackupView:
        """Return the followed backup, its lag (rule 6), and whether it is ahead (rule 2)."""
        view, last = self._report_lag(), self._position
        if last is None or last.backup_id != view.backup_id:
            return view
        own = self._registry.backup_commits.get(last.backup_id, 0)
        return msgspec.structs.replace(view, is_ahead=lacks_update(own, last.commit, last.reserved))

    async def keep_warning_of_lag(self) -> None:
        """Log a lag once an hour, because a follower that was lost with its host cannot."""
        while True:
            await asyncio.sleep(_LAG_CHECK_INTERVAL_S)
            if (lag_s := self._report_lag().lag_s) > BACKUP_LAG_WARNING_S:
                detail = "the backup is not being updated; check all nodes and its follower's host"
                self._log.warning("backup.lagging", lag_s=round(lag_s), detail=detail)
                await asyncio.sleep(_LAG_WARNING_INTERVAL_S)

    def _report_lag(self) -> FollowedBackupView:
        backup_id, now_s = self.backup_id, self._monotonic_s()
        if self._first_seen[0] != backup_id:
            self._first_seen = backup_id, now_s
        now_ms, waited_s = self._clock.now_ms(), now_s - self._first_seen[1]
        if not backup_id:
            return FollowedBackupView(lag_s=round(waited_s, 3) if self.has_follower else 0.0)
        if mark := self._last_confirmed():
            lag_s = round(now_s - mark.issued_at_s, 3)
            return FollowedBackupView(backup_id, lag_s, self._time_of(mark))
        stored_id, stored_ms = self._registry.followed_times.get(self._node, ("", 0))
        is_known = stored_id == backup_id and stored_ms <= now_ms
        since_ms = stored_ms if is_known else self._registry.followed_since_s * 1000
        lag_s = round(max(waited_s, (now_ms - since_ms) / 1000), 3)
        return FollowedBackupView(backup_id, lag_s, stored_ms if is_known else None)

    async def _set_followed(self, backup_id: str) -> None:
        self._require_disk_space()
        self._confirmed = None
        closure = self._registry.backup_closure
        if closure and self._gate.has_closure and backup_id not in ("", closure.backup_id):
            self._gate.keep_present_state("an operator has chosen another backup")
        self._sync.set_followed_backup(backup_id)
        await self._disk.wait_until_durable()

    async def _wait_until_durable_unless_full(self) -> None:
        """A full disk must not keep a node from closing or opening. It stores the change later."""
        if not self._disk.out_of_space:
            await self._disk.wait_until_durable()

    def _last_confirmed(self) -> _Mark | None:
        mark = self._confirmed
        return mark if mark is not None and mark.backup_id == self.backup_id else None

    def _open_mark(self, request: Confirmation | Reservation) -> _Mark:
        try:
            mark = msgspec.msgpack.decode(bytes.fromhex(request.mark), type=_Mark)
        except (ValueError, msgspec.DecodeError) as error:
            raise MalformedAdminRequest(_INVALID_MARK) from error
        if mark.process != self._context.incarnation.incarnation_id:
            raise AdminRequestRefused(
                f"{self._node} has restarted during the update; start another update"
            )
        if mark.backup_id != request.backup_id or not 0 <= mark.issued_at_s <= self._monotonic_s():
            raise MalformedAdminRequest(_INVALID_MARK)
        if request.backup_id != self.backup_id:
            raise AdminRequestRefused(
                f"the backup {request.backup_id} is not the followed one; run only one follower"
            )
        return mark

    def _membership(self) -> bytes:
        return membership_digest(self._context)

    def _time_of(self, mark: _Mark) -> int:
        """Return the Unix time of a mark, without a jump that this node has seen its clock make."""
        guard = self._node_state.clock_guard
        jump_ms = max(0, guard.jump_ms) if guard.is_jump_witnessed else 0
        age_ms = ceil(1000 * (self._monotonic_s() - mark.issued_at_s))
        return max(0, guard.now_ms() - jump_ms - age_ms)

    def _monotonic_s(self) -> float:
        return self._node_state.clock_guard.monotonic_with_suspend_s()

    def _require_disk_space(self) -> None:
        if self._disk.out_of_space:
            raise AdminRequestRefused(f"the disk of {self._node} is full: free space first")
