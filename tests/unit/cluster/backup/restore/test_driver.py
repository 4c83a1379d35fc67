"""Only a whole restore lets the follower resume, and an unattended restore accepts no other."""

from contextlib import nullcontext
from itertools import product

import pytest
from msgspec.structs import replace

from cluster.admin.api import RequestRejected
from cluster.backup.format.manifest import FollowState, read_manifest, write_manifest
from cluster.backup.format.reading import open_backup
from cluster.backup.restore import driver
from cluster.commands.options import Reporter
from cluster.errors import CommandError
from cluster.planner import plan_cluster
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.views import routes
from kvnode.views.backup import BackupClusterInfo, RestoreResult, encode_last_backup_time
from kvnode.views.follower import FollowedBackupView, encode_backup_commit
from tests.support.admin import cluster_of_file, fake_admin_api
from tests.support.backups import write_backup

SETTINGS = plan_cluster(cluster_id="5e" * 16, nodes=1, regions=1, port_base=8000, config=None)
INFO = BackupClusterInfo("a1", "a", "5e" * 16, 1, 1, 1, 0, {}, "", 0, cluster_format=NEWEST_FORMAT)
STATE = FollowState("ab" * 16, 7, 5)
ACCESS = [encode_last_backup_time(99_000)]
#: The error of an unattended restore for each fault.
ERRORS = {
    "none": "",
    "revocations rejected": "has not finished",
    "document held back": "has rejected 1 document",
    "never complete": "has never been complete",
}


@pytest.mark.parametrize(("fault", "is_unattended"), [*product(ERRORS, [False, True])])
def test_follower_resumes_only_after_a_whole_restore(tmp_path, monkeypatch, fault, is_unattended):
    path, events = write_backup(tmp_path / "backup", []), []
    manifest = read_manifest(path)
    layer = replace(*manifest.layers, doubtful=[0] * (fault == "never complete"))
    write_manifest(path, replace(manifest, following=STATE, access=ACCESS, layers=[layer]))

    def respond(_, request):
        if request.body == ACCESS and fault == "revocations rejected":
            raise RequestRejected("the disk is full")
        if request.body == [encode_backup_commit(STATE.id, STATE.commit)]:
            events.append("commit")
        if request.route is routes.FOLLOWED_BACKUP:
            return FollowedBackupView()
        if request.route is routes.FOLLOW:
            events.append("follow")
        return INFO

    counts = RestoreResult(skipped_as_possibly_deleted=int(fault == "document held back"))
    fake_admin_api(monkeypatch, respond)
    monkeypatch.setattr(driver, "trust_empty_founders", lambda _: None)
    monkeypatch.setattr(driver, "send_documents", lambda *_: counts)
    options = driver.RestoreOptions(
        is_unattended=is_unattended, replay=lambda: events.append("replay")
    )
    error = is_unattended and ERRORS[fault]
    with pytest.raises(CommandError, match=error) if error else nullcontext():
        driver.restore(cluster_of_file(SETTINGS), open_backup(path), options, Reporter())
    if fault in ("none", "never complete") and not error:
        assert events == ["replay", "commit", *["follow"] * is_unattended]
    else:
        assert {"commit", "follow"}.isdisjoint(events)


@pytest.mark.parametrize("insecure", [False, True])
def test_cluster_without_tokens_gets_a_secure_backup_only_on_request(
    tmp_path, monkeypatch, insecure
):
    path, sent = write_backup(tmp_path / "backup", []), []
    write_manifest(path, replace(read_manifest(path), secure=True))
    fake_admin_api(monkeypatch, lambda *_: INFO)
    monkeypatch.setattr(driver, "trust_empty_founders", lambda _: None)
    monkeypatch.setattr(driver, "send_documents", lambda *_: sent.append(1) or RestoreResult())
    options = driver.RestoreOptions(insecure=insecure)
    with nullcontext() if insecure else pytest.raises(CommandError, match="pass --insecure"):
        driver.restore(cluster_of_file(SETTINGS), open_backup(path), options, Reporter())
    assert bool(sent) == insecure
