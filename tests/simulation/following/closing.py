"""Continues a history with starts on old or empty disks, which may close the cluster.

A start that must not close it comes first. Then all disks are lost or rolled back, and a restore or
an operator opens the cluster again. Like ``recovery``, this has its own event loop and random
numbers, so it changes nothing in the history.

Rules
-----
I115  A cluster that lacks a backed-up delete on all its disks is closed, and stays so through
      restarts. Until then it waits, if its disks or its deployment know of the follower. A whole
      restore opens it, with those deletes, and so does an accepted loss.
I116  Nothing else closes a cluster: no fault of a history, no minority of old or empty disks, no
      node that is down, no target that cannot be read, and no backup of another instance. Only the
      node and the target keep it waiting.
"""

import asyncio
from contextlib import closing, suppress
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.backup.storage.backends import BackupError
from cluster.backup.writer.following import Follower
from kvnode.model.record import Create, Tombstone
from kvnode.services.backup.gate import BackupCheck
from kvnode.topology.ids import is_derived_from_key
from kvnode.views.nodes import AWAITING_FOLLOWER_REASON, BEHIND_BACKUP_REASON
from tests.simulation import commands
from tests.simulation.admin import admin_api_of
from tests.simulation.checker.history import Kind
from tests.simulation.cluster import SimCluster
from tests.simulation.following.recovery import restore_target
from tests.simulation.following.target import Target, TargetStorage
from tests.simulation.loop import TEST, Order, SimLoop
from tests.simulation.ports import SimClock

_CLOSED, _LEFT_OPEN = "follower: clusters closed as behind", "follower: starts left open"
_RESTORED = "follower: closed clusters opened by a restore"
_ACCEPTED = "follower: closed clusters opened by an operator"
COUNTED = _CLOSED, _LEFT_OPEN, _RESTORED, _ACCEPTED
_INTERVAL_S = 1.0
#: Nodes may need this many intervals until all their replicas can be read.
_UPDATES_MAX = 15
_HARMLESS_UPDATES = 3
_REPLICATED_S = 1.0


class Disks(NamedTuple):
    """Copies of all disks, by node, that were taken at one moment."""

    images: dict
    at_s: float
    #: Whether the follower had completed an update by then.
    is_followed: bool

    @classmethod
    def of(cls, cluster, watch):
        images = {name: machine.disk.image() for name, machine in cluster.nodes.items()}
        return cls(images, cluster.now_s(), watch.followed_s > 0)


def check_never_closed(cluster, watch):
    """Check I116. A closure is never removed, so one check covers a whole history."""
    for machine in cluster.alive():
        if machine.node and (closure := machine.node.access.backup_closure):
            watch.violated("I116", f"{machine.name} was closed: {closure}")


def plan_closing(cluster, watch, old):
    """Play the starts from this moment, once the cluster's own history has ended."""
    watch, current = watch.after_loss(Target(watch.target.files)), Disks.of(cluster, watch)

    def play():
        if watch.followed_s <= 0:
            return
        seed = f"{cluster.loop.seed}/closing"
        loop = SimLoop(seed, order=Order.PROCESSES, start_s=watch.lost_s)
        starts = _Starts(SimCluster(loop, cluster.settings), cluster, watch, Random(seed))
        with commands.in_virtual_time(loop), admin_api_of(starts.cluster), closing(loop):
            loop.run(starts.play(old, current))

    cluster.sequels.append(play)


class _Starts:
    """A new cluster on the disks of a lost one, which gets the violations and the counts."""

    def __init__(self, cluster, lost, watch, chance):
        self.cluster, self._lost, self._watch, self._chance = cluster, lost, watch, chance
        self._empty = {name: machine.empty for name, machine in cluster.nodes.items()}
        self._target = self._follower = None
        #: The deletes that the closed cluster lacks.
        self._missing = []
        watch.now_s = cluster.now_s
        for machine in cluster.nodes.values():
            machine.disk.on_commit = lambda *_: None

    async def play(self, old, current):
        await self._start_harmlessly(old, current)
        is_emptied = not old.is_followed or self._chance.random() < 0.25
        if await self._start_after_loss(None if is_emptied else old):
            await self._reopen()

    async def _start_harmlessly(self, old, current):
        cluster, chance = self.cluster, self._chance
        cases = ["unreachable target", "damaged manifest", *["other instance"] * old.is_followed]
        cases += ["node down", "old minority", "old minority"] * (len(cluster.nodes) > 1)
        case, node = chance.choice(cases), chance.choice(sorted(cluster.nodes))
        images = old.images
        if case == "old minority":
            images = current.images | {node: chance.choice([old.images, self._empty])[node]}
        await self._start(images, BackupCheck.REQUIRED)
        if case == "unreachable target":
            self._target.is_unreachable = True
        elif case == "damaged manifest":
            self._target.files["manifest.json"] = b"{"
        elif case == "other instance":
            manifest = read_manifest(self._open_storage())
            state = replace(manifest.following, instance=chance.randbytes(16).hex())
            write_manifest(self._open_storage(), replace(manifest, following=state))
        elif case == "node down":
            cluster.kill(node)
        for _ in range(_HARMLESS_UPDATES):
            await self._update()
        check_never_closed(cluster, self._watch)
        expected = AWAITING_FOLLOWER_REASON * (case in ("unreachable target", "damaged manifest"))
        if case != "node down" and self._reasons() != {expected}:
            self._watch.violated("I116", f"the nodes report {self._reasons()} after this: {case}")
        self._lost.met[_LEFT_OPEN] += 1

    async def _start_after_loss(self, old):
        """Start on old disks, or on empty ones for None. Returns whether the cluster is closed."""
        check = self._chance.choice([BackupCheck.IF_FOLLOWED, BackupCheck.REQUIRED])
        await self._start(old.images if old else self._empty, check)
        has_served = False
        for _ in range(_UPDATES_MAX):
            has_served |= "" in self._reasons()
            await self._update()
            if self._reasons() == {BEHIND_BACKUP_REASON}:
                break
            if not self._lost_deletes(old):
                return False
        else:
            self._watch.violated("I115", f"{self._reasons()} without {self._lost_deletes(old)[0]}")
            return False
        if has_served and (old or check is BackupCheck.REQUIRED):
            self._watch.violated("I115", "a node has served before the follower's verdict")
        self._lost.met[_CLOSED] += 1
        self._missing = self._lost_deletes(old)
        return True

    async def _reopen(self):
        cluster, chance = self.cluster, self._chance
        names = chance.sample(sorted(cluster.nodes), chance.randint(0, len(cluster.nodes)))
        cluster.kill(*names)
        await cluster.restart(*names)
        if self._reasons() != {BEHIND_BACKUP_REASON}:
            self._watch.violated("I115", f"a restart of {names} has opened the cluster")
        is_restored = chance.random() < 0.7 and await self._restore()
        if not is_restored:
            machine = chance.choice(cluster.alive())
            await commands.run_on(machine, machine.serving.followed_backup.accept_loss)
        await asyncio.sleep(_REPLICATED_S)
        await self._update()
        if self._reasons() != {""}:
            self._watch.violated("I115", f"{self._reasons()} remains; restored: {is_restored}")
        self._lost.met[_RESTORED if is_restored else _ACCEPTED] += 1

    async def _restore(self):
        """Restore the backup in place, and return whether it has held back no document."""
        counts = await restore_target(self.cluster, self._target)
        for removal in self._missing:
            if self._is_live(removal.document_id):
                self._watch.violated("I115", f"a restore has not repeated {removal}")
        return not counts.skipped_as_possibly_deleted

    async def _start(self, images, check):
        """Start all nodes and a new follower, with the backup as it was at the loss."""
        cluster = self.cluster
        if self._follower:
            cluster.kill(*(name for name, each in cluster.machines.items() if each.process.running))
        for name, machine in cluster.nodes.items():
            machine.disk.replace(images[name])
            machine.backup_check = check
        self._target = Target(self._watch.target.files)
        now_ms = SimClock(cluster.loop.time).wall_ms
        self._follower = Follower(
            self._open_storage, now_ms, self._chance.randbytes, plaintext_intended=True
        )
        await cluster.start()

    def _open_storage(self):
        return TargetStorage(self._target, self.cluster.loop.processes[TEST])

    async def _update(self):
        with suppress(BackupError, OSError):
            await self._follower.update(commands.SimNodes(self.cluster))
        await asyncio.sleep(_INTERVAL_S)

    def _reasons(self):
        return {machine.serving.client_gate.closed_reason() for machine in self.cluster.alive()}

    def _lost_deletes(self, old):
        """Return some of the backed-up deletes and takes that the cluster certainly lacks."""
        watch, lifecycle = self._watch, self.cluster.settings.lifecycle
        # An earlier tombstone may be due for purging, and so may have left the backup's index.
        since_s = watch.now_s() - lifecycle.tombstone_retention_s + 2 * lifecycle.purge_bucket_s
        return [
            op
            for op in self._lost.history
            if op.kind in (Kind.DELETE, Kind.TAKE) and op.acknowledged
            if max(since_s, old.at_s if old else 0) < op.invoked_s
            if op.answered_s < watch.followed_s and self._was_deleted_for_good(op.document_id)
            if old is None or self._is_live(op.document_id)
        ]

    def _was_deleted_for_good(self, document_id):
        """Whether a document had no TTL, has a tombstone, and is not live in the backup."""
        parts, copy = self._lost.watch.stored_s.get(document_id, {}), self._watch.copies
        creates = [part for part in parts if isinstance(part, Create)]
        return (
            any(isinstance(part, Tombstone) for part in parts)
            and not any(create.expires_at_ms for create in creates)
            and (len(creates) == 1 or not is_derived_from_key(document_id))
            and (document_id not in copy or copy[document_id].is_deleted)
        )

    def _is_live(self, document_id):
        records = [machine.stored(document_id) for machine in self.cluster.nodes.values()]
        return any(records) and not any(record and record.tombstone for record in records)
