"""An operator who adds a region and retires another, and faults that strike at each stage.

Rules
-----
1. As the commands do, the operator repeats a request until it has taken effect. A request whose
   command is killed goes on in the node.
2. The founders' files do not have the added region, until some time after it was added.
3. The nodes of a retired region must erase their records, or say why not (I121). They are switched
   off before the last checks, so that the other regions must have everything by themselves.
"""

import asyncio
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from kvnode.admin import actions
from kvnode.errors import AdminRequestRefused, ReadFailed
from kvnode.model.codec import decode_without_verifying
from kvnode.storage.keys import RECORD_PREFIX
from kvnode.topology.rings import build_initial_rings
from kvnode.views.former_disks import RETIRED
from kvnode.views.regions import NewRegion
from tests.simulation.checker.history import NoAnswer
from tests.simulation.cluster import added_layout
from tests.simulation.commands import run_on
from tests.simulation.convergence import unready_reasons
from tests.simulation.nemesis import Nemesis
from tests.simulation.plan import Trouble

_ASK_EVERY_S = 0.25
#: A change ends within this time once there are no more faults.
_CHANGED_S = 200.0
_CANCELLED_SHARE, _COMMAND_KILLED_SHARE = 0.25, 0.3
_ADDITION_STAGES = ("outside", "rebuilding", "catching up")
_RETIREMENT_STAGES = ("draining", "closed", "released", "left")
COUNTED_IN_ADDITIONS = (
    *("region added", "command killed"),
    *(f"{kind} node struck while {stage}" for kind in ("new", "old") for stage in _ADDITION_STAGES),
)
COUNTED_IN_RETIREMENTS = (
    *("region retired", "retirement cancelled", "retired disk erased"),
    *(f"{kind} node struck while {s}" for kind in ("new", "old") for s in _RETIREMENT_STAGES),
)


async def _request(action, machine, *arguments, **options):
    """Return a node's response to an admin request, or its refusal."""
    try:
        return await action(machine.serving, *arguments, **options)
    except AdminRequestRefused as error:
        return error
    except ReadFailed as error:
        # The admin API responds with 503.
        return AdminRequestRefused(str(error))


async def ask(machine, action, *arguments, **options):
    """Send an admin request to a node. Raises AdminRequestRefused or NoAnswer."""
    result = await run_on(machine, partial(_request, action, machine, *arguments, **options))
    if isinstance(result, AdminRequestRefused):
        raise result
    return result


def new_region(cluster, region):
    layout = added_layout(cluster.settings, region)
    return NewRegion(layout.members, layout.copies)


def first_member(cluster, region):
    return cluster.nodes[cluster.rings.layouts[region].ids[0]]


def states_of(cluster):
    return [one.node.state.region_states for one in cluster.alive() if one.documents is not None]


def has_joined(cluster, region):
    """Whether every member runs, and knows that an added region serves."""
    members = [cluster.nodes[name] for name in cluster.rings.nodes]
    return all(
        one.process.running
        and one.documents is not None
        and one.node.state.region_states.listing_of(region)
        and not one.node.state.region_states.is_being_added(region)
        for one in members
    )


def progress(cluster):
    return {
        one.name: (
            one.node.state.region_states.state_counters,
            unready_reasons(one.node),
            one.node.background.retirement.waits,
        )
        for one in cluster.alive()
        if one.documents is not None
    }


def disks_after_retirement(cluster, region):
    """Return the record of each retired node's disk, once a remaining node has its report."""
    disks = first_member(cluster, next(iter(cluster.rings.layouts))).serving.former_disks.all()
    return {
        disk.node: disk
        for disk in disks
        if (disk.region, disk.cause) == (region, RETIRED) and (disk.wiped_at_s or disk.remains)
    }


def switch_off(cluster, region):
    """Stop a retired region's machines permanently, and remove them from the cluster's file."""
    names = [name for name, machine in cluster.nodes.items() if machine.region == region]
    cluster.kill(*(name for name in names if not cluster.nodes[name].process.dead))
    for name in names:
        cluster.retired[name] = cluster.nodes.pop(name)
        del cluster.machines[name]
    cluster.entrances = list(cluster.machines)
    staying = tuple(node for node in cluster.settings.node if node.region != region)
    cluster.settings = replace(cluster.settings, node=staying)


def _documents_on(disk):
    records = (
        decode_without_verifying(value)
        for key, value in disk.values.items()
        if key.startswith(RECORD_PREFIX)
    )
    return [record for record in records if record.create]


def _use_file(machine, settings):
    machine.settings = settings
    machine.rings = build_initial_rings(settings, machine.region)


class RegionChanges(Trouble):
    """Adds the region that is no founder, and then retires the last region."""

    stream = "region changes"

    def __init__(self, cluster):
        super().__init__(cluster)
        settings = cluster.settings
        self._added = next(iter({*settings.region_names} - {*settings.founding_region_names}), "")
        self._retiring = settings.region_names[-1] * ("retiring" in cluster.features)
        self._new = self._added and new_region(cluster, self._added)
        self._work = None

    @property
    def stage(self):
        """The furthest stage that a running node knows."""
        states = states_of(self._cluster)
        stages = {one.retirement_stage_of(self._retiring) for one in states}
        if reached := [stage for stage in _RETIREMENT_STAGES if stage in stages]:
            return reached[-1]
        if not self._added:
            return "serving"
        known = [one.return_stage_of(self._added) for one in states if one.listing_of(self._added)]
        return (*_ADDITION_STAGES, "serving")[1 + max(known, default=-1)]

    async def run(self):
        """Start the changes, which go on after the faults. Returns once they are done, or late."""
        self._work = self._work or asyncio.ensure_future(self._change())
        while not (self._work.done() or self._stopped):
            await asyncio.wait([self._work], timeout=_ASK_EVERY_S)
        await asyncio.wait([self._work], timeout=_CHANGED_S / 4)

    async def end(self):
        cluster, region = self._cluster, self._retiring
        await cluster.until(self._work.done, _CHANGED_S, partial(progress, cluster), _ASK_EVERY_S)
        await self._work
        if region in cluster.settings.region_names:
            await self._check_erasure(region)
            switch_off(cluster, region)
        # A cluster that restores this one's backup has all regions as founders.
        members = [node.id for node in self._new.nodes] if self._added else ()
        nodes = (
            replace(one, joins=False) if one.id in members else one for one in cluster.settings.node
        )
        cluster.settings = replace(cluster.settings, node=tuple(nodes))

    async def _change(self):
        cluster, chance = self._cluster, self._chance
        if self._added:
            await self._add(self._added)
        if not self._retiring:
            return
        await asyncio.sleep(chance.uniform(0.0, 1.0))
        if chance.random() < _CANCELLED_SHARE:
            await self._retire(self._retiring, cluster.now_s() + chance.uniform(1.0, 18.0))
            first = first_member(cluster, self._retiring)
            with suppress(AdminRequestRefused, NoAnswer):
                await ask(first, actions.declare_region_gone_or_back, self._retiring, gone=False)
                cluster.note(f"the retirement of {self._retiring} is cancelled")
                cluster.met["retirement cancelled"] += 1
                await asyncio.sleep(chance.uniform(0.0, 4.0))
        await self._retire(self._retiring, float("inf"))
        cluster.met["region retired"] += 1

    async def _add(self, region):
        cluster, chance, whole = self._cluster, self._chance, self._cluster.settings
        founders = [one for one in cluster.nodes.values() if one.region != region]
        if "gone" not in cluster.features:
            older = tuple(node for node in whole.node if node.region != region)
            for machine in founders:
                _use_file(machine, replace(whole, node=older))
        await asyncio.sleep(chance.uniform(0.0, 3.0))
        initiator = min(whole.founding_region_names)
        while not has_joined(cluster, region):
            if cluster.is_outside(region):
                machine = first_member(cluster, initiator)
                await self._command(machine, actions.add_region, self._new)
            await asyncio.sleep(_ASK_EVERY_S)
        cluster.met["region added"] += 1
        for machine in founders if chance.random() < 0.5 else ():
            _use_file(machine, whole)

    async def _retire(self, region, until_s):
        cluster = self._cluster
        while region in cluster.rings.layouts and cluster.now_s() < until_s:
            first = first_member(cluster, region)
            if first.documents and region not in first.node.state.region_states.retiring_regions:
                await self._command(first, actions.retire_region, region)
            await asyncio.sleep(_ASK_EVERY_S)

    async def _command(self, machine, action, argument):
        """Send a request, and perhaps leave before its response (rule 1)."""
        cluster, chance = self._cluster, self._chance

        async def send():
            with suppress(AdminRequestRefused, NoAnswer):
                await ask(machine, action, argument)
                cluster.note(f"{machine.name} accepts {action.__name__}")

        sending = asyncio.ensure_future(send())
        is_killed = chance.random() < _COMMAND_KILLED_SHARE
        await asyncio.wait([sending], timeout=chance.uniform(0.0, 0.2) if is_killed else None)
        cluster.met["command killed"] += not sending.done()

    async def _check_erasure(self, region):
        """Check I121. A node on a new disk has no layout to learn, and nothing to erase."""
        cluster = self._cluster
        reported = partial(disks_after_retirement, cluster, region)

        def pending():
            return [
                f"I121: {name} has not reported its erasure"
                for name in cluster.rings.nodes_of(region)
                if name not in reported()
            ]

        await cluster.until_none(pending, _CHANGED_S, _ASK_EVERY_S)
        for name, disk in reported().items():
            is_replaced = any(name == one for _, one in cluster.watch.replaced_disks)
            if disk.wiped_at_s and not is_replaced:
                # An operator's erasure may leave its tombstones there later.
                assert not _documents_on(cluster.nodes[name].disk), f"I121: {name} keeps documents"
                cluster.met["retired disk erased"] += 1


class StageNemesis(Nemesis):
    """Faults that start with a stage of an addition or a retirement."""

    stream, line = "stages", "j"
    lasts_s = (0.05, 4.0)

    def __init__(self, cluster, plan, changes):
        super().__init__(cluster, plan)
        self._changes, self._stage = changes, None
        self._faults = [self._kill, self._kill, self._power_off, self._isolate, self._pause]

    def stop(self):
        """Do nothing, because most stages start after the other faults."""

    async def _due(self):
        # Nothing announces a stage.
        while (stage := self._changes.stage) == self._stage:
            if self._changes._work.done() or self._cluster.now_s() > self._until_s:
                self._stopped = True
                return
            await asyncio.sleep(0.02)
        self._stage = stage
        await asyncio.sleep(self._chance.choice([0.0, self._chance.uniform(0.0, 6.0)]))

    async def run(self):
        self._until_s = self._cluster.now_s() + _CHANGED_S / 2
        await super().run()

    def _any(self):
        cluster = self._cluster
        firsts = [layout.ids[0] for layout in cluster.rings.layouts.values()]
        name = self._chance.choice([*cluster.nodes, *firsts])
        # The first region is the one that is added, and that stays.
        kind = "new" if cluster.nodes[name].region == cluster.settings.node[0].region else "old"
        cluster.met[f"{kind} node struck while {self._stage}"] += self._happens
        return name
