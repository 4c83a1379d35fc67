"""Assigns whole folders and files to `make test-slow`. A single test uses the marker ``slow``.

`make test` does not even import these files, which saves time in each of its workers.
"""

from functools import cache
from pathlib import Path

TESTS = Path(__file__).parent
SLOW_PATHS = (
    *("chart", "cluster", "edge", "packaging", "prometheus", "scripts"),
    # These compile C++.
    *("native/test_core.py", "native/test_env.py", "native/test_headers.py"),
    "contract/test_unsynced_data.py",
    # Simulations of many nodes, many documents or long periods.
    "simulation/test_backup.py",
    "simulation/test_copy_paths.py",
    "simulation/test_crash_points.py",
    "simulation/test_fault_visibility.py",
    "simulation/test_layout_operations.py",
    "simulation/test_raising_copies.py",
    "simulation/test_random_histories.py",
    "simulation/test_rebalancing.py",
    "simulation/test_rebalancing_safety.py",
    "simulation/test_region_loss.py",
)
#: The only tests with the marker ``cluster`` that `make test` runs.
QUICK_CLUSTER_FILE = TESTS / "cluster/test_killed_node.py"


@cache
def is_slow(file, *, starts_cluster=False):
    if file == QUICK_CLUSTER_FILE:
        return False
    return starts_cluster or any(file.is_relative_to(TESTS / path) for path in SLOW_PATHS)
