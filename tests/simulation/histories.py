"""Random histories: a random cluster, random requests and random faults, all from one seed.

There are three phases. Faults strike while clients work; then every fault is undone; then the
cluster has to converge. Some histories go through them twice. In the end every key and document
must be usable, and the whole history is judged.
"""

import asyncio
from math import inf
from random import Random

import msgspec

from kvnode.node import DISK_CHECK_INTERVAL_S
from kvnode.rpc.liveness import HEARTBEAT_TIMEOUT_S
from kvnode.topology.settings import (
    AntiEntropySettings,
    GossipSettings,
    HintSettings,
    HttpSettings,
    LifecycleSettings,
    RegionSettings,
)
from tests.simulation.changes import Changes, Raises, progress, strays
from tests.simulation.checker.workload import (
    MIX,
    SHORT_LIVES,
    EachRegion,
    KeyClients,
    Sessions,
    Workload,
)
from tests.simulation.clocks import NOTICED_S, RETENTION_S, ClockFaults
from tests.simulation.cluster import DOCS, REGION, settings_of
from tests.simulation.conditions import Conditions, conditions_of
from tests.simulation.convergence import converge, delivered, ended, fenced, level
from tests.simulation.flow import WINDOW_BYTES
from tests.simulation.loop import TEST, Order
from tests.simulation.nemesis import GentleNemesis, Nemesis, PhaseNemesis, RegionNemesis
from tests.simulation.plan import Plan
from tests.simulation.programs import Programs
from tests.simulation.progress import probe
from tests.simulation.returning import Returns
from tests.simulation.run import simulate
from tests.simulation.strikes import OldDisks, Strikes, Words
from tests.simulation.test_rebalancing import begin, changed

#: Nodes that were away, or whose disk was struck, are rebuilt by then.
_REBUILT_S = 60.0
FAULTS_S = 20.0
LIFETIMES_S = 40.0
REGIONS_S = 25.0
LAYOUTS_S = 50.0
RETURNS_S = 40.0
#: Faults last for this long after each region has got its second copy, and at most twice as
#: long before that.
COPIES_S = 30.0
_RAISED_S = 600.0
CLOCKS_S = 45.0
KEYS_S = 25.0
_KEY_CLIENTS = 6
#: What may happen in a history of keys, besides transient faults.
_KEY_TROUBLES = ((), (), (Strikes,), (OldDisks,), (Changes,), (Changes, OldDisks), (ClockFaults,))
#: The number of clients without a token, next to those with one.
_BESIDE_SESSIONS = 2
_SLOW_LINK_S = (0.001, 0.08)
_WINDOWS_BYTES = (WINDOW_BYTES, WINDOW_BYTES, 2048, 256)


def random_history(seed, plan=None, *, erasures=False):
    plan = plan or Plan()
    conditions = conditions_of(seed, plan, lossless=True, erasures=erasures)
    chance = Random(f"{seed}/configuration")
    settings, order = random_settings(chance), random_order(chance)
    if conditions.hints_alone:
        settings = msgspec.structs.replace(settings, hints=HintSettings())
    nemeses, slow_links = chance.randint(1, 3), chance.randint(0, 4)
    window_bytes = chance.choice(_WINDOWS_BYTES)

    async def scenario(cluster):
        names = list(cluster.machines)
        for _ in range(slow_links):
            source, target = chance.sample(names, 2)
            cluster.loop.network.latency_s[source, target] = _SLOW_LINK_S
        loop = cluster.loop
        loop.network.window_bytes = window_bytes
        kind = GentleNemesis if conditions.hints_alone else Nemesis
        troubles = [*_clients(cluster, conditions), *_nemeses(cluster, plan, nemeses, kind)]
        if conditions.programs:
            troubles.append(Programs(cluster))
        for _ in range(conditions.rounds):
            await _live(cluster, troubles, FAULTS_S / conditions.rounds)
            await cluster.calm()
            await (delivered if conditions.hints_alone else converge)(cluster)
            await works(cluster)
        await probe(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def random_lifetimes(seed, plan=None, *, erasures=False):
    """Run and check a seed's history in which documents expire or are purged, and disks are lost.

    The cluster heals by its own background work alone. In the end every deleted document has left
    every disk.
    """
    plan = plan or Plan()
    conditions = conditions_of(seed, plan, erasures=erasures)
    chance = Random(f"{seed}/lifetimes")
    settings, order = short_lived(chance), random_order(chance)
    nemeses, window_bytes = chance.randint(0, 2), chance.choice(_WINDOWS_BYTES)

    async def scenario(cluster):
        loop = cluster.loop
        loop.network.window_bytes = window_bytes
        troubles = [
            *_clients(cluster, conditions, SHORT_LIVES),
            *_nemeses(cluster, plan, nemeses),
            Strikes(cluster, plan),
        ]
        await _live(cluster, troubles, LIFETIMES_S)
        await cluster.calm()
        await level(cluster)
        await ended(cluster)
        await works(cluster)
        await probe(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def random_keys(seed, plan=None, *, erasures=False):
    """Run and check a seed's history in which many clients reuse a few keys, and do nothing else.

    Other histories have such clients too. This one is small, and its requests often meet an expiry
    or a purge. With an odd seed, deleted keys are reused as well. Some histories have several
    regions, lost disks, layout changes or wrong clocks.
    """
    plan = plan or Plan()
    conditions = msgspec.structs.replace(
        conditions_of(seed, plan, erasures=erasures), reuses_deleted_keys=seed % 2 == 1
    )
    chance = Random(f"{seed}/keys")
    settings = (far_apart if chance.random() < 0.35 else short_lived)(chance)
    order, nemeses = random_order(chance), chance.randint(0, 1)
    kinds = chance.choice(_KEY_TROUBLES)
    if Changes in kinds:
        settings = _with_spares(settings, chance)
    if ClockFaults in kinds:
        settings = _for_wrong_clocks(settings)
    few = msgspec.structs.replace(settings.replication, partitions=4)
    settings = msgspec.structs.replace(settings, replication=few)

    async def scenario(cluster):
        changes, clocks = Changes(cluster), ClockFaults in kinds and ClockFaults(cluster, plan)
        troubles = [KeyClients(cluster, _KEY_CLIENTS), *_nemeses(cluster, plan, nemeses)]
        troubles += [changes] * (Changes in kinds) + [clocks] * bool(clocks)
        troubles += [kind(cluster, plan) for kind in kinds if issubclass(kind, Strikes)]
        if len(settings.region_names) > 1:
            troubles.append(RegionNemesis(cluster, plan))
        await _live(cluster, troubles, KEYS_S)
        if clocks:
            clocks.judge()
        await cluster.calm()
        await asyncio.sleep(NOTICED_S)
        await changes.end()
        await level(cluster)
        await works(cluster)
        await probe(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def random_regions(seed, plan=None, *, erasures=False):
    """Run and check a seed's history with cut-off regions, expiry and purges.

    It is judged like ``random_lifetimes``: in the end all regions hold the same, and nothing that
    was deleted. In four of ten histories some requests ask for a quorum in each region. In as many,
    operators declare a region gone, and later declare it back.
    """
    plan = plan or Plan()
    conditions = conditions_of(seed, plan, erasures=erasures)
    chance = Random(f"{seed}/regions")
    settings, order = far_apart(chance), random_order(chance)
    nemeses = chance.randint(0, 1)
    everywhere = Random(f"{seed}/each region").random() < 0.4
    striking = Words if Random(f"{seed}/words").random() < 0.4 else Strikes

    async def scenario(cluster):
        troubles = [
            *_clients(cluster, conditions, SHORT_LIVES),
            *_nemeses(cluster, plan, nemeses),
            RegionNemesis(cluster, plan),
            striking(cluster, plan),
        ]
        if everywhere:
            troubles.append(EachRegion(cluster))
        await _live(cluster, troubles, REGIONS_S)
        await cluster.calm()
        await level(cluster)
        await ended(cluster)
        await works(cluster)
        await probe(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def random_returns(seed, plan=None, *, erasures=False):
    """Run and check a seed's history in which replaced hosts come back.

    No disk of a present node is lost, so every acknowledged write must survive. That includes
    writes that a former host accepted while cut off. It keeps those as hints, so hints get enough
    space.
    """
    plan = plan or Plan()
    conditions = msgspec.structs.replace(conditions_of(seed, plan, erasures=erasures), secure=True)
    chance = Random(f"{seed}/returns")
    settings, order = random_settings(chance), random_order(chance)
    settings = msgspec.structs.replace(settings, hints=HintSettings())
    nemeses = chance.randint(0, 2)

    async def scenario(cluster):
        returns = Returns(cluster, plan)
        troubles = [*_clients(cluster, conditions), *_nemeses(cluster, plan, nemeses), returns]
        await _live(cluster, troubles, RETURNS_S)
        await cluster.calm()
        await returns.over()
        await converge(cluster)
        await works(cluster)
        await probe(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def far_apart(chance):
    """Return random settings for two or three regions, with retention times of seconds."""
    return _in_regions(short_lived(chance), chance)


def _in_regions(settings, chance):
    nodes, regions = chance.choice([(3, "ab"), (3, "ab"), (4, "ab"), (3, "abc")])
    between = RegionSettings(
        outbox_bytes_max=chance.choice([1 << 30, 300]),
        ship_interval_s=chance.choice([0.1, 0.4]),
        compare_interval_s=chance.choice([2.0, 5.0]),
    )
    apart = settings_of(
        nodes, partitions=settings.replication.partitions, regions=regions, between=between
    )
    return msgspec.structs.replace(settings, node=apart.node, regions=apart.regions)


def random_sessions(seed, plan=None, *, erasures=False):
    """Run and check a seed's history in which clients use session tokens.

    In every second history documents expire or are purged, and disks are lost. In the others, every
    session can read everything it knows of at the end. In three of ten, clients move between
    regions.
    """
    plan = plan or Plan()
    conditions = conditions_of(seed, plan, erasures=erasures)
    chance = Random(f"{seed}/sessions")
    ending = chance.random() < 0.5
    settings = short_lived(chance) if ending else random_settings(chance)
    order, nemeses = random_order(chance), chance.randint(1, 3)
    of_regions = Random(f"{seed}/roaming")
    roaming = of_regions.random() > 0.7
    if roaming:
        settings = _in_regions(settings, of_regions)
        # Faults of whole regions are added to these.
        nemeses = min(nemeses, 1)
        soon = AntiEntropySettings(interval_s=min(settings.antientropy.interval_s, 5.0))
        settings = msgspec.structs.replace(settings, antientropy=soon)

    async def scenario(cluster):
        sessions = Sessions(cluster)
        mix = SHORT_LIVES if ending else MIX
        troubles = [
            sessions,
            *_clients(cluster, conditions, mix),
            *_nemeses(cluster, plan, nemeses),
        ]
        if ending:
            troubles.append(Strikes(cluster, plan))
        if roaming:
            troubles.append(RegionNemesis(cluster, plan))
        await _live(cluster, troubles, FAULTS_S)
        await cluster.calm()
        if not ending:
            await (level if roaming else converge)(cluster)
            await recovered(cluster)
            await sessions.reads_all()
        await works(cluster)
        await probe(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def random_layouts(seed, plan=None, *, erasures=False):
    """Run and check a seed's history with layout changes during faults of all kinds.

    It is judged like ``random_lifetimes``, with one region or two; some clients use session tokens.
    Clients go on until the last change has ended.
    """
    plan = plan or Plan()
    conditions = conditions_of(seed, plan, erasures=erasures)
    chance = Random(f"{seed}/layouts")
    settings, order = _with_spares(short_lived(chance), chance), random_order(chance)
    nemeses, struck, of_old = chance.randint(0, 2), chance.random() < 0.8, chance.random() < 0.6
    several = len(settings.region_names) > 1

    async def scenario(cluster):
        loop = cluster.loop
        workload, *others = _clients(cluster, conditions, SHORT_LIVES)
        workload.clients = _BESIDE_SESSIONS
        sessions = Sessions(cluster)
        changes = Changes(cluster)
        troubles = [changes, *_nemeses(cluster, plan, nemeses), PhaseNemesis(cluster, plan)]
        if struck:
            kind = OldDisks if of_old else Strikes
            troubles.append(kind(cluster, plan))
        if several:
            troubles.append(RegionNemesis(cluster, plan))
        clients = [workload, *others, sessions]
        at_work = [loop.create_task(one.run()) for one in clients]
        await _live(cluster, troubles, LAYOUTS_S)
        await cluster.calm()
        await changes.end()
        for one in clients:
            one.stop()
        await asyncio.gather(*at_work)
        await level(cluster)
        await ended(cluster)
        assert strays(cluster) == []
        await works(cluster)
        await probe(cluster)
        await works_without_one(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def random_copies(seed, plan=None, *, erasures=False):
    """Run and check a seed's history in which the replication factor is raised during faults.

    It starts with one or two copies, in some histories on as few nodes, and in one region or two.
    Once there is a second copy, disks are lost too.
    """
    plan = plan or Plan()
    conditions = conditions_of(seed, plan, erasures=erasures)
    chance = Random(f"{seed}/copies")
    settings, order = _with_spares(short_lived(chance), chance), random_order(chance)
    first, last = chance.choice([(1, 3), (1, 3), (2, 3), (2, 4)])
    regions, count = chance.choice(["a", "a", "ab"]), chance.randint(last, 4)
    founders = first if regions == "a" and chance.random() < 0.4 else count
    few = settings_of(
        founders,
        zones=chance.randint(2, 4),
        spares=count - founders,
        regions=regions,
        partitions=4,
        copies=first,
    )
    settings = msgspec.structs.replace(settings, node=few.node, replication=few.replication)
    nemeses, struck = chance.randint(0, 2), chance.random() < 0.6

    async def scenario(cluster):
        loop, rings = cluster.loop, cluster.rings.by_region.values()
        workload = Workload(cluster, SHORT_LIVES)
        workload.clients = 1
        clients = [workload, KeyClients(cluster, 1)]
        faults = [*_nemeses(cluster, plan, nemeses), PhaseNemesis(cluster, plan)]
        if len(regions) > 1:
            clients.append(EachRegion(cluster))
            faults.append(RegionNemesis(cluster, plan))
        at_work = [loop.create_task(one.run()) for one in clients]
        striking = [loop.create_task(one.run()) for one in faults]
        raising = loop.create_task(Raises(cluster, last).run())
        give_up_s = loop.time() + 2 * COPIES_S

        def has_second_copy():
            return all(ring.copies > 1 for ring in rings)

        await cluster.until(lambda: has_second_copy() or loop.time() > give_up_s, inf, "", 0.5)
        await _live(cluster, [Strikes(cluster, plan)] * (struck and has_second_copy()), COPIES_S)
        for one in faults:
            one.stop()
        await asyncio.gather(*striking)
        await cluster.calm()
        await cluster.until(raising.done, _RAISED_S, lambda: progress(cluster), 0.5)
        for one in clients:
            one.stop()
        await asyncio.gather(raising, *at_work)
        assert {len(owners) for ring in rings for owners in ring.owners} == {last}
        await level(cluster)
        await ended(cluster)
        assert strays(cluster) == []
        await works(cluster)
        await probe(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def random_clocks(seed, plan=None, *, erasures=False):
    """Run and check a seed's history in which clocks are wrong by seconds to years.

    Documents expire and are purged meanwhile. In half of the histories owners change, in some of
    those in two regions, and in half of all there are other faults too.
    """
    plan = plan or Plan()
    chance = Random(f"{seed}/clocks")
    settings, order = _for_wrong_clocks(short_lived(chance)), random_order(chance)
    changing, nemeses = chance.random() < 0.5, chance.randint(0, 1)
    if changing:
        settings = _with_spares(settings, chance)

    async def scenario(cluster):
        clocks, changes = ClockFaults(cluster, plan), Changes(cluster)
        troubles = [Workload(cluster, SHORT_LIVES), clocks, *_nemeses(cluster, plan, nemeses)]
        await _live(cluster, [*troubles, changes] if changing else troubles, CLOCKS_S)
        clocks.judge()
        await cluster.calm()
        await asyncio.sleep(NOTICED_S)
        await changes.end()
        await level(cluster)
        await works(cluster)
        await probe(cluster)

    return simulate(scenario, seed, settings, order=order, conditions=Conditions(erasures=erasures))


def random_erasures(seed, plan=None):
    """Run and check a seed's history of another kind, in which clients also erase (``erasers``)."""
    kinds = (
        *(random_keys, random_history, random_lifetimes, random_regions),
        *(random_keys, random_history, random_sessions, random_layouts),
        *(random_keys, random_returns, random_clocks),
    )
    return kinds[seed % len(kinds)](seed, plan, erasures=True)


def _for_wrong_clocks(settings):
    lifecycle = msgspec.structs.replace(settings.lifecycle, tombstone_retention_s=RETENTION_S)
    return msgspec.structs.replace(settings, lifecycle=lifecycle)


def _with_spares(settings, chance):
    nodes, zones = chance.randint(3, 5), chance.randint(2, 4)
    apart = settings_of(
        nodes,
        zones=zones,
        spares=chance.randint(1, 2),
        regions=chance.choice(["a", "a", "ab"]),
        between=RegionSettings(
            outbox_bytes_max=chance.choice([1 << 30, 300]),
            ship_interval_s=0.2,
            compare_interval_s=2.0,
        ),
    )
    hints = settings.hints
    # Hints get enough space, because their targets change.
    if chance.random() < 0.7:
        hints = HintSettings(window_s=hints.window_s)
    return msgspec.structs.replace(
        settings,
        node=apart.node,
        regions=apart.regions,
        hints=hints,
        http=HttpSettings(request_timeout_ms=2000),
        replication=msgspec.structs.replace(settings.replication, partitions=16),
    )


def _clients(cluster, conditions, mix=MIX):
    workload = Workload(cluster, mix)
    return [workload, KeyClients(cluster)] if conditions.key_clients else [workload]


def _nemeses(cluster, plan, count, kind=Nemesis):
    return [kind(cluster, plan, number) for number in range(count)]


def short_lived(chance):
    """Return random settings with retention times of seconds instead of months."""
    settings = random_settings(chance)
    window_s = chance.choice([3.0, 12.0, 10_800.0])
    return msgspec.structs.replace(
        settings,
        hints=msgspec.structs.replace(settings.hints, window_s=window_s),
        antientropy=AntiEntropySettings(interval_s=chance.choice([1.0, 2.0, 5.0])),
        lifecycle=LifecycleSettings(
            tombstone_retention_s=chance.choice([5.0, 6.0, 10.0]),
            purge_bucket_s=chance.choice([0.5, 1.0, 3.0]),
            sweep_interval_s=chance.choice([0.5, 1.0]),
        ),
    )


def random_settings(chance):
    """Settings for three to six nodes, in two to four zones, with or without room for hints."""
    hints = chance.choice(
        [HintSettings(), HintSettings(target_bytes_max=600), HintSettings(total_bytes_max=0)]
    )
    return settings_of(
        chance.randint(3, 6),
        zones=chance.randint(2, 4),
        partitions=chance.choice([4, 16, 64]),
        hints=hints,
        gossip=GossipSettings(interval_s=chance.choice([1.0, 2.0])),
    )


def random_order(chance):
    """Usually pick a real cluster's callback order, sometimes any order. Code must work in both."""
    return chance.choice([Order.PROCESSES, Order.PROCESSES, Order.UNIFORM])


async def _live(cluster, troubles, for_s):
    """Let clients work under faults for a while. Returns when every fault is undone."""
    troubles = troubles if cluster.erasers is None else [cluster.erasers, *troubles]
    running = [cluster.loop.create_task(trouble.run()) for trouble in troubles]
    await asyncio.sleep(for_s)
    for trouble in troubles:
        trouble.stop()
    await asyncio.gather(*running)


async def recovered(cluster):
    """Wait until nothing is left of the faults, such as broken connections."""

    def half_open():
        # A node notices that a program has gone only when its connection has been idle for long.
        ends = cluster.loop.network.half_open()
        return any(
            TEST not in (end.process.name, end.get_extra_info("peername")[0]) for end in ends
        )

    await cluster.until(
        lambda: not half_open(), 2 * HEARTBEAT_TIMEOUT_S, "connections are half open"
    )
    await cluster.ready()
    await cluster.until_none(lambda: fenced(cluster), _REBUILT_S)
    await cluster.until_none(lambda: _low(cluster), 2 * DISK_CHECK_INTERVAL_S)


async def works(cluster):
    """Check that everything works again after all faults."""
    await recovered(cluster)
    for via in [*cluster.rings.nodes, DOCS]:
        content = f"after all, via {via}, at {cluster.now_s():.3f}"
        created = await cluster.create(via, content, write=3, sloppy=False)
        await cluster.read(via, created.document_id, read=3)


async def works_without_one(cluster):
    """Check that writes still succeed with fallback nodes when one member of a region fails."""
    layout, hints = cluster.rings.layouts[REGION], cluster.settings.hints
    room_bytes = min(hints.target_bytes_max, hints.total_bytes_max)
    if len(layout.ids) == layout.copies or room_bytes < HintSettings().target_bytes_max:
        return
    lost = layout.ids[-1]
    await cluster.lose(lost)
    for via in [*layout.ids[:-1], DOCS]:
        await cluster.create(via, f"without {lost}, via {via}", write=3)


def _low(cluster):
    """List the nodes that still reject creates because they consider their disk low on space."""
    return [machine.name for machine in cluster.alive() if machine.serving.replica.disk_low]


#: The nodes of all regions together.
NODES = 100
_REGIONS = ("ab", "abcd", "abcde")
_COMPARED_S = 20.0
_CREATES = 12


def random_many(seed, _=None):
    """Run and check a seed's history with 100 nodes. None of its faults can be skipped."""
    regions = Random(f"{seed}/many").choice(_REGIONS)
    return large_history(seed, regions, NODES // len(regions))


def large_history(seed, regions, nodes):
    """Run and check a history with the given number of nodes in each region."""
    chance = Random(f"{seed}/large")
    away = chance.choice(regions)
    dies = f"{chance.choice(regions)}{chance.randint(2, nodes)}"

    async def scenario(cluster):
        created = []

        async def work():
            """Create documents through every node except the one that dies."""
            for number in range(_CREATES):
                via = f"{regions[number % len(regions)]}{chance.randint(1, nodes)}"
                if via == dies:
                    via = f"{via[0]}1"
                created.append(await cluster.create(via, f"body {len(created)}", write=2))
                await asyncio.sleep(0.2)

        await work()
        await cluster.lose(dies)
        await work()
        cluster.cut_off(away)
        await asyncio.sleep(5.0)
        elsewhere = [name for name in (f"{region}1" for region in regions) if name[0] != away]
        told_ms = {name: _watermark_ms(cluster, name, away) for name in elsewhere}
        await work()
        await cluster.heal()
        await cluster.restart(dies)
        # Neighbours have passed it on by then.
        await cluster.until(
            lambda: all(
                _watermark_ms(cluster, name, away) > before for name, before in told_ms.items()
            ),
            10.0,
            "the watermark stands",
        )
        begin(cluster, add=(f"{REGION}{nodes + 1}",))
        await work()
        await changed(cluster)
        await level(cluster)
        for one in created:
            assert (
                await cluster.read(f"{away}1", one.document_id, read=3)
            ).stored_document is not None

    settings = settings_of(
        nodes,
        regions=regions,
        spares=1,
        partitions=64,
        between=RegionSettings(compare_interval_s=_COMPARED_S),
        antientropy=AntiEntropySettings(interval_s=_COMPARED_S),
    )
    return simulate(scenario, seed, settings)


def _watermark_ms(cluster, name, region):
    return cluster.nodes[name].serving.watermarks.region_watermark_ms(region)
