"""Backups that released versions wrote can be restored.

Each directory in ``released_backups`` was written by that commit's own code, in two runs. "kept"
and "added" are live, and "deleted" was deleted between the runs.
"""

from pathlib import Path

import pytest

from cluster.backup.format.reading import open_backup
from kvnode.services.backup.lines import record_to_line
from kvnode.storage.keys import record_key
from kvnode.topology.ids import parse_document_id
from tests.simulation.run import simulated
from tests.simulation.support.backups import restore


@pytest.mark.parametrize("commit", ["933b0182", "8609ff15"])
@simulated()
async def test_backup_written_by_an_earlier_release_can_be_restored(cluster, commit):
    backup = open_backup(Path(__file__).with_name("released_backups") / commit)
    assert not any(fault for _, fault in backup.verify_files())
    await restore(cluster, backup, new_identity=True)
    lines = list(backup.newest_records())
    assert {line.content: line.deleted_at_ms is None for line in lines} == {
        "kept": True,
        "added": True,
        "deleted": False,
    }
    for line in lines:
        document_id = parse_document_id(line.id)
        stored = cluster.nodes["a2"].disk.values[record_key(document_id)]
        assert record_to_line(document_id, stored) == line
