"""A program that worked with a release sees no difference in this tree (``make compatibility``)."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from fnmatch import fnmatchcase
from functools import cache

import pytest

from scripts.stage.cluster import LocalCluster, redis_config
from tests.compatibility.accepted import ACCEPTED
from tests.compatibility.differences import compare
from tests.compatibility.probes.outcomes import has_failed
from tests.support.project import ROOT
from tests.support.released_tree import has_commit, released_tree, require_commit

pytestmark = [
    *(pytest.mark.long, pytest.mark.real_starts, pytest.mark.xdist_group("compatibility")),
    *(pytest.mark.needs("node"), pytest.mark.needs("nc")),
]

#: Each of these runs with a node of its own, because the commands stop and reconfigure theirs.
PARTS = ("commands", "clients")
CONFIG = f"""
[storage]
ballast_bytes = 0
[http]
request_timeout_ms = 60000
{redis_config(1)}
"""
#: A probe that fails with a release compares little, so few may.
FAILING_SHARE_MAX = 0.2


def record(tree, part, directory):
    """Run one part of the probes with the code in ``tree``, and return their outcomes."""
    (imports := directory / "imports").mkdir()
    (imports / "stele").symlink_to(tree / "docservice/stele")
    (imports / "tests").symlink_to(ROOT / "tests")
    environment = os.environ | {"PYTHONPATH": f"{tree}{os.pathsep}{imports}"}
    with closing(LocalCluster(directory, nodes=1, config=CONFIG)) as cluster:
        program = [sys.executable, "-P", "-m", "tests.compatibility.probes", part, tree]
        arguments = [str(cluster.port_base + 101), *cluster.up_options]
        subprocess.run(
            [*program, *arguments], cwd=directory, env=environment, timeout=1500, check=True
        )
    return json.loads((directory / "outcomes.json").read_text())


@pytest.fixture(scope="module")
def recordings(tmp_path_factory):
    """A function that returns the outcomes of all probes by commit, and by None for this tree."""

    @cache
    def record_all():
        paths = "kvnode", "docservice", "cluster", "deploy/javascript"
        trees = {None: ROOT} | {
            commit: released_tree(commit, tmp_path_factory.mktemp(commit), *paths)
            for commit in filter(has_commit, ACCEPTED)
        }
        jobs = [
            (commit, (tree, part, tmp_path_factory.mktemp(part)))
            for commit, tree in trees.items()
            for part in PARTS
        ]
        outcomes = {commit: {} for commit in trees}
        # The probes mostly wait.
        with ThreadPoolExecutor(len(jobs)) as pool:
            for commit, future in [(commit, pool.submit(record, *job)) for commit, job in jobs]:
                outcomes[commit] |= future.result()
        return outcomes

    return record_all


@pytest.mark.parametrize("commit", ACCEPTED)
def test_programs_of_a_release_see_no_difference(commit, recordings):
    require_commit(commit)
    released = recordings()[commit]
    differences, patterns = compare(released, recordings()[None]), ACCEPTED[commit]

    def matches(line, pattern):
        return fnmatchcase(line, f"{pattern}*")

    breaks = [line for line in differences if not any(matches(line, each) for each in patterns)]
    assert not breaks, "\n".join([f"{len(breaks)} differences from {commit}:", *breaks])
    unused = [each for each in patterns if not any(matches(line, each) for line in differences)]
    assert not unused, "remove these from accepted.py"
    # Most probes with fake timers are about how a call fails.
    counted = {probe: outcome for probe, outcome in released.items() if "fake timers" not in probe}
    failed = [probe for probe, outcome in counted.items() if has_failed(outcome)]
    assert len(failed) <= FAILING_SHARE_MAX * len(counted), failed
