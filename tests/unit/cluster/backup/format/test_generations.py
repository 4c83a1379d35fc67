"""The tombstones that a backup writes by itself can be restored into its cluster."""

import pytest
from msgspec.structs import replace

from cluster.backup.format.generations import line_of_erased, line_of_expired
from kvnode.services.backup.lines import required_record_version
from kvnode.views.backup import BackupClusterInfo
from tests.support.backup_lines import CLUSTER_ID, NOW_MS, line

INFO = BackupClusterInfo("a1", "a", CLUSTER_ID, 1, 1, 1, 0, {}, "", NOW_MS, retention_ms=1000)


@pytest.mark.parametrize(("version", "causes"), [(3, []), (4, ["expired", "erased"])])
def test_tombstones_have_the_record_version_of_the_cluster(version, causes):
    """Nodes of 0.9 in format 6 store version 3, and a restore rejects a backup that has more."""
    info = replace(INFO, record_version=version)
    expired, live = line("k", generation=1, expires_at_ms=5000), line("k", generation=1)
    tombstones = [line_of_expired(expired, info), line_of_erased(live, NOW_MS, info)]
    assert [*map(required_record_version, tombstones)] == [version] * 2
    assert [tombstone.ending.cause for tombstone in tombstones if tombstone.ending] == causes
