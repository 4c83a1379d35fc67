"""Counts the messages and commits per write in simulated clusters of 3, 12 and 30 nodes.

    python -m tests.simulate.writes [--against COMMIT] [--nodes 12] [--page]

Each node has 33 clients, and each client sends its next request when it has the previous response.
Nodes need no time to compute here, so batches form only while a node waits for its timers, its disk
or the network. The counts are the same on every machine.

For another commit, this file runs with that commit's nodes and simulator. It therefore imports
only what release 0.3.0 has too.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec

from kvnode.rpc.frames import FRAME_BYTES_MAX, FrameDecoder
from scripts.bench.results import ROOT, Table, write_to_docs
from scripts.bench.versions import THIS_TREE, check_out
from tests.simulation.cluster import DOCS, SimCluster, settings_of
from tests.simulation.loop import Order, SimLoop

SIZES = (3, 12, 30)
CLIENTS_PER_NODE = 33
REQUESTS_PER_CLIENT = 3
#: By then, the rounds at startup have finished.
SETTLED_S = 3.0
#: By then, the replicas that no client waits for have committed too.
DRAINED_S = 0.1


def count_writes(nodes, requests_per_client=REQUESTS_PER_CLIENT):
    """Return the messages and commits per request for each operation, on so many nodes."""
    settings = settings_of(nodes, partitions=256)
    # New clusters get this placement, in the versions that have it.
    if hasattr(settings, "initial_placement"):
        settings = msgspec.structs.replace(settings, initial_placement="grouped")
    loop = SimLoop(1, order=Order.PROCESSES, steps_max=sys.maxsize)
    with closing(loop):
        return loop.run(_measure(SimCluster(loop, settings), requests_per_client))


async def _measure(cluster, requests_per_client):
    await cluster.start()
    await asyncio.sleep(SETTLED_S)
    totals, decoders = Counter(), defaultdict(partial(FrameDecoder, FRAME_BYTES_MAX))
    # This replaces the checks of invariants, which would take most of the time.
    cluster._on_success = lambda _: None
    for machine in cluster.nodes.values():
        machine.disk.on_commit = lambda *_: totals.update(["commits"])

    def snapshot():
        for sent in cluster.loop.network.sent:
            if isinstance(sent.part, bytes) and DOCS not in (sent.flow.source, sent.flow.target):
                decoders[sent.flow].feed(sent.part)
                for messages in iter(decoders[sent.flow].next_frame, None):
                    totals["messages"] += len(messages)
        cluster.loop.network.sent.clear()
        return totals.copy()

    async def per_request(send):
        async def client(node, number):
            for turn in range(requests_per_client):
                await send(node, f"{node}-{number}-{turn}")

        before = snapshot()
        clients = [client(node, n) for node in cluster.nodes for n in range(CLIENTS_PER_NODE)]
        await asyncio.gather(*clients)
        await asyncio.sleep(DRAINED_S)
        counts, requests = snapshot() - before, len(clients) * requests_per_client
        return {unit: counts[unit] / requests for unit in ("messages", "commits")}

    ids = {}

    async def plain_create(node, name):
        ids["plain", name] = (await cluster.create(node, f"plain {name}")).document_id

    async def keyed_create(node, name):
        ids["keyed", name] = (await cluster.create(node, name, key=name, write=2)).document_id

    operations = {
        "plain create": plain_create,
        "keyed create": keyed_create,
        "delete": lambda node, name: cluster.delete(node, ids["keyed", name], write=2),
        "take": lambda node, name: cluster.take(node, ids["plain", name]),
    }
    return {title: await per_request(send) for title, send in operations.items()}


def _count_in_tree(tree, nodes):
    command = [sys.executable, "-P", __file__, "--as-json", "--nodes", str(nodes)]
    environment = os.environ | {"PYTHONPATH": str(tree)}
    return json.loads(subprocess.check_output(command, cwd=tree, env=environment))


def table_of(versions, sizes):
    """Count in each source tree on all cores, the largest cluster first."""
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as cores:
        jobs = {
            (nodes, version): cores.submit(_count_in_tree, tree, nodes)
            for nodes in sorted(sizes, reverse=True)
            for version, tree in versions.items()
        }
    rows = []
    for operation in jobs[sizes[0], THIS_TREE].result():
        for nodes in sizes:
            row = {"request": operation, "nodes": nodes}
            for version in versions:
                prefix = "" if version == THIS_TREE else f"{version} "
                counts = jobs[nodes, version].result()[operation]
                row |= {prefix + unit: count for unit, count in counts.items()}
            rows.append(row)
    method = (
        f"Per request, summed over all nodes of one simulated region. {CLIENTS_PER_NODE} clients "
        f"per node send {REQUESTS_PER_CLIENT} requests each. Keyed creates and deletes have W=2, "
        "and plain creates W=1. A message is a request or a response between nodes, gossip "
        "included. A commit is one synced write to a node's disk."
    )
    return Table("writes", rows, [method])


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulate.writes", description=__doc__.partition("\n")[0]
    )
    parser.add_argument(
        "--against", action="append", default=[], metavar="COMMIT", help="Count in it too."
    )
    parser.add_argument(
        "--nodes", action="append", type=int, help="A cluster size; may be repeated."
    )
    parser.add_argument("--page", action="store_true", help="Write the table into the docs.")
    parser.add_argument("--as-json", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.as_json:
        print(json.dumps(count_writes(*arguments.nodes)))
        return
    others = {commit: check_out(commit, Path("bench/versions")) for commit in arguments.against}
    table = table_of({THIS_TREE: ROOT} | others, arguments.nodes or SIZES)
    print(table)
    if arguments.page:
        write_to_docs(table)


if __name__ == "__main__":
    main()
