"""Plays a script on a simulated cluster, undoes its faults, and checks the history.

Saved histories depend on what each step does here. So give a new behaviour a new step or field.
"""

import asyncio
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from docservice.consistency import DEFAULT_CONSISTENCY
from docservice.operations.keys import redis_quorums
from kvnode.errors import AdminRequestRefused, StoreError
from kvnode.state.region_states import is_region_declared_gone
from kvnode.storage.keys import region_state_key
from kvnode.topology.settings import (
    AntiEntropySettings,
    HintSettings,
    LifecycleSettings,
    RegionSettings,
)
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import SimSession, id_of_key, quorum_of_three
from tests.simulation.clocks import ClockFaults
from tests.simulation.cluster import settings_of
from tests.simulation.conditions import Conditions
from tests.simulation.convergence import fenced, level, lost_keys, sealed
from tests.simulation.histories import recovered
from tests.simulation.key_faults import KeyFaults
from tests.simulation.labels import Label
from tests.simulation.loop import Order
from tests.simulation.plan import Plan, PlannedFault
from tests.simulation.processes import ProcessState
from tests.simulation.progress import probe
from tests.simulation.run import simulate
from tests.simulation.staged import states
from tests.simulation.staged.script import Erase, Jump
from tests.simulation.strikes import Words, say
from tests.support.levels import quorums_at_level_one

#: Most clocks are corrected within this share of the retention, before their jump is confirmed.
_JUMP_SHARE = 0.7
#: A node has started, or has stored an operator's declaration, by then.
_DONE_S = 10.0
_LEVELS = {"objects": {}, "w=1": {"w": 1}, "quorum": {"consistency": "quorum"}}


def play_script(script, plan=None):
    """Run and check a staged history, and return its cluster. Raises Violation."""
    plan, setup = plan or Plan(), script.setup
    steps = {name: step for name, step in script.named_steps().items() if plan.includes(name)}

    async def scenario(cluster):
        cluster.features = frozenset({"staged"})
        if len(setup.regions) > 1 and setup.seed % 2:
            cluster.labels.give_homes(setup.regions, setup.seed)
        player = _Player(cluster, plan, has_jumps=Jump in map(type, steps.values()))
        for name, step in steps.items():
            plan.admits(PlannedFault(name, str(step), cluster.now_s()))
            await getattr(player, type(step).__name__.lower())(step)
        await player.undo_faults()
        await level(cluster)
        await recovered(cluster)
        cluster.watch.level_s = cluster.now_s()
        await probe(cluster)
        await sealed(cluster)
        plan.reached |= dict.fromkeys(sorted(states.logged_events(cluster)), "")

    conditions = Conditions(
        tick_ms=setup.tick_ms,
        reuses_deleted_keys=setup.reuses_deleted_keys,
        erasure_deadline_s=setup.erasure_deadline_s,
        erasures=Erase in map(type, steps.values()),
    )
    order = Order.UNIFORM if setup.runs_callbacks_in_any_order else Order.PROCESSES
    return simulate(scenario, setup.seed, _settings(setup), order=order, conditions=conditions)


def _settings(setup):
    hints = HintSettings(window_s=setup.hint_window_s)
    return settings_of(
        setup.nodes_per_region,
        regions=setup.regions,
        partitions=1,
        hints=hints if setup.has_hints else replace(hints, total_bytes_max=0),
        lifecycle=LifecycleSettings(
            tombstone_retention_s=setup.retention_s,
            purge_bucket_s=setup.purge_bucket_s,
            sweep_interval_s=setup.sweep_interval_s,
        ),
        antientropy=AntiEntropySettings(interval_s=setup.repair_interval_s),
        between=RegionSettings(compare_interval_s=setup.repair_interval_s),
    )


class _Player:
    """Has a method for each type of step."""

    def __init__(self, cluster, plan, *, has_jumps):
        self._cluster, self._plan = cluster, plan
        self._clocks = ClockFaults(cluster, plan) if has_jumps else None
        self._strikes = Words(cluster, plan)
        self._key_faults = KeyFaults(cluster, plan)
        self._latency_s = dict(cluster.loop.network.latency_s)
        self._clients, self._requests, self._jumps = {}, [], []
        #: The step that has declared a region gone, until the region is back.
        self._gone = None

    async def undo_faults(self):
        cluster = self._cluster
        await asyncio.gather(*self._requests)
        await self.heal()
        await self.start()
        if self._gone is not None:
            await cluster.until(partial(self._serves, self._gone.via), _DONE_S, "a node starts")
            await self.back()
        await asyncio.gather(*self._jumps)
        await cluster.calm()
        if self._clocks is not None:
            await self._clocks.end()

    async def request(self, step):
        if step.client not in self._clients:
            self._clients[step.client] = _Client(self._cluster, step.client, self._plan.reached)
        self._requests.append(self._cluster.loop.create_task(self._clients[step.client].send(step)))

    async def wait(self, step):
        await asyncio.sleep(step.seconds)

    async def cut(self, step):
        links = [(one, other) for one in step.sources for other in step.targets if one != other]
        links += [] if step.is_one_way else [link[::-1] for link in links]
        self._cluster.note(f"cut {' '.join(map('>'.join, links))}")
        for link in links:
            self._cluster.loop.network.cut(*link)

    async def slow(self, step):
        self._cluster.note(f"{step.machine} has a latency of {step.latency_s} s")
        latency_s = self._cluster.loop.network.latency_s
        for other in self._cluster.machines:
            for link in ((step.machine, other), (other, step.machine)):
                latency_s[link] = (step.latency_s / 2, step.latency_s)

    async def heal(self, _=None):
        network = self._cluster.loop.network
        # The first note counts as the first fault, and some checks are stricter until then.
        if self._cluster.faults:
            self._cluster.note("the network works again")
        network.heal_all()
        network.latency_s.clear()
        network.latency_s.update(self._latency_s)

    async def stop(self, step):
        cluster = self._cluster
        stop = {"kill": cluster.kill, "pause": cluster.pause, "power": cluster.power_off}[step.how]
        stop(*(name for name in step.machines if cluster.machines[name].process.running))

    async def wipe(self, step):
        if self._gone is None and self._strikes.is_healed(step.node):
            self._cluster.met["disk wiped in a stage"] += 1
            await self._strikes.take_down_and_wipe(step.node)

    async def keys(self, step):
        if self._gone is None and self._strikes.is_healed(step.node):
            await self._key_faults.strike(step.node, step.fault)

    async def start(self, _=None):
        for name, machine in self._cluster.machines.items():
            if machine.process.state is ProcessState.PAUSED:
                self._cluster.resume(name)
            elif machine.process.dead:
                self._cluster.note(f"{name} starts")
                machine.start()

    async def jump(self, step):
        cluster, lasts_s = self._cluster, step.lasts_s
        if not all(jump.done() for jump in self._jumps):
            return
        if len(step.machines) > 1:
            lasts_s = min(lasts_s, _JUMP_SHARE * cluster.settings.lifecycle.tombstone_retention_s)
        cluster.met["clocks jumped in a stage"] += 1
        moves = (self._clocks.move(name, 0.0, step.seconds, lasts_s) for name in step.machines)
        self._jumps += map(cluster.loop.create_task, moves)

    async def gone(self, step):
        cluster = self._cluster
        # Like a wipe, this destroys copies, so the previous loss must have healed.
        has_all_nodes = all(map(self._serves, cluster.nodes))
        is_safe = self._gone is None and has_all_nodes and not fenced(cluster)
        is_safe = is_safe and not lost_keys(cluster)
        is_safe = is_safe and self._strikes.have_same_region_states()
        if is_safe and await self._declare(step, gone=True):
            cluster.met["region gone in a stage"] += 1
            self._gone = step

    async def back(self, _=None):
        if self._gone is not None and await self._declare(self._gone, gone=False):
            self._gone = None

    async def erase(self, step):
        self._cluster.erasers.via = step.via
        self._cluster.erasers.start(step.kind, tenant="", subject=step.subject)

    async def _declare(self, step, *, gone):
        """Declare a region gone or back, and return whether the node has accepted that."""
        if not self._serves(step.via):
            return False
        try:
            say(self._cluster, step.via, step.region, gone=gone)
        except AdminRequestRefused:
            return False

        def is_stored():
            row = self._cluster.nodes[step.via].disk.values.get(region_state_key(step.region), b"")
            return is_region_declared_gone(int.from_bytes(row, "big")) == gone

        await self._cluster.until(is_stored, _DONE_S, f"{step.via} has not stored the declaration")
        return True

    def _serves(self, name):
        machine = self._cluster.machines[name]
        return machine.process.running and machine.documents is not None


class _Client:
    """Uses one key, or else one document after the other by its id."""

    def __init__(self, cluster, name, reached):
        self._cluster, self._name, self._reached = cluster, name, reached
        self._has_key = name.startswith("k")
        self._session = SimSession(2 * int(name[1:]) + self._has_key + 1)
        self._turn = asyncio.Lock()
        self._id, self._put_count = None, 0

    async def send(self, step):
        if step.races:
            await self._send(step, None)
        else:
            async with self._turn:
                await self._send(step, self._session if step.has_session else None)

    async def _send(self, step, session):
        cluster, is_put = self._cluster, step.verb.startswith("put")
        # The checks recognize a reused key by its first request.
        if self._id is None and not is_put:
            return
        stored = self._id and states.state_of_document(cluster, self._id, step.via)
        node, number = states.state_of_node(cluster, step.via), len(cluster.history)
        request = self._put if is_put else self._use
        # The history has recorded the failure.
        with suppress(StoreError, NoAnswer):
            await request(step, timeout_s=step.timeout_s, session=session)
        result = f"{step.verb}: {type(cluster.history[number].answer).__name__}"
        self._reached.setdefault(f"{result}, {stored}", self._name)
        self._reached.setdefault(f"{result}, {node}", self._name)

    def _quorums(self, step):
        settings = self._cluster.machines[step.via].settings_in_effect
        if step.level == "redis":
            return redis_quorums(settings)
        return quorums_at_level_one(settings, DEFAULT_CONSISTENCY._replace(**_LEVELS[step.level]))

    async def _put(self, step, **how):
        cluster, quorums = self._cluster, self._quorums(step)
        self._put_count += 1
        content, how["ttl_s"] = f"{self._name}, value {self._put_count}", step.ttl_s
        cluster.labels.by_content[content] = Label(subjects=(step.subject,) if step.subject else ())
        if self._has_key:
            self._id, how["create_only"] = id_of_key(self._name), step.verb == "put if absent"
            await cluster.put(step.via, self._name, content, quorums, **how)
        else:
            write = quorum_of_three(quorums.write)
            self._id = (await cluster.create(step.via, content, write=write, **how)).document_id

    async def _use(self, step, **how):
        cluster, via, quorums = self._cluster, step.via, self._quorums(step)
        match step.verb:
            case "get" if self._has_key:
                await cluster.get(via, self._name, quorums, **how)
            case "get" | "read":
                await cluster.read(via, self._id, **how)
            case "take" if self._has_key:
                await cluster.take_key(via, self._name, **how)
            case "take":
                await cluster.take(via, self._id, **how)
            case "delete key" if self._has_key:
                await cluster.delete_key(via, self._name, quorums, erase=step.erases, **how)
            case _:
                write = quorums.write
                how |= {"sloppy": write.sloppy, "each_region": write.quorum_in_each_region}
                count = quorum_of_three(write)
                await cluster.delete(via, self._id, write=count, erase=step.erases, **how)
