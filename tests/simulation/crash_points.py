"""Typical operations, and their crash points: after each step, on each node.

Rules
-----
1. An operation is a scenario that does its work within ``Crash.during``. It is run once
   undisturbed, and the loop's steps in that part are counted. Then it is run again for every step
   and every kind of crash. Equal seeds take equal steps, so each run is the same up to its strike.
2. A machine that loses power is started again when the others have noticed, a killed process at
   once. So the work is finished in one case by the machines that are left, in the other by the new
   process.
3. Then the cluster repairs itself without a request. Every document is read, or has left every disk
   if it was to be purged. Every machine works, and the history is judged as any other
   (``run.simulate``).
4. No strike costs a disk its contents, so no node may fence itself.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple

from kvnode.errors import IdempotencyKeyReused, StoreError
from kvnode.model.codec import DELETED
from kvnode.rpc.liveness import HEARTBEAT_TIMEOUT_S
from kvnode.rpc.request_types import PhaseProgress
from kvnode.topology.ids import partition_of
from kvnode.topology.layout import RebalancePhase
from kvnode.topology.settings import (
    AntiEntropySettings,
    ClusterSettings,
    HintSettings,
    LifecycleSettings,
)
from tests.simulation.checker.history import NoAnswer
from tests.simulation.cluster import DOCS, SimCluster, settings_of
from tests.simulation.convergence import converge, ended, fenced, level, settle
from tests.simulation.histories import works
from tests.simulation.run import simulate
from tests.simulation.support.lifecycle import purged
from tests.simulation.support.rebalancing import begin, changed, phases

#: Crashes also hit the work that continues for this long after the response.
_BEHIND_S = 0.02
#: The crash points of a purge start this long before its proposal is due, to cover all of it.
_LEAD_S = 0.02
#: After a strike, the result of the operation is clear by then: clients have given up.
_PATIENCE_S = 3.0
_WITHIN_S = 30.0
_CHANGED_S = 60.0
_KEY = "key"
_BODIES = ("the first body", "the second body")


class Strike(NamedTuple):
    """The machines that are struck at once. They lose power, or their process is killed."""

    how: str
    names: tuple[str, ...]

    def __str__(self):
        return f"{self.how} {' '.join(self.names)}"


class Crash:
    """One run of an operation.

    Args:
        strike: The crash to inject after loop step ``step``; None for no crash.
    """

    def __init__(self, cluster, strike, step):
        self._cluster = cluster
        self._strike = strike
        self._step = step
        #: The steps of the operation if nothing strikes.
        self.steps = range(0)
        #: Whether the operation was finished before its clients gave up.
        self.through = False

    async def during(self, work):
        """Run the operation, inject the crash during it, and restart the crashed machines."""
        loop, over = self._cluster.loop, asyncio.Event()
        first = loop.steps + 1

        def end():
            self.steps = range(first, loop.steps + 1)
            over.set()

        task = loop.create_task(work)
        task.add_done_callback(lambda _: loop.call_later(_BEHIND_S, end))
        if self._strike is not None:
            loop.at_step(self._step, partial(self._hit, self._strike, over))
        await over.wait()
        if self._strike is not None and self._strike.how == "kill":
            self._start(self._strike)
        await asyncio.wait([task], timeout=_PATIENCE_S)
        self.through = await _outcome(task)
        if self._strike is not None and self._strike.how == "power":
            await self._cluster.noticed(*self._strike.names)
            self._start(self._strike)
        await self._cluster.ready()

    def _hit(self, strike, over):
        if strike.how == "kill":
            self._cluster.kill(*strike.names)
        else:  # what was being written is lost: where it arrived, a later step is the same
            self._cluster.power_off(*strike.names, tearing=False)
        over.set()

    def _start(self, strike):
        for name in strike.names:
            self._cluster.note(f"{name} starts")
            self._cluster.nodes[name].start()


async def _outcome(task):
    """Return whether the work is done, and cancel it if not. Raises errors no client may see."""
    if task.cancel():
        await asyncio.wait([task])
        return False
    error = task.exception()
    if error is not None and not isinstance(error, StoreError | NoAnswer):
        raise error
    return error is None


# The operations --------------------------------------------------------------------------------


async def create(cluster, crash, write):
    await crash.during(cluster.create("a1", "created", write=write))


async def keyed_create(cluster, crash, via):
    """In the strong mode a body is elected, then written. Repeated creates return the same one."""
    await crash.during(cluster.create(via, _BODIES[0], key=_KEY, write=2))
    await cluster.create("a2", _BODIES[0], key=_KEY, write=2)
    await _refused(cluster, "a3", _BODIES[1])


async def race_for_a_key(cluster, crash):
    """Two bodies are sent under one key. Once both have been repeated, one has won."""

    async def attempt(via, body):
        try:
            await cluster.create(via, body, key=_KEY, write=2)
        except StoreError, NoAnswer:
            return False
        return True

    async def race():
        await asyncio.gather(attempt("a1", _BODIES[0]), attempt("a2", _BODIES[1]))

    await crash.during(race())
    won = [await attempt("a1", _BODIES[0]), await attempt("a2", _BODIES[1])]
    assert sorted(won) == [False, True]
    await _refused(cluster, "a3", _BODIES[won.index(False)])


async def _refused(cluster, via, body):
    try:
        await cluster.create(via, body, key=_KEY, write=2)
    except IdempotencyKeyReused:
        return
    raise AssertionError(f"{body!r} was created under a key that has another one")


async def delete(cluster, crash, write):
    created = await cluster.create("a1", "to be deleted", write=3)
    await crash.during(cluster.delete("a1", created.document_id, write=write))


async def hint_delivery(cluster, crash):
    """Hints for a create and a delete are delivered, by an owner or a fallback node."""
    holder, _, target = owners = cluster.ring.owners[0]
    keys = cluster.keys_of(*owners)
    doomed = await cluster.create(holder, "to be deleted", key=next(keys), write=3)
    await cluster.lose(target)
    await cluster.create(holder, "missed", key=next(keys), write=2)
    await cluster.delete(holder, doomed.document_id, write=2)
    await cluster.restart(target)
    await crash.during(settle(cluster))


async def restart(cluster, crash):
    """A process starts, and all its peers confirm the start. It may die again meanwhile."""
    await cluster.create("a1", "known to all", write=3)
    await cluster.lose("a3")
    await cluster.create("a1", "missed", write=2)
    cluster.nodes["a3"].start()
    await crash.during(cluster.ready())


async def exchange(cluster, crash):
    """Anti-entropy exchanges creates and deletes without hints, in both directions."""
    one, _, other = owners = cluster.ring.owners[0]
    keys = cluster.keys_of(*owners)
    known = [await cluster.create(one, f"known {n}", key=next(keys), write=3) for n in range(2)]
    cluster.loop.network.partition([other], [name for name in cluster.nodes if name != other])
    for via, before in zip((one, other), known, strict=True):
        await cluster.create(via, f"only known to {via}", key=next(keys), write=1)
        await cluster.delete(via, before.document_id, write=1)
    # By then the nodes have noticed the cut.
    await asyncio.sleep(2 * HEARTBEAT_TIMEOUT_S)
    cluster.loop.network.heal_all()
    connected = cluster.nodes[one].serving.transport.connected
    await cluster.until(lambda: connected(other), _WITHIN_S, "not connected")
    await crash.during(settle(cluster))


async def purge(cluster, crash):
    """All owners promise, the bucket is purged, and the deleted document leaves every disk."""
    doomed = await cluster.create("a1", "to be purged", write=3)
    await cluster.create("a1", "to be kept", write=3)
    await cluster.delete("a1", doomed.document_id, write=3)
    leader = cluster.nodes[cluster.owners(doomed.document_id)[0]].serving
    partition = partition_of(doomed.document_id, cluster.ring.partitions)
    lifecycle, forest = leader.replica.lifecycle, leader.replica.records.forest
    due_ms = (forest.oldest_bucket_number(DELETED, partition) + 1) * lifecycle.bucket_ms
    await asyncio.sleep((due_ms - lifecycle.time_passed_on_all_clocks_ms()) / 1000 - _LEAD_S)
    await crash.during(purged(cluster, doomed.document_id))


async def rebuild_of_an_empty_disk(cluster, crash):
    """A node starts with an empty disk, and gets everything that it had from the others."""
    ids = [(await cluster.create("a1", f"text {n}", write=3)).document_id for n in range(6)]
    await cluster.delete("a2", ids[0], write=3)
    cluster.wipe("a3")
    cluster.nodes["a3"].start()
    await crash.during(_rebuilt(cluster))


async def rebuild_of_an_old_disk(cluster, crash):
    """A node starts on an old copy of its disk, with a document that was purged since."""
    doomed = await cluster.create("a1", "to be purged", write=3)
    copy = await cluster.copied("a3")
    await cluster.create("a2", "written after the copy", write=3)
    await cluster.delete("a1", doomed.document_id, write=3)
    await purged(cluster, doomed.document_id)
    cluster.replace_disk("a3", copy)
    cluster.nodes["a3"].start()
    await crash.during(_rebuilt(cluster))


async def _rebuilt(cluster):
    machine = cluster.nodes["a3"]
    await cluster.until(
        lambda: machine.documents is not None and not fenced(cluster),
        _WITHIN_S,
        lambda: fenced(cluster),
    )


async def join(cluster, crash, phase):
    """A node joins, and all nodes go through the phases of the layout change."""
    await _texts(cluster)
    begin(cluster, add=("a4",))
    await _changes(cluster, crash, phase)


async def leave(cluster, crash, phase):
    """A node leaves, and all nodes go through the phases of the layout change."""
    await _texts(cluster)
    begin(cluster, remove=("a2",))
    await _changes(cluster, crash, phase)


async def _texts(cluster):
    for number in range(8):
        await cluster.create("a1", f"text {number}", write=3)


async def _changes(cluster, crash, phase):
    epoch = 1 + (phase or len(RebalancePhase))
    layouts = [one.serving.layouts for one in cluster.nodes.values()]
    await cluster.until(
        lambda: any(
            one.own_region_layout.epoch == epoch - 1
            and one._member_progress.get(one._node) is PhaseProgress.DONE
            for one in layouts
        ),
        _CHANGED_S,
        lambda: phases(cluster),
    )
    await crash.during(
        cluster.until(
            lambda: all(one.own_region_layout.epoch >= epoch for one in layouts),
            _CHANGED_S,
            lambda: phases(cluster),
        )
    )
    await changed(cluster)


# The table -------------------------------------------------------------------------------------


def _settings(nodes=3, hints=None):
    often = AntiEntropySettings(interval_s=1.0)
    return settings_of(nodes, partitions=4, hints=hints, antientropy=often)


def _ending():
    """Return settings with frequent repairs, in which tombstones are purged within seconds."""
    return settings_of(
        partitions=4,
        antientropy=AntiEntropySettings(interval_s=1.0),
        lifecycle=LifecycleSettings(
            tombstone_retention_s=3.0, purge_bucket_s=1.0, sweep_interval_s=0.2
        ),
    )


def _spare():
    """Return settings with frequent repairs and a spare node that is not a member yet."""
    often = AntiEntropySettings(interval_s=1.0)
    return settings_of(spares=1, partitions=4, antientropy=often)


class Operation(NamedTuple):
    """An operation, and the crashes to inject into it."""

    scenario: Callable[[SimCluster, Crash], Coroutine[Any, Any, None]]
    settings: ClusterSettings
    #: CI crashes only at every ``stride``-th step, so that all operations get a similar number of
    #: points.
    stride: int
    #: Nodes that may legitimately be fenced.
    doubted: tuple[str, ...] = ()
    #: Whether deleted documents must leave the disks.
    ends: bool = False
    #: Whether a single run takes most of a second, so that only ``make test-long`` runs it.
    long: bool = False


OPERATIONS = {
    **{f"create W={w}": Operation(partial(create, write=w), _settings(), 7) for w in (1, 2, 3)},
    "keyed create": Operation(partial(keyed_create, via="a1"), _settings(), 9),
    "keyed create by a service": Operation(partial(keyed_create, via=DOCS), _settings(), 9),
    "race for a key": Operation(race_for_a_key, _settings(), 13),
    **{f"delete W={w}": Operation(partial(delete, write=w), _settings(), 7) for w in (1, 2, 3)},
    "hints of an owner": Operation(hint_delivery, _settings(), 53),
    "hints of a fallback node": Operation(hint_delivery, _settings(4), 83),
    "restart": Operation(restart, _settings(), 61),
    "exchange": Operation(exchange, _settings(hints=HintSettings(target_bytes_max=0)), 101),
    "purge": Operation(purge, _ending(), 97, ends=True),
    "rebuild of an empty disk": Operation(rebuild_of_an_empty_disk, _settings(), 131, ("a3",)),
    "rebuild of an old disk": Operation(rebuild_of_an_old_disk, _ending(), 199, ("a3",), ends=True),
    "join, SWITCH": Operation(partial(join, phase=RebalancePhase.SWITCH), _spare(), 201, long=True),
    "leave, RETIRE": Operation(
        partial(leave, phase=RebalancePhase.RETIRE), _settings(4), 201, long=True
    ),
}


class Point(NamedTuple):
    """A crash point: an operation, a crash and a step, written ``purge: power a2: 4711``."""

    operation: str
    strike: Strike
    step: int

    def __str__(self):
        return f"{self.operation}: {self.strike}: {self.step}"


def point_of(text):
    operation, strike, step = text.split(": ")
    how, *names = strike.split()
    return Point(operation, Strike(how, tuple(names)), int(step))


def steps_of(operation):
    return _play(operation).steps


def strikes_on(operation):
    """Strikes on all nodes at once, and on each alone."""
    names = [node.id for node in OPERATIONS[operation].settings.node]
    alone = [Strike(how, (name,)) for how in ("power", "kill") for name in names]
    return [Strike("power", tuple(names)), *alone]


def points_of(operation, stride=1):
    """Yield a crash point for every ``stride``-th step. Each strike starts at another offset."""
    steps = steps_of(operation)
    # Each strike has a point, also in a short operation.
    stride = min(stride, len(steps))
    for number, strike in enumerate(strikes_on(operation)):
        for step in steps[number * stride // len(strikes_on(operation)) :: stride]:
            yield Point(operation, strike, step)


def cut(point):
    """Inject a crash into an operation, and check the result.

    True if the operation still finished.
    """
    try:
        return _play(*point).through
    except BaseException as error:
        again = "pytest tests/simulation/test_crash_points.py -k replay"
        error.add_note(f"replay: STELE_CUT='{point}' .venv/bin/{again}")
        raise


def _play(name, strike=None, step=0):
    operation = OPERATIONS[name]
    crashes = []

    async def scenario(cluster):
        crashes.append(Crash(cluster, strike, step))
        await operation.scenario(cluster, crashes[0])
        await level(cluster)
        await (ended if operation.ends else converge)(cluster)
        await works(cluster)
        fenced = [one.name for one in cluster.nodes.values() if one.events("node.fenced")]
        assert fenced == [*operation.doubted], f"I22: the disks of {fenced} are doubted"

    simulate(scenario, 0, operation.settings)
    return crashes[0]
