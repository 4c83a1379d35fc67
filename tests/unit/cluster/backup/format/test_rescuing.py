"""Which lines of a damaged file count as authentic, and which as the last of their id."""

from compression import zstd
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from cluster.backup.format.generations import summarise
from cluster.backup.format.index import KEY_SUMMARIES_FAMILY
from cluster.backup.format.reading import document_id_of, open_backup, read_lines
from cluster.backup.format.rescuing import live_ids, rescue
from cluster.backup.storage.backends import DirectoryStorage
from kvnode.views.backup import DELETED, EXPIRING, LASTING, BackupLine
from tests.suites import TESTS
from tests.support.layered_backups import LayeredBackup, deleted, documents

ID, OTHER = b"1" * 16, b"2" * 16
SET_AGAIN = {ID: summarise(BackupLine("", created_at_ms=2, generation=1))}
ENDED = {ID: summarise(BackupLine("", created_at_ms=2, deleted_at_ms=3, delete_at_ms=4))}


@pytest.mark.parametrize("family", [LASTING, EXPIRING])
@pytest.mark.parametrize(
    ("summaries", "live"), [({}, {OTHER}), (ENDED, {OTHER}), (SET_AGAIN, {ID, OTHER})]
)
def test_id_that_is_also_listed_as_deleted_is_live_only_if_set_again(family, summaries, live):
    written = {family: {ID: 1, OTHER: 2}, DELETED: {ID: 3}, KEY_SUMMARIES_FAMILY: summaries}
    assert live_ids(written) == live


def rescued_lines(backup, file):
    remains = rescue(backup, {file.name}, skips_errors=False)[file.name]
    rows = read_lines(backup.storage, file, backup.manifest.partitions, remains.lines)
    return [line for _, line, _ in rows], remains.confirmed


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        (lambda line: replace(line, content=line.content[1:]), False),
        (lambda line: replace(line, deleted_at_ms=None, delete_at_ms=0), False),
        (lambda line: replace(line, purged=True), False),
        (lambda line: replace(line, id=line.id.upper()), True),
        (lambda line: replace(line, expired_by_ms=1), True),
    ],
)
def test_no_change_of_an_unencrypted_line_gets_through(tmp_path, change, is_kept):
    (line,) = map(deleted, documents(1, Random(0)))
    part = LayeredBackup(DirectoryStorage(tmp_path)).add_layer([line])
    content = zstd.compress(msgspec.json.encode(change(line)) + b"\n")
    (tmp_path / part.data.name).write_bytes(content)
    assert rescued_lines(open_backup(tmp_path), part.data)[0] == [line] * is_kept


@pytest.mark.parametrize("commit", ["933b0182", "8609ff15"])
def test_index_of_the_first_release_confirms_its_lines(commit):
    backup = open_backup(TESTS / "simulation/released_backups" / commit)
    for part in (part for layer in backup.manifest.layers for part in layer.parts):
        rows = read_lines(backup.storage, part.data, backup.manifest.partitions)
        lines = [line for _, line, _ in rows]
        assert rescued_lines(backup, part.data) == (lines, {*map(document_id_of, lines)})


def test_outage_is_no_loss_unless_errors_are_skipped(tmp_path):
    part = LayeredBackup(DirectoryStorage(tmp_path)).add_layer(documents(1, Random(0)))
    (tmp_path / part.data.name).unlink()
    assert rescued_lines(open_backup(tmp_path), part.data) == ([], set())
    (tmp_path / part.data.name).mkdir()
    with pytest.raises(IsADirectoryError):
        rescued_lines(open_backup(tmp_path), part.data)
    assert rescue(open_backup(tmp_path), {part.data.name}, skips_errors=True)
