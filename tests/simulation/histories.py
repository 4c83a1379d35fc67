"""Random histories: a random cluster, random requests and random faults, all from one seed.

``swarm`` selects the features of a history. Faults strike while clients work; then every fault is
undone; then the cluster has to converge. In the end every key and document must be usable, and the
whole history is judged.
"""

import asyncio
from contextlib import nullcontext
from random import Random

from kvnode.node import DISK_CHECK_INTERVAL_S
from kvnode.rpc.liveness import HEARTBEAT_TIMEOUT_S
from kvnode.topology.settings import (
    AntiEntropySettings,
    HintSettings,
    RegionSettings,
)
from scripts.exemptions import NAMED_LEVEL_EXEMPTIONS
from tests.simulation.changes import Changes, Raises, strays
from tests.simulation.checker.workload import (
    MIX,
    SHORT_LIVES,
    EachRegion,
    KeyClients,
    Sessions,
    Takers,
    Workload,
)
from tests.simulation.clocks import ClockFaults
from tests.simulation.cluster import DOCS, REGION, settings_of
from tests.simulation.conditions import conditions_of
from tests.simulation.convergence import converge, delivered, ended, fenced, level, sealed
from tests.simulation.flow import WINDOW_BYTES
from tests.simulation.following.faults import Following
from tests.simulation.interruptions import InterruptedElections
from tests.simulation.key_operators import Finalizer, FullDisks, Rotations, wrapped
from tests.simulation.leases import Flicker, LeaseReaders
from tests.simulation.lookups import Lookups
from tests.simulation.loop import TEST, Order
from tests.simulation.nemesis import (
    BrokenLink,
    Failover,
    GentleNemesis,
    Nemesis,
    PhaseNemesis,
    RegionNemesis,
)
from tests.simulation.operators import Backups, SettingsChanges
from tests.simulation.plan import Plan
from tests.simulation.programs import Programs
from tests.simulation.progress import probation_ended, probe, probe_full_disks
from tests.simulation.read_errors import ReadErrors
from tests.simulation.region_changes import RegionChanges, StageNemesis
from tests.simulation.returning import Returns
from tests.simulation.run import simulate
from tests.simulation.secret_workload import SecretWorkload, StalledTakes, lose_all_disks
from tests.simulation.sickness import DeleteWitnesses, HedgingTakers, Sickness, Witnesses
from tests.simulation.strikes import OldDisks, Strikes, Words
from tests.simulation.subject_readers import SubjectReaders
from tests.simulation.support.rebalancing import begin, changed
from tests.simulation.swarm import OTHER_FAULTS, draw_settings, features_of, needs_antientropy

#: Nodes that were away, or whose disk was struck, are rebuilt by then.
_REBUILT_S = 60.0
#: A connected document service has fetched the format and the settings by then.
_READY_S = 3.0
#: For how long new faults start, and how much longer if the history has a slow feature.
_FAULTS_S = (7.0, 12.0)
_SLOW_FEATURES, _SLOW_S = {"disks", "layouts", "copies"}, 6.0
_LONG_S = 20.0
_SICKNESS_ALONE_S = 7.0
#: A change of owners has four phases of over 6 s each. Clients and faults must meet the last too.
_PHASED_FEATURES, _PHASES_S = {"layouts", "copies"}, 26.0
#: Faults start for this much longer with each of these features. Clients stay until it is done.
_REGION_CHANGES, _REGION_CHANGE_S, _REGION_CHANGED_S = {"adding", "retiring"}, 12.0, 70.0
_SLOW_LINK_S = (0.001, 0.08)
_DRAINED_S = 30.0
_WINDOWS_BYTES = (WINDOW_BYTES, WINDOW_BYTES, 2048, 256)


def random_history(kind, seed, plan=None, **shares):
    """Run and check a seed's history, and return its cluster. Raises Violation.

    Args:
        kind: One of ``swarm.PRESETS``.
        shares: Features that are switched on (1) or off (0), whatever the preset is.
    """
    plan, features = plan or Plan(), features_of(kind, seed, **shares)
    chance = Random(f"{seed}/{kind}")
    settings = draw_settings(features, chance)
    # Usually pick a real cluster's callback order, sometimes any order. Code must work in both.
    order = chance.choice([Order.PROCESSES, Order.PROCESSES, Order.UNIFORM])
    faults_s = chance.uniform(*_FAULTS_S) + _SLOW_S * bool(features & _SLOW_FEATURES)
    faults_s += max(_LONG_S * ("long" in features), _PHASES_S * bool(features & _PHASED_FEATURES))
    faults_s += _REGION_CHANGE_S * len(features & _REGION_CHANGES)
    rounds = 1 + ("twice" in features)

    async def scenario(cluster):
        cluster.features, network = features, cluster.loop.network
        cluster.watch.has_complete_history = True
        if "safe" in features:
            # Two regions can accept creates of one key with different content.
            conflicts = set() if "regions" in features else {"conflict"}
            cluster.watch.exempt.denied = NAMED_LEVEL_EXEMPTIONS | conflicts
        if "homes" in features:
            cluster.labels.give_homes(settings.region_names, seed)
        network.window_bytes = chance.choice(_WINDOWS_BYTES)
        for _ in range(chance.choice([0, 0, 2, 4])):
            network.latency_s[tuple(chance.sample(list(cluster.machines), 2))] = _SLOW_LINK_S
        clients, faults = _clients(cluster, plan), _faults(cluster, plan, chance)
        for trouble in (*clients, *faults):
            trouble.vary()
        for _ in range(rounds):
            await _live(cluster, clients, faults, faults_s / rounds)
            await _converge(cluster)
            await works(cluster)
        if "sickness" in features and features & OTHER_FAULTS:
            await _live_with_sickness_alone(cluster, clients, faults)
        await _use_everything(cluster, clients)
        if "full_disks" in features:
            following = next((one for one in clients if isinstance(one, Following)), None)
            with following.running() if following else nullcontext():
                await probe_full_disks(cluster, plan)
        await sealed(cluster)
        await wrapped(cluster)
        if "total_loss" in features:
            await lose_all_disks(cluster, plan)

    conditions = conditions_of(seed, plan, features)
    return simulate(scenario, seed, settings, order=order, conditions=conditions)


def _clients(cluster, plan):
    mix = SHORT_LIVES if cluster.features & {"purges", "clocks"} else MIX
    builders = {
        "erasures": lambda: cluster.erasers,
        "documents": lambda: Workload(cluster, mix),
        "keys": lambda: KeyClients(cluster),
        "sessions": lambda: Sessions(cluster),
        "each_quorum": lambda: EachRegion(cluster),
        "homes": lambda: Takers(cluster),
        "lookups": lambda: Lookups(cluster),
        "secrets": lambda: SecretWorkload(cluster),
        "programs": lambda: Programs(cluster),
        "subject_reads": lambda: SubjectReaders(cluster),
        "backups": lambda: Backups(cluster, plan),
        "following": lambda: Following(cluster, plan),
        "settings": lambda: SettingsChanges(cluster, plan),
        "safe": lambda: LeaseReaders(cluster),
    }
    clients = [build() for feature, build in builders.items() if feature in cluster.features]
    if "sickness" in cluster.features:
        clients += [DeleteWitnesses(cluster), HedgingTakers(cluster)]
    return clients


def _faults(cluster, plan, chance):
    features = cluster.features
    kinds = {
        "clocks": ClockFaults,
        "broken_link": BrokenLink,
        "read_errors": ReadErrors,
        "region_faults": RegionNemesis,
        "failover": Failover,
        "interruptions": InterruptedElections,
        "returns": Returns,
        "layouts": PhaseNemesis,
        "copies": PhaseNemesis,
        "stalled_takes": StalledTakes,
    }
    # A single sequence destroys copies, so that each loss has healed before the next.
    disks = chance.choice([Strikes, Strikes, OldDisks])
    kinds |= {"gone": Words} if "gone" in features else {"disks": disks}
    faults = [kind(cluster, plan) for feature, kind in kinds.items() if feature in features]
    if "transient" in features:
        kind = GentleNemesis if "hints_alone" in features else Nemesis
        count = chance.randint(1, max(1, 3 - len(faults)))
        faults += [kind(cluster, plan, number) for number in range(count)]
    if "layouts" in features:
        faults.append(Changes(cluster))
    if "copies" in features:
        most = min(4, len(cluster.settings.region_nodes(REGION)))
        faults.append(Raises(cluster, chance.randint(3, most)))
    if features & _REGION_CHANGES:
        # Its end switches the retired machines off, which the other faults' ends must see.
        faults = [changes := RegionChanges(cluster), *faults]
        faults.append(StageNemesis(cluster, plan, changes))
    kinds = {"finalizing": Finalizer, "own_keys": Rotations, "full_disks": FullDisks}
    kinds |= {"sickness": Sickness, "flicker": Flicker}
    return faults + [kind(cluster, plan) for feature, kind in kinds.items() if feature in features]


async def _live(cluster, clients, faults, for_s):
    """Start faults for a while. Clients go on until the last one is undone, unless that is late."""
    working = asyncio.gather(*(client.launch() for client in clients))
    striking = asyncio.gather(*(fault.launch() for fault in faults))
    await asyncio.sleep(for_s)
    for fault in faults:
        fault.stop()
    changes_regions = cluster.features & _REGION_CHANGES
    await asyncio.wait([striking], timeout=_REGION_CHANGED_S if changes_regions else _SLOW_S)
    for client in clients:
        client.stop()
    await asyncio.gather(working, striking)
    await cluster.calm()
    for trouble in (*faults, *clients):
        await trouble.end()


async def _live_with_sickness_alone(cluster, clients, faults):
    """Run a round in which I110 and I111 apply, on the cluster that the other faults have left."""
    # A replica on probation has no vote, so a sick node would be the second fault.
    await probation_ended(cluster)
    cluster.note("sickness is the only fault from now on")
    witnesses = [client for client in clients if isinstance(client, Witnesses)]
    for witness in witnesses:
        witness.judges = True
    sickness = [fault for fault in faults if isinstance(fault, Sickness)]
    await _live(cluster, witnesses, sickness, _SICKNESS_ALONE_S)
    await _converge(cluster)
    await works(cluster)


async def _converge(cluster):
    features = cluster.features
    if needs_antientropy(features):
        await level(cluster)
    else:
        await (delivered if "hints_alone" in features else converge)(cluster)
    if "drain" in features:
        await ended(cluster)
        assert strays(cluster) == []


async def _use_everything(cluster, clients):
    features, cluster.watch.level_s = cluster.features, cluster.now_s()
    for client in clients:
        # A session gets 503 for a document that has been destroyed or purged.
        if isinstance(client, Sessions) and not features & {"purges", "disks", "gone"}:
            await client.reads_all()
        if isinstance(client, Lookups | Following):
            await client.probe()
    await probe(cluster)
    if "secrets" in features:
        await SecretWorkload(cluster).probe()
    if features & {"layouts", "full_disks"}:
        # The next probes need every replica, but the previous ones may have filled a slow link.
        await cluster.until_none(cluster.loop.network.congested, _DRAINED_S)
    if "layouts" in features:
        await works_without_one(cluster)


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
    await cluster.until(cluster.docs.is_ready, _READY_S, "the document service is not ready")
    for via in [*cluster.rings.nodes, DOCS]:
        content = f"after all, via {via}, at {cluster.now_s():.3f}"
        created = await cluster.create(via, content, write=3, sloppy=False)
        await cluster.read(via, created.document_id, read=3)


async def works_without_one(cluster):
    """Check that writes still succeed with fallback nodes when one member of a region fails."""
    layout = cluster.rings.layouts[REGION]
    hints = cluster.nodes[layout.ids[0]].settings_in_effect.hints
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
