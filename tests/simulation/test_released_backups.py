"""Backups that released versions wrote can be restored, and an old format rejects version 2.

Each directory in ``released_backups`` was written by that commit's own code, in two runs. "kept"
and "added" are live, and "deleted" was deleted between the runs.
"""

from pathlib import Path

import pytest

from cluster.backup.format.reading import open_backup
from kvnode.errors import AdminRequestRefused
from kvnode.services.backup.lines import record_to_line
from kvnode.storage.keys import record_key
from kvnode.topology.formats import OLDEST_FORMAT
from kvnode.topology.ids import format_document_id, parse_document_id
from kvnode.views.backup import BackupLine, RestoreBatch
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


@simulated()
async def test_restoring_v2_records_is_rejected_until_the_upgrade_is_finalized(
    cluster, monkeypatch
):
    node = cluster.nodes["a1"].serving
    monkeypatch.setattr(node.state.format, "number", OLDEST_FORMAT)
    batch = RestoreBatch([BackupLine(format_document_id(bytes(16)), "x" * 2049, 1)])
    with pytest.raises(AdminRequestRefused, match="stele upgrade finalize"):
        await node.background.restorer.restore_batch(batch)
