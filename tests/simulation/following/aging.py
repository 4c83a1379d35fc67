"""Lets a followed backup outlive its tombstones, and then restores it onto an old disk.

Rules
-----
I114  A backup drops a tombstone only after every document that it hides has expired. So a restore
      onto an old disk leaves nothing readable that the backup has ever known to be deleted.
"""

import asyncio
import json
from compression import zstd
from contextlib import closing
from math import inf
from typing import NamedTuple
from uuid import UUID

from cluster.backup.format.generations import CLOCK_SKEW_ALLOWANCE_MS
from kvnode.model.record import Create
from tests.simulation import commands
from tests.simulation.admin import admin_api_of
from tests.simulation.clocks import HOUR_S, YEAR_S
from tests.simulation.cluster import SimCluster
from tests.simulation.following.recovery import restore_target, stored_copies
from tests.simulation.following.target import Target
from tests.simulation.invariants import BOUNDS
from tests.simulation.loop import Order, SimLoop

_DROPPED, _OLD_DISKS = "follower: tombstones dropped", "follower: restores onto an old disk"
COUNTED = _DROPPED, _OLD_DISKS
_STEP_S = 3.0
_WRONG_CLOCK_SHARE = 0.3
_JUMPS_S = (40.0, 5 * HOUR_S, YEAR_S)


class _Saved(NamedTuple):
    """A tombstone that the backup has had."""

    generation: int
    deleted_at_ms: int
    #: When the backup first had it.
    since_s: float
    #: When its document had expired by itself. A later one is generation 0 again, and not hidden.
    expired_at_ms: float


class Aging:
    """Watches the tombstones of a backup."""

    def __init__(self, cluster, watch):
        self._cluster, self._watch = cluster, watch
        self._chance = cluster.loop.stream("aging")
        self._tombstones, self._dropped, self._lines_by_file = {}, {}, {}
        watch.on_manifest = self._judge_tombstones
        # An idle follower of a bucket confirms updates without reading the manifest.
        watch.target.is_billed = self._chance.random() < 0.5

    async def pass_time(self, hosts):
        """Clean up all the time, and often with a wrong clock, until most tombstones may go."""
        cluster, chance = self._cluster, self._chance
        retention_s = cluster.settings.lifecycle.tombstone_retention_s
        until_s = cluster.now_s() + retention_s + CLOCK_SKEW_ALLOWANCE_MS / 1000 + 3 * _STEP_S
        while cluster.now_s() < until_s:
            jump_s = chance.choice(_JUMPS_S) * (chance.random() < _WRONG_CLOCK_SHARE)
            for host in hosts:
                host.clock.jump(jump_s)
                if host.is_alive:
                    host.follower.clean_up_due_ms = 0
            await asyncio.sleep(_STEP_S)
            for host in hosts:
                host.clock.jump(-jump_s)

    def plan_restore(self, images):
        """Restore today's backup onto these disks, once the cluster's own history has ended."""
        target, now_s = Target(self._watch.target.files), self._cluster.now_s()
        self._cluster.sequels.append(lambda: self._play(images, target, now_s))

    def _play(self, images, target, now_s):
        lost = self._cluster
        loop = SimLoop(f"{lost.loop.seed}/aging", order=Order.PROCESSES, start_s=now_s)
        cluster = SimCluster(loop, lost.settings)
        for name, machine in cluster.nodes.items():
            machine.disk.on_commit = lambda *_: None
            machine.disk.replace(images[name])

        async def restore():
            await cluster.start()
            await restore_target(cluster, target)

        with commands.in_virtual_time(loop), admin_api_of(cluster), closing(loop):
            loop.run(restore())
        lost.met[_OLD_DISKS] += 1
        for document_id, found in stored_copies(cluster):
            if (saved := self._dropped.get(document_id)) and not found.is_deleted:
                for create in filter(found.is_of, self._unexpired(document_id, saved, now_s)):
                    self._watch.violated("I114", f"an old disk keeps {create}", document_id)

    def _judge_tombstones(self, names):
        lines = dict(line for name in names for line in self._lines_in(name))
        now_s, before, self._tombstones = self._cluster.now_s(), self._tombstones, {}
        for document_id, line in lines.items():
            if "deleted_at_ms" in line:
                generation, ending = line.get("generation", 0), line.get("ending", {})
                is_free = not generation and ending.get("mark") == "expired"
                expired_at_ms = ending["at_ms"] if is_free else inf
                saved = _Saved(generation, line["deleted_at_ms"], now_s, expired_at_ms)
                old = before.get(document_id)
                self._tombstones[document_id] = old if old and old[:2] == saved[:2] else saved
        for document_id in before.keys() - lines.keys():
            saved = self._dropped[document_id] = before[document_id]
            self._cluster.met[_DROPPED] += 1
            for create in self._unexpired(document_id, saved, now_s):
                self._watch.violated("I114", f"{saved} is dropped before {create}", document_id)

    def _unexpired(self, document_id, tombstone, now_s):
        """List the documents that a tombstone hides, and that no correct clock finds expired."""
        now_ms = BOUNDS.start_ms + 1000 * (now_s + BOUNDS.clock_error_s)
        return [
            part
            for part, stored_s in self._cluster.watch.stored_s.get(document_id, {}).items()
            if isinstance(part, Create) and stored_s < tombstone.since_s
            if part.generation <= tombstone.generation and not 0 < part.expires_at_ms <= now_ms
            if part.created_at_ms < tombstone.expired_at_ms
        ]

    def _lines_in(self, name):
        if (data := self._watch.target.files[name]) not in self._lines_by_file:
            lines = map(json.loads, zstd.decompress(data).splitlines() if data else ())
            self._lines_by_file[data] = [(UUID(line["id"]).bytes, line) for line in lines]
        return self._lines_by_file[data]
