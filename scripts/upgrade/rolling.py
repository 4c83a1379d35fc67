"""Upgrades a cluster under load, rolls it back, upgrades it again, and finalizes it.

The workload runs throughout, and no request may fail. Neither may a login with the clients of
this tree, or with those of the release that is upgraded.
"""

import os
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from kvnode.topology.formats import OLDEST_SERVED_FORMAT
from scripts.package import ROOT
from scripts.stage.cluster import redis_config
from scripts.stage.final import Files
from scripts.stage.load import running_load
from scripts.stage.mixed import TIMEOUT_S, MixedCluster
from scripts.stage.play import LoadMonitor
from scripts.stage.releases import LAST_RELEASE, Release, install_release, source_of
from scripts.stage.report import print_raw
from scripts.upgrade.logins import running_logins

_NEW: Final = os.environ
#: The clients' pause between rounds leaves CPU time for the nodes that restart.
_PAUSE_S: Final = 1.0
_ERASURE_DEADLINE_S: Final = 5
_CONFIG: Final = f"{redis_config(3)}[lifecycle]\nerasure_deadline_s = {_ERASURE_DEADLINE_S}\n"
_TENANTS: Final = ("shop", "bank")


def check_rolling_upgrade(
    earlier: Sequence[Release], directory: Path, builds: Path, regions: int
) -> bool:
    """Return True if no retryable request and no check failed.

    Args:
        earlier: The releases that run the cluster before the upgrade. The first creates it, and
            each of the others finalizes it.
    """
    old, releases = install_release(LAST_RELEASE, builds), earlier or [LAST_RELEASE]
    with closing(MixedCluster(directory, regions=regions, config=_CONFIG)) as cluster:
        cluster.create(install_release(releases[0], builds), secure=True)
        for release in earlier[1:]:
            build = install_release(release, builds)
            cluster.restart_all(build)
            print_raw(cluster.stele_of(build, "upgrade", "finalize").rstrip())
        if releases[-1] != LAST_RELEASE:
            cluster.restart_all(old)
            # The workload needs the newest format, which the first upgraded node passes on.
            cluster.roll(_NEW, cluster.nodes[0])
            cluster.wait_format(OLDEST_SERVED_FORMAT)
        steps: dict[str, Callable[[], object]] = {
            "upgrade": partial(cluster.roll, _NEW, *cluster.nodes),
            "rollback": partial(cluster.roll, old, *cluster.nodes),
            "second upgrade": partial(cluster.roll, _NEW, *cluster.nodes),
        }
        if earlier[1:]:
            # The empty database has the older format of the cluster's files.
            steps["a disk is replaced"] = partial(cluster.rebuild, cluster.nodes[-1], _NEW)
        steps["finalize"] = partial(cluster.stele, "upgrade", "finalize")
        target = replace(cluster.target(_TENANTS), consistency="quorum", pause_s=_PAUSE_S)
        trees = {"this tree": ROOT, LAST_RELEASE.commit: source_of(LAST_RELEASE, builds)}
        with running_load(target) as load, running_logins(cluster, trees) as end_logins:
            monitor = LoadMonitor({"clients": load})
            for name, action in steps.items():
                monitor.run_step(name, action)
            has_logged_in = end_logins()
            directories = [*map(cluster.var.node_directory, cluster.nodes)]
            files = Files(lambda: directories, _ERASURE_DEADLINE_S)
            passed = monitor.end(partial(cluster.wait_converged, TIMEOUT_S), files)
            return passed and has_logged_in and not monitor.failures
