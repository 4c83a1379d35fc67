"""Whichever bit of a backup is flipped, a salvage is safe, counts right, and loses little.

With ``-s``, the tests of the share print their result.
"""

from random import Random
from statistics import mean

import pytest

from cluster.backup.format.reading import open_backup
from cluster.backup.restore.salvaging import Losses, losses_of, salvage
from cluster.backup.storage.backends import DirectoryStorage
from cluster.keys.key_file import NO_KEYS
from tests.support.backups import new_keys
from tests.support.layered_backups import backup_with_history, flip_bit

with_and_without_key = pytest.mark.parametrize(
    "is_encrypted", [True, False], ids=["encrypted", "plain"]
)


def build(directory, count, is_encrypted):
    written = backup_with_history(
        DirectoryStorage(directory, new_keys() if is_encrypted else NO_KEYS), count
    )
    names = ["manifest.json", *(file.name for file in written.manifest.files())]
    return written, {name: 8 * (directory / name).stat().st_size for name in names}


def salvaged_share(written, name, bit):
    """Check the salvage after one flip, and return its share of the live documents."""
    path, keys = written.storage.path, written.storage.keys
    flip_bit(path / name, bit)
    backup = salvage(open_backup(path, keys, salvage=True))
    restored = {line.id: line for line in backup.newest_records()}
    readable = {line.id for _, lines in backup.newest_records_by_partition() for line in lines}
    flip_bit(path / name, bit)

    where, newest = f"bit {bit} of {name}", written.newest
    # So nothing is altered or invented, and nothing that was erased or deleted comes back.
    assert all(line == newest[key][0] for key, line in restored.items()), where
    missing = newest.keys() - restored.keys()
    assert all(newest[key][1] == name for key in missing), where
    live = {key for key, (line, _) in newest.items() if line.deleted_at_ms is None}
    losses = losses_of(backup) or Losses({}, 0, 0)
    assert [*losses.damaged_files] == [name] * (".jsonl" in name), where
    assert losses.withheld == len(missing & readable), where
    assert losses.lost == len((missing & live) - readable), where
    return 1 - len(missing & live) / len(live)


@with_and_without_key
@pytest.mark.parametrize("flips", [3, pytest.param(400, marks=pytest.mark.long)])
def test_flip_in_any_file_is_safe_and_counted(tmp_path, flips, is_encrypted):
    written, sizes = build(tmp_path, 100, is_encrypted)
    chance = Random(flips)
    for name, size in sizes.items():
        count = flips // 3 if name == "manifest.json" else flips
        for bit in chance.sample(range(size), count):
            salvaged_share(written, name, bit)


@with_and_without_key
@pytest.mark.parametrize(
    ("count", "flips", "share_min"),
    [
        pytest.param(3_000, 8, 0.75, marks=pytest.mark.slow),
        pytest.param(3_000, 200, 0.8, marks=pytest.mark.long),
        pytest.param(300_000, 10, 0.99, marks=pytest.mark.long),
    ],
)
def test_flip_costs_a_small_share(tmp_path, count, flips, share_min, is_encrypted):
    written, sizes = build(tmp_path, count, is_encrypted)
    chance, shares = Random(0), []
    # One flip in each of some equal stretches of the backup gives every bit the same chance.
    stretch = sum(sizes.values()) / flips
    for number in range(flips):
        bit = int((number + chance.random()) * stretch)
        for name, size in sizes.items():
            if 0 <= bit < size:
                shares.append(salvaged_share(written, name, bit))
            bit -= size
    print(f"\n{count:,} documents, {flips} flips: mean {mean(shares):.2%}, least {min(shares):.2%}")
    assert mean(shares) >= share_min
