"""The follower of a random history, and the faults that aim at it and at its target.

Rules
-----
1. The follower runs from the start until the history's last probes. A supervisor restarts it.
2. If it still advises a restore after the faults, an operator follows that advice.
3. At a random moment, the target is copied as if all disks were lost. ``recovery`` continues from
   there, so a history has both a total loss and an ordinary end. So do the other sequels.
4. A single node is seldom backed up by that moment. So ``disasters`` also continues from the end of
   its history, with a disk from soon after the first update.
"""

import asyncio
from contextlib import contextmanager

from tests.simulation.checker import followed
from tests.simulation.checker.followed import BackupWatch
from tests.simulation.clocks import HOUR_S, YEAR_S
from tests.simulation.following import aging, closing, disasters, host, recovery
from tests.simulation.following.applications import (
    REPEATS,
    UNKNOWN_ORDERS,
    BackedUpErasures,
    PendingErasure,
)
from tests.simulation.following.host import BackupHost
from tests.simulation.following.target import Target
from tests.simulation.labels import SUBJECTS, TENANTS
from tests.simulation.plan import Trouble

_WRONG_CLOCKS, _RIVALS = "follower: wrong clocks", "follower: second followers"
COUNTED_IN_FOLLOWING = (
    *(host.COMPLETE, host.INCOMPLETE, host.CLEAN_UPS, host.REFUSALS, host.OUTAGES, host.KILLS),
    *(host.ORDINARY_RUNS, _WRONG_CLOCKS, _RIVALS, followed.CHECKS, followed.WRITES_CHECKED),
    *(followed.BACKED_UP, followed.ERASED_DOCUMENTS, REPEATS, UNKNOWN_ORDERS),
    *recovery.COUNTED,
    *disasters.COUNTED,
    *closing.COUNTED,
)
_INTERVALS_S = (0.4, 1.0, 2.0)
_QUIET_S = (0.1, 2.5)
_LASTS_S = (0.1, 3.0)
#: An update that writes a layer has about 25 steps, and a clean-up has more.
_STEPS_MAX = (25, 100)
_JUMPS_S = (40.0, 5 * HOUR_S, YEAR_S)
#: The time from the start until the disks are copied, and from then until their loss.
_LOSS_S = (0.5, 6.0)
#: A follower stands by for 20 s, and retries a failed clean-up after 60 s.
_PROGRESS_S = 90.0
_ADVICE_FOLLOWED_S = 10.0
_KEPT_RUNNING_SHARE = 0.15


class Following(Trouble):
    """Runs a follower, and strikes it until it is stopped."""

    stream, line = "following", "o"

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._target = Target()
        self.watch = BackupWatch(cluster, self._target)
        self._main, self._second, self._cron = (
            BackupHost(cluster, name, self.watch) for name in ("follower", "second", "cron")
        )
        self._stranger = BackupHost(cluster, "stranger", self.watch, Target())
        self._erasures = BackedUpErasures(cluster, self.watch)
        self._interval_s = self._chance.choice(_INTERVALS_S)
        self._faults = [
            *(self._kill, self._kill, self._pause, self._fill_target, self._cut_off_target),
            *(self._move_clock, self._start_second, self._start_stranger, self._run_backup),
        ]
        self._losing = self._old_disks = self._followed_disks = None
        self._aging = "aging" in cluster.features and aging.Aging(cluster, self.watch)

    def vary(self):
        self._faults = self._some(self._faults)

    async def run(self):
        cluster, chance = self._cluster, self._chance
        self._losing = self._losing or cluster.loop.create_task(self._copy_for_loss())
        erasing = [self._erasures.launch()] if cluster.erasers else []
        if cluster.erasers:
            cluster.erasers.on_backed_up = self.watch.backed_up
        while not self._stopped:
            self._supervise()
            await asyncio.sleep(chance.uniform(*_QUIET_S))
            if chance.random() < 0.5:
                # The hour has ended.
                self._main.follower.clean_up_due_ms = 0
            fault, lasts_s = chance.choice(self._faults), chance.uniform(*_LASTS_S)
            own_chance = cluster.loop.stream(f"following/{chance.random()}")
            if self._line.admits(f"follower: {fault.__name__}", cluster.now_s()):
                cluster.note(f"follower: {fault.__name__} for {lasts_s:.3f} s")
                await fault(own_chance, lasts_s)
            else:
                await asyncio.sleep(lasts_s)
        self._supervise()
        await asyncio.gather(*erasing)

    def stop(self):
        super().stop()
        self._erasures.stop()

    def _supervise(self):
        if not self._main.is_alive:
            self._main.follow(self._interval_s)
        self._copy_disks_once_followed()

    def _copy_disks_once_followed(self):
        is_due = self.watch.followed_s > 0 and "one_node" in self._cluster.features
        if is_due and not self._followed_disks:
            self._followed_disks = closing.Disks.of(self._cluster, self.watch).images

    async def _copy_for_loss(self):
        cluster, chance = self._cluster, self._cluster.loop.stream("loss of a followed cluster")
        await asyncio.sleep(chance.uniform(*_LOSS_S))
        old = closing.Disks.of(cluster, self.watch)
        images = old.images
        await asyncio.sleep(chance.uniform(*_LOSS_S))
        # A new cluster starts with the first layout, the default node key and healthy key files.
        unfit = {"layouts", "copies", "gone", "returns", "disks", "own_keys", "finalizing"}
        unfit |= {"adding", "retiring"}
        has_old_disks = chance.random() < 0.6 and not cluster.features & unfit
        erasures = [*self._erasures.pending]
        if cluster.erasers and chance.random() < 0.5:
            erasures.append(PendingErasure(chance.choice(TENANTS), chance.choice(SUBJECTS)))
        self._old_disks = None if cluster.features & unfit else images
        disasters.plan_disasters(cluster, self.watch, self._old_disks)
        if self._old_disks:
            closing.plan_closing(cluster, self.watch, old)
        images = images if has_old_disks else None
        runs, may_close = chance.choice([0, 0, 2]), chance.random() < 0.5
        recovery.plan_recovery(cluster, self.watch, images, erasures, runs, may_close=may_close)

    # Faults -------------------------------------------------------------------------------

    async def _at_a_step(self, struck, chance, lasts_s, strike):
        struck.strike_at(chance.randint(1, chance.choice(_STEPS_MAX)), strike)
        await asyncio.sleep(lasts_s)
        struck.strike_at(0, None)

    async def _kill(self, chance, lasts_s):
        await self._at_a_step(self._main, chance, lasts_s, self._main.kill)
        self._main.kill()
        self._cluster.met[host.KILLS] += 1

    async def _pause(self, _, lasts_s):
        self._cluster.loop.pause(self._main.name)
        await asyncio.sleep(lasts_s)
        self._cluster.loop.resume(self._main.name)

    async def _fill_target(self, chance, lasts_s):
        await self._break_target("is_full", chance, lasts_s)

    async def _cut_off_target(self, chance, lasts_s):
        await self._break_target("is_unreachable", chance, lasts_s)

    async def _break_target(self, flag, chance, lasts_s):
        target = self._target
        await self._at_a_step(self._main, chance, lasts_s, lambda: setattr(target, flag, True))
        setattr(target, flag, False)

    async def _move_clock(self, chance, lasts_s):
        """Let the hosts' clocks be wrong while the next faults strike."""
        seconds = chance.choice(_JUMPS_S) * chance.choice([1, -1])
        for clock in (self._main.clock, self._second.clock, self._cron.clock):
            clock.jump(seconds)
            self._cluster.loop.call_later(3 * lasts_s, clock.jump, -seconds)
        self._cluster.met[_WRONG_CLOCKS] += 1
        await asyncio.sleep(lasts_s)

    async def _start_second(self, chance, lasts_s):
        if not self._second.is_alive:
            self._second.follow(chance.choice(_INTERVALS_S))
            self._cluster.met[_RIVALS] += 1
        await asyncio.sleep(lasts_s)
        if chance.random() < 0.3:
            self._second.kill()

    async def _start_stranger(self, chance, lasts_s):
        """Follow another target by mistake. Before the first update, that would be no mistake."""
        if self.watch.followed_s > 0:
            self._stranger.follow(chance.choice(_INTERVALS_S))
            self._cluster.met[_RIVALS] += 1
        await asyncio.sleep(lasts_s)
        self._stranger.kill()

    async def _run_backup(self, chance, lasts_s):
        if not self._cron.is_alive:
            self._cron.back_up()
        await self._at_a_step(self._cron, chance, lasts_s, self._cron.kill)

    # Progress -----------------------------------------------------------------------------

    async def probe(self):
        """Check I107 and I116. Call this once the cluster has converged."""
        started_s = self._cluster.now_s()
        await self._losing
        closing.check_never_closed(self._cluster, self.watch)
        # Waiting out a standby or the retry of a clean-up would double the cost of most histories.
        if self._chance.random() > _KEPT_RUNNING_SHARE:
            self._second.kill()
            self._main.kill()
            self._supervise()
        await self._until_none(
            lambda: self.watch.followed_s < started_s and "the time stands still"
        )
        self._copy_disks_once_followed()
        await self._until_none(self._erasures.unfinished)
        await self._until_none(self._uncleaned)
        if self._old_disks and self._followed_disks:
            disasters.plan_start(self._cluster, self.watch, self._followed_disks)
        if self._aging:
            await self._aging.pass_time([self._main, self._second])
            if self._old_disks:
                self._aging.plan_restore(self._old_disks)
        for each in (self._main, self._second, self._cron):
            each.kill()

    @contextmanager
    def running(self):
        """Run the follower again after ``probe``, because a full stop waits for its verdict."""
        self._supervise()
        yield
        self._main.kill()

    def _uncleaned(self):
        for each in (self._main, self._second):
            if each.is_alive:
                each.follower.clean_up_due_ms = 0
        return self.watch.erased_content()

    async def _until_none(self, left):
        cluster = self._cluster
        started_s = restored_s = cluster.now_s()
        while what := left():
            last = [each.updates[-1:] for each in (self._main, self._second) if each.is_alive]
            assert cluster.now_s() < started_s + _PROGRESS_S, f"I107: {what}; last updates: {last}"
            if "stele restore" in str(last) and cluster.now_s() > restored_s + _ADVICE_FOLLOWED_S:
                cluster.note(f"a restore starts, as the follower advises: {last}")
                cluster.watch.restores_s.append(restored_s := cluster.now_s())
                await recovery.restore_target(cluster, self._target)
            if cluster.erasers and self._erasures.pending:
                await cluster.erasers.confirm_wiped_disks()
            await asyncio.sleep(0.5)
