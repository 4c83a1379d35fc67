"""Continues a history with the disasters that leave an old disk, a second host or a damaged file.

A cluster of one node starts on an older copy of its disk, as ``stele serve --backup`` starts it.
Its target may be down at first, and another host may have taken it over. Like ``recovery``, this
has its own event loop and random numbers, so it changes nothing in the history.

Rules
-----
I109  A host that may reach its backup serves nothing that the backup knows to be erased or deleted.
      A replaced host does not serve at all, and a current one always does.
"""

import asyncio
from contextlib import closing
from random import Random

from msgspec.structs import replace

from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.backup.restore import decision
from cluster.backup.restore.decision import Action, Directory, NoManifest, Wishes
from cluster.backup.writer import lineage
from tests.simulation import commands
from tests.simulation.admin import admin_api_of
from tests.simulation.cluster import SimCluster
from tests.simulation.following import damage
from tests.simulation.following.host import BackupHost
from tests.simulation.following.recovery import restore_target, stored_copies
from tests.simulation.following.target import Target, TargetStorage
from tests.simulation.loop import TEST, Order, SimLoop

_CAUGHT_UP, _REFUSED = "follower: hosts caught up", "follower: replaced hosts"
_STOPPED = "follower: running hosts stopped"
COUNTED = _CAUGHT_UP, _REFUSED, _STOPPED, *damage.COUNTED
_WRITER, _HEIR = "host", "heir"
_INTERVAL_S, _NOTICED_S = 0.5, 3.0
_DAMAGES = 3


def plan_disasters(cluster, watch, images, *, is_replaced=None, is_unreachable=None):
    """Meet disasters at this moment, once the cluster's own history has ended.

    The two options are random by default.
    """
    watch = watch.after_loss(Target(watch.target.files))
    chance = Random(f"{cluster.loop.seed}/disasters")
    is_replaced = chance.random() < 0.3 if is_replaced is None else is_replaced
    is_unreachable = chance.random() < 0.4 if is_unreachable is None else is_unreachable

    def play():
        if "manifest.json" not in watch.target.files:
            return
        names = damage.listed_files(watch.target.files)
        for _ in range(_DAMAGES):
            chosen = chance.sample(names, min(len(names), chance.choice([1, 1, 2, 3])))
            damage.judge_damage(watch, chosen, chance, cluster.met)
        damage.judge_key(watch, chance, cluster.met)
        if images and len(images) == 1:
            _play_old_disk(cluster, watch, images, is_replaced, is_unreachable)

    cluster.sequels.append(play)


def _play_old_disk(lost, watch, images, is_replaced, is_unreachable):
    loop = SimLoop(f"{lost.loop.seed}/disasters", order=Order.PROCESSES, start_s=watch.lost_s)
    cluster = SimCluster(loop, lost.settings)
    cluster.met, watch.now_s = lost.met, cluster.now_s
    for name, machine in cluster.nodes.items():
        machine.disk.on_commit = lambda *_: None
        machine.disk.replace(images[name])
    with commands.in_virtual_time(loop), admin_api_of(cluster), closing(loop):
        loop.run(_start_old_host(cluster, watch, is_replaced, is_unreachable))


async def _start_old_host(cluster, watch, is_replaced, is_unreachable):
    storage = TargetStorage(watch.target, cluster.loop.processes[TEST])
    manifest = read_manifest(storage)
    if not (manifest.following and manifest.following.commit):
        return
    state = replace(manifest.following, writer=_WRITER)
    state = lineage.taken_over(state, _HEIR, 1, 0) if is_replaced else state
    manifest = write_manifest(storage, replace(manifest, following=state))
    await cluster.start()
    (machine,) = cluster.nodes.values()
    directory = _read_directory(cluster, machine, manifest)
    own = directory.commits.get(state.id, 0)
    if is_replaced and not own:
        # This disk has never been backed up, so it may belong to any cluster with that id.
        return
    is_current = own in (state.commit, state.reserved)
    if is_unreachable:
        if decision.decide(directory, NoManifest.UNREACHABLE, Wishes()).action is not Action.SERVE:
            watch.violated("I109", "an unreachable target blocks a start")
        if await _is_stopped_by_follower(cluster, machine, watch) == is_current:
            watch.violated(
                "I109", f"the follower misjudges a host at {own}, and a backup at {state}"
            )
        if is_current:
            return
        directory = replace(directory, is_marked_outdated=True)
    action, _ = decision.decide(directory, manifest, Wishes())
    if (action is Action.REFUSE) != is_replaced or (is_current and action is not Action.SERVE):
        watch.violated("I109", f"{action} for a host at {own}, and a backup at {state}")
    if action is Action.REFUSE:
        cluster.met[_REFUSED] += 1
        return
    if action is Action.RESTORE:
        cluster.kill(*cluster.machines)
        machine.disk.replace(machine.empty)
        await cluster.start()
    if action is not Action.SERVE:
        await restore_target(cluster, watch.target)
        cluster.met[_CAUGHT_UP] += 1
    watch.judge(dict(stored_copies(cluster)), "I109: the host that starts on an old disk")


def _read_directory(cluster, machine, manifest):
    registry, lifecycle = machine.node.access, cluster.settings.lifecycle
    return Directory(
        cluster_id=manifest.cluster_id,
        secret_id=manifest.secret_id,
        writer=_WRITER,
        commits=dict(registry.backup_commits),
        followed_id=registry.followed_backup_id,
        current_to_ms=registry.followed_times.get(machine.name, ("", 0))[1],
        retention_ms=round(1000 * (lifecycle.tombstone_retention_s - lifecycle.clock_skew_max_s)),
    )


async def _is_stopped_by_follower(cluster, machine, watch):
    """Let the target come back while the node runs."""
    stops, host = [], BackupHost(cluster, "follower", watch)
    machine.node.followed_backup.on_outdated = lambda: stops.append(cluster.now_s())
    watch.target.is_unreachable = True
    host.follow(_INTERVAL_S, writer=_WRITER)
    await asyncio.sleep(2 * _INTERVAL_S)
    watch.target.is_unreachable = False
    await asyncio.sleep(_NOTICED_S)
    host.kill()
    cluster.met[_STOPPED] += bool(stops)
    return bool(stops)
