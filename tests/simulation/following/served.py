"""A machine that runs ``stele serve --backup`` under a supervisor, with the real ``start``.

The directory's files are attributes, and its database is the machine's disk. Every host's node has
the same id, as after a real restore, so only the names of the machines differ.
"""

import asyncio
import errno
import os
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest
from greenlet import getcurrent
from msgspec.structs import replace

from cluster.backup.format.manifest import read_manifest
from cluster.backup.restore import evidence, takeover
from cluster.backup.restore.decision import Directory, Wishes
from cluster.backup.restore.start import start
from cluster.errors import CommandError
from cluster.local import writer_id
from kvnode.admin.health import run_readiness_checks
from kvnode.services.backup.gate import BackupCheck
from kvnode.state.registry import ClusterRegistry
from kvnode.storage.keys import ACCESS_CONTROL_PREFIX
from kvnode.topology.rings import build_initial_rings
from kvnode.views.nodes import RESTORING_REASON
from tests.simulation import commands
from tests.simulation.admin import admin_api_of, run_command
from tests.simulation.commands import wait_for
from tests.simulation.following.host import BackupHost
from tests.simulation.following.target import TargetStorage
from tests.simulation.loop import TEST, Order, SimLoop
from tests.simulation.machine import NodeMachine
from tests.simulation.ports import SimClock
from tests.simulation.processes import current_process
from tests.support.admin import cluster_of_file

#: The defaults of ``--interval``, and of the unit's RestartSec.
INTERVAL_S = RESTART_S = 5.0
_STORAGE_LATENCY_S = (0.001, 0.05)
_POLL_S, _READY_S = 0.1, 10.0


class Site:
    """The hosts that may use a copy of a lost cluster's backup, in an event loop of their own."""

    def __init__(self, lost, watch):
        seed = f"{lost.loop.seed}/disasters"
        self.loop = SimLoop(seed, order=Order.PROCESSES, start_s=watch.lost_s)
        self.settings, self.met, self.watch = lost.settings, lost.met, watch
        self.hosts, self.violations = {}, lost.watch.violations
        watch.now_s = self.loop.time

    @property
    def nodes(self):
        """The node that the running command reaches on its own host."""
        return self.hosts[current_process().name.partition("/")[0]].nodes

    def storage(self):
        """Return the test's own access to the target."""
        return TargetStorage(self.watch.target, self.loop.processes[TEST])

    def call_later(self, delay_s, *call):
        """Schedule a call that survives the calling process."""
        self.loop.call_later(delay_s, *call, context=self.loop.processes[TEST].context.copy())

    def run(self, story):
        loop, chance = self.loop, self.loop.stream("takeover")
        secrets = SimpleNamespace(
            token_bytes=chance.randbytes, token_hex=lambda size: chance.randbytes(size).hex()
        )
        with (
            commands.in_virtual_time(loop),
            admin_api_of(self),
            pytest.MonkeyPatch.context() as patch,
            closing(loop),
        ):
            patch.setattr(takeover, "time", commands.virtual_time(loop))
            patch.setattr(takeover, "now_ms", SimClock(loop.time).wall_ms)
            for module in (takeover, writer_id):
                patch.setattr(module, "secrets", secrets)
            loop.run(story)


class ServedHost:
    """The ``Host`` of ``start``, and the cluster of one node that its follower sees.

    Args:
        image: A copy of the lost node's disk, or None for an empty directory.
    """

    inherits_ca = False

    def __init__(self, site, name, image=None, writer=""):
        self.loop, self.met, self.now_s = site.loop, site.met, site.loop.time
        self._name, self._watch, self._manifest = name, site.watch, read_manifest(site.storage())
        self._chance = site.loop.stream(f"served/{name}")
        own = replace(site.settings.node[0], host=name)
        self.settings = settings = replace(site.settings, node=(own,))
        rings = build_initial_rings(settings)
        self.machine = NodeMachine(self.loop, settings, rings, own, _ignore, _ignore)
        self.nodes, site.hosts[name] = {own.id: self.machine}, self
        if image:
            self.machine.disk.replace(image)
        self._files = self._new_files(writer=writer) if image else None
        self._target, self._follower = site.watch.target, None
        self._steps_left, self._strike = 0, None
        self.refused_backup_id = ""
        #: How many of its starts' next writes to the target fail.
        self.failing_write_count = 0
        self.is_serving, self.has_kept_database, self.restore_count = False, bool(image), 0
        #: The error of each start that has failed since the last boot.
        self.errors = []
        self._is_compared = False
        #: Called once clients are admitted, with this host and whether it has restored anything.
        self.on_serving = _ignore
        #: Called with this host when its follower has stopped it.
        self.on_outdated = _ignore

    def __str__(self):
        return self._name

    def describe(self):
        if self.is_serving:
            return f"{self} serves: {self._follower.updates[-1:]}"
        return f"{self} does not serve: {self.errors[-1:]}"

    def has_updated_since(self, since_s):
        """Whether the host serves, and its follower has completed an update after a time."""
        return self.is_serving and self._follower.completed_s > since_s

    @property
    def admits_clients(self):
        return self.is_serving and not self.machine.node.client_gate.closed_reason()

    @property
    def writer(self):
        return self._files.writer

    @property
    def is_refused(self):
        """Whether the supervisor's retries fail for a reason that only an operator can end."""
        return self.is_replaced or self._has_failed_with("--alone")

    @property
    def is_replaced(self):
        return self._has_failed_with("another host has taken")

    def _has_failed_with(self, text):
        return not self.is_serving and any(text in str(error) for error in self.errors[-1:])

    # The machine

    def boot(self, target=None, *, take_over=False, **wishes):
        """Start the supervisor. ``target`` replaces the lost cluster's backup."""
        self._target, self.errors = target or self._watch.target, []
        self._follower = BackupHost(self, f"{self}/follower", self._watch, self._target)
        process = self.loop.start_process(f"{self}/serve")
        task = self.loop.spawn(process, self._supervise(Wishes(**wishes), take_over))
        # An error in this callback fails the simulation.
        task.add_done_callback(lambda done: done.result(), context=process.context.copy())

    def power_off(self):
        self.loop.kill(f"{self}/serve")
        self._stop_node()

    def strike_at(self, step, strike):
        """Call ``strike`` at one of the next steps of a start's storage operations."""
        self._steps_left, self._strike = step, strike

    def alive(self):
        process = self.loop.processes.get(self._name)
        return [self.machine] if process and process.running else []

    async def _supervise(self, wishes, take_over):
        def command(_, report):
            return start(self, "the target", wishes, report)

        while True:
            self._is_compared = wishes.as_is
            try:
                restoration = await run_command(self, command)
            except CommandError as error:
                self.errors.append(error)
                self._stop_node()
                await asyncio.sleep(RESTART_S)
            else:
                await self._start_node(is_restoring=False)
                self.restore_count += bool(restoration)
                await self._serve_until_outdated(wishes, take_over, bool(restoration))

    async def _serve_until_outdated(self, wishes, take_over, is_restored):
        is_outdated = asyncio.Event()
        if not wishes.as_is:
            self.machine.node.followed_backup.on_outdated = is_outdated.set
        self._follower.follow(INTERVAL_S, writer=self.writer, take_over=take_over)
        self.is_serving = True
        gate, release = self.machine.node.client_gate, self.machine.node.client_gate.stop_waiting

        def release_and_report():
            was_waiting = gate.is_waiting
            release()
            if was_waiting:
                self.on_serving(self, False)

        gate.stop_waiting = release_and_report
        if not gate.is_waiting:
            self.on_serving(self, is_restored)
        await is_outdated.wait()
        self.mark_as_outdated()
        self._stop_node()
        self.on_outdated(self)

    async def _start_node(self, *, is_restoring):
        self.machine.on_built = lambda node: setattr(node, "is_restoring", is_restoring)
        is_done = self._is_compared or is_restoring
        self.machine.backup_check = BackupCheck.DONE if is_done else BackupCheck.REQUIRED
        self.machine.start()
        deadline_s = self.now_s() + _READY_S
        while self.machine.documents is None:
            assert self.now_s() < deadline_s, f"I109: {self} cannot start: {self.machine.refusals}"
            await asyncio.sleep(_POLL_S)

    def _stop_node(self):
        self.is_serving = False
        self._follower.kill()
        if self.alive():
            self.machine.exit()

    def _step(self):
        self._steps_left -= 1
        if self._steps_left == 0:
            self._strike()
        # The documents are read within a coroutine, which cannot block.
        if getcurrent().parent:
            wait_for(asyncio.sleep(self._chance.uniform(*_STORAGE_LATENCY_S)))

    def _new_files(self, **facts):
        manifest = self._manifest
        return Directory(cluster_id=manifest.cluster_id, secret_id=manifest.secret_id, **facts)

    # The protocol

    @property
    def has_data(self):
        return self._files is not None and not self._files.has_unfinished_restore

    def open_target(self, _):
        storage = TargetStorage(self._target, current_process(), self._step)
        write = storage.write_or_replace_file

        def write_or_fail(name, content):
            if self.failing_write_count:
                self.failing_write_count -= 1
                raise OSError(errno.EIO, os.strerror(errno.EIO), name)
            write(name, content)

        storage.write_or_replace_file = write_or_fail
        return storage

    def probe_target(self, target, _):
        return evidence.probe_storage(target, self.open_target)

    def read_files(self):
        return self._files

    def read_database(self, files, manifest):
        disk = self.machine.disk
        replaced_at_ms = self.machine.clock.wall_ms() if disk.set_aside_key_files() else 0
        registry = None if disk.corruption else registry_in(disk.values)
        return evidence.with_database(files, self.settings, manifest, registry, replaced_at_ms)

    def open_cluster(self):
        """Do nothing, because a machine has one supervisor."""

    def create_cluster(self, _):
        raise AssertionError("I109: a host takes its backup for an empty target")

    def find_peers(self, *_):
        return []

    def plan_cluster(self, *_):
        """Do nothing, because the simulated backup needs no key."""

    def create_planned_cluster(self):
        self._files = self._files or self._new_files(has_unfinished_restore=True)

    def mark_as_compared(self):
        self._is_compared = True

    def mark_as_outdated(self):
        self._files = replace(self._files, is_marked_outdated=True)

    def set_database_aside(self):
        self.machine.disk.replace(self.machine.empty)
        self.has_kept_database = False
        self._files = replace(self._files, has_unfinished_restore=True)
        return "another directory"

    def save_writer_id(self, writer):
        self._files = replace(self._files, writer=writer)

    def save_refused_backup_id(self, backup_id):
        self.refused_backup_id = backup_id

    @contextmanager
    def node_for_restore(self):
        wait_for(self._start_node(is_restoring=True))
        deadline_s = self.now_s() + _READY_S
        while reasons := _unready_reasons(self.machine.node) - {RESTORING_REASON}:
            if self.now_s() > deadline_s:
                raise CommandError(f"the node is not ready: {sorted(reasons)}")
            wait_for(asyncio.sleep(_POLL_S))
        yield cluster_of_file(self.settings)
        wait_for(commands.run_on(self.machine, self.machine.node.stop))
        self.machine.exit()
        self._files = replace(self._files, is_marked_outdated=False, has_unfinished_restore=False)


def registry_in(rows):
    """Return what a stopped node's rows show of its backups."""
    registry, prefix = ClusterRegistry(), ACCESS_CONTROL_PREFIX
    entries = [(key[len(prefix) :], value) for key, value in rows.items() if key.startswith(prefix)]
    registry.merge(entries, now_s=0)
    return registry


def _unready_reasons(node):
    return {check.problem for check in run_readiness_checks(node)} - {""}


def _ignore(*_):
    """Take the place of an observer."""
