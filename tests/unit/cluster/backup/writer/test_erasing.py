"""A file that a clean-up has rewritten withstands damage as well as a new one."""

from random import Random

from msgspec.structs import replace

from cluster.backup.format.index import Index
from cluster.backup.format.reading import Backup
from cluster.backup.restore.salvaging import losses_of, salvage
from cluster.backup.steps import run_steps
from cluster.backup.storage.backends import DirectoryStorage
from cluster.backup.writer.erasing import ContentRemover
from kvnode.views.backup import BackupClusterInfo
from tests.support.backups import new_keys
from tests.support.layered_backups import (
    BUCKET_MS,
    NOW_MS,
    PARTITIONS,
    LayeredBackup,
    documents,
    erased,
    flip_bit,
)


def test_flip_near_the_start_of_a_rewritten_file_spares_the_rest(tmp_path):
    storage, lines = DirectoryStorage(tmp_path, new_keys()), documents(300, Random(0), 4000)
    written = LayeredBackup(storage)
    old = written.add_layer(lines)
    written.add_layer([erased(lines[0])])
    info = BackupClusterInfo("a1", "a", "5e" * 16, PARTITIONS, BUCKET_MS, 2, 0, {}, "", NOW_MS)
    remover = ContentRemover(Index(storage, []), written.manifest, NOW_MS, info)
    run_steps(remover.find_obsolete_content())
    new = run_steps(remover.rewrite_part(old))
    assert new.lines == len(lines) - 1

    flip_bit(tmp_path / new.data.name, 8 * 1000)
    first, second = written.manifest.layers
    manifest = replace(written.manifest, layers=[first.with_part(old, new), second])
    assert 0 < losses_of(salvage(Backup(storage, manifest))).lost < len(lines) / 5
