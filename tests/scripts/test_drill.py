"""What a restore drill counts as a difference."""

from msgspec.structs import replace

from cluster.backup.format.reading import open_backup
from kvnode.topology.ids import format_document_id
from kvnode.views.backup import BackupLine
from scripts.drill import differences
from tests.support.backups import write_backup


def test_backup_comparison_reports_each_missing_changed_or_resurrected_document(tmp_path):
    ids = [
        format_document_id(bytes(14) + number.to_bytes(2, "big"))
        for number in range(0, 65536, 5000)
    ]
    lines = [BackupLine(one, f"text of {one}", 1) for one in ids]
    lines[0] = replace(lines[0], expires_at_ms=50)
    deleted = BackupLine(ids[1], deleted_at_ms=2, delete_at_ms=3)
    expected = open_backup(write_backup(tmp_path / "expected", lines, [deleted]))
    equal = open_backup(write_backup(tmp_path / "equal", [*lines[:1], *lines[2:]]))
    assert list(differences(expected, equal, 10)) == []
    # The first document has expired meanwhile, and the tombstone was purged.
    later = open_backup(write_backup(tmp_path / "later", lines[2:]))
    assert list(differences(expected, later, 50)) == []
    assert list(differences(expected, later, 49)) == [f"{ids[0]} is missing"]
    changed = replace(lines[5], created_at_ms=7)
    wrong = open_backup(write_backup(tmp_path / "wrong", [*lines[:5], changed, *lines[6:-1]]))
    assert list(differences(expected, wrong, 10)) == [
        f"{ids[1]} differs from the backup",
        f"{ids[5]} differs from the backup",
        f"{ids[-1]} is missing",
    ]
