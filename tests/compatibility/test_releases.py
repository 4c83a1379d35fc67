"""What the last release's manual shows has the same outcome in this tree."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest

from scripts.stage.cluster import LocalCluster, redis_config
from scripts.stage.releases import LAST_RELEASE
from tests.compatibility.accepted import DIFFERENCES
from tests.compatibility.differences import compare
from tests.compatibility.probes.outcomes import has_failed
from tests.support.project import ROOT
from tests.support.released_tree import released_tree

pytestmark = [
    *(pytest.mark.long, pytest.mark.real_starts, pytest.mark.xdist_group("compatibility")),
    pytest.mark.needs("node"),
]

#: The outcome of each probe, by the release of the client and that of the node.
type Recordings = dict[tuple[str, str], dict[str, Any]]

RELEASED, CURRENT = "released", "current"
CONFIG = f"""
[storage]
ballast_bytes = 0
[http]
request_timeout_ms = 60000
{redis_config(1)}
"""
#: A probe that fails with the release compares little, so few may.
FAILING_SHARE_MAX = 0.25


def run_probes(tree: Path, directory: Path, *arguments: str) -> dict[str, Any]:
    """Run one part of the probes with the code in ``tree``, and return their outcomes."""
    (imports := directory / f"imports-{tree.name}").mkdir(exist_ok=True)
    for name, target in {"stele": tree / "docservice/stele", "tests": ROOT / "tests"}.items():
        if not (imports / name).exists():
            (imports / name).symlink_to(target)
    environment = os.environ | {"PYTHONPATH": f"{tree}{os.pathsep}{imports}"}
    command = [sys.executable, "-P", "-m", "tests.compatibility.probes", str(tree), *arguments]
    subprocess.run(command, cwd=directory, env=environment, timeout=900, check=True)
    outcomes: dict[str, Any] = json.loads((directory / "outcomes.json").read_text())
    return outcomes


def record(node: str, trees: dict[str, Path], directory: Path) -> Recordings:
    """Start one release's node. Use it with the clients of both, and then with its own commands."""
    with closing(LocalCluster(directory, nodes=1, config=CONFIG)) as cluster:
        port = str(cluster.port_base + 101)
        started = run_probes(trees[node], directory, "up", *cluster.up_options)
        assert not any(map(has_failed, started.values())), started
        recordings = {
            (client, node): run_probes(tree, directory, "calls", port)
            for client, tree in trees.items()
        }
        recordings[node, node] |= started | run_probes(trees[node], directory, "others", port)
    return recordings


@pytest.fixture(scope="module")
def recordings(tmp_path_factory: pytest.TempPathFactory) -> Recordings:
    paths = "kvnode", "docservice", "cluster", "deploy/javascript"
    released = released_tree(LAST_RELEASE.commit, tmp_path_factory.mktemp("tree"), *paths)
    trees = {RELEASED: released, CURRENT: ROOT}
    with ThreadPoolExecutor(len(trees)) as pool:
        jobs = [pool.submit(record, node, trees, tmp_path_factory.mktemp(node)) for node in trees]
        return {pair: outcomes for job in jobs for pair, outcomes in job.result().items()}


def differences_of(recordings: Recordings, client: str, node: str) -> list[str]:
    released, outcomes = recordings[RELEASED, RELEASED], recordings[client, node]
    return compare({probe: released[probe] for probe in outcomes}, outcomes)


def matches(line: str, pattern: str) -> bool:
    return fnmatchcase(line, f"{pattern}*")


@pytest.mark.parametrize(
    ("client", "node"),
    [(CURRENT, CURRENT), (RELEASED, CURRENT), (CURRENT, RELEASED)],
    ids=["all upgraded", "only the nodes upgraded", "only the clients upgraded"],
)
def test_programs_see_no_difference(recordings: Recordings, client: str, node: str) -> None:
    breaks = [
        line
        for line in differences_of(recordings, client, node)
        if not any(matches(line, accepted.pattern) for accepted in DIFFERENCES)
    ]
    assert not breaks, "\n".join([f"{len(breaks)} differences from the last release:", *breaks])


def test_every_accepted_difference_occurs(recordings: Recordings) -> None:
    lines = [line for pair in recordings for line in differences_of(recordings, *pair)]
    unused = [each for each in DIFFERENCES if not any(matches(x, each.pattern) for x in lines)]
    assert not unused, "remove these from accepted.py"


def test_most_probes_succeed_with_the_release(recordings: Recordings) -> None:
    released = recordings[RELEASED, RELEASED]
    failed = [probe for probe, outcome in released.items() if has_failed(outcome)]
    assert len(failed) <= FAILING_SHARE_MAX * len(released), failed
