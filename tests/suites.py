"""Assigns whole folders and files to `make test-slow`. A single test uses the marker ``slow``.

`make test` does not even import these files, which saves time in each of its workers.
"""

from functools import cache
from pathlib import Path

TESTS = Path(__file__).parent
SLOW_PATHS = (
    *("chart", "cluster", "edge", "incidents", "packaging", "prometheus", "scripts", "simulation"),
    # These compile C++, or start Node or Redis.
    *("native", "clients", "frameworks", "contract/test_unsynced_data.py"),
    *("http/test_other_language_clients.py", "redis/test_differential.py"),
    # These have many expensive cases, about code that rarely changes.
    *("contract/test_old_databases.py", "contract/test_wrapping.py"),
    *("unit/cluster/hosts", "unit/cluster/loading"),
    *("unit/kvnode/services/repair/test_scrub.py", "unit/kvnode/topology/test_claim.py"),
    "unit/kvnode/topology/test_claim_replica_sets.py",
)
#: The exceptions in the slow folders: one real cluster, and short simulations.
QUICK_FILES = (
    "cluster/test_killed_node.py",
    "simulation/test_access.py",
    "simulation/test_client_deletes.py",
    "simulation/test_documented_examples.py",
    "simulation/test_erasing_generations.py",
    "simulation/test_forwarding.py",
    "simulation/test_handoff.py",
    "simulation/test_idempotency_keys.py",
    "simulation/test_leases.py",
    "simulation/test_reads.py",
    "simulation/test_released_backups.py",
    "simulation/test_takes.py",
)


@cache
def is_slow(file, *, starts_cluster=False):
    if any(file == TESTS / path for path in QUICK_FILES):
        return False
    return starts_cluster or any(file.is_relative_to(TESTS / path) for path in SLOW_PATHS)
