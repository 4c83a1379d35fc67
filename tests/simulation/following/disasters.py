"""Continues a history with the disasters that leave an old disk, a second host or a damaged file.

The host of a single node boots on an older copy of its disk, on a corrupt one or on none. A second
host may race it for the backup. Both run the real ``start`` (``served``), which may be killed or
lose its target at any step. Like ``recovery``, this has its own event loop and random numbers, so
it changes nothing in the history.

Rules
-----
I109  A host serves nothing that its backup knows to be erased or deleted, and waits while it cannot
      read it. After the faults, exactly one host serves. A current host serves at once.
I120  A host that serves keeps its backup, through a reboot too, until an operator confirms another.
I121  A host that was given a new backup keeps its documents if it starts with the one that it left.
      A disk from before that move catches up with the new backup.
I122  A restored host can elect a key, as a put needs, as soon as it is ready.
"""

import asyncio
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from cluster.backup.format.manifest import read_manifest, write_manifest
from tests.simulation.following import damage
from tests.simulation.following.recovery import stored_copies
from tests.simulation.following.served import INTERVAL_S, ServedHost, Site, registry_in
from tests.simulation.following.target import Target

CAUGHT_UP, RESTORED = "follower: hosts caught up", "follower: hosts restored"
REPLACED, STOPPED = "follower: replaced hosts", "follower: running hosts stopped"
RACES, KEPT_OUT = "follower: races of two hosts", "follower: hosts refused during a reboot"
LEFT, _STRUCK = "follower: hosts that left a backup", "follower: faults during a start"
COUNTED = CAUGHT_UP, RESTORED, REPLACED, STOPPED, RACES, KEPT_OUT, LEFT, _STRUCK, *damage.COUNTED
_DAMAGES = 3
_WRITER = "host"
#: A start waits 15 s for another host. So the second boots before, during or after that wait.
_DELAYS_S = (0.0, 0.3, 5.0, 15.0, 15.5, 16.0, 25.0)
#: The knock takes the first steps after the verification, and the claim the last.
_STEPS_MAX = 60
_OUTAGES_S = (0.0, 0.1, 1.0, 4.0)
#: Longer than a supervisor's pause and a whole start together.
_REBOOT_S = 35.0
_SETTLED_S = 120.0


class Disaster(NamedTuple):
    """What follows the loss. A disk is "old", "corrupt" or "empty"."""

    disk: str = "old"
    #: The disk of a second host, if there is one, and how much later it boots.
    rival_disk: str | None = None
    delay_s: float = 0.0
    #: Whether the target is down when the first host boots.
    is_unreachable: bool = False
    #: Whether an operator keeps the first host's old disk, and gives it a new backup.
    is_intended: bool = False
    #: Whether each host loses its power or the target, at a random step of its start.
    has_faults: bool = False
    #: Whether the first write of the second host fails.
    fails_a_write: bool = False

    @classmethod
    def draw(cls, chance):
        disk = chance.choice(["old", "old", "corrupt", "empty"])
        if disk == "old" and chance.random() < 0.2:
            return cls(is_intended=True)
        rival_disk = chance.choice([None, "empty", "empty", "old"])
        delay_s = chance.choice(_DELAYS_S) * chance.uniform(0.95, 1.05)
        is_unreachable = disk == "old" and chance.random() < 0.3
        faults = {"has_faults": chance.random() < 0.5, "fails_a_write": chance.random() < 0.2}
        return cls(disk, rival_disk, delay_s, is_unreachable, **faults)


def plan_disasters(cluster, watch, images):
    """Meet damage and a start at this moment, once the cluster's own history has ended."""
    lost = watch.after_loss(Target(watch.target.files))
    chance = Random(f"{cluster.loop.seed}/disasters")

    def judge_damage():
        if "manifest.json" not in lost.target.files:
            return
        names = damage.listed_files(lost.target.files)
        for _ in range(_DAMAGES):
            chosen = chance.sample(names, min(len(names), chance.choice([1, 1, 2, 3])))
            damage.judge_damage(lost, chosen, chance, cluster.met)
        damage.judge_key(lost, chance, cluster.met)

    cluster.sequels.append(judge_damage)
    if images and len(images) == 1:
        plan_start(cluster, watch, images)


def plan_start(cluster, watch, images, disaster=None):
    """Lose a single node at this moment, and start hosts with its backup. ``images`` is older."""
    lost = watch.after_loss(Target(watch.target.files))
    disaster = disaster or Disaster.draw(Random(f"{cluster.loop.seed}/start/{lost.lost_s}"))

    def play():
        site = Site(cluster, lost)
        site.run(_Story(site, *images.values(), disaster).play())

    cluster.sequels.append(play)


class _Story:
    def __init__(self, site, image, disaster):
        self._site, self._image, self._disaster = site, image, disaster
        self._met, self._watch, self._target = site.met, site.watch, site.watch.target
        self._chance = site.loop.stream("story")
        self._hosts, self._violations = [], site.violations

    async def play(self):
        disaster, storage = self._disaster, self._site.storage()
        manifest = read_manifest(storage)
        if not (
            manifest
            and manifest.following
            and manifest.following.commit
            and manifest.complete_to_ms
        ):
            return
        # The history's follower has no directory, so it has not signed the manifest.
        state = replace(manifest.following, writer=_WRITER)
        write_manifest(storage, replace(manifest, following=state))
        own_commit = registry_in(self._image).backup_commits.get(state.id, 0)
        first = self._add_host("first", disaster.disk)
        if disaster.is_intended:
            new_target = await self._roll_back_on_purpose(first)
            if own_commit:
                await self._roll_back_to_before_move(first, new_target)
            return
        # A disk that was never backed up may belong to any cluster with that id, so it serves.
        has_rival = disaster.rival_disk and own_commit
        rival = self._add_host("rival", disaster.rival_disk) if has_rival else None
        await self._boot(first)
        if rival:
            await asyncio.sleep(disaster.delay_s)
            self._met[RACES] += not first.is_serving
            rival.failing_write_count = int(disaster.fails_a_write)
            await self._boot(rival)
        is_established = first.has_updated_since(0) and not disaster.has_faults
        winner = await self._settle()
        if is_established and winner is not first:
            self._watch.violated("I120", f"{winner} has taken the backup of a host that serves")
        if rival:
            await self._reboot_and_hand_over(winner, first if winner is rival else rival)
        elif disaster.disk == "old" and own_commit == state.commit and first.restore_count:
            self._watch.violated("I109", "a current host is taken for an outdated one")

    def _add_host(self, name, disk):
        how = () if disk == "empty" else (self._image, _WRITER)
        host = ServedHost(self._site, name, *how)
        if disk == "corrupt":
            host.machine.database_files(None).mark_corrupt("a disaster")
        host.on_serving, host.on_outdated = self._judge_start, self._count_stop
        self._hosts.append(host)
        return host

    async def _boot(self, host):
        disaster, chance = self._disaster, self._chance
        if disaster.has_faults:
            strike = chance.choice([self._cut_power, self._cut_off_target])
            host.strike_at(chance.randint(1, _STEPS_MAX), lambda: strike(host))
        host.boot()
        if disaster.is_unreachable and host is self._hosts[0]:
            self._target.is_unreachable = True
            await self._until(lambda: host.is_serving, "I109: an unreachable target blocks a start")
            await asyncio.sleep(2 * INTERVAL_S)
            if host.admits_clients and self._target.is_unreachable:
                self._watch.violated("I109", f"{host} serves without having read its backup")
            self._target.is_unreachable = False

    def _cut_power(self, host):
        self._met[_STRUCK] += 1
        self._site.call_later(self._chance.choice(_OUTAGES_S), host.boot)
        host.power_off()

    def _cut_off_target(self, _):
        self._met[_STRUCK] += 1
        self._target.is_unreachable = True
        lasts_s = self._chance.choice(_OUTAGES_S)
        self._site.call_later(lasts_s, setattr, self._target, "is_unreachable", False)

    def _count_stop(self, _):
        self._met[STOPPED] += 1

    def _judge_start(self, host, is_restored):
        self._watch.judge(dict(stored_copies(host)), f"I109: the started {host}")
        if not is_restored:
            return
        self._met[CAUGHT_UP if host.has_kept_database else RESTORED] += 1
        states = host.machine.node.replica.states
        # A node that still lacks its lease is not ready.
        trusted = filter(states.is_trusted, range(self._site.settings.replication.partitions))
        if not all(map(states.may_vote, trusted)):
            self._watch.violated("I122", f"{host} serves, but cannot elect a key")

    async def _settle(self):
        """Wait until one host follows the backup and the other is refused. Returns the first."""
        since_s = self._site.loop.time()

        def find_winner():
            winners = [host for host in self._hosts if host.has_updated_since(since_s)]
            others = [host for host in self._hosts if host not in winners]
            return len(winners) == 1 and all(host.is_refused for host in others) and winners[0]

        winner = await self._until(find_winner, "I109: not exactly one host serves")
        self._watch.judge(dict(stored_copies(winner)), f"I109: the serving {winner}")
        for host in self._hosts:
            host.strike_at(0, None)
        return winner

    async def _reboot_and_hand_over(self, winner, loser):
        winner.power_off()
        await asyncio.sleep(_REBOOT_S)
        winner.boot()
        if await self._settle() is not winner or winner.errors:
            self._watch.violated("I120", f"{winner} has lost its backup during a reboot")
            return
        self._met[KEPT_OUT] += 1
        if loser.has_data and winner.writer != loser.writer and not loser.is_replaced:
            self._watch.violated("I109", f"the replaced {loser} may still catch up")
        if not loser.is_replaced:
            for host in self._hosts:
                host.power_off()
            loser.boot(alone=True)
            await self._until(lambda: loser.is_serving, "I120: a confirmed host does not serve")
            winner.boot()
            await self._settle()
        self._met[REPLACED] += winner.is_replaced or loser.is_replaced

    async def _roll_back_on_purpose(self, host):
        since_s, new_target = self._site.loop.time(), Target()
        host.on_serving = host.on_outdated = self._judge_intended_rollback
        host.boot(new_target, as_is=True, take_over=True)
        await self._until(lambda: host.has_updated_since(since_s), "I121: no new backup starts")
        host.power_off()
        host.boot()
        await self._until(lambda: host.is_serving, "I121: the host does not serve")
        await asyncio.sleep(INTERVAL_S)
        self._met[LEFT] += 1
        return new_target

    async def _roll_back_to_before_move(self, host, new_target):
        host.power_off()
        host.machine.disk.replace(self._image)
        host.on_serving = host.on_outdated = lambda *_: None
        restore_count = host.restore_count
        host.boot(new_target)
        await self._until(lambda: host.is_serving, "I121: the host does not serve")
        if host.restore_count == restore_count:
            self._watch.violated(
                "I121", f"{host} does not catch up with the backup that it moved to"
            )

    def _judge_intended_rollback(self, host, is_undone=True):
        if is_undone:
            self._watch.violated("I121", f"{host} catches up with the backup that it has left")

    async def _until(self, find, problem):
        deadline_s = self._site.loop.time() + _SETTLED_S
        while not (found := find()):
            if self._violations:
                raise self._violations[0]
            states = [host.describe() for host in self._hosts]
            assert self._site.loop.time() < deadline_s, f"{problem}; {self._disaster}: {states}"
            await asyncio.sleep(0.5)
        return found
