"""Backup lines hold generations and named tombstones, which need backup format 3."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import read_manifest
from cluster.directory import ClusterDirectory
from kvnode.errors import AdminRequestRefused
from kvnode.model.codec import encode
from kvnode.model.record import Create, Record, Tombstone, merge
from kvnode.services.backup.lines import line_to_record, record_to_line, required_record_version
from kvnode.services.backup.reading import _reject_outdated_backup_client
from kvnode.topology.ids import format_document_id, id_from_idempotency_key
from kvnode.views.backup import (
    BackupClusterInfo,
    BackupLine,
    BackupPage,
    BackupRow,
    DeletedDocument,
)
from tests.support.backups import write_backup
from tests.support.commands import SETTINGS, stele

ID = id_from_idempotency_key(bytes(16), "", "key")
REUSED = BackupLine(format_document_id(ID), "text", 1, generation=1)


@st.composite
def records_with_generations(draw):
    times = st.integers(0, 3)
    create = Create(b"text", 1 + draw(times), draw(times), bytes(32), generation=draw(times))
    # The tombstone may name a conflicting create of the same generation.
    named = Record(replace(create, created_at_ms=1 + draw(times)))
    deleted = Record(None, Tombstone(5, 9, draw(st.booleans())).naming(named))
    live = [Record(create)] if create.generation else []
    return draw(st.sampled_from([*live, deleted, merge(Record(create), deleted)]))


@given(records_with_generations())
def test_record_with_a_generation_is_restored_byte_for_byte(record):
    encoded = encode(ID, record)
    line = msgspec.json.decode(msgspec.json.encode(record_to_line(ID, encoded)), type=BackupLine)
    assert line_to_record(line) == (ID, encoded)
    assert required_record_version(line) == encoded[4]


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"id": format_document_id(bytes(16))}, "not that of a key"),
        ({"generation": -1}, "invalid generation"),
        ({"generation": 1 << 64}, "invalid generation"),
        ({"deleted_at_ms": 2}, "lacks deleted_document"),
        ({"deleted_at_ms": 2, "deleted_document": DeletedDocument(-1)}, "timestamp"),
    ],
)
def test_line_with_an_invalid_generation_is_rejected(fields, problem):
    with pytest.raises(ValueError, match=problem):
        line_to_record(replace(REUSED, **fields))


def test_command_that_knows_no_generations_cannot_back_them_up():
    page = BackupPage([BackupRow(ID, 0, 0, 0, msgspec.json.encode(REUSED))])
    _reject_outdated_backup_client(page, 3)
    with pytest.raises(AdminRequestRefused, match="upgrade the `stele` command"):
        _reject_outdated_backup_client(page, 2)


@pytest.mark.slow
def test_generations_are_not_restored_into_an_unfinalized_cluster(tmp_path, capsys, monkeypatch):
    backup = write_backup(tmp_path / "backup", [REUSED])
    assert read_manifest(backup).version == 3
    info = BackupClusterInfo("a1", "a", "5e" * 16, 1, 1, 1, 0, {}, "", 0, record_version=2)
    monkeypatch.setattr(ClusterDirectory, "settings", lambda _: SETTINGS)
    monkeypatch.setattr(Cluster, "send_to_any", lambda *_: info)
    _, err = stele(capsys, "restore", str(backup), exit_code=1)
    assert "nothing was restored" in err
    assert "need record version 3" in err
    assert "stele upgrade finalize" in err
