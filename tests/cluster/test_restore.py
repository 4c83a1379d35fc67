"""``stele restore`` and ``stele recover ID`` on real processes."""

import io
import json
import subprocess
import tarfile
import time
from contextlib import closing
from random import Random

import pytest

from kvnode.topology.ids import format_document_id, uuid7
from kvnode.views.backup import BackupLine
from scripts.stage.cluster import LocalCluster, call
from tests.support.backups import write_backup

pytestmark = pytest.mark.cluster

_COUNT = 200


def test_a_backup_is_restored_from_a_directory_and_from_a_pipe(cluster, tmp_path):
    """Documents keep their ids.

    One deleted since stays deleted, but can be recovered as a new one.
    """
    chance, now_ms = Random(1), int(time.time() * 1000)
    ids = [format_document_id(uuid7(now_ms - 90_000, chance.randbytes(10))) for _ in range(_COUNT)]
    lines = [BackupLine(one, f"document {number}", now_ms) for number, one in enumerate(ids)]
    gone = BackupLine(ids[0], deleted_at_ms=now_ms, delete_at_ms=now_ms + 10**9)
    backup = write_backup(tmp_path / "backup", lines, [gone], complete_to_ms=now_ms)

    restored = json.loads(cluster.stele("restore", str(backup), "-o", "json").stdout)
    print(f"{_COUNT / restored['seconds']:.0f} documents/s")
    assert (restored["restored"], restored["deletions"]) == (_COUNT - 1, 1)
    for node in cluster.nodes:
        found = call("GET", f"{cluster.http_url(node)}/documents/{ids[7]}?r=3")
        assert found.json["content"] == "document 7"
        assert call("GET", f"{cluster.http_url(node)}/documents/{ids[0]}").status == 410

    cluster.stele("rm", ids[7], "--consistency", "all")
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w|") as members:
        members.add(backup, ".")
    piped = subprocess.run(
        cluster.command("restore", "-"),
        cwd=cluster.directory,
        input=stream.getvalue(),
        capture_output=True,
        check=True,
    )
    assert b"1  documents not restored: they were deleted or erased in this cluster" in piped.stdout
    assert b"199  older documents cannot be found if they belong to a tenant" in piped.stdout

    new = cluster.stele("recover", ids[7]).stdout.strip()
    assert new != ids[7]
    assert cluster.stele("get", new).stdout == "document 7"
    assert cluster.stele("get", ids[7], exit_code=1).stdout == ""
    assert "is not deleted." in cluster.stele("recover", new, exit_code=1).stderr

    # Other tests have documents here too, some of which are about to expire.
    ours = {*ids[1:], new} - {ids[7]}
    exported = cluster.stele("export", "all.jsonl", "--with-ids", "-o", "json")
    lines = (cluster.directory / "all.jsonl").read_text().removesuffix("\n").split("\n")
    assert len(lines) == json.loads(exported.stdout)["written"]
    ours_again = [line for line in lines if json.loads(line)["id"] in ours]
    assert len(ours_again) == len(ours)
    (cluster.directory / "ours.jsonl").write_text("\n".join(ours_again))
    loaded = cluster.stele("load", "ours.jsonl", "--with-ids", "-o", "json")
    assert json.loads(loaded.stdout)["known"] == len(ours)
    table = cluster.stele("export", "-", "--format", "csv", "--since", "2999-01-01").stdout
    assert table == (
        '"content","idempotency_key","ttl_seconds","tenant","expires_at_ms",'
        '"original_ttl_seconds","encoding","subject_hashes","subject_key_id","attributes"\n'
    )


def test_a_backup_alone_restores_a_local_cluster_with_its_keys(single, tmp_path):
    old, backup = single, str(tmp_path / "backup")
    for key in ("restored-greeting", "restored-gone"):
        assert call("PUT", f"{old.http_url('a1')}/objects/{key}", "Hello").status == 201
    old.stele("rm", "--key", "restored-gone")
    old.stele("backup", backup)

    with closing(LocalCluster(tmp_path, nodes=1)) as new:
        new.stele("up", *new.up_options, "--like", backup)
        restored = new.stele("restore", backup)
        assert "cannot be found" not in restored.stdout
        assert new.stele("get", "--key", "restored-greeting").stdout == '"Hello"'
        assert call("PUT", f"{new.http_url('a1')}/objects/restored-gone", "again").status == 409
