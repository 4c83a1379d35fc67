"""Operators who upgrade a node or rotate node keys, and faults that aim at those passes.

Rules
-----
1. No fault here destroys a disk, so none excuses a loss, even if it strikes all replicas at once.
2. An operator destroys a key as soon as its node reports it as unused.
3. A wrong list is corrected after a few seconds, and may be confirmed before that. Its keys are
   kept until they are unused too.
4. Whoever restores an old copy of a disk also finds the keys of that time, once the node has
   stopped for lack of them.
5. A pass takes milliseconds, so random faults would rarely meet one. The kills, power cuts, read
   errors and full disks here wait until a node is about to rewrap pages.
"""

import asyncio
from collections import Counter
from functools import partial
from random import Random

from kvnode.services.repair.wrapping import POLL_INTERVAL_S
from kvnode.storage.sealing.node_keys import NOT_WRAPPED, NodeKey
from kvnode.storage.sealing.pages import PAGE_BYTES
from kvnode.topology.formats import NEWEST_FORMAT
from tests.simulation.cluster import Fault
from tests.simulation.key_checks import (
    check_opens_nothing,
    keys_by_page,
    keys_in,
    stored_format,
    unfinished_wrapping,
    unused_keys,
)
from tests.simulation.plan import Trouble
from tests.simulation.read_errors import PATTERNS, PLACES, fail_reads, mend_reads
from tests.simulation.support.releases import install_this_release

_STRIKES = (
    "power cut",
    "power cut",
    "kill",
    "read errors",
    "power cut and read errors",
    "full disk",
)
_WRECKS = ("copies with different keys", "a torn page", "pages with different keys")
_MISTAKES = ("key removed early", "list unreadable", "wrong list", "list forgotten")
_PASSES = ("first wrapping", "rotation")
#: By feature, what ``SimCluster.met`` counts.
COUNTED_IN_PASSES = {
    feature: (
        *(f"{name}: {strike}" for strike in dict.fromkeys(_STRIKES)),
        *(f"{name}: a crash leaves {wreck}" for wreck in _WRECKS),
    )
    for feature, name in zip(("finalizing", "own_keys"), _PASSES, strict=True)
}
COUNTED_IN_PASSES["own_keys"] += (
    *(f"node keys: {what}" for what in _MISTAKES),
    *(f"node keys: {what}" for what in ("key destroyed", "start rejected", "old key found again")),
)
_QUIET_S = (0.05, 1.0)
_FINALIZED_AFTER_S = (0.5, 2.0, 6.0)
_DOWN_S = (0.01, 1.5)
_LASTS_S = (0.2, 4.0)
#: A commit and the first work of a pass take about this long.
_SOON_S = (0.0, 0.008)
#: A node has noticed a new list by then, or has started.
_NOTICED_S = POLL_INTERVAL_S + 0.5
_LOOK_S = 0.05
_RETRY_S = 0.3
_KEYS_MAX = 5
_CRASHES_MAX = 4
#: A broken page needs a census first.
_WRAPPED_S = 90.0


def new_node_key(chance):
    return NodeKey(chance.randbytes(32))


class _Operator(Trouble):
    """Starts passes, and strikes them."""

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._strikes = _STRIKES

    def vary(self):
        self._strikes = self._some(_STRIKES)

    def _tell(self, what):
        """Add a step to the timeline that is no fault, and so excuses nothing."""
        self._cluster.faults.append(Fault(self._cluster.now_s(), what))

    def _some_nodes(self):
        names = [*self._cluster.nodes]
        return self._chance.choice([names, names, [self._chance.choice(names)]])

    async def _strike_passes(self, names):
        """Strike the next pass of some nodes, all in the same way."""
        kind = self._chance.choice(self._strikes)
        chances = [Random(self._chance.random()) for _ in names]
        if self._line.admits(f"{kind} in a pass of {', '.join(names)}", self._cluster.now_s()):
            await asyncio.gather(
                *map(partial(self._strike_pass, kind), names, chances, strict=True)
            )
        else:
            await asyncio.sleep(_NOTICED_S)

    async def _strike_pass(self, kind, name, chance):
        """Strike until a pass has ended. A restart resumes the pass, so that may be struck too."""
        machine = self._cluster.nodes[name]
        if chance.random() < 0.15:
            await asyncio.sleep(chance.uniform(*_SOON_S))
        elif not await self._next_rewrap(machine):
            return
        await self._strike(kind, machine, chance)
        while chance.random() < 0.5 and not self._stopped and await self._next_rewrap(machine):
            await self._strike(chance.choice(self._strikes), machine, chance)

    async def _next_rewrap(self, machine):
        """Return whether a node is about to rewrap pages, as soon as it is."""
        started = self._cluster.loop.create_future()

        def look(call):
            unused_keys(machine)
            if _is_rewrap(call) and not started.done():
                started.set_result(None)

        machine.disk.key_file_observers.append(look)
        await asyncio.wait([started], timeout=_NOTICED_S)
        machine.disk.key_file_observers.remove(look)
        return started.done()

    async def _strike(self, kind, machine, chance):
        cluster, disk, name = self._cluster, machine.disk, machine.name
        if not machine.process.running or name in cluster.in_repair:
            return
        met = cluster.met if _is_rewrap(disk.key_file_work) else Counter()
        which = _PASSES[NOT_WRAPPED.id not in keys_in(disk.key_files.image())]
        met[f"{which}: {kind}"] += 1
        if kind == "full disk":
            await fill_disk(cluster, machine, chance.uniform(*_LASTS_S))
            return
        if kind != "read errors":
            met.update(
                f"{which}: a crash leaves {what}" for what in self._crash(kind, machine, chance)
            )
        if "read errors" in kind:
            place, pattern = chance.choice(PLACES), chance.choice(PATTERNS)
            cluster.note(f"reads of {place} fail {pattern} on {name}")
            cluster.disturb(name)
            fail_reads(disk, place, pattern, chance)
        if kind != "read errors":
            await asyncio.sleep(chance.uniform(*_DOWN_S))
            self._start(machine)
        if "read errors" in kind:
            await asyncio.sleep(chance.uniform(*_LASTS_S))
            cluster.note("reads work again")
            cluster.disturb(name)
            mend_reads(disk)

    def _crash(self, kind, machine, chance):
        """End a process at any write or sync of its work. Returns what that does to the pages."""
        disk = machine.disk
        pages = disk.key_files.copies[0].size() // PAGE_BYTES
        call, disk.key_file_work = disk.key_file_work, None
        if call is not None:
            disk.key_files.crash_during(call, chance.randint(0, 2 * (pages + 1)))
        (self._cluster.kill if kind == "kill" else self._cluster.power_off)(machine.name)
        files = disk.key_files.image()
        by_page = keys_by_page(files)
        found = (
            any(len(named) > 1 for named in by_page),
            any(not all(keys_by_page([file])) for file in files),
            len({*map(frozenset, by_page)}) > 1,
        )
        return [wreck for wreck, is_found in zip(_WRECKS, found, strict=True) if is_found]

    def _start(self, machine):
        if machine.process.dead and machine.name not in self._cluster.in_repair:
            self._cluster.note(f"{machine.name} starts")
            machine.start()


class Finalizer(_Operator):
    """Upgrades a node of a cluster that has the format before wrapping, which finalizes it."""

    stream, line = "finalizing", "v"

    async def run(self):
        await asyncio.sleep(self._chance.uniform(0.0, self._chance.choice(_FINALIZED_AFTER_S)))
        while not self._stopped and self._unfinalized():
            if len(self._cluster.alive()) == len(self._cluster.nodes):
                await asyncio.gather(self._strike_passes(self._some_nodes()), self._finalize())
            await asyncio.sleep(_RETRY_S)

    async def end(self):
        if self._unfinalized():
            await asyncio.gather(self._strike_passes(self._some_nodes()), self._finalize())
            await self._cluster.calm()
        give_up_s = self._cluster.now_s() + _WRAPPED_S
        while left := self._unfinalized():
            assert self._cluster.now_s() < give_up_s, f"I97: {left} cannot be finalized"
            await self._finalize()
            await asyncio.sleep(_RETRY_S)

    def _unfinalized(self):
        nodes = self._cluster.nodes
        return [
            n for n in self._cluster.rings.nodes if stored_format(nodes[n].disk) < NEWEST_FORMAT
        ]

    async def _finalize(self):
        machine = self._cluster.nodes[self._chance.choice(self._cluster.rings.nodes)]
        if machine.node is not None and machine.name not in self._cluster.in_repair:
            self._tell(f"{machine.name} is upgraded")
            install_this_release()
            self._cluster.kill(machine.name)
            await asyncio.sleep(_SOON_S[1])
            self._start(machine)


class Rotations(_Operator):
    """Adds keys to the nodes' lists, destroys the unused ones, and makes mistakes."""

    stream, line = "rotations", "w"

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._steps = ("add a key", "add a key", "go back to an older key", *_MISTAKES)
        #: The right list of each node whose file is wrong.
        self._corrections = {}
        self._destroyed = {name: [] for name in cluster.nodes}
        for machine in cluster.nodes.values():
            machine.on_key_missing = partial(self._find_old_keys, machine)

    def vary(self):
        super().vary()
        self._steps = ["add a key", *self._some(self._steps)]

    async def run(self):
        changing = self._cluster.loop.create_task(self._change_lists())
        while not changing.done():
            self._destroy_unused_keys()
            await asyncio.wait([changing], timeout=_LOOK_S)
        changing.result()

    async def _change_lists(self):
        while not self._stopped:
            await asyncio.sleep(self._chance.uniform(*_QUIET_S))
            step, names = self._chance.choice(self._steps), self._some_nodes()
            chance, lasts_s = Random(self._chance.random()), self._chance.uniform(*_LASTS_S)
            if self._line.admits(f"{step} on {', '.join(names)}", self._cluster.now_s()):
                for name in names:
                    self._change(step, self._cluster.nodes[name], chance)
            await asyncio.gather(self._strike_passes(names), self._correct(lasts_s))

    def _change(self, step, machine, chance):
        before, new = machine.own_keys or [], new_node_key(chance)
        if len(before) >= _KEYS_MAX:
            return
        must_restart = machine.own_keys is None or step in ("wrong list", "list forgotten")
        if machine.own_keys is None or step == "add a key":
            machine.own_keys = [new, *before]
        elif step == "go back to an older key":
            machine.own_keys = before[::-1]
        else:
            self._cluster.met[f"node keys: {step}"] += 1
            right = {"key removed early": [new, *before], "wrong list": [*before, new]}
            self._corrections[machine.name] = right.get(step, before)
            wrong = {"list unreadable": before, "list forgotten": None}
            machine.own_keys = wrong.get(step, [new])
            machine.is_key_list_readable = step != "list unreadable"
        self._tell(f"{step}: {machine.name} has the keys {machine.own_keys}")
        if must_restart:
            self._restart(machine)

    async def _correct(self, after_s):
        if self._corrections:
            await asyncio.sleep(after_s / 2)
            self._confirm_rejected_lists()
            await asyncio.sleep(after_s / 2)
        while self._corrections:
            name, keys = self._corrections.popitem()
            machine = self._cluster.nodes[name]
            must_restart = machine.own_keys is None
            machine.own_keys, machine.is_key_list_readable = keys, True
            self._tell(f"the list of {name} is corrected to {keys}")
            if must_restart:
                self._restart(machine)

    def _confirm_rejected_lists(self):
        for machine in self._cluster.alive():
            if machine.name in self._corrections and machine.node and machine.process.running:
                wrapping = machine.node.background.wrapping
                if rejected := wrapping.status().rejected_list:
                    self._tell(f"the list of {machine.name} is confirmed")
                    wrapping.confirm_list(rejected[0], "operator")

    def _restart(self, machine):
        """Let a node find out whether it has a list, which it does only at a start."""
        if not machine.process.dead:
            self._cluster.kill(machine.name)
            self._start(machine)

    def _destroy_unused_keys(self):
        for name, machine in self._cluster.nodes.items():
            for key in unused_keys(machine):
                if name not in self._corrections and key in (machine.own_keys or ())[1:]:
                    check_opens_nothing(machine.disk, key)
                    machine.own_keys = [other for other in machine.own_keys if other != key]
                    self._destroyed[name].append(key)
                    self._cluster.met["node keys: key destroyed"] += 1
                    self._tell(f"the unused key {key} of {name} is destroyed")

    def _find_old_keys(self, machine):
        """Apply rule 4."""
        name, disk = machine.name, machine.disk
        self._cluster.met["node keys: start rejected"] += 1
        if name in self._corrections:
            return
        for key in [
            key for key in self._destroyed[name] if key.id in keys_in(disk.key_files.image())
        ]:
            assert disk.has_old_key_files, f"I94: {name} needs {key}, which it reported as unused"
            self._destroyed[name].remove(key)
            machine.own_keys = [*machine.own_keys, key]
            self._cluster.met["node keys: old key found again"] += 1
            self._tell(f"the destroyed key {key} of {name} is found again")


class FullDisks(Trouble):
    """Keeps key files from growing, while crashes use up their free slots."""

    stream, line = "full disks", "x"

    async def run(self):
        cluster, chance = self._cluster, self._chance
        while not self._stopped:
            await asyncio.sleep(chance.uniform(*_QUIET_S))
            machine = chance.choice([*cluster.nodes.values()])
            crashes, lasts_s = chance.randint(0, _CRASHES_MAX), chance.uniform(*_LASTS_S)
            if not self._line.admits(f"{machine.name} is full", cluster.now_s()):
                await asyncio.sleep(lasts_s)
                continue
            filled = cluster.loop.create_task(fill_disk(cluster, machine, lasts_s))
            for _ in range(crashes):
                await asyncio.sleep(lasts_s / (_CRASHES_MAX + 1))
                if machine.process.running and machine.name not in cluster.in_repair:
                    cluster.power_off(machine.name)
                    cluster.note(f"{machine.name} starts")
                    machine.start()
            await filled


async def fill_disk(cluster, machine, for_s):
    """Keep a node's key files from growing for a while."""
    cluster.note(f"the key files of {machine.name} cannot grow")
    machine.disk.key_files.is_full = True
    await asyncio.sleep(for_s)
    cluster.met["full disk: short of keys"] += machine.engine.is_short_of_keys
    machine.disk.key_files.is_full = False
    cluster.note(f"the key files of {machine.name} can grow")


async def wrapped(cluster):
    """Wait until every node needs only its first key (I97)."""

    def unfinished():
        for machine in cluster.alive():
            unused_keys(machine)
        return [problem for machine in cluster.alive() for problem in unfinished_wrapping(machine)]

    await cluster.until_none(unfinished, _WRAPPED_S, _RETRY_S)


def _is_rewrap(call):
    return getattr(getattr(call, "func", None), "__name__", "") == "rewrap"
