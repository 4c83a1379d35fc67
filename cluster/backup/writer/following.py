"""``Follower`` keeps a backup within seconds of its cluster.

An *update* adds the cluster's changes as an ordinary layer, and leaves earlier layers alone. An
interrupted run leaves a backup in the same state, so every release can read and continue it. A
*clean-up* later removes the obsolete content (``cluster.backup.writer.cleaning``).

Rules
-----
1. An update first gets a mark from each member, and checks that the backup belongs to this state of
   this cluster (``cluster.backup.writer.lineage``). Until that has succeeded, nothing is written.
   A cluster that is behind may be closed to clients (``cluster.backup.writer.closing``).
2. It skips each partition whose replicas all have the root digest of the backup's records, and no
   hints. If nothing has changed, it takes no lock and writes nothing. But it waits for any other
   writer, which may be about to commit a document that the cluster has dropped since.
3. It confirms the marks only if its verdict is *complete* (``cluster.backup.writer.verdict``), and
   the storage still has the manifest and all its files. Content that only the backup has would
   escape every erasure, and come back with a restore.
4. An incomplete update still saves the changes that it has found.
5. All state in memory can be rebuilt from the backup, and is dropped when something else has
   written to it. The next update then writes a manifest even without changes, because the other
   writer may have been killed before its manifest was durable.
6. A follower that finds the commit of another follower stands by for as long as that one works.
   Otherwise each would keep abandoning the other's clean-up.
7. A clean-up starts with the follower, after each time bucket, and after a change of keys. A failed
   one is retried later, and does not stop the updates.
8. If a file may be damaged, or clean-ups repeatedly cannot read one, a restore would fail too.
   Updates are then not confirmed. The follower heals the backup as soon as the cluster allows
   (``cluster.backup.writer.healing``). It gives a lost manifest the followed backup's id and commit
   number only if no other follower is at work.
9. A billed storage gets few requests while the cluster is idle: one for the manifest's version, to
   notice a second writer, and rarely the checks of rules 1 to 3. A change or an erasure always gets
   those checks.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Final

import msgspec
from msgspec.structs import replace

from cluster.backup.format.integrity import require_no_lost_manifest
from cluster.backup.format.manifest import FollowState, Manifest, read_manifest
from cluster.backup.nodes.client import BackupClient
from cluster.backup.nodes.marks import MarkedNodes, describe_unread
from cluster.backup.storage.backends import BackupDamaged, BackupError, LockTimeout, Storage
from cluster.backup.writer import lineage
from cluster.backup.writer.cleaning import Cleaner, CleanUpResult
from cluster.backup.writer.closing import Closer
from cluster.backup.writer.comparing import Baseline
from cluster.backup.writer.healing import Healer, NotHealed, find_damaged_files
from cluster.backup.writer.lineage import FollowingRefused as FollowingRefused  # noqa: PLC0414
from cluster.backup.writer.lineage import WrongTarget
from cluster.backup.writer.suspicion import Suspicion
from cluster.backup.writer.target import (
    LOCK_WAIT_S,
    Target,
    TargetChanged,
    backup_write_lock,
    has_layer_files,
    read_manifest_unless_damaged,
)
from cluster.backup.writer.updating import NewLayer, partitions_per_group, with_cluster_state
from cluster.backup.writer.verdict import Facts, Verdict
from cluster.backup.writer.working_index import KnownPartition
from kvnode.views.backup import MERKLE_TREES_PER_REQUEST_MAX, BackupClusterInfo, name_of_location
from kvnode.views.follower import INSTANCE_ID_BYTES, MarkRequest, is_old_copy
from kvnode.views.formatting import format_count

#: A follower that stands by takes over after this long without a sign of the other one.
STANDBY_S: Final = 20.0
#: The time between the end of a bucket and the clean-up, in which all nodes notice that end.
_CLEAN_UP_DELAY_MS: Final = 5_000
_CLEAN_UP_RETRY_S: Final = 60.0
#: Within this time of the last update, the changes are few enough to be read in large groups.
_RECENT_MS: Final = 30_000
#: A tombstone reaches a replica about this long after its timestamp, at most.
_TOMBSTONE_DELAY_MS: Final = 1_000
#: The number of clean-ups in a row that must fail for rule 8.
_FAILED_READS_MAX: Final = 2
#: A restore keeps a file of each layer open. Only merges that keep failing lead to this many.
_LAYERS_MAX: Final = 400
_EFFECT: Final = "Changes are still saved, but the followed time stands still."
_BACKUP_ID_BYTES: Final = 16
#: The two intervals of rule 9.
IDLE_POLL_INTERVAL_S: Final = 20.0
IDLE_CHECK_INTERVAL_S: Final = 600.0


class Update(msgspec.Struct, frozen=True):
    """The result of one update."""

    #: If the update is complete, the backup has all writes from before this time.
    complete_to_ms: int = 0
    record_count: int = 0
    size_bytes: int = 0
    #: Why the update is not complete, with a remedy; "" if it is.
    problem: str = ""

    @property
    def is_complete(self) -> bool:
        return not self.problem


class _Session:
    """The state that is valid until something else writes to the backup (rule 5)."""

    def __init__(self, target: Target) -> None:
        self.target, self.cleaner = target, Cleaner(target)
        self.known: dict[int, KnownPartition] = {}
        #: The start of the last update that compared all changed partitions; 0 before the first.
        self.compared_ms = 0
        self.has_committed = False
        #: When a complete update last found no change, if none has happened since (rule 9).
        self.idle_check_s = -inf
        self.idle_poll_s = -inf


class Follower:
    """Updates one backup. Its methods must not run concurrently.

    They raise FollowingRefused, or another BackupError or an OSError during an outage. The follower
    stays usable after any error.

    Args:
        take_over: Whether this backup may replace the one that the cluster follows, once.
        writer: The id of the cluster's directory, if ``stele serve --backup`` has given it one.
    """

    def __init__(
        self,
        open_storage: Callable[[], Storage],
        now_ms: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        *,
        plaintext_intended: bool = False,
        take_over: bool = False,
        writer: str = "",
    ) -> None:
        self._writer = writer
        self._open_storage, self._now_ms, self._random_bytes = open_storage, now_ms, random_bytes
        self._plaintext_intended, self._may_take_over = plaintext_intended, take_over
        self._storage: Storage | None = None
        self._session: _Session | None = None
        #: The state that this follower last accepted, and any that it has tried to write since.
        self._own_states: list[FollowState] = []
        #: While this follower stands by, when it last found a new commit.
        self._rival_seen_at_s: float | None = None
        #: Whether the cluster followed another backup when it last followed any.
        self._was_replaced = False
        self._may_clean, self._may_retry_clean_up_at_s = False, -inf
        self._clean_up_started_s = 0.0
        self._failed_read_count = 0
        self._closer = Closer()
        self.suspicion = Suspicion()
        #: The first update after this time starts a clean-up.
        self.clean_up_due_ms = 0

    @property
    def manifest(self) -> Manifest | None:
        """The manifest of the open backup."""
        return self._session.target.manifest if self._session else None

    def close(self) -> None:
        """Drop unfinished work. Another update would open the storage again, with its new keys."""
        self._abandon_clean_up()
        self._storage = self._session = None

    # Updates

    async def update(self, client: BackupClient) -> Update:
        """Add the cluster's changes to the backup, and report that to the nodes."""
        try:
            await self._heal_if_due(client)
            if update := await self._confirm_if_idle(client):
                return update
            with suppress(TargetChanged):
                return await self._try_update(client)
            return await self._try_update(client)
        except BackupDamaged as error:
            self.suspicion.reason = self.suspicion.reason or str(error)
            raise
        except LockTimeout as error:
            self._may_clean = False
            raise BackupError(
                f"{self._storage} is locked by another command. Updates continue when that has "
                "finished, or when the lock of a killed command has expired."
            ) from error

    async def _confirm_if_idle(self, client: BackupClient) -> Update | None:
        """Apply rule 9. Returns None if an ordinary update is needed."""
        session, now_s = self._session, asyncio.get_running_loop().time()
        if session is None or now_s - session.idle_check_s >= IDLE_CHECK_INTERVAL_S:
            return None
        if self.suspicion.reason:
            return None
        checked_s, session.idle_check_s = session.idle_check_s, -inf
        state = session.target.manifest.following
        assert state is not None
        nodes = MarkedNodes(client, state.id)
        await nodes.mark()
        is_awaited = client.cluster_info.awaits_follower
        if is_awaited or nodes.covers_more or nodes.followed_ids != {state.id}:
            return None
        new, changed = await self._start_layer(session, nodes)
        if changed or nodes.unread or self._needs_commit(session, state, nodes, new):
            return None
        if now_s - session.idle_poll_s >= IDLE_POLL_INTERVAL_S:
            if session.target.storage.may_have_new_manifest():
                return None
            session.idle_poll_s = now_s
        await nodes.confirm()
        session.idle_check_s, session.compared_ms = checked_s, new.started_ms
        return Update(new.started_ms)

    async def _try_update(self, client: BackupClient) -> Update:
        self._may_clean = False
        storage = self._storage = self._storage or self._open_storage()
        found = self._read_and_check_manifest(storage, client.cluster_info)
        state = found.following if found else None
        state = state or FollowState(self._random_bytes(_BACKUP_ID_BYTES).hex())
        nodes = MarkedNodes(client, state.id)
        await nodes.mark(position := MarkRequest(state.id, state.commit, state.reserved))
        if is_outdated := found is not None and self._is_outdated(found, nodes):
            await nodes.mark(replace(position, is_outdated=True))
        await self._register_with_emptied_cluster(state, nodes)
        may_release = not is_outdated and self._is_clusters_backup(state, nodes)
        await self._closer.review(storage, found, nodes, may_release=may_release)
        try:
            self._check_lineage(storage, found, state, nodes)
            if await self._should_stand_by(state, nodes):
                return Update(problem=f"another follower updates {storage}, so this one stands by.")
            session = self._open_session(found or await self._create_backup(storage, state, client))
        except BackupError as error:
            self._abandon_clean_up()
            # There was no lock, so another writer may have moved on since the manifest was read.
            if read_manifest(storage) != found:
                raise TargetChanged(storage) from error
            raise
        self._own_states = [state] if session.target.manifest.following else []
        self._may_clean = state.commit > 0
        if session.target.manifest.following:
            await nodes.follow()
            # An old copy needs the permission until its first commit.
            self._may_take_over &= is_old_copy(nodes.commit, state.commit)
        return await self._update_backup(session, state, nodes)

    def _read_and_check_manifest(
        self, storage: Storage, info: BackupClusterInfo
    ) -> Manifest | None:
        try:
            if found := read_manifest(storage):
                lineage.check_identity(storage, found, info)
                lineage.check_keys(storage, found)
            elif has_layer_files(storage):
                require_no_lost_manifest(storage)
            if not self._plaintext_intended:
                lineage.check_is_encrypted(storage, info)
        except BackupDamaged:
            self.close()
            raise
        except BackupError as error:
            self.close()
            raise WrongTarget(str(error)) from error
        return found

    def _is_outdated(self, found: Manifest, nodes: MarkedNodes) -> bool:
        """Return whether the node of ``stele serve`` must stop serving (``lineage``, rule 8)."""
        configuration = nodes.client.cluster_info.configuration
        authority = configuration.authority if configuration else ""
        host = lineage.Host(self._writer, authority, nodes.commit, min(nodes.followed_ids or {""}))
        return bool(self._writer) and lineage.judge_host(found, host).is_outdated

    def _is_clusters_backup(self, state: FollowState, nodes: MarkedNodes) -> bool:
        """Return whether no other backup may have an erasure that the cluster lacks."""
        if self._may_take_over:
            return True
        if followed := self._followed_ids(nodes):
            return state.id in followed and not is_old_copy(nodes.commit, state.commit)
        return nodes.is_majority

    def _followed_ids(self, nodes: MarkedNodes) -> set[str]:
        # A cluster that has lost its disks no longer knows that it had a follower.
        return nodes.followed_ids or {own.id for own in self._own_states}

    async def _register_with_emptied_cluster(self, state: FollowState, nodes: MarkedNodes) -> None:
        """Make the cluster report a lag until its restore, instead of having no follower."""
        if nodes.followed_ids:
            self._was_replaced = state.id not in nodes.followed_ids
        elif nodes.commit < state.reserved and not self._was_replaced:
            await nodes.follow()

    def _check_lineage(
        self, storage: Storage, found: Manifest | None, state: FollowState, nodes: MarkedNodes
    ) -> None:
        lineage.check_has_not_left(storage, state, nodes.commit, min(nodes.followed_ids or {""}))
        lineage.check_cluster_is_current(storage, state, nodes.commit)
        if found:
            lineage.check_cluster_knows_backup(storage, found, nodes.client.cluster_info)
        if not self._may_take_over:
            followed = self._followed_ids(nodes)
            if not followed:
                nodes.require_majority()
            lineage.check_is_followed(storage, found, followed)
            lineage.check_target_is_current(storage, state, nodes.commit)

    async def _should_stand_by(self, state: FollowState, nodes: MarkedNodes) -> bool:
        """Apply rule 6."""
        now_s, own = asyncio.get_running_loop().time(), self._own_states
        if own and state not in own and state.commit > own[0].commit:
            self._abandon_clean_up()
            self._own_states, self._rival_seen_at_s = [state], now_s
        if self._rival_seen_at_s is None:
            return False
        if now_s - self._rival_seen_at_s < STANDBY_S or await nodes.fetch_lag_s() < STANDBY_S:
            return True
        self._rival_seen_at_s = None
        return False

    async def _create_backup(
        self, storage: Storage, state: FollowState, client: BackupClient
    ) -> Manifest:
        """Write an empty manifest, so that the cluster never follows an id that no backup has."""
        info = client.cluster_info
        async with backup_write_lock(storage, LOCK_WAIT_S):
            if read_manifest(storage):
                raise TargetChanged(storage)
            try:
                target = Target.open_or_create(storage, info, self._random_bytes)
            except BackupError as error:
                raise WrongTarget(str(error)) from error
            manifest = replace(target.manifest, following=state)
            target.commit(
                with_cluster_state(manifest, info, storage.keys, self._plaintext_intended)
            )
        self._schedule_clean_up(info)
        return target.manifest

    def _open_session(self, manifest: Manifest) -> _Session:
        if self._session is None or self._session.target.manifest != manifest:
            # Another writer may have reused the name of a file that the storage has cached.
            self.close()
            self._storage = self._open_storage()
            lineage.check_keys(self._storage, manifest)
            self._session = _Session(Target(self._storage, manifest, self._random_bytes))
        return self._session

    async def _start_layer(
        self, session: _Session, nodes: MarkedNodes
    ) -> tuple[NewLayer, list[int]]:
        """Return an empty layer, and the partitions that may have changes for it (rule 2)."""
        target = session.target
        new = NewLayer(
            target, nodes.client, self._now_ms(), plaintext_intended=self._plaintext_intended
        )
        roots = {partition: known.root for partition, known in session.known.items()}
        changed = await nodes.find_changed_partitions(roots)
        new.facts += Facts(unread=nodes.unread)
        return new, changed

    async def _update_backup(
        self, session: _Session, state: FollowState, nodes: MarkedNodes
    ) -> Update:
        target, info = session.target, nodes.client.cluster_info
        new, changed = await self._start_layer(session, nodes)
        is_idle = not (changed or self._needs_commit(session, state, nodes, new))
        if not is_idle or target.storage.may_be_locked():
            _check_layer_count(target)
            async with target.locked():
                await _copy_changes(session, state, new, changed, info)
                new.facts += Facts(unread=nodes.unread)
                if self._needs_commit(session, state, nodes, new):
                    await self._commit(session, state, nodes, new)
            session.known |= new.known
        if not new.facts.doubtful:
            session.compared_ms = new.started_ms
        self._start_clean_up_if_due(session, info)
        new.facts += Facts(unread=nodes.unread)
        update = Update(new.started_ms, new.record_count, new.size_bytes)
        if problem := _describe_incomplete(target.storage, new.verdict):
            return replace(update, problem=problem)
        if self.suspicion.reason or self._failed_read_count >= _FAILED_READS_MAX:
            problem = f"{target.storage} may be corrupt. {_EFFECT} Run `stele backup verify` on it."
            return replace(update, problem=problem)
        target.require_intact()
        await nodes.confirm()
        if is_idle and target.storage.is_billed:
            session.idle_check_s = session.idle_poll_s = asyncio.get_running_loop().time()
        return update

    def _needs_commit(
        self, session: _Session, state: FollowState, nodes: MarkedNodes, new: NewLayer
    ) -> bool:
        if new.has_changes:
            return True
        if not new.verdict.is_complete:
            # An empty layer would only make a complete backup look incomplete.
            return False
        if not session.has_committed or nodes.commit != state.commit:
            return True
        if nodes.instance is not None and (
            nodes.instance != state.instance or state.replicated != state.reserved
        ):
            # Until the manifest has both, a rollback would not close the cluster.
            return True
        last = session.target.manifest.layers[-1]
        was_complete = last.is_complete and last.complete_before_loss_ms is None
        # The time in an idle backup's manifest advances with each clean-up.
        return not was_complete or self._is_clean_up_due(session, nodes.client.cluster_info)

    async def _commit(
        self, session: _Session, state: FollowState, nodes: MarkedNodes, new: NewLayer
    ) -> None:
        """Add a layer to the manifest, with a new commit number."""
        target = session.target
        if target.manifest.following is None:
            target.commit(replace(target.manifest, following=state))
            await nodes.follow()
        manifest = new.finish(
            self._now_ms(), recount=not session.has_committed, keep_layers=session.cleaner.is_paused
        )
        stride = int.from_bytes(self._random_bytes(lineage.STRIDE_BYTES))
        new_state = lineage.next_state(state, nodes.commit, stride)
        new_state = lineage.signed(new_state, self._writer, self._now_ms())
        earlier_ids = nodes.backup_ids.union(state.earlier_ids or ()) - {state.id}
        new_state = replace(new_state, earlier_ids=tuple(sorted(earlier_ids)))
        new_state = await self._reserve(new_state, nodes)
        self._own_states = [state, new_state]
        # Should a later step fail, the remembered roots would be those of an earlier manifest.
        known, session.known = session.known, {}
        target.commit(replace(manifest, following=new_state))
        session.has_committed, self._may_clean, self._may_take_over = True, True, False
        await nodes.reserve(new_state.commit, new_state.instance)
        session.known = known

    async def _reserve(self, state: FollowState, nodes: MarkedNodes) -> FollowState:
        """Store the reserved number, and return the state with its evidence for a closure."""
        instance = nodes.instance
        if instance == "":
            instance = self._random_bytes(INSTANCE_ID_BYTES).hex()
        instance = instance or ""
        replicated = state.replicated if instance == state.instance else 0
        if await nodes.reserve(state.reserved, instance):
            replicated = state.reserved
        return replace(state, instance=instance, replicated=replicated)

    # Healing

    async def _heal_if_due(self, client: BackupClient) -> None:
        """Apply rule 8. If the cluster does not allow that yet, the update reports why."""
        storage = self._storage = self._storage or self._open_storage()
        clock, suspicion = asyncio.get_running_loop().time, self.suspicion
        reported_ms = client.cluster_info.damaged_backups.get(name_of_location(storage.location))
        suspicion.note_report(reported_ms, "a command has found damage")
        if not suspicion.is_search_due(clock()):
            return
        stored = read_manifest_unless_damaged(storage)
        if not (known := await self._mark_for_healing(storage, stored, client)):
            return
        state, nodes = known
        self.close()
        storage = self._storage = self._open_storage()
        healer = Healer(storage, client, self._now_ms, self._random_bytes, self._plaintext_intended)
        async with backup_write_lock(storage, LOCK_WAIT_S):
            if read_manifest_unless_damaged(storage) != stored:
                return
            suspicion.note_search(clock())
            try:
                replacement = await healer.prepare(stored, Facts(), state)
            except NotHealed as error:
                suspicion.confirm(str(error))
                raise
            if replacement:
                await self._commit(_Session(replacement.target), state, nodes, replacement.new)
                self.clean_up_due_ms, self._may_retry_clean_up_at_s = 0, -inf
                self._failed_read_count = 0
        suspicion.settle(replacement.damaged if replacement else [])

    async def _mark_for_healing(
        self, storage: Storage, stored: Manifest | None, client: BackupClient
    ) -> tuple[FollowState, MarkedNodes] | None:
        """Return the backup's state, if it is the followed one and every member is current."""
        if stored:
            self._read_and_check_manifest(storage, client.cluster_info)
            state = stored.following
        else:
            state = await self._state_of_lost_manifest(storage, client)
        if not (state and state.commit):
            # Only an operator can know that this is the cluster's backup.
            if stored:
                self.suspicion.note_search(asyncio.get_running_loop().time())
                if not find_damaged_files(storage, stored):
                    self.suspicion.settle([])
            return None
        nodes = MarkedNodes(client, state.id)
        await nodes.mark()
        is_current = nodes.commit in (state.reserved, state.commit, state.commit + 1)
        is_usable = is_current and nodes.followed_ids == {state.id} and not nodes.unread
        return (state, nodes) if is_usable else None

    async def _state_of_lost_manifest(
        self, storage: Storage, client: BackupClient
    ) -> FollowState | None:
        if not has_layer_files(storage):
            return None
        if not self._plaintext_intended:
            lineage.check_is_encrypted(storage, client.cluster_info)
        nodes = MarkedNodes(client, self._random_bytes(_BACKUP_ID_BYTES).hex())
        await nodes.mark()
        if len(nodes.followed_ids) != 1 or await nodes.fetch_lag_s() < STANDBY_S:
            return None
        nodes = MarkedNodes(client, *nodes.followed_ids)
        await nodes.mark()
        return FollowState(nodes.backup_id, nodes.commit, nodes.commit)

    # Clean-ups

    @property
    def has_clean_up_work(self) -> bool:
        """Whether ``clean_up`` has anything to do now."""
        is_allowed = self._may_clean and not self._is_waiting_to_retry()
        return is_allowed and self._session is not None and self._session.cleaner.has_work

    async def clean_up(self, for_s: float) -> CleanUpResult | None:
        """Merge layers and continue the clean-up, for about ``for_s`` but at least one step.

        Returns the result of a clean-up that has finished.
        """
        session, clock = self._session, asyncio.get_running_loop().time
        if session is None or not self.has_clean_up_work:
            return None
        try:
            async with session.target.locked():
                deadline_s = clock() + for_s
                result = session.cleaner.step()
                while result is None and session.cleaner.has_work and clock() < deadline_s:
                    result = session.cleaner.step()
        except TargetChanged:
            self.close()
            return None
        except LockTimeout:
            self._may_clean = False
            return None
        except BaseException as error:
            session.idle_check_s = -inf
            if isinstance(error, BackupDamaged):
                self.suspicion.reason = str(error)
            self._failed_read_count += isinstance(error, BackupError)
            self.clean_up_due_ms = 0
            self._may_retry_clean_up_at_s = clock() + _CLEAN_UP_RETRY_S
            self._abandon_clean_up()
            raise
        if result is None:
            return None
        self._failed_read_count = 0
        return replace(result, seconds=clock() - self._clean_up_started_s)

    def _is_waiting_to_retry(self) -> bool:
        return asyncio.get_running_loop().time() < self._may_retry_clean_up_at_s

    def _is_clean_up_due(self, session: _Session, info: BackupClusterInfo) -> bool:
        if session.cleaner.is_cleaning or self._is_waiting_to_retry():
            return False
        target, wait_ms = session.target, self.clean_up_due_ms - self._clean_up_clock_ms(info)
        # A longer wait means that a clock was set back.
        is_due = not 0 < wait_ms <= 2 * info.bucket_ms + _CLEAN_UP_DELAY_MS
        return is_due or target.manifest.recipients != target.storage.keys.recipients

    def _start_clean_up_if_due(self, session: _Session, info: BackupClusterInfo) -> None:
        if self._may_clean and self._is_clean_up_due(session, info):
            session.cleaner.start_clean_up(self._now_ms(), info)
            self._clean_up_started_s = asyncio.get_running_loop().time()
            self._schedule_clean_up(info)

    def _schedule_clean_up(self, info: BackupClusterInfo) -> None:
        bucket = self._clean_up_clock_ms(info) // info.bucket_ms
        self.clean_up_due_ms = (bucket + 1) * info.bucket_ms + _CLEAN_UP_DELAY_MS

    def _clean_up_clock_ms(self, info: BackupClusterInfo) -> int:
        """Return the time by which documents expire. Erased content must go even without one."""
        return min(self._now_ms(), info.confirmed_now_ms or info.now_ms)

    def _abandon_clean_up(self) -> None:
        if self._session is not None:
            if self._session.cleaner.is_cleaning:
                self.clean_up_due_ms = 0
            self._session.cleaner.abandon()


def _check_layer_count(target: Target) -> None:
    if len(target.manifest.layers) >= _LAYERS_MAX:
        raise BackupError(
            f"{target.storage} has too many layers, so updates wait until they can be merged. Fix "
            "the error of the clean-up, or follow a new location with --take-over."
        )


async def _copy_changes(
    session: _Session,
    state: FollowState,
    new: NewLayer,
    partitions: Sequence[int],
    info: BackupClusterInfo,
) -> None:
    """Write the files of an update. Raises FollowingRefused."""
    target, before = session.target, session.target.manifest

    def check(verdict: Verdict) -> None:
        if not state.commit and before.files():
            lineage.check_may_adopt(target.storage, verdict)

    baseline = Baseline(
        target.index,
        is_followed=True,
        may_be_rolled_back=not before.following,
        known=session.known,
        deleted_since_ms=max(0, session.compared_ms - _TOMBSTONE_DELAY_MS),
    )
    is_recent = abs(new.started_ms - session.compared_ms) < _RECENT_MS
    size = MERKLE_TREES_PER_REQUEST_MAX if is_recent else partitions_per_group(info)
    # The first copy may take hours, so it continues after an interruption.
    is_first_copy = not (state.commit or before.complete_to_ms)
    try:
        await new.copy(baseline, partitions, size, is_resumable=is_first_copy, check=check)
    except FollowingRefused:
        target.remove_unused_files()
        raise


def _describe_incomplete(storage: Storage, verdict: Verdict) -> str:
    """Return why an update must not be confirmed (rule 3), or ""."""
    if verdict.is_complete:
        return ""
    if verdict.unread:
        reasons = describe_unread(verdict.unread)
        return f"not all nodes were read ({reasons}). {_EFFECT} Check `stele status`."
    if verdict.doubtful:
        return f"too few replicas of some partitions were read. {_EFFECT} Check `stele status`."
    counts = {"document": verdict.lost_documents, "delete": verdict.lost_deletes}
    lost = " and ".join(format_count(count, noun) for noun, count in counts.items() if count)
    return (
        f"the cluster has lost {lost} of the backup. {_EFFECT} Run "
        f"{lineage.restore_command(storage)}."
    )
