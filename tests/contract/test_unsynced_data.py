"""Acknowledged commits survive power cuts that drop all data which was not synced.

Killing a process keeps the page cache, so only this test notices a missing fsync.
"""

import os
import subprocess
import sys
from itertools import accumulate
from pathlib import Path
from random import Random

import pytest

from kvnode.storage.recovery.replacement import truncate_torn_writes
from scripts.stage.search import find_in_database
from tests.contract.databases import opened_rows
from tests.contract.power_cut_workload import IDENTITY, batches, long_key_batches, sealed_batches
from tests.native.building import needs_core, toolchain
from tests.support.project import ROOT
from tests.support.torn import SECTOR_BYTES, changed, files_of, found_at_start, put_files

pytestmark = [needs_core, pytest.mark.xdist_group("power cuts")]

_SECRET = rb"secret-\d{6}-\d{6}"
_PRELUDES = {"core": "", "plyvel": "import sys; sys.modules['kvnode.native.core'] = None"}


@pytest.fixture(scope="module")
def shim(tmp_path_factory):
    library = tmp_path_factory.mktemp("shim") / "power_cut_shim.so"
    source = Path(__file__).with_name("power_cut_shim.cc")
    flags = ["-std=c++17", "-shared", "-fPIC"]
    subprocess.run([*toolchain().compiler, *flags, source, "-o", library], check=True)
    return library


def with_some_sectors(synced, unsynced, chance):
    """Return the file with a random subset of its changed sectors written."""
    synced, share = synced.ljust(len(unsynced), b"\0"), chance.choice([0.5, 0.9, 1])
    return b"".join(
        (unsynced if chance.random() < share else synced)[start : start + SECTOR_BYTES]
        for start in range(0, len(unsynced), SECTOR_BYTES)
    )


@pytest.mark.parametrize("binding", _PRELUDES)
def test_a_power_cut_loses_no_acknowledged_commit(shim, tmp_path, binding):
    """The commit in flight is there completely or not at all, and nothing is set aside."""
    check_power_cuts(shim, tmp_path, binding, has_long_keys=False)


def test_a_power_cut_around_a_manifest_compaction_loses_no_commit(shim, tmp_path):
    check_power_cuts(shim, tmp_path, "core", has_long_keys=True)
    assert any(tmp_path.glob("images/*/000000.dbtmp")), "the MANIFEST was never compacted"


def power_cuts(shim, tmp_path, binding, call):
    """Run a function of the workload. Yields the acknowledged commits and the files of each cut."""
    images = tmp_path / "images"
    images.mkdir()
    program = f"{_PRELUDES[binding]}\nfrom tests.contract import power_cut_workload as workload\n"
    environment = os.environ | {
        "LD_PRELOAD": str(shim),
        "POWER_CUT_DATABASE": str(tmp_path / "database"),
        "POWER_CUT_IMAGES": str(images),
    }
    command = [sys.executable, "-c", f"{program}workload.{call}"]
    subprocess.run(command, cwd=ROOT, env=environment, check=True)
    # Before the first acknowledgement there is no database yet.
    for image in set(images.glob("*-*")) - set(images.glob("*-0")):
        acknowledged, files = int(image.name.partition("-")[2]), files_of(image)
        for name in [name for name in files if name.endswith(".unsynced")]:
            unsynced, target = files.pop(name), name.removesuffix(".unsynced")
            files[target] = with_some_sectors(files[target], unsynced, Random(image.name))
        yield acknowledged, files


def check_power_cuts(shim, tmp_path, binding, *, has_long_keys):
    commits = long_key_batches() if has_long_keys else batches()
    states, checked = list(accumulate(commits, changed, initial={})), set()
    for acknowledged, files in power_cuts(shim, tmp_path, binding, f"main({has_long_keys})"):
        found = found_at_start(files, IDENTITY)
        is_intact = found in states[acknowledged : acknowledged + 2]
        assert is_intact, f"after {acknowledged} commits the database has {sorted(found)}"
        checked.add(acknowledged)
    assert checked == set(range(1, len(states)))


@pytest.mark.parametrize(
    ("binding", "fsync"), [("core", "always"), ("plyvel", "always"), ("core", "os")]
)
def test_a_power_cut_loses_no_live_key_and_brings_back_no_destroyed_one(
    shim, tmp_path, binding, fsync
):
    """Without fsync, commits may be lost, but none from before a destruction of keys."""
    if binding == "plyvel":
        pytest.importorskip("plyvel_next")
    steps, disk, checked = sealed_batches(), tmp_path / "disk", set()
    states = list(accumulate(steps, changed, initial={}))
    written = {secret for step in steps for secret in step.values()}
    disk.mkdir()
    for acknowledged, files in power_cuts(shim, tmp_path, binding, f"main_sealed({fsync!r})"):
        put_files(disk, files)
        destroyed = max(count for count in range(1, acknowledged + 1) if not steps[count - 1])
        possible = states[destroyed : acknowledged + 2]
        allowed = {secret for state in possible for secret in state.values()}
        assert find_in_database(disk, _SECRET) & written <= allowed
        truncate_torn_writes(disk, synced=fsync == "always")
        found = opened_rows(disk, b"h")
        assert found in (states[acknowledged : acknowledged + 2] if fsync == "always" else possible)
        assert find_in_database(disk, _SECRET) >= {*found.values()}
        checked.add(acknowledged)
    assert checked == set(range(1, len(states)))
