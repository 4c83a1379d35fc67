"""What a salvage restores after other damage than one flipped bit."""

import errno
import io
import tarfile
from random import Random

import pytest
from msgspec.structs import replace

from cluster.backup.format.manifest import read_manifest
from cluster.backup.format.reading import open_backup, unpack_tar_backup
from cluster.backup.restore.salvaging import Losses, losses_of, salvage
from cluster.backup.storage.backends import DirectoryStorage, ManifestDamaged
from cluster.keys.key_file import NO_KEYS
from tests.support.backups import new_keys
from tests.support.layered_backups import (
    BUCKET_MS,
    NOW_MS,
    LayeredBackup,
    documents,
    erased,
    flip_bit,
)

COUNT = 200


@pytest.fixture(params=["encrypted", "plain"])
def storage(request, tmp_path):
    (tmp_path / "backup").mkdir()
    keys = new_keys() if request.param == "encrypted" else NO_KEYS
    return DirectoryStorage(tmp_path / "backup", keys)


def erase_half(storage):
    """Write two layers. The second has six chunks, and erases half of the first."""
    chance, written = Random(0), LayeredBackup(storage)
    first = documents(COUNT, chance)
    written.add_layer(first)
    new = documents(COUNT // 2, chance, content_bytes=7000)
    return written, written.add_layer([*map(erased, first[::2]), *new])


def restored_share(written, backup):
    """Check that only newest lines are restored, and return the share of the live documents."""
    lines = [*backup.newest_records()]
    assert all(line == written.newest[line.id][0] for line in lines)
    return sum(line.content is not None for line in lines) / COUNT


def overwrite_a_sector(path):
    with path.open("r+b") as file:
        file.seek(150_000)
        file.write(bytes(4096))


def truncate(path):
    path.write_bytes(path.read_bytes()[:300_000])


def pad(path):
    path.write_bytes(path.read_bytes() + bytes(512))


@pytest.mark.parametrize(
    ("damage", "share"), [(overwrite_a_sector, 0.8), (truncate, 0.8), (pad, 1)]
)
def test_lines_around_the_damage_are_restored(storage, damage, share):
    written, part = erase_half(storage)
    damage(storage.path / part.data.name)
    backup = salvage(open_backup(storage))
    restored = restored_share(written, backup)
    assert restored >= share
    assert losses_of(backup).lost == round(COUNT * (1 - restored))


def test_without_its_index_only_encryption_proves_a_line(storage):
    written, part = erase_half(storage)
    overwrite_a_sector(storage.path / part.data.name)
    (storage.path / part.index.name).unlink()
    backup = salvage(open_backup(storage))
    share = restored_share(written, backup)
    assert 0.7 < share < 1 if storage.keys else share == 0
    assert losses_of(backup).lost is None


def test_bad_sector_costs_only_its_chunk(storage, monkeypatch):
    class BadSector(io.BytesIO):
        def read(self, size=-1):
            start, content = self.tell(), super().read(size)
            if start <= 150_000 < self.tell():
                raise OSError(errno.EIO, "Input/output error")
            return content

    written, _ = erase_half(storage)
    monkeypatch.setattr(storage, "open", lambda name: BadSector((storage.path / name).read_bytes()))
    assert 0.8 <= restored_share(written, salvage(open_backup(storage))) < 1


@pytest.mark.parametrize("directory", [".", "backup"])
def test_tar_file_is_salvaged_like_its_directory(storage, tmp_path, directory):
    _, part = erase_half(storage)
    overwrite_a_sector(storage.path / part.data.name)
    with tarfile.open(tmp_path / "backup.tar", "w") as archive:
        archive.add(storage.path, directory)
    with (tmp_path / "backup.tar").open("rb") as stream:
        packed = salvage(unpack_tar_backup(stream, "the input", storage.keys))
    unpacked = salvage(open_backup(storage))
    assert losses_of(packed) == losses_of(unpacked)
    assert [*packed.newest_records()] == [*unpacked.newest_records()]


@pytest.mark.parametrize("has_index", [True, False])
def test_other_file_in_place_of_the_erasures_restores_nothing_erased(storage, has_index):
    written, (line,) = LayeredBackup(storage), documents(1, Random(0))
    old, new = written.add_layer([line]), written.add_layer([erased(line)])
    content = (storage.path / old.data.name).read_bytes()
    (storage.path / new.data.name).write_bytes(content)
    # With the right size in the manifest, every chunk of the file is authentic.
    backup, layer = open_backup(storage), written.manifest.layers[1]
    layer = layer.with_part(new, replace(new, data=replace(new.data, bytes=len(content))))
    backup.manifest.layers[1] = layer
    if not has_index:
        (storage.path / new.index.name).unlink()
    backup = salvage(backup)
    assert not [*backup.newest_records()]
    assert losses_of(backup).withheld == 1


def test_document_whose_bucket_has_expired_is_not_lost(storage):
    lines = documents(2, Random(0))
    part = LayeredBackup(storage).add_layer([lines[0], replace(lines[1], expires_at_ms=NOW_MS + 1)])
    (storage.path / part.data.name).unlink()
    for now_ms, lost in ((NOW_MS, 2), (NOW_MS + BUCKET_MS, 1)):
        assert losses_of(salvage(open_backup(storage), now_ms)).lost == lost


def test_manifest_is_corrected_only_by_a_salvage_and_only_for_one_bit(storage):
    written = LayeredBackup(storage)
    written.add_layer(documents(1, Random(0)))
    path = storage.path / "manifest.json"
    bit = 8 * path.read_bytes().index(b"5e5e")
    flip_bit(path, bit)
    with pytest.raises(ManifestDamaged, match="--salvage"):
        read_manifest(storage)
    assert read_manifest(storage, salvage=True) == written.manifest == read_manifest(storage)
    flip_bit(path, bit + 16)
    with pytest.raises(ManifestDamaged):
        read_manifest(storage, salvage=True)


def test_advice_is_to_keep_the_backup():
    advice = " ".join(Losses({}, 0, 0).describe())
    assert "keep this backup" in advice
    assert "delete this" not in advice
