"""A machine that runs the real follower, or an ordinary backup, as a process that can be killed."""

import asyncio
from contextlib import suppress
from math import inf

from cluster.backup.nodes.client import NodeFailed
from cluster.backup.storage.backends import BackupError
from cluster.backup.writer.cleaning import CleanUpResult
from cluster.backup.writer.follow_loop import CleanUpFailed, keep_following
from cluster.backup.writer.following import Follower, FollowingRefused, Update
from cluster.backup.writer.taking import take_backup
from kvnode.errors import AdminRequestRefused, ReadFailed
from kvnode.views import routes
from tests.simulation.commands import SimNodes
from tests.simulation.following.target import TargetStorage
from tests.simulation.ports import SimClock

COMPLETE, INCOMPLETE = "follower: complete updates", "follower: incomplete updates"
CLEAN_UPS, REFUSALS, OUTAGES = "follower: clean-ups", "follower: refusals", "follower: outages"
KILLS, ORDINARY_RUNS = "follower: kills", "follower: ordinary runs"
#: How many steps of a clean-up run between two updates. Steps take no virtual time.
_CLEAN_UP_STEPS = (1, 4, 12, 1000)


class BackupHost:
    """Runs one process at a time.

    Args:
        watch: The judge of the followed backup. It gets the start of each confirmed update.
        target: Where the processes write, if that is not the followed backup.
    """

    def __init__(self, cluster, name, watch, target=None):
        self._cluster, self.name, self._watch = cluster, name, watch
        self._target = target or watch.target
        self._chance = cluster.loop.stream(f"host/{name}")
        self.clock = SimClock(cluster.loop.time)
        self.process = self.follower = None
        #: The result or the error of each update.
        self.updates = []
        #: When the last complete update has ended.
        self.completed_s = -inf
        self._steps_left, self._strike = 0, None
        self._has_failed_clean_up = False

    @property
    def is_alive(self):
        return self.process is not None and not self.process.dead

    def follow(self, interval_s, **options):
        """Start ``stele backup --follow``."""
        how = self._open_storage, self.clock.wall_ms, self._chance.randbytes
        self.follower = _InterruptedFollower(self._chance, *how, plaintext_intended=True, **options)
        stop = asyncio.Event()
        self._start(keep_following(self.follower, self._connect, interval_s, stop, self._report))

    def back_up(self):
        """Start an ordinary ``stele backup``."""

        async def run():
            with suppress(BackupError, OSError):
                await take_backup(self._connect(), self._open_storage(), self.clock.wall_ms)
                self._cluster.met[ORDINARY_RUNS] += 1

        self._start(run())

    def strike_at(self, step, strike):
        """Call ``strike`` at one of the next steps of storage operations, or for 0 at none."""
        self._steps_left, self._strike = step, strike

    def kill(self):
        if self.is_alive:
            self._cluster.loop.kill(self.name)

    def _start(self, command):
        def exit_process(task):
            # An error in this callback fails the simulation.
            task.result()
            self.kill()

        loop = self._cluster.loop
        self.process = loop.start_process(self.name)
        task = loop.spawn(self.process, command)
        task.add_done_callback(exit_process, context=self.process.context.copy())

    def _open_storage(self):
        return TargetStorage(self._target, self.process, self._step)

    def _connect(self):
        return _WatchedNodes(self._cluster, self._watch)

    def _step(self):
        self._steps_left -= 1
        if self._steps_left == 0:
            self._strike()

    def _report(self, outcome):
        met = self._cluster.met
        if isinstance(outcome, CleanUpResult):
            met[CLEAN_UPS] += 1
            self._has_failed_clean_up = False
            return
        self.updates.append(outcome)
        if isinstance(outcome, Update):
            met[COMPLETE if outcome.is_complete else INCOMPLETE] += 1
        else:
            met[REFUSALS if isinstance(outcome, FollowingRefused) else OUTAGES] += 1
        self._has_failed_clean_up |= isinstance(outcome, CleanUpFailed)
        is_complete = isinstance(outcome, Update) and outcome.is_complete
        if is_complete:
            self.completed_s = self._cluster.now_s()
        has_merged = not (self.follower.has_clean_up_work or self._has_failed_clean_up)
        # A host that was given a new backup merges no layers of the one that it left.
        if is_complete and has_merged and self._target is self._watch.target:
            self._watch.judge_layers()
        self._watch.judge_followed_times(self._cluster)


class _InterruptedFollower(Follower):
    """A follower whose clean-ups are slow enough for updates to run between their steps."""

    def __init__(self, chance, *arguments, **options):
        super().__init__(*arguments, **options)
        self._chance = chance

    async def clean_up(self, for_s):
        for _ in range(self._chance.choice(_CLEAN_UP_STEPS)):
            if (result := await super().clean_up(0)) or not self.has_clean_up_work:
                return result
        return None


class _WatchedNodes(SimNodes):
    """The nodes during one update. Its confirmation claims all writes from before its marks."""

    def __init__(self, cluster, watch):
        super().__init__(cluster)
        self._watch, self._started_s = watch, cluster.now_s()

    def available_nodes(self):
        # The machine of a ``ServedHost`` has another name than its node.
        return [machine.own.id for machine in self._cluster.alive()]

    async def call(self, node, request):
        if request.route is routes.FOLLOWER_CONFIRM:
            self._watch.followed(self._started_s)
        response = await super().call(node, request)
        if request.route is routes.FOLLOWER_MARK:
            self._started_s = self._cluster.now_s()
        return response

    async def _send(self, node, handle):
        async def respond(serving):
            # A killed command would never retrieve an exception, which fails the simulation.
            try:
                return await handle(serving)
            except (ValueError, ReadFailed, AdminRequestRefused) as error:
                return NodeFailed(str(error))

        if isinstance(response := await super()._send(node, respond), NodeFailed):
            raise response
        return response
