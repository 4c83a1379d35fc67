"""Random faults, each of which is undone after a while.

Rules
-----
1. Any number of machines may be struck at once, even all. No disk is lost, so no acknowledged write
   may be lost. (``strikes`` has the faults that destroy copies.)
2. Clocks stay within the bound that the cluster relies on.
3. Every fault is recorded in the cluster's timeline.
4. A fault that the plan leaves out does nothing, but draws the same random numbers and takes the
   same time (``plan``).
"""

import asyncio

from tests.simulation.machine import COMMIT_LATENCY_S, WALL_AHEAD_S
from tests.simulation.plan import Trouble
from tests.simulation.processes import ProcessState
from tests.simulation.stalls import LEAD_S, StalledRequests

_QUIET_S = (0.1, 2.0)
_LASTS_S = (0.05, 8.0)
_LONG_S = (8.0, 16.0)
_SLOW_COMMIT_S = (0.05, 0.8)
_JUMP_S = 1.0
_FAR_S = (0.1, 0.6)
#: One in this many parts in flight is corrupted.
_DAMAGED_ONE_IN = (1, 5, 25)
_SLOW_READ_BYTES = (20, 2000)
_SLOW_READ_S = (0.005, 0.1)
_FLAPS = (3, 10)
_FLAP_S = (0.02, 0.5)
#: How long such faults last. Some end before the phase in which they begin, more of them after it.
_OVER_PHASES_S = (4.0, 14.0)
_LOOK_S = 0.1
#: How often a power cut checks whether disks are being written.
_WRITING_LOOKS = 2000
_WRITING_LOOK_S = 0.000_5


class Nemesis(Trouble):
    """A sequence of faults. Several sequences may run side by side."""

    lasts_s = _LASTS_S

    def __init__(self, cluster, plan, number=None):
        if number is not None:
            self.stream, self.line = f"nemesis/{number}", f"n{number}"
        super().__init__(cluster, plan)
        #: Whether the plan lets the present fault happen.
        self._happens = True
        #: A random stream of its own, so that the draws of other faults stay the same.
        self._reaches = cluster.loop.stream(f"power cuts/{self.line}")
        self._stalled = StalledRequests(cluster, self.line)
        self._faults = [
            self._kill,
            self._power_off,
            self._stop_politely,
            self._pause,
            self._cut,
            self._flap,
            self._isolate,
            self._partition,
            self._reset,
            self._break_off,
            self._damage_bytes,
            self._read_slowly,
            self._slow_disk,
            self._fail_disk,
            self._jump,
        ]

    def vary(self):
        self._faults = self._some(self._faults)
        if "long_outages" in self._cluster.features:
            self.lasts_s = _LONG_S
        elif self.lasts_s == _LASTS_S:
            self.lasts_s = (_LASTS_S[0], self._chance.choice([1.0, 4.0, _LASTS_S[1]]))

    async def run(self):
        """Cause faults until ``stop`` is called. Returns when the last one was undone."""
        while not self._stopped:
            await self._due()
            if self._stopped:
                return
            fault = self._chance.choice(self._faults)
            self._happens = self._line.admits(fault.__name__, self._cluster.loop.time())
            await fault()

    async def end(self):
        await self._stalled.finish()

    async def _due(self):
        await asyncio.sleep(self._chance.uniform(*_QUIET_S))

    async def _kill(self):
        name = self._any()
        if self._happens and not self._cluster.machines[name].process.dead:
            self._cluster.kill(name)
        await self._revive(name)

    async def _power_off(self):
        """Cut the power of one machine, of its zone, of its region, or of everything."""
        name, machines = self._any(), self._cluster.machines
        reach = self._reaches.choice(["a machine", "a zone", "a region", "everything"])
        near = {
            "a machine": lambda other: other == name,
            "a zone": lambda other: self._zone_of(other) == self._zone_of(name),
            "a region": lambda other: machines[other].region == machines[name].region,
            "everything": lambda _: True,
        }
        if self._happens:
            self._cluster.note(f"a power cut of {reach}")
        await self._darken(list(filter(near[reach], machines)))

    def _zone_of(self, name):
        """Region and zone of a machine. A machine without a node is a zone of its own."""
        machine = self._cluster.nodes.get(name)
        return (machine.own.region, machine.own.zone) if machine is not None else ("", name)

    async def _darken(self, names):
        """Cut the power of machines, all at once, and turn it on again."""
        loop = self._cluster.loop
        # Later timing must not depend on when that moment came. Other faults must happen at the
        # same times, whether this one happens or is skipped.
        over_s = (
            loop.time() + _WRITING_LOOKS * _WRITING_LOOK_S + self._chance.uniform(*self.lasts_s)
        )
        await self._are_writing(names)
        machines = self._cluster.machines
        running = [name for name in names if not machines[name].process.dead]
        if self._happens and running:
            self._cluster.power_off(*running)
        over = loop.create_future()
        loop.call_at(over_s, over.set_result, None)
        await over
        for name in names:
            self._start_again(machines[name])

    async def _are_writing(self, names):
        """Wait until as many disks are writing as a document has replicas, so that all may tear."""
        nodes = [self._cluster.nodes[name] for name in names if name in self._cluster.nodes]
        enough = min(len(nodes), self._cluster.settings.replication.copies)
        for _ in range(_WRITING_LOOKS):
            if sum(bool(node.under_way) for node in nodes) >= enough:
                break
            await asyncio.sleep(_WRITING_LOOK_S)

    async def _stop_politely(self):
        machine = self._any_node()
        process = machine.process
        if self._happens and process.running and machine.documents is not None:
            self._cluster.request_stop(machine.name)
            await self._last()
            # The waiting client has given up.
            if not process.dead:
                self._cluster.kill(machine.name)
        else:
            await self._last()
        self._start_again(machine)

    async def _revive(self, name):
        await self._last()
        self._start_again(self._cluster.machines[name])

    def _start_again(self, machine):
        name = machine.name
        if self._happens and machine.process.dead and name not in self._cluster.in_repair:
            self._cluster.note(f"{name} starts")
            machine.start()

    async def _pause(self):
        name = self._any()
        if self._happens:
            self._stalled.send(name)
        await asyncio.sleep(LEAD_S)
        process = self._cluster.machines[name].process
        if process.running:
            if self._happens:
                self._cluster.pause(name)
            await self._last()
            if self._happens and process.state is ProcessState.PAUSED:
                self._cluster.resume(name)

    async def _cut(self):
        await self._separate([self._two()])

    async def _flap(self):
        source, target = self._two()
        if self._happens:
            self._cluster.note(f"the link {source}>{target} flaps")
        network = self._cluster.loop.network
        for _ in range(self._chance.randint(*_FLAPS)):
            for change in (network.cut, network.heal):
                if self._happens:
                    change(source, target)
                    self._cluster.watch.faults_s.append(self._cluster.loop.time())
                await asyncio.sleep(self._chance.uniform(*_FLAP_S))

    async def _isolate(self):
        name = self._any()
        others = [other for other in self._cluster.machines if other != name]
        await self._separate([(name, other) for other in others] + [(o, name) for o in others])

    async def _partition(self):
        names = self._chance.sample(list(self._cluster.machines), len(self._cluster.machines))
        split = self._chance.randrange(1, len(names))
        one, other = names[:split], names[split:]
        await self._separate([(a, b) for a in one for b in other])
        await self._separate([(b, a) for a in one for b in other])

    async def _separate(self, links):
        if not self._happens:
            await self._last()
            return
        network = self._cluster.loop.network
        named = " ".join(f"{source}>{target}" for source, target in links)
        self._cluster.note(f"cut {named}")
        for source, target in links:
            network.cut(source, target)
        await self._last()
        self._cluster.note(f"heal {named}")
        for source, target in links:
            network.heal(source, target)

    async def _reset(self):
        one, other = self._two()
        if self._happens:
            self._cluster.note(f"reset {one} {other}")
            self._cluster.loop.network.reset(one, other)

    async def _break_off(self):
        one, other = self._two()
        if self._happens:
            self._cluster.note(f"break off {one} {other}")
            self._cluster.loop.network.break_off(one, other)

    async def _damage_bytes(self):
        source, target = self._two()
        one_in = self._chance.choice(_DAMAGED_ONE_IN)
        if not self._happens:
            await self._last()
            return
        damaging = self._cluster.loop.network.damaging
        self._cluster.note(f"the link {source}>{target} changes bytes, of one part in {one_in}")
        damaging[source, target] = one_in
        await self._last()
        damaging.pop((source, target), None)
        self._cluster.note(f"the link {source}>{target} changes no more bytes")

    async def _read_slowly(self):
        name = self._any()
        pace = self._chance.randint(*_SLOW_READ_BYTES), self._chance.uniform(*_SLOW_READ_S)
        if not self._happens:
            await self._last()
            return
        slow_readers = self._cluster.loop.network.slow_readers
        self._cluster.note(f"{name} reads slowly, {pace[0]} bytes in {pace[1]:.3f} s")
        slow_readers[name] = pace
        await self._last()
        slow_readers.pop(name, None)
        self._cluster.note(f"{name} reads at once")

    async def _slow_disk(self):
        machine = self._any_node()
        if not self._happens:
            await self._last()
            return
        self._cluster.note(f"{machine.name} has a slow disk")
        machine.commit_latency_s = _SLOW_COMMIT_S
        await self._last()
        machine.commit_latency_s = COMMIT_LATENCY_S
        self._cluster.note(f"{machine.name} has a fast disk")

    async def _fail_disk(self):
        machine, applied = self._any_node(), self._chance.random() < 0.5
        if self._happens:
            self._cluster.note(f"the disk of {machine.name} fails")
            self._cluster.disturb(machine.name)
            machine.disk.failing = applied
        await self._last()
        if self._happens:
            self._cluster.note(f"the disk of {machine.name} is mended")
            machine.disk.failing = None
        await self._revive(machine.name)

    async def _jump(self):
        name, seconds = self._any(), self._chance.uniform(-_JUMP_S, _JUMP_S)
        ahead_s = self._cluster.machines[name].clock.ahead_s
        seconds = min(max(seconds, -WALL_AHEAD_S - ahead_s), WALL_AHEAD_S - ahead_s)
        # A clock that ``tests.simulation.clocks`` has moved far away is left alone.
        if self._happens and abs(seconds) <= _JUMP_S:
            self._cluster.note(f"the wall clock of {name} jumps {seconds:+.3f} s")
            self._cluster.machines[name].clock.jump(seconds)

    def _any(self):
        return self._chance.choice(list(self._cluster.machines))

    def _any_node(self):
        return self._chance.choice(list(self._cluster.nodes.values()))

    def _two(self):
        one, other = self._chance.sample(list(self._cluster.machines), 2)
        return one, other

    async def _last(self):
        await asyncio.sleep(self._chance.uniform(*self.lasts_s))


class GentleNemesis(Nemesis):
    """Faults that kill no process, so that every coordinator survives to store its hints."""

    def __init__(self, cluster, plan, number):
        super().__init__(cluster, plan, number)
        deadly = (self._kill, self._power_off, self._stop_politely, self._fail_disk)
        self._faults = [fault for fault in self._faults if fault not in deadly]


class RegionNemesis(Nemesis):
    """Faults that strike a whole region, or the links between two."""

    stream, line = "regions", "r"

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._faults = [self._cut_region, self._cut_one_way, self._slow_region, self._darken_region]

    async def _cut_region(self):
        mine, others = self._split()
        await self._separate([pair for a in mine for b in others for pair in ((a, b), (b, a))])

    async def _cut_one_way(self):
        mine, others = self._split()
        await self._separate([(a, b) for a in mine for b in others])

    async def _slow_region(self):
        mine, others = self._split()
        if not self._happens:
            await self._last()
            return
        latency_s = self._cluster.loop.network.latency_s
        usual = dict(latency_s)
        self._cluster.note(f"{' '.join(mine)} are far from all others")
        for one in mine:
            for other in others:
                latency_s[one, other] = latency_s[other, one] = _FAR_S
        await self._last()
        self._cluster.note(f"{' '.join(mine)} are as near as before")
        latency_s.clear()
        latency_s.update(usual)

    async def _darken_region(self):
        mine, _ = self._split()
        await self._darken(mine)

    def _split(self):
        """The machines of one region, and all others."""
        region = self._chance.choice(list(self._cluster.rings.by_region))
        machines = self._cluster.machines
        mine = [name for name, machine in machines.items() if machine.region == region]
        return mine, [name for name in machines if name not in mine]


class BrokenLink(Nemesis):
    """Two nodes cannot reach each other for long, while all others reach both."""

    stream, line = "broken link", "l"
    lasts_s = _LONG_S

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._faults = [self._break_link]

    async def _break_link(self):
        one, other = self._chance.sample(list(self._cluster.nodes), 2)
        self._cluster.met["one link broken"] += self._happens
        await self._separate([(one, other), (other, one)])


class Failover(RegionNemesis):
    """A region serves all clients until it fails. They move to the others, and later move back."""

    stream, line = "failover", "f"
    lasts_s = (2.0, 6.0)

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._faults = [self._fail_over]

    async def _fail_over(self):
        mine, others = self._split()
        links = [pair for a in mine for b in others for pair in ((a, b), (b, a))]
        self._route(mine)
        # If its links fail first, it takes writes with it that no other region has.
        await (self._separate(links) if self._chance.random() < 0.7 else self._last())
        self._route(others)
        await asyncio.gather(
            self._separate(links), *([self._darken(mine)] if self._chance.random() < 0.5 else [])
        )
        self._route(mine)
        self._cluster.met["failover and failback"] += self._happens
        await self._due()
        self._route(mine + others)

    def _route(self, names):
        if self._happens:
            self._cluster.note(f"clients are sent to {' '.join(names)}")
            self._cluster.entrances = names


class PhaseNemesis(Nemesis):
    """Faults that start with a phase of a layout change, and may outlast it.

    They strike a node that loses partitions. Writes that it misses are kept as hints, and when it
    can be reached again it may no longer be an owner.
    """

    stream, line = "phases", "p"
    lasts_s = _OVER_PHASES_S

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._faults = [self._kill, self._part, self._part, self._part]

    async def _due(self):
        layouts = self._cluster.watch.layouts
        known = len(layouts)
        # Nothing announces a new layout.
        while not self._stopped and len(layouts) == known:  # noqa: ASYNC110
            await asyncio.sleep(_LOOK_S)

    async def _part(self):
        """Cut the links between one node and some others. That must not stop the layout change."""
        name = self._any()
        others = [other for other in self._cluster.machines if other != name]
        some = self._chance.sample(others, self._chance.randrange(1, len(others)))
        await self._separate([pair for one in some for pair in ((name, one), (one, name))])

    def _any(self):
        begun = [layout for _, layout in self._cluster.watch.layouts[-1:]]
        losing = [
            node for layout in begun for node in layout.ids if layout.partitions_lost_by(node)
        ]
        return self._chance.choice(losing or list(self._cluster.nodes))
