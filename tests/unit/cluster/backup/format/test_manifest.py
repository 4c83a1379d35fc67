"""A manifest that ``stele backup verify`` accepts has nothing at which a restore would fail."""

import json
from contextlib import suppress

import pytest
import typer

from cluster.backup.format.manifest import BackupError, read_manifest
from cluster.backup.format.reading import open_backup
from cluster.backup.storage.backends import ManifestDamaged
from cluster.commands.backup import backup as backup_command
from cluster.commands.options import Invocation
from kvnode.views.backup import BackupLine
from tests.support.backups import write_backup

MEMBER = {"id": "a1", "region": "a", "zone": "z", "http_port": 1, "rpc_port": 2, "ops_port": 3}
DISK = {"node": "a2", "region": "a", "cause": "left", "number": 1}
CONFIGURATION = {
    "settings": {},
    "overridden": [],
    "pinned": [],
    "initial_copies": 1,
    "copies": {"a": 1},
    "members": [MEMBER],
    "unwiped_disks": [DISK],
}


def backup_with(tmp_path, path, value):
    """Write a backup whose manifest has ``value`` at a dotted path, and no checksum."""
    ids = [f"01936f5e-7b7c-7000-8000-00000000{number * 77:04x}" for number in range(800)]
    directory = write_backup(tmp_path / "backup", [BackupLine(name, "text") for name in ids])
    file = directory / "manifest.json"
    manifest = parent = json.loads(
        json.dumps(
            json.loads(file.read_text()) | {"configuration": CONFIGURATION, "checksum": None}
        )
    )
    *steps, last = (int(step) if step.isdigit() else step for step in path.split("."))
    for step in steps:
        parent = parent[step]
    parent[last] = value
    file.write_text(json.dumps(manifest))
    return directory


@pytest.mark.parametrize(
    ("path", "value", "problem"),
    [
        ("configuration.copies.a", 300, "replication factor 300"),
        ("configuration.copies.a", -1, "replication factor -1"),
        ("configuration.copies", {}, "region a has no replication factor"),
        ("configuration.initial_copies", 0, "replication factor 0"),
        ("configuration.members", [], "no members"),
        ("configuration.members", [MEMBER, MEMBER], "lists one twice"),
        ("configuration.unwiped_disks.0.wiped_at_s", -1, "former disk"),
        ("configuration.unwiped_disks.0.node", "a/b", "former disk"),
        ("partitions", 0, "partitions"),
        ("partitions", 8, "but there are 8"),
        ("documents", -1, "documents"),
        ("layers.0.complete_to_ms", 10**18, "complete_to_ms"),
        ("layers.0.complete_before_loss_ms", -1, "complete_before_loss_ms"),
        ("layers.0.parts.0.last_partition", -1, "partitions 0 to -1"),
        ("layers.0.parts.0.record_version", 2, "record version 2"),
    ],
)
def test_impossible_value_is_rejected_when_the_backup_is_opened(tmp_path, path, value, problem):
    with pytest.raises(BackupError, match=problem):
        open_backup(backup_with(tmp_path, path, value))


def test_lines_that_do_not_match_the_number_of_partitions_are_rejected(tmp_path):
    with pytest.raises(BackupError, match="does not match the partitions"):
        list(open_backup(backup_with(tmp_path, "partitions", 64)).newest_records())


def test_verify_reports_a_revocation_that_nodes_would_reject(tmp_path, capsys):
    directory = backup_with(tmp_path, "access", [["dHg=", "AA=="]])
    with pytest.raises(typer.Exit):
        backup_command(Invocation(), ["verify", str(directory)])
    assert "manifest.json has a token revocation" in capsys.readouterr().out


@pytest.mark.parametrize(
    "parent",
    [
        *("", "layers.0.", "layers.0.parts.0.", "layers.0.parts.0.data.", "configuration."),
        *("configuration.members.0.", "configuration.unwiped_disks.0."),
    ],
)
def test_field_of_a_later_release_is_ignored(tmp_path, parent):
    manifest = read_manifest(backup_with(tmp_path, f"{parent}rack", "r1"))
    assert [node.id for node in manifest.configuration.members] == ["a1"]


def test_no_flipped_bit_changes_a_manifest_unnoticed(tmp_path):
    directory = write_backup(
        tmp_path / "backup", [BackupLine("01936f5e-7b7c-7000-8000-000000000001", "text")]
    )
    file, intact = directory / "manifest.json", read_manifest(directory)
    content = file.read_bytes()
    for position in range(len(content)):
        flipped = content[position] ^ 1 << position % 8
        file.write_bytes(content[:position] + bytes([flipped]) + content[position + 1 :])
        with suppress(ManifestDamaged):
            assert read_manifest(directory) == intact, position
