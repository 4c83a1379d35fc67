"""Changes to a host's files can be repeated, and lose nothing of the operator's."""

import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from cluster.backup.format.manifest import FollowState, Manifest, write_manifest
from cluster.backup.restore import takeover
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError
from cluster.install import changes
from kvnode.config.ownership import Owner


def apply(planned):
    planned = list(planned)
    for change in planned:
        change.apply()
    return planned


def test_a_file_is_written_once_and_its_difference_shown(tmp_path):
    path = tmp_path / "unit"
    path.write_text("same\nold\n")
    [change] = apply(changes.file(path, "same\nnew\n"))
    assert change.diff == "- old\n+ new"
    assert path.read_text() == "same\nnew\n"
    assert not apply(changes.file(path, "same\nnew\n"))


def test_each_replaced_version_is_kept_once(tmp_path, monkeypatch):
    monkeypatch.setattr(changes, "COPIES_DIRECTORY", copies := tmp_path / "copies")
    for text in ("first", "first", "second"):
        (tmp_path / "unit").write_text(text)
        apply(changes.copy_of(tmp_path / "unit"))
    assert [path.read_text() for path in sorted(copies.iterdir())] == ["first", "second"]


def test_a_link_replaces_a_wrapper_despite_an_interrupted_attempt(tmp_path):
    (path := tmp_path / "stele").write_text("wrapper")
    (tmp_path / ".stele.new").symlink_to("elsewhere")
    assert apply(changes.link(path, Path("/opt/stele/bin/stele")))
    assert path.readlink() == Path("/opt/stele/bin/stele")
    assert not apply(changes.link(path, Path("/opt/stele/bin/stele")))


def test_a_failed_program_is_named_with_its_error():
    with pytest.raises(CommandError, match=r"`sh -c .*` failed: no space\. Fix that"):
        changes.run("sh", "-c", "echo no space. >&2; exit 3")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_handing_over_a_backup_follows_no_link(tmp_path, monkeypatch):
    for module in ("changes", "users"):
        monkeypatch.setattr(f"cluster.install.{module}.find_service_user", lambda: Owner(777, 777))
    (layer := tmp_path / "backup" / "layer").mkdir(parents=True)
    (others := tmp_path / "others").mkdir()
    for file in (layer / "part", others / "file"):
        file.touch()
    (layer / "to-directory").symlink_to(others)
    (layer / "to-file").symlink_to(others / "file")
    assert apply(changes.restored_backup(layer.parent, None))
    assert {path.lstat().st_uid for path in (layer.parent, layer, *layer.iterdir())} == {777}
    assert {path.stat().st_uid for path in (others, others / "file")} == {0}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_backup_of_a_live_host_is_handed_over_only_with_a_confirmation(tmp_path, monkeypatch):
    def respond_to_knock(storage, _):
        raise takeover.BackupInUse(storage)

    monkeypatch.setattr(changes, "service_user", lambda: Owner(777, 777))
    monkeypatch.setattr(changes, "service_can_access", lambda *_: False)
    for name in ("acting_as", "acting_as_owner_of"):
        monkeypatch.setattr(changes, name, lambda _: nullcontext())
    monkeypatch.setattr(takeover, "knock_wait_s", lambda _: 0)
    (backup := tmp_path / "backup").mkdir()
    write_manifest(backup, Manifest(5, "cluster", 8, 1, "secret", following=FollowState("ab" * 16)))
    var = ClusterDirectory(tmp_path / "var")
    with monkeypatch.context() as live:
        live.setattr(takeover, "wait_for_silence", respond_to_knock)
        with pytest.raises(CommandError, match="add --alone"):
            apply(changes.restored_backup(backup, var))
    with pytest.raises(CommandError, match=r"an earlier start.*add --alone"):
        apply(changes.restored_backup(backup, var))
    assert backup.stat().st_uid == 0
    assert apply(changes.restored_backup(backup, var, alone=True))
    assert backup.stat().st_uid == 777


@pytest.mark.parametrize(
    ("owner", "taken", "options"),
    [
        (None, {999}, ["--uid=753"]),
        (0, {0}, ["--uid=753"]),
        (996, {999}, ["--uid=996"]),
        (996, {996}, ["--uid=753"]),
        (996, {996, 753}, []),
    ],
)
def test_hosts_of_one_backup_get_the_same_user_id(owner, taken, options, monkeypatch):
    """Otherwise the replaced host could not read the backup, and would serve erased data."""
    monkeypatch.setattr(changes, "find_service_user", lambda: None)
    monkeypatch.setattr(changes, "owner_of", lambda _: Owner(owner, owner))
    monkeypatch.setattr("pwd.getpwuid", dict.fromkeys(taken).__getitem__)
    [change] = changes.new_user(None if owner is None else Path("backup"))
    assert [word for word in change.summary.split() if word.startswith("--uid")] == options
