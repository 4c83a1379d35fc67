"""Continues a history in a new cluster, as if all disks had been lost at some moment.

1. The nodes start on empty disks, or on older copies of all disks. The follower, perhaps ordinary
   runs, and unfinished erasures meet that cluster, and must not harm the backup.
2. The backup is restored into empty disks, beside the running follower.
3. The nodes must have what the follower has reported, no ticket works, and following resumes.

The new cluster has its own event loop, whose time starts at the loss. Only ``checker.followed``
judges it, because the other checks assume that a cluster never loses all its disks.
"""

import asyncio
from contextlib import closing, suppress
from copy import copy
from typing import NamedTuple

from msgspec.structs import replace

from cluster.backup.format.reading import open_backup
from kvnode.errors import StoreError
from kvnode.storage.keys import RECORD_PREFIX, document_id_of
from tests.simulation import commands
from tests.simulation.admin import admin_api_of
from tests.simulation.checker.followed import BackupWatch, Copy
from tests.simulation.cluster import SimCluster
from tests.simulation.convergence import fenced
from tests.simulation.following.applications import BackedUpErasures, PendingErasure
from tests.simulation.following.host import BackupHost
from tests.simulation.following.target import Target, TargetStorage
from tests.simulation.loop import TEST, Order, SimLoop
from tests.simulation.secret_clients import Secret
from tests.simulation.support.backups import restore

_EMPTIED, _ROLLED_BACK = "follower: emptied clusters", "follower: rolled-back clusters"
_RESTORES, _DOCUMENTS = "follower: restores into a new cluster", "follower: documents restored"
COUNTED = _EMPTIED, _ROLLED_BACK, _RESTORES, _DOCUMENTS
_INTERVAL_S = 0.5
#: The time until the restore. New disks accept erasures by then.
_UNNOTICED_S = 3.5
#: A single node stays fenced for up to this much longer, and a run would read nothing from it.
_FENCED_S = 2.5
_RESUMED_S = 40.0
_TICKETS_TRIED = 5


class _Loss(NamedTuple):
    """The loss of all disks of a cluster."""

    cluster: SimCluster
    #: The judge of the backup as it was at that moment.
    watch: BackupWatch
    #: Older copies of the disks by node, or None.
    images: dict | None
    secrets: list[Secret]
    #: The erasures that applications go on with.
    erasures: list[PendingErasure]
    ordinary_run_count: int
    #: If not, the cluster keeps serving, and so accepts erasures that a restore must not undo.
    may_close: bool


def plan_recovery(
    cluster, watch, images=None, erasures=(), ordinary_run_count=0, *, may_close=False
):
    """Recover from a loss at this moment, once the cluster's own history has ended."""
    watch = watch.after_loss(Target(watch.target.files))
    watch.erased_later = [erasure.name for erasure in erasures]
    secrets, erasures = cluster.secrets.acknowledged, [*map(copy, erasures)]
    loss = _Loss(cluster, watch, images, secrets, erasures, ordinary_run_count, may_close)
    cluster.sequels.append(lambda: _play(loss))


def _play(loss):
    """Play the steps above. Violations and counts go to the lost cluster."""
    if "manifest.json" not in loss.watch.target.files:
        return
    seed = f"{loss.cluster.loop.seed}/recovery"
    loop = SimLoop(seed, order=Order.PROCESSES, start_s=loss.watch.lost_s)
    settings = loss.cluster.settings
    lifecycle = replace(settings.lifecycle, close_when_behind_backup=loss.may_close)
    cluster = SimCluster(loop, replace(settings, lifecycle=lifecycle))
    cluster.met, loss.watch.now_s = loss.cluster.met, cluster.now_s
    for name, machine in cluster.nodes.items():
        machine.disk.on_commit = lambda *_: None
        if loss.images:
            machine.disk.replace(loss.images[name])
    with commands.in_virtual_time(loop), admin_api_of(cluster), closing(loop):
        loop.run(_recover(cluster, loss))


async def _recover(cluster, loss):
    watch = loss.watch
    await cluster.start()
    host, erasures = BackupHost(cluster, "follower", watch), BackedUpErasures(cluster, watch)
    host.follow(_INTERVAL_S)
    for erasure in loss.erasures:
        erasures.start(erasures.finish(erasure))
    await _meet_lost_cluster(cluster, loss)
    cron = BackupHost(cluster, "cron", watch)
    for _ in range(loss.ordinary_run_count):
        if fenced(cluster):
            await asyncio.sleep(_FENCED_S)
        cron.back_up()
        await cluster.until(lambda: not cron.is_alive, _RESUMED_S, "an ordinary run hangs")
    if loss.images:
        cluster.kill(*cluster.machines)
        for machine in cluster.nodes.values():
            machine.disk.replace(machine.empty)
        await cluster.start()
    await _restore_and_judge(cluster, loss)
    restored_s = cluster.now_s()
    await cluster.until(
        lambda: watch.followed_s > restored_s and not erasures.unfinished(),
        _RESUMED_S,
        lambda: f"I107: following does not resume: {host.updates[-1:]}, {erasures.pending}",
    )


async def _meet_lost_cluster(cluster, loss):
    watch = loss.watch
    cluster.met[_ROLLED_BACK if loss.images else _EMPTIED] += 1
    is_behind = not loss.images and watch.followed_s > 0
    await asyncio.sleep(_UNNOTICED_S)
    if is_behind and (watch.target.change_count or watch.followed_s >= watch.lost_s):
        watch.violated("I108", "the follower follows an emptied cluster")


async def _restore_and_judge(cluster, loss):
    watch = loss.watch
    await restore_target(cluster, watch.target)
    copies = dict(stored_copies(cluster))
    watch.judge_restored(copies)
    cluster.met[_RESTORES] += 1
    cluster.met[_DOCUMENTS] += len(copies)
    for secret in loss.secrets[-_TICKETS_TRIED:]:
        with suppress(StoreError):
            await cluster.secrets.take("a1", Secret(secret.purpose, secret.label, [secret.create]))
            watch.violated("I105", "a ticket works after a restore", secret.document_id)


def stored_copies(cluster):
    for machine in cluster.nodes.values():
        for key in machine.disk.values:
            if key.startswith(RECORD_PREFIX):
                record = machine.stored(document_id_of(key))
                if record.create:
                    yield document_id_of(key), Copy.of(record)


async def restore_target(cluster, target):
    return await restore(cluster, open_backup(TargetStorage(target, cluster.loop.processes[TEST])))
