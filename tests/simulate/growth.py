"""Measures simulated clusters that are too large to run for real.

``make growth`` runs this last.

``python -m tests.simulate.growth 4x25`` measures four regions of 25 nodes, and renews their lines
in docs/internals/performance.md#cluster-size. Other sizes keep theirs.

Virtual time costs nothing, so only work counts: frames and their bytes, and calls of the nodes' own
functions. CPU time would measure the simulator instead.
"""

import asyncio
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from itertools import islice
from random import Random

from kvnode.storage.identity import ReplacedDatabaseMarker
from kvnode.storage.keys import REPLACED_DATABASE_MARKER_KEY
from scripts.bench.growth import CREATES_PER_S, MIX
from scripts.bench.results import Table, lines_of, write_to_docs
from tests.simulation.checker.history import Kind
from tests.simulation.cluster import DOCS, SimCluster, settings_of
from tests.simulation.loop import Order, SimLoop
from tests.simulation.support.rebalancing import begin, changed

SIZES = ("1x9", "3x9", "4x25")
#: By then, startup rounds and the work left over from a load have finished.
SETTLED_S = 3.0
WATCHED_S = 5.0
LOADED_S = 2.0
#: The time limit for a layout change.
WITHIN_S = 600.0
OURS = ("/kvnode/", "/docservice/")


def play(measure, size):
    """Measure a cluster of a size, such as 4x25."""
    regions, nodes = map(int, size.split("x"))
    settings = settings_of(nodes, regions="abcdefgh"[:regions], partitions=256, spares=1)
    loop = SimLoop(1, order=Order.PROCESSES, steps_max=sys.maxsize)
    cluster = SimCluster(loop, settings)

    async def main():
        await cluster.start()
        await asyncio.sleep(SETTLED_S)
        return await measure(cluster)

    with closing(loop):
        return {"nodes": regions * nodes, "regions": regions} | loop.run(main())


async def traffic(cluster):
    members = list(cluster.rings.nodes)
    linked = [cluster.nodes[one].serving.transport.has_open_connection for one in members]
    rest = await watched(cluster, WATCHED_S)
    calls = await calls_per_s(WATCHED_S)
    using = asyncio.ensure_future(use(cluster))
    await asyncio.sleep(1 / CREATES_PER_S)
    used = await watched(cluster, LOADED_S)
    await using
    return {
        "links": sum(has(other) for has in linked for other in members) / len(members),
        **rest,
        "calls/s": calls / len(cluster.nodes),
        **{f"used: {what}": value for what, value in used.items()},
    }


async def watched(cluster, seconds):
    sent = cluster.loop.network.sent
    before = len(sent)
    await asyncio.sleep(seconds)
    parts = [
        len(one.part)
        for one in islice(sent, before, None)
        if isinstance(one.part, bytes) and DOCS not in (one.flow.source, one.flow.target)
    ]
    share = seconds * len(cluster.nodes)
    return {"frames/s": len(parts) / share, "KB/s": sum(parts) / share / 1000}


async def calls_per_s(seconds):
    """Return how many calls of the nodes' functions start or resume per second."""
    count = 0

    def note(frame, event, _):
        nonlocal count
        count += event == "call" and any(one in frame.f_code.co_filename for one in OURS)

    sys.setprofile(note)
    try:
        await asyncio.sleep(seconds)
    finally:
        sys.setprofile(None)
    return count / seconds


async def use(cluster):
    """Have clients of all nodes create documents, and read those of their region."""
    created = {region: [] for region in cluster.settings.region_names}

    async def work(name):
        chance, known = Random(name), created[name[0]]
        await asyncio.sleep(chance.uniform(0, 1 / CREATES_PER_S))
        for _ in range(round((LOADED_S + 0.5) * CREATES_PER_S)):
            document = await cluster.create(name, chance.randbytes(512).hex())
            for _ in range(len(MIX) - 1):
                await cluster.read(name, chance.choice(known or [document]).document_id)
            await asyncio.sleep(1 / CREATES_PER_S)
            # All owners have it by now.
            known.append(document)

    await asyncio.gather(*map(work, cluster.rings.nodes))
    await asyncio.sleep(SETTLED_S)


async def events(cluster):
    """Hang a node, replace it with one that has an empty disk, and add another node."""
    await use(cluster)
    last = cluster.region("a")[-1]
    (newcomer,) = cluster.nodes.keys() - {*cluster.rings.nodes}

    async def seconds(happens):
        began_s = cluster.loop.time()
        await happens
        return cluster.loop.time() - began_s

    lost = cluster.nodes[last].node

    def is_rebuilt():
        node = cluster.nodes[last].node
        return node not in {None, lost} and not (
            node.lease_manager.partitions_without_lease
            or node.background.ledger.fenced_partitions()
        )

    def documents(name):
        return cluster.nodes[name].disk.record_count()

    cluster.pause(last)
    death_s = await seconds(cluster.noticed(last))
    cluster.kill(last)
    replaced = ReplacedDatabaseMarker(0, "its host was lost", "").encode()
    cluster.replace_disk(last, cluster.nodes[last].empty | {REPLACED_DATABASE_MARKER_KEY: replaced})
    cluster.nodes[last].start()
    replaced_s = await seconds(cluster.until(is_rebuilt, WITHIN_S, "it is rebuilt"))
    taken = documents(last)
    await asyncio.sleep(SETTLED_S)
    begin(cluster, add=(newcomer,))
    return {
        "documents": sum(one.kind is Kind.CREATE for one in cluster.history),
        "death s": death_s,
        "replaced s": replaced_s,
        "it took": taken,
        "added s": await seconds(changed(cluster, WITHIN_S)),
        "it got": documents(newcomer),
    }


def main(sizes):
    """Measure on all cores, the largest cluster first, and update the page."""
    sizes = sorted(sizes, key=len, reverse=True)
    for name, measure in (("simulated", traffic), ("events", events)):
        with ProcessPoolExecutor() as cores:
            lines = list(cores.map(partial(play, measure), sizes))
        known = {line["nodes"]: line for line in (*lines_of(name), *lines)}
        table = Table(name, [known[nodes] for nodes in sorted(known)])
        print(f"{table}\n")
        write_to_docs(table)


if __name__ == "__main__":
    main(sys.argv[1:] or list(SIZES))
