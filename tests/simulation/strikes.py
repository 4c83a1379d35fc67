"""Random faults that destroy copies: one machine at a time, until it has been rebuilt.

Rules
-----
1. The next strike waits until the last one has healed: no node is fenced, and no record is corrupt.
   So at most one of N copies is destroyed at a time. ``atlas`` knows what no other disk had.
2. A disk is changed only while its machine is down, after everything in flight there has ended.
3. A strike that the plan leaves out does nothing, but draws the same random numbers and takes the
   same time (``plan``).
4. With the feature "key_files", faults of the key files alternate with the strikes. They have their
   own stream and line. One that is left out takes no time, so the strikes are as without them.
"""

import asyncio
import contextlib
from functools import partial
from math import inf

from kvnode.errors import AdminRequestRefused
from kvnode.state.region_states import is_region_declared_gone
from kvnode.storage.keys import RECORD_PREFIX, document_id_of, record_key, region_state_key
from tests.simulation.clients import PATIENCE_S, TIMEOUT_S
from tests.simulation.convergence import fenced, lost_keys
from tests.simulation.key_faults import KeyFaults
from tests.simulation.plan import Trouble
from tests.simulation.processes import ProcessState

_QUIET_S = (0.1, 4.0)
_SETTLED_S = TIMEOUT_S + PATIENCE_S
_FULL_S = (1.0, 5.0)
#: A start has succeeded or failed by then.
_SWAPPED_S = 1.0
#: Strikes end by then, healed or not.
_HEALED_S = 1000.0
#: The number of disks that are copied before everything else.
_COPIED = 2
#: How much longer a machine stays away than it takes to count as absent.
_AWAY_S = (1.0, 6.0)


class Strikes(Trouble):
    stream, line = "strikes", "s"

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        #: Whether the plan lets the present strike happen.
        self._happens = True
        #: Copies of disks, made while their machine was down.
        self._copies = {}
        self._key_faults = KeyFaults(cluster, plan)
        self._strikes = [
            self._wipe,
            self._back_up,
            self._put_back,
            self._stay_away,
            self._damage,
            self._fill,
            self._swap,
        ]

    def vary(self):
        self._strikes = self._some(self._strikes)
        if "absences" in self._cluster.features:
            self._strikes += [self._stay_away] * 2 * len(self._strikes)

    async def run(self):
        """Cause strikes until ``stop`` is called. Returns when the last one has healed."""
        while not self._stopped:
            await asyncio.sleep(self._chance.uniform(*_QUIET_S))
            # The only copy of a partition cannot be rebuilt.
            if self._stopped or any(
                one.copies == 1 for one in self._cluster.rings.by_region.values()
            ):
                continue
            if "key_files" in self._cluster.features:
                for struck in self._key_faults.draw():
                    await self._key_faults.strike(*struck)
                    await self._until_healed(struck[0])
                    if self._stopped:
                        return
            name = self._chance.choice(list(self._cluster.nodes))
            await self._carry_out(self._chance.choice(self._strikes), name)

    async def _carry_out(self, strike, name):
        self._happens = self._line.admits(f"{strike.__name__} {name}", self._cluster.loop.time())
        await strike(name)
        await self._until_healed(name)

    async def _until_healed(self, name):
        await self._cluster.until(
            partial(self._over, name), _HEALED_S, f"{name} is not sure of itself"
        )

    async def _wipe(self, name):
        if await self._taken_down(name):
            self._empty(name)
            self._bring_up(name)

    async def take_down_and_wipe(self, name):
        """Wipe a machine's disk, and leave it to the caller to start the machine."""
        await self._taken_down(name)
        self._empty(name)
        del self._cluster.in_repair[name]

    def _empty(self, name):
        self._cluster.note(f"{name} is wiped")
        self._cluster.wipe(name)

    async def _back_up(self, name):
        if not await self._taken_down(name):
            return
        self._cluster.note(f"{name} is copied")
        self._copies[name] = self._cluster.nodes[name].disk.image()
        self._bring_up(name)

    async def _put_back(self, name):
        if name not in self._copies:
            await self._back_up(name)
            return
        if not await self._taken_down(name):
            return
        self._cluster.note(f"{name} is put back to its copy")
        self._cluster.replace_disk(name, self._copies[name])
        self._bring_up(name)

    async def _stay_away(self, name):
        lifecycle = self._cluster.settings.lifecycle
        kept_s = lifecycle.tombstone_retention_s + 2 * lifecycle.clock_skew_max_s
        if kept_s > _HEALED_S:
            # Nothing is purged in this history.
            kept_s = 0.0
        paused = self._chance.random() < 0.3
        if paused and self._cluster.nodes[name].process.running:
            if self._happens:
                self._cluster.pause(name)
        else:
            await self._taken_down(name)
        await asyncio.sleep(kept_s + self._chance.uniform(*_AWAY_S))
        if not self._happens:
            return
        if self._cluster.nodes[name].process.state is ProcessState.PAUSED:
            self._cluster.resume(name)
        self._bring_up(name)

    async def _damage(self, name):
        """Flip a bit of a record that is not being written, and that another disk has too."""
        machine, watch = self._cluster.nodes[name], self._cluster.watch
        before_s = self._cluster.loop.time() - _SETTLED_S
        settled = [
            document_id
            for key in machine.disk.values
            if key.startswith(RECORD_PREFIX)
            and watch.commits[document_id := document_id_of(key)][-1].at_s < before_s
        ]
        if settled:
            document_id = self._chance.choice(settled)
            if self._happens and watch.atlas.damages(name, document_id):
                self._cluster.note(f"{name} has {document_id.hex()} damaged")
                size_bytes = len(machine.disk.values[record_key(document_id)])
                machine.damage(document_id, self._chance.randrange(size_bytes))

    async def _fill(self, name):
        space = self._cluster.nodes[name].space
        if self._happens:
            self._cluster.note(f"the disk of {name} fills up")
            space.is_low_on_space = True
        await asyncio.sleep(self._chance.uniform(*_FULL_S))
        if not self._happens:
            return
        space.is_low_on_space = False
        self._cluster.note(f"the disk of {name} has room")

    async def _swap(self, name):
        """Start two machines with each other's disk, which they must refuse."""
        nodes = self._cluster.nodes
        other = self._chance.choice([one for one in nodes if one != name])
        await self._taken_down(name)
        if not await self._taken_down(other):
            await asyncio.sleep(_SWAPPED_S)
            return
        self._cluster.note(f"the disks of {name} and {other} are swapped")
        for one, disk in ((name, nodes[other].disk), (other, nodes[name].disk)):
            nodes[one].mounted = disk
            self._bring_up(one)
            self._cluster.in_repair[one] = None
        await asyncio.sleep(_SWAPPED_S)
        for one in (name, other):
            is_starting = not nodes[one].process.dead and nodes[one].node is None
            if is_starting and self._cluster.features & {"read_errors", "finalizing", "own_keys"}:
                # It has not been able to read the disk, or its list of keys, yet.
                self._cluster.kill(one)
            assert nodes[one].process.dead, f"{one} has started with a disk that is not its own"
            nodes[one].mounted = nodes[one].disk
            self._bring_up(one)

    def _over(self, name):
        return self._stopped or self.is_healed(name)

    def is_healed(self, name):
        """Whether all nodes run, none is fenced, and all peers know this machine's incarnation."""
        machine = self._cluster.nodes[name]
        return (
            all(
                one.process.running and one.documents is not None
                for one in self._cluster.nodes.values()
            )
            and not machine.serving.lease_manager.peers_yet_to_confirm_our_disk
            and all(
                machine.serving.transport.connected(peer)
                for peer in machine.serving.peers_in_region
            )
            and not fenced(self._cluster)
            and not lost_keys(self._cluster)
        )

    async def _taken_down(self, name):
        """Take a machine down, if the plan lets the strike happen."""
        if self._happens:
            self._cluster.in_repair[name] = None
            if not self._cluster.nodes[name].process.dead:
                self._cluster.kill(name)
        await asyncio.sleep(_SETTLED_S)
        return self._happens

    def _bring_up(self, name):
        self._cluster.in_repair.pop(name, None)
        if self._cluster.nodes[name].process.dead:
            self._cluster.note(f"{name} starts")
            self._cluster.nodes[name].start()


class OldDisks(Strikes):
    """Strikes that wipe a disk, restore an old copy of it, or keep a node away."""

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._strikes = [self._wipe, self._put_back, self._put_back, self._back_up, self._stay_away]

    async def run(self):
        """Copy some disks in their initial state, then cause strikes."""
        for name in self._chance.sample(list(self._cluster.nodes), _COPIED):
            self._happens = self._line.admits(f"_back_up {name}", self._cluster.loop.time())
            await self._back_up(name)
        await super().run()


#: The time until an operator declares the region gone.
_REGION_AWAY_S = (0.0, 5.0)
#: The time until it is declared back, usually long enough for some purges without the region.
_GONE_S = (2.0, 14.0)
_BACK_EARLY = 0.4
_HEARD_S = (0.0, 3.0)
_ASK_EVERY_S = 0.5
#: Some node accepts the declaration within this time.
_SAID_S = 100.0


class Words(Strikes):
    """Strikes that also declare regions gone and back. The first one declares a region gone."""

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._strikes = [
            *[self._give_up] * 4,
            self._wipe,
            self._back_up,
            self._put_back,
            self._stay_away,
            self._damage,
        ]
        #: The faults that can strike a whole region. Each returns a function that undoes it.
        self._ailments = [*[self._cut] * 3, *[self._darken] * 2, *[self._lose] * 3, self._spare]

    async def run(self):
        """Declare a region gone and back, then cause strikes."""
        await self._carry_out(self._give_up, self._chance.choice(list(self._cluster.nodes)))
        await super().run()

    async def _give_up(self, name):
        """Declare a node's region gone, and later declare it back."""
        region, chance = self._cluster.nodes[name].region, self._chance
        if "adding" in self._cluster.features:
            # Until an added region serves, it cannot stand in for another.
            await self._cluster.until(partial(self._may_give_up, region), _HEALED_S, "no addition")
            if self._stopped:
                return
        ails, early = chance.choice(self._ailments), chance.random() < _BACK_EARLY
        away_s, gone_s = chance.uniform(*_REGION_AWAY_S), chance.uniform(*_GONE_S)
        heard_s = chance.uniform(*_HEARD_S)
        undo = await ails(region)
        await asyncio.sleep(away_s)
        await self._say(region, gone=True)
        await asyncio.sleep(gone_s)
        if early:
            undo()
        await asyncio.sleep(heard_s)
        await self._say(region, gone=False)
        undo()

    def _may_give_up(self, region):
        cluster = self._cluster
        is_added = region not in cluster.settings.founding_region_names
        is_known = not cluster.is_outside(region) and self.have_same_region_states()
        is_ready = not cluster.watch.skipped_between(cluster.now_s(), inf) and not fenced(cluster)
        return self._stopped or (is_known and (is_added or is_ready))

    async def _cut(self, region):
        machines, network = self._cluster.machines, self._cluster.loop.network
        mine = [name for name, machine in machines.items() if machine.region == region]
        others = [name for name in machines if name not in mine]
        links = [pair for a in mine for b in others for pair in ((a, b), (b, a))]

        def heal():
            if self._happens:
                self._cluster.note(f"region {region} is reached again")
                for source, target in links:
                    network.heal(source, target)

        if self._happens:
            self._cluster.note(f"region {region} is cut off")
            for source, target in links:
                network.cut(source, target)
        return heal

    async def _darken(self, region):
        nodes = self._cluster.region(region)
        if self._happens:
            self._cluster.in_repair |= dict.fromkeys(nodes)
            processes = {name: self._cluster.nodes[name].process for name in nodes}
            self._cluster.power_off(*(name for name in nodes if not processes[name].dead))
        return partial(self._bring_up_all, nodes)

    async def _lose(self, region):
        nodes = self._cluster.region(region)
        await asyncio.gather(*map(self._taken_down, nodes))
        if self._happens:
            for name in nodes:
                self._empty(name)
        return partial(self._bring_up_all, nodes)

    async def _spare(self, region):
        if self._happens:
            self._cluster.note(f"nothing ails region {region}")
        return lambda: None

    def _bring_up_all(self, nodes):
        if self._happens:
            for name in nodes:
                self._bring_up(name)

    def is_healed(self, name):
        """Also require that every disk has the latest region state.

        Until then, some node rebuilds.
        """
        return self.have_same_region_states() and super().is_healed(name)

    def have_same_region_states(self):
        nodes = self._cluster.nodes.values()
        keys = map(region_state_key, self._cluster.rings.by_region)
        return all(len({machine.disk.values.get(key) for machine in nodes}) == 1 for key in keys)

    async def _say(self, region, *, gone):
        if self._happens:
            await self._cluster.until(
                partial(self._is_said, region, gone), _SAID_S, "nobody takes it", _ASK_EVERY_S
            )

    def _is_said(self, region, gone):
        """Whether some disk has stored the region's new state. If not, send it to a random node."""
        nodes, key = self._cluster.nodes, region_state_key(region)
        rows = [machine.disk.values.get(key, b"") for machine in nodes.values()]
        if is_region_declared_gone(max(int.from_bytes(row, "big") for row in rows)) == gone:
            return True
        via = self._chance.choice(list(nodes))
        if nodes[via].process.running and nodes[via].documents is not None:
            # The node belongs to that region itself.
            with contextlib.suppress(AdminRequestRefused):
                say(self._cluster, via, region, gone=gone)
        return False


def say(cluster, via, region, *, gone):
    """Do what ``stele region`` does on one node. Raises AdminRequestRefused."""
    machine = cluster.nodes[via]
    # Run it in the node's process, so that a power cut ends it.
    machine.process.context.copy().run(
        partial(machine.serving.gone_region_tracker.declare_region_state, region, gone=gone)
    )
    cluster.note(f"{via} is told that region {region} is {'gone' if gone else 'back'}")
    if gone:
        cluster.watch.spoken.said(region)
