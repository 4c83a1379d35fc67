"""No way of running Stele leaves documents or secrets in a core dump."""

import resource
import subprocess
import sys

import pytest

from scripts.package import ROOT

#: Runs a module's main() with core dumps enabled, and prints the limit that it leaves.
PROGRAM = """
import contextlib, importlib, resource, sys
hard = resource.getrlimit(resource.RLIMIT_CORE)[1]
resource.setrlimit(resource.RLIMIT_CORE, (hard, hard))
main = importlib.import_module(sys.argv.pop(1)).main
with contextlib.suppress(SystemExit, KeyError):
    main()
print(resource.getrlimit(resource.RLIMIT_CORE) == (0, hard))
"""


def test_every_systemd_service_forbids_core_dumps():
    units = list((ROOT / "deploy").rglob("*.service"))
    assert len(units) >= 2
    for unit in units:
        assert "\nLimitCORE=0\n" in unit.read_text().partition("[Service]")[2], unit


@pytest.mark.slow
@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_CORE)[1] == 0, reason="already forbidden")
@pytest.mark.parametrize(
    "module",
    [
        *("cluster.__main__", "kvnode.__main__", "kvnode.storage.__main__", "docservice.__main__"),
        # These exit with KeyError outside a pod.
        *("deploy.helm.stele_chart.controller", "deploy.helm.stele_chart.startup"),
    ],
)
def test_programs_turn_off_core_dumps_at_start_up(module):
    """Container runtimes usually allow core dumps, and Kubernetes has no setting for them."""
    command = [sys.executable, "-c", PROGRAM, module, "--help"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.splitlines()[-1] == "True"
