"""The mount table shows whether a file system keeps overwritten keys, or else the node says so."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.storage.mounts import Mount, find_mount, inspect_mount, judge_mount

TABLE = r"""32 2 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw,discard
40 32 7:0 / /data rw,relatime - ext4 /dev/loop0 rw,data=journal
4 40 7:1 / /data rw,noatime shared:5 master:2 - xfs /dev/loop1 rw,discard,noquota
42 32 7:0 /volumes/a1 /var/lib/my\040stele\134 rw - ext4 /dev/loop0 rw,data=journal
43 32 0:51 / /app rw - overlay overlay rw,lowerdir=/l,upperdir=/u\054data=journal,workdir=/w
44 32 0:52 / /- rw - tmpfs  rw
45 32 0:53 / /cut rw - tmpfs
"""


def codes(mount, ext4_options=None):
    return [risk.code for risk in judge_mount(mount, ext4_options)]


@pytest.mark.parametrize(
    ("mount_id", "path", "kind", "expected"),
    [
        pytest.param(40, "/data", "ext4", ["disk-keeps-keys"], id="hidden"),
        pytest.param(4, "/data", "xfs", [], id="mounted over another"),
        pytest.param(42, "/var/lib/my stele\\", "ext4", ["disk-keeps-keys"], id="bind mount"),
        pytest.param(43, "/app", "overlay", ["disk-unchecked"], id="overlay"),
        pytest.param(44, "/-", "tmpfs", [], id="no source"),
    ],
)
def test_mount_is_found_by_its_id(mount_id, path, kind, expected):
    mount = find_mount(TABLE, mount_id)
    assert (mount.path, mount.kind, codes(mount)) == (path, kind, expected)


@pytest.mark.parametrize("mount_id", [2, 45])
def test_mount_that_is_missing_or_truncated_is_not_found(mount_id):
    assert find_mount(TABLE, mount_id) is None


@given(st.text(), st.lists(st.sampled_from(["1", "-", "", "\\9", "\n"])))
def test_any_path_is_read_back_whatever_precedes_its_line(path, junk):
    escaped = "".join(f"\\{ord(char):03o}" if char in " \t\n\\" else char for char in path)
    table = f"{' '.join(junk)}\n7 1 8:1 / /{escaped} rw - xfs /dev/sda1 rw\n"
    assert find_mount(table, 7) == Mount("8:1", f"/{path}", "xfs", frozenset({"rw"}))
    find_mount(table, 1)


@pytest.mark.parametrize(
    ("kind", "options", "ext4_options", "expected"),
    [
        ("ext4", "rw", ["discard", "data=ordered"], []),
        ("ext4", "rw", ["nodiscard", "data=ordered"], ["no-discard"]),
        ("ext4", "discard", ["discard", "data=journal"], ["disk-keeps-keys"]),
        ("ext3", "rw", ["nodiscard", "data=journal"], ["disk-keeps-keys", "no-discard"]),
        ("ext4", "discard", None, ["disk-unchecked"]),
        ("xfs", "rw", None, ["no-discard"]),
        *((kind, "discard", None, ["disk-keeps-keys"]) for kind in ("btrfs", "zfs", "f2fs")),
        *((kind, "rw", None, ["disk-unchecked"]) for kind in ("nfs4", "fuse.sshfs", "new")),
    ],
)
def test_risks_of_a_file_system(kind, options, ext4_options, expected):
    assert codes(Mount("8:1", "/", kind, frozenset({options})), ext4_options) == expected


def test_default_of_a_superblock_is_read_from_the_driver(tmp_path, monkeypatch):
    for name, text in {
        "proc/self/mountinfo": "7 1 253:0 / /d rw - ext4 /dev/mapper/data rw,discard\n",
        "proc/fs/ext4/dm-0/options": "rw\ndiscard\ndata=journal\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr("kvnode.storage.mounts._mount_id_of", lambda *_: 7)
    assert [risk.code for risk in inspect_mount(tmp_path, tmp_path)] == ["disk-unchecked"]
    (tmp_path / "sys/dev/block").mkdir(parents=True)
    (tmp_path / "sys/dev/block/253:0").symlink_to("../../devices/virtual/block/dm-0")
    assert [risk.code for risk in inspect_mount(tmp_path, tmp_path)] == ["disk-keeps-keys"]


def test_check_without_proc_says_that_it_could_not_run(tmp_path):
    [risk] = inspect_mount(tmp_path, tmp_path)
    assert (risk.code, "mount table cannot be read" in risk.reason) == ("disk-unchecked", True)


def test_kernel_names_the_mount_behind_a_link(tmp_path):
    (tmp_path / "link").symlink_to("/proc/self")
    [risk] = inspect_mount(tmp_path / "link")
    assert risk.reason.startswith("proc at /proc ")
