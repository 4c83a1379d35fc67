"""What ``stele load`` and ``stele restore`` send to which node, and how they report failures."""

import asyncio
import gzip
import io
import lzma
import tarfile
from collections import Counter
from compression import zstd
from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import docservice.client as stele
from cluster.backup.format.integrity import check_backup_intact
from cluster.backup.format.manifest import MANIFEST_VERSION_MAX, BackupLayer, Manifest
from cluster.backup.format.reading import open_backup
from cluster.backup.nodes.client import RestoreError
from cluster.backup.restore import restoring
from cluster.backup.restore.restoring import (
    RecordToRestore,
    Restorer,
    batch_by_replicas,
    documents_then_tombstones,
)
from cluster.backup.storage.backends import BackupError
from cluster.commands.restore import open_backup_source
from cluster.errors import UsageError
from cluster.loading import sending
from cluster.loading.documents import Document, FilePosition, RejectedInputs
from cluster.loading.sending import Loader
from docservice.client.errors import Deleted, NotFound, refusal
from kvnode.topology.ids import format_document_id, parse_document_id, partition_of
from kvnode.views.backup import RECORDS_PER_RESTORE_BATCH_MAX, BackupLine, RestoreResult
from tests.support.backups import write_backup

MADE = datetime(2026, 1, 1, tzinfo=UTC)
COUNT = 450
GONE, MISSING = refusal(Deleted, "gone"), refusal(NotFound, "not there")


def id_of(number):
    return str(UUID(int=number + 1))


class Cluster:
    """A fake client that fails the creates or reads of documents with the given numbers."""

    def __init__(self, refused=None, read=None, ends=None):
        self.refused, self.read, self.ends = refused or {}, read or {}, ends or {}
        self.contents = {}

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        pass

    async def create_many(self, documents, **_):
        results = []
        for one in documents:
            number = int(one.key)
            self.contents[id_of(number)] = one.content
            made = stele.CreatedDocument(
                id=id_of(number), created_at=MADE, delete_at=self.ends.get(number), checksum=""
            )
            results.append(self.refused.get(number, made))
        return results

    async def get_many(self, document_ids, **_):
        results = []
        for one in document_ids:
            said = self.read.get(UUID(one).int - 1, self.contents[one])
            if isinstance(said, str):
                said = stele.Document(
                    id=one, content=said, created_at=MADE, delete_at=None, checksum=""
                )
            results.append(said)
        return results


def documents(ttl_seconds=None):
    return [
        Document(FilePosition("file", n + 1), f"text {n}", str(n), (ttl_seconds or {}).get(n))
        for n in range(COUNT)
    ]


def load(cluster, found=None, patience_s=0.0):
    loaded, advanced = Loader(stele.How("quorum"), retry_timeout_s=patience_s), []
    asyncio.run(loaded.store([cluster], found or documents(), advanced.append))
    assert sum(advanced) == COUNT
    return loaded


def test_verification_failure_reports_the_input_line(monkeypatch):
    cluster = Cluster(read={3: "text 3 ", 299: MISSING, COUNT - 1: GONE})
    loaded = load(cluster)
    assert (loaded.created_count, loaded.verified_count) == (COUNT, COUNT - 3)
    assert {one.position.line: one.reason for one in loaded.read_back_failures.examples} == {
        4: f"{id_of(3)} read back: the content differs",
        300: f"{id_of(299)} read back: not found",
        COUNT: f"{id_of(COUNT - 1)} read back: deleted in the meantime",
    }
    monkeypatch.setattr(RejectedInputs, "LISTED_MAX", 2)
    loaded = load(cluster)
    assert (loaded.read_back_failures.count, len(loaded.read_back_failures.examples)) == (3, 2)


def test_verification_retries_a_temporarily_missing_document(monkeypatch):
    """Its copies may be on a node that was killed and is about to restart."""
    monkeypatch.setattr(sending, "_RETRY_DELAY_S", 0.0)
    cluster = Cluster()
    cluster.read = SimpleNamespace(get={3: MISSING}.pop)
    assert load(cluster, patience_s=60.0).verified_count == COUNT


def test_document_expiring_during_a_load_is_not_reported_as_lost():
    """Only documents whose TTL has passed count as expired. A second run sees them as deleted."""
    ends = {3: MADE, 4: datetime(2999, 1, 1, tzinfo=UTC)}
    loaded = load(Cluster(read=dict.fromkeys((3, 4, 5), GONE), ends=ends))
    assert (loaded.expired_count, loaded.read_back_failures.count, loaded.verified_count) == (
        1,
        2,
        COUNT - 3,
    )
    again = load(Cluster(refused={3: GONE, 5: GONE}), documents({3: 1}))
    assert (again.expired_count, again.rejections.count, again.verified_count) == (1, 1, COUNT - 2)


@pytest.mark.parametrize(("limit", "count"), [(2048, 200), (1_000_000, 33)])
def test_batches_are_smaller_if_the_cluster_allows_large_documents(limit, count):
    """Such a cluster runs few operations at once, so a full batch could time out repeatedly."""
    sizes = []
    loader = Loader(stele.How("quorum"), 0.0, limit)
    asyncio.run(loader.store([Cluster()], documents(), sizes.append))
    assert (max(sizes), loader.verified_count) == (count, COUNT)


def test_load_reports_the_id_of_each_stored_document():
    found = documents()
    loaded = load(Cluster(refused={1: GONE}), found)
    assert [loaded.id_for_key(one.idempotency_key) for one in found[:3]] == [
        id_of(0),
        None,
        id_of(2),
    ]
    (refused,) = loaded.rejections.examples
    assert refused.reason.startswith("this document was deleted and stays deleted")


OWNERS = [("a1", "a2"), ("a2", "a3"), ("a3", "a1"), ("a1", "a3")]


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch):
    monkeypatch.setattr(restoring, "_RETRY_DELAY_S", 0.0)
    monkeypatch.setattr(restoring, "_FAILED_NODE_COOLDOWN_S", 0.0)


def lines_of(count, seed=0, **fields):
    chance = Random(seed)
    return [
        BackupLine(format_document_id(chance.randbytes(16)), "x", 1, **fields) for _ in range(count)
    ]


def owners_of(line):
    return OWNERS[partition_of(parse_document_id(line.id), len(OWNERS))]


class Nodes:
    def __init__(self, refusals):
        self.refusals = list(refusals)
        self.taken = Counter()

    async def send(self, node, batch):
        assert all(node in owners_of(line) for line in batch.lines)
        assert 0 < len(batch.lines) <= RECORDS_PER_RESTORE_BATCH_MAX
        if self.refusals and (refusal := self.refusals.pop()):
            return refusal
        self.taken.update((line.id, batch.complete_to_ms) for line in batch.lines)
        return RestoreResult(restored=len(batch.lines))


@settings(max_examples=30, deadline=None)
@given(
    st.integers(0, 1500),
    st.lists(st.sampled_from([None, RestoreResult(restored=1, failed=1)]), max_size=20),
)
def test_restore_delivers_each_document_once_despite_rejections(count, refusals):
    """Each document carries its own time up to which the backup is complete."""
    nodes, advanced = Nodes(refusals), []
    sending = Restorer(OWNERS, nodes.send, advanced.append, no_progress_timeout_s=60.0)
    found = [RecordToRestore(line, number // 9 % 2) for number, line in enumerate(lines_of(count))]
    asyncio.run(sending.run(found))
    assert nodes.taken == Counter(
        (one.backup_record.id, one.deletes_backed_up_until_ms) for one in found
    )
    assert sending.combined_result == RestoreResult(restored=count)
    assert sum(advanced) == count


def test_stalled_restore_fails_with_the_reason():
    """If a disk is full, the restore fails at once."""
    for is_full, patience_s in ((False, 0.0), (True, 60.0)):
        nodes = Nodes(
            [RestoreResult(failed=1, reason="a1 is low on disk", is_disk_full=is_full)] * 99
        )
        sending = Restorer(OWNERS, nodes.send, print, no_progress_timeout_s=patience_s)
        reason = "a1 is low on disk" + ": free some space" * is_full
        with pytest.raises(RestoreError, match=reason):
            asyncio.run(sending.run(RecordToRestore(line, 0) for line in lines_of(3)))


def test_restore_sends_live_documents_before_tombstones():
    """A layer that missed a node proves no completeness, and none does for a doubtful partition."""
    alive, deleted = lines_of(40), lines_of(5, seed=1, deleted_at_ms=2)
    layers = [
        BackupLayer(complete_to_ms=10, finished_ms=11, doubtful=[3]),
        BackupLayer(complete_to_ms=20, finished_ms=21, unread={"a2": "down"}),
        BackupLayer(complete_to_ms=30, finished_ms=31, kind="deletions"),
    ]
    manifest = Manifest(MANIFEST_VERSION_MAX, "5e" * 16, 4, 1, "", layers=layers)
    backup = SimpleNamespace(manifest=manifest, newest_records=lambda: iter([*deleted, *alive]))
    first, then = documents_then_tombstones(backup)
    first, then = list(first), list(then)
    assert [one.backup_record for one in first] == alive
    assert [one.backup_record for one in then] == deleted
    assert {
        one.deletes_backed_up_until_ms
        for one in first
        if partition_of(parse_document_id(one.backup_record.id), 4) == 3
    } == {0}
    assert {one.deletes_backed_up_until_ms for one in first} == {0, 10}


def test_restore_batch_never_exceeds_the_request_size_limit():
    """Even with every character escaped, a batch is smaller than 1 MiB."""
    import msgspec

    line = BackupLine(format_document_id(bytes(16)), "\x01" * 2048, 1)
    made = [batch for _, batch in batch_by_replicas([RecordToRestore(line, 0)] * 500, [["a1"]])]
    assert sum(len(batch.lines) for batch in made) == 500
    assert max(len(msgspec.json.encode(batch)) for batch in made) < 1024 * 1024


def test_nothing_is_restored_from_a_corrupt_backup(tmp_path):
    backup = open_backup(write_backup(tmp_path / "backup", lines_of(3), lines_of(3, seed=1)))
    check_backup_intact(backup)
    (backup.storage.path / "1.index").write_bytes(b"not needed here")
    check_backup_intact(backup)
    (backup.storage.path / "2.jsonl.zst").write_bytes(b"")
    with pytest.raises(UsageError, match=r"2\.jsonl\.zst has 0 bytes .* nothing was restored"):
        check_backup_intact(backup)


def test_backup_can_be_opened_from_a_directory(tmp_path):
    lines = lines_of(3)
    with open_backup_source(write_backup(tmp_path / "backup", lines)) as backup:
        assert {line.id for line in backup.newest_records()} == {line.id for line in lines}
    with pytest.raises(BackupError, match=r"no manifest\.json"), open_backup_source(tmp_path):
        pass


@pytest.mark.parametrize("name", [".", "stele", "/backup/stele"])
@pytest.mark.parametrize("compress", [bytes, gzip.compress, zstd.compress, lzma.compress])
def test_backup_can_be_opened_from_a_tar_file(tmp_path, monkeypatch, name, compress):
    """It must work however the file was packed, and on Python 3.11.2, which has no tar filters."""
    extract = tarfile.TarFile.extractall
    monkeypatch.setattr(
        tarfile.TarFile, "extractall", lambda members, path=".": extract(members, path)
    )
    lines, plain = lines_of(3), io.BytesIO()
    directory = write_backup(tmp_path / "backup", lines)
    with tarfile.open(fileobj=plain, mode="w") as members:
        members.add(directory, name)
    (tmp_path / "packed").write_bytes(compress(plain.getvalue()))
    with open_backup_source(tmp_path / "packed") as backup:
        assert {line.id for line in backup.newest_records()} == {line.id for line in lines}


def archive(path, *names):
    with tarfile.open(path, "w:gz") as members:
        for name in names:
            members.addfile(tarfile.TarInfo(name))
    return path


@pytest.mark.parametrize(
    ("names", "reason"),
    [
        (["a/../../escaped"], "has a path outside the backup"),
        (["a/manifest.json", "b/manifest.json"], "contains 2 backups"),
        (["holiday.jpeg"], "is not a backup"),
    ],
)
def test_archive_that_is_not_a_backup_is_rejected_with_a_reason(tmp_path, names, reason):
    with (
        pytest.raises(BackupError, match=reason),
        open_backup_source(archive(tmp_path / "x", *names)),
    ):
        pass


def test_rejects_a_truncated_archive(tmp_path):
    path = archive(tmp_path / "x", *"abc", "manifest.json")
    path.write_bytes(path.read_bytes()[:20])
    with (
        pytest.raises(BackupError, match=r"is not a complete tar archive|is truncated"),
        open_backup_source(path),
    ):
        pass
