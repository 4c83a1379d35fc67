"""Upgrades a region of twelve nodes under load, and checks that no partition moves.

Only here are there more nodes than replicas. So only here do the releases have to compute the same
owners, and forward requests to each other.

With half of the nodes upgraded, every kind of request must succeed through the new nodes, through
the old ones, and through all. The rest are upgraded, one gets an empty disk, and it is rolled back.
Every node must report the same owners after each step. No node may start on a database whose
``initial_placement`` differs from the file's.
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from kvnode.config.template import render_cluster_file
from scripts.stage.checker import check_coverage
from scripts.stage.cluster import redis_config
from scripts.stage.expect import expect
from scripts.stage.final import Files
from scripts.stage.load import Load, running_load
from scripts.stage.mixed import TIMEOUT_S, MixedCluster
from scripts.stage.play import LoadMonitor
from scripts.stage.releases import LAST_RELEASE, Release, install_release
from scripts.stage.report import say
from scripts.stage.workload.process import Poll
from scripts.stage.workload.target import Target

_NEW: Final = os.environ
_NODES: Final = 12
#: The clients' pause between rounds while nodes restart, and while both releases serve.
_LONG_PAUSE_S, _SHORT_PAUSE_S = 1.0, 0.05
_POLL_S: Final = 1.0
_ERASURE_DEADLINE_S: Final = 5
_CONFIG: Final = (
    f"{redis_config(_NODES)}[lifecycle]\nerasure_deadline_s = {_ERASURE_DEADLINE_S}\n"
    "[storage]\nballast_bytes = 0\n"
)


def check_large_upgrade(founder: Release, directory: Path, builds: Path, _regions: int) -> bool:
    """Return True if no retryable request and no check failed. The cluster has one region."""
    first, old = install_release(founder, builds), install_release(LAST_RELEASE, builds)
    with closing(MixedCluster(directory, nodes=_NODES, regions=1, config=_CONFIG)) as cluster:
        cluster.create(first, secure=False)
        owners = cluster.view("a1", "ring")["owners"]
        cluster.restart_all(old)
        cluster.stele_of(old, "upgrade", "finalize")
        # Each half has two nodes of every zone.
        upgraded, others = cluster.nodes[: _NODES // 2], cluster.nodes[_NODES // 2 :]
        target = replace(cluster.target(), consistency="quorum", pause_s=_LONG_PAUSE_S)
        with running_load(target) as load:
            send_to = partial(_send_every_kind, cluster, load, target)
            steps: dict[str, Callable[[], object]] = {
                "half is upgraded": partial(cluster.roll, _NEW, *upgraded),
                "requests go to new nodes": partial(send_to, upgraded),
                "requests go to old nodes": partial(send_to, others),
                "requests go to all nodes": partial(send_to, cluster.nodes),
                "the rest is upgraded": partial(cluster.roll, _NEW, *others),
                "a disk is replaced": partial(cluster.rebuild, others[0], _NEW),
                "a node is rolled back": partial(cluster.roll, old, others[0]),
            }
            monitor = LoadMonitor({"clients": load})
            for name, action in steps.items():
                monitor.run_step(name, action)
                for node in cluster.nodes:
                    found = cluster.view(node, "ring")["owners"]
                    expect(found == owners, f"{node} has the same owners after the step {name!r}")
            say(f"all {len(owners)} partitions have had the same owners on all nodes")
            directories = [*map(cluster.var.node_directory, cluster.nodes)]
            files = Files(lambda: directories, _ERASURE_DEADLINE_S)
            passed = monitor.end(partial(cluster.wait_converged, TIMEOUT_S), files)
        _check_placement_cannot_change(cluster)
        return passed and not monitor.failures


def _send_every_kind(
    cluster: MixedCluster, load: Load, target: Target, nodes: Sequence[str]
) -> None:
    """Send the workload only to these nodes, until they have served every kind of request."""
    positions = [*map(cluster.nodes.index, nodes)]
    http, redis = (
        {"a": [addresses["a"][position] for position in positions]}
        for addresses in (target.http, target.redis)
    )
    load.retarget(replace(target, http=http, redis=redis, pause_s=_SHORT_PAUSE_S))
    first, deadline_s = len(load.history), time.monotonic() + TIMEOUT_S
    while missing := check_coverage(load.history[first:], target):
        expect(time.monotonic() < deadline_s, f"every kind of request succeeds, but: {missing}")
        time.sleep(_POLL_S)
        load.run(Poll())
    load.retarget(target)


def _check_placement_cannot_change(cluster: MixedCluster) -> None:
    """Start a node with a file whose placement differs from its database's. It must exit."""
    node = cluster.nodes[-1]
    cluster.stop(node)
    grouped = render_cluster_file(replace(cluster.var.settings(), initial_placement="grouped"))
    cluster.var.cluster_file.write_text(grouped, "utf-8")
    code = cluster.spawn(node, _NEW).wait(TIMEOUT_S)
    message = str(cluster.log(node)[-1])
    expect(code and "remove that key" in message, f"{node} names the remedy, not {code} {message}")
    say("a node does not start on a database with another placement")
