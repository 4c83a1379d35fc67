"""Starts a fault injection by its name: ``make faults NAME=losses OPTIONS="--count 5"``.

Each run parses its own options, so ``OPTIONS=--help`` describes them. Without a name, this lists
the runs. Exit codes: that of the run; 2 for an unknown name.
"""

import os
import sys
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, NoReturn


class Run(NamedTuple):
    """A module that Python runs, with the arguments and variables that it always gets."""

    purpose: str
    module: str
    arguments: Sequence[str] = ()
    #: Variables that the environment may override.
    environment: Mapping[str, str] = {}


RUNS: Final = {
    "demo": Run("show what clients of two regions see during faults", "scripts.demo"),
    "scenarios": Run("run nine failure scenarios, one by one", "scripts.scenarios"),
    "takes": Run("race eight takes for each document during faults", "scripts.chaos.takes"),
    "keys": Run("race to set, take and reuse keys during faults", "scripts.chaos.keys"),
    "failover": Run("measure what clients notice of sick or failed nodes", "scripts.failover"),
    "programs": Run("run SnapPass, ccache, Turborepo and Redis clients", "scripts.programs"),
    "large": Run("repair, replicate and back up documents of 1 MB", "scripts.large"),
    "memory": Run("overload nodes under a memory limit (needs root)", "scripts.memory"),
    "erasure": Run("check that erased content leaves all files in time", "scripts.erasure"),
    "erasure-scale": Run("erase from a large cluster during faults", "scripts.erasure.scale"),
    "exposure": Run("check how soon a take erases a secret", "scripts.bench.erasure.exposure"),
    "isolation": Run("check what erasures cost another tenant", "scripts.bench.erasure.isolation"),
    "disaster": Run("back up and restore a million documents", "scripts.disaster"),
    "losses": Run("destroy clusters under load, and restore them", "scripts.recovery.losses"),
    "disasters": Run("roll back, corrupt, replace and kill one host", "scripts.recovery.disasters"),
    "rollbacks": Run("roll three nodes back, which must close them", "scripts.recovery.rollbacks"),
    "aging": Run("age a host and its backup by two years", "scripts.years.aging"),
    "upgrade": Run("upgrade, roll back and migrate earlier releases", "scripts.upgrade"),
    "hosts": Run("deploy, break and upgrade test hosts (needs root)", "scripts.hosts"),
    "story": Run("grow one host to three, and restore it (needs root)", "scripts.hosts.story"),
    "guide": Run("follow the guide on Debian under systemd (needs root)", "scripts.guide"),
    "incidents": Run(
        "follow the advice for incidents under systemd (needs root)",
        "pytest",
        ("-n", "0", "-vv", "tests/incidents", "-k", "service- or grown-"),
        {"STELE_GUIDE_CACHE": "dist/guide"},
    ),
    "kubernetes": Run("test the Helm chart on the cluster in KUBECONFIG", "scripts.kubernetes"),
    "crash-points": Run(
        "kill simulated nodes at each step of each operation",
        "pytest",
        ("-n", "auto", "--dist", "loadgroup", "-v", "tests/simulation/test_crash_points.py"),
        {"STELE_STRIDE": "1"},
    ),
    "yardstick": Run("measure how soon simulations find old bugs", "tests.simulate.yardstick"),
    "mutants": Run("list code mutations that no test detects", "scripts.mutants"),
}


def main(arguments: Sequence[str]) -> NoReturn:
    """Replace this process by the named run, so that it gets signals directly."""
    listing = "\n".join(f"  {name:<14} {run.purpose}" for name, run in RUNS.items())
    if not arguments:
        sys.stdout.write(f"Usage: make faults NAME=name [OPTIONS=--help]\n\n{listing}\n")
        sys.exit(0)
    name, *options = arguments
    if (run := RUNS.get(name)) is None:
        sys.stderr.write(f"make faults: unknown NAME {name!r}. Choose one of these:\n\n{listing}\n")
        sys.exit(2)
    command = [sys.executable, "-m", run.module, *run.arguments, *options]
    os.execve(sys.executable, command, {**run.environment, **os.environ})  # noqa: S606 (our own Python)


if __name__ == "__main__":
    main(sys.argv[1:])
