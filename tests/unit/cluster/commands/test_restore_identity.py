"""``--like`` accepts a backup, and ``stele restore`` counts what another id or secret loses."""

import json
import tarfile
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.admin.cluster import Cluster
from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.backup.restore import driver
from cluster.commands import restore
from cluster.commands.like import read_inheritance
from cluster.directory import ClusterDirectory
from cluster.errors import UsageError
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.views.backup import BackupClusterInfo, RestoreResult
from tests.support.backup_lines import CLUSTER_ID, NOW_MS, OTHER_ID, line
from tests.support.backups import write_backup
from tests.support.commands import SETTINGS, stele

NO_LOSSES = dict.fromkeys(
    ("keys_lost", "deleted_keys_lost", "tenant_documents_lost", "documents_of_unknown_tenant"), 0
)


DEFAULT_TENANT_LINES = [
    line(None),
    line("live"),
    line("older", tenant=None),
    line("expired", expires_at_ms=NOW_MS),
    line("deleted", deleted_at_ms=2, delete_at_ms=NOW_MS + 1),
    line("due for purging", deleted_at_ms=2, delete_at_ms=NOW_MS),
]
TENANT_LINES = [line("of shop", "shop"), line("expired of shop", "shop", expires_at_ms=NOW_MS)]


@pytest.mark.parametrize(
    ("cluster_id", "secret_id", "was_secure", "is_secure", "differs", "losses"),
    [
        (CLUSTER_ID, "old", True, True, "", {}),
        (CLUSTER_ID, "new", False, False, "", {}),
        (CLUSTER_ID, "new", False, True, "", {}),
        (OTHER_ID, "new", False, False, "id", {"keys_lost": 2, "deleted_keys_lost": 1}),
        (OTHER_ID, "old", True, True, "id", {"keys_lost": 3, "deleted_keys_lost": 1}),
        (CLUSTER_ID, "new", None, False, "", {"documents_of_unknown_tenant": 1}),
        (CLUSTER_ID, "new", None, True, "secret", {"documents_of_unknown_tenant": 1}),
        (
            *(CLUSTER_ID, "new", True, False, "secret"),
            {"tenant_documents_lost": 1, "documents_of_unknown_tenant": 1},
        ),
    ],
)
def test_restore_counts_lost_keys_and_tenants_before_it_sends_anything(
    tmp_path, capsys, monkeypatch, cluster_id, secret_id, was_secure, is_secure, differs, losses
):
    lines = DEFAULT_TENANT_LINES + (TENANT_LINES if was_secure else [])
    backup = write_backup(tmp_path / "backup", lines, cluster_id=CLUSTER_ID, secret_id="old")
    write_manifest(backup, replace(read_manifest(backup), secure=was_secure, access=[]))
    info = BackupClusterInfo(
        "a1",
        "a",
        cluster_id,
        1,
        1,
        1,
        0,
        {},
        secret_id,
        NOW_MS,
        None,
        2,
        cluster_format=NEWEST_FORMAT,
    )
    sent = []
    monkeypatch.setattr(ClusterDirectory, "settings", lambda _: replace(SETTINGS, secure=is_secure))
    monkeypatch.setattr(Cluster, "send_to_any", lambda *_: info)
    monkeypatch.setattr(driver, "trust_empty_founders", lambda _: None)
    monkeypatch.setattr(
        driver, "send_documents", lambda *_, **__: sent.append(1) or RestoreResult()
    )

    out, err = stele(capsys, "restore", str(backup), exit_code=2 if differs else 0)
    assert bool(sent) != bool(differs)
    assert (f"this cluster's {differs} differs" in err) == bool(differs)
    for name, label in restore._IDENTITY_LOSS_LABELS.items():
        assert (f" {losses.get(name, 0)}  {label}" in out + err) == (name in losses)

    out, _ = stele(capsys, "restore", str(backup), "--new-identity", "--insecure", "-o", "json")
    assert json.loads(out).items() >= (NO_LOSSES | losses).items()


def read_identity(like):
    return read_inheritance(like, None, ClusterDirectory(Path(like).with_name("heir"))).identity


def test_like_takes_the_cluster_id_from_a_backup_and_generates_a_secret(tmp_path):
    backup = write_backup(tmp_path / "backup", [], cluster_id=CLUSTER_ID)
    with tarfile.open(tmp_path / "backup.tar", "w") as archive:
        archive.add(backup, ".")
    first, second = read_identity(str(backup)), read_identity(str(tmp_path / "backup.tar"))
    assert first.cluster_id == second.cluster_id == CLUSTER_ID
    assert first.secret != second.secret
    with pytest.raises(UsageError, match="neither a cluster nor a backup"):
        read_identity(str(tmp_path))


def test_secure_cluster_like_a_backup_does_not_claim_to_have_the_old_secret(tmp_path, capsys):
    backup = str(write_backup(tmp_path / "backup", [], cluster_id=CLUSTER_ID))
    command = "cluster", "new", str(tmp_path / "new"), "--node", "a1=127.0.0.1", "--like", backup
    assert "--same-ca works only" in stele(capsys, *command, "--same-ca", exit_code=2)[1]
    assert "old tokens are not valid" in stele(capsys, *command)[0]
    assert read_identity(str(tmp_path / "new")).cluster_id == CLUSTER_ID
