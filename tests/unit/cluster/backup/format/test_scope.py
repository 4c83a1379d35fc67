"""Which lines of a backup are removed because they were erased or have expired."""

from itertools import permutations, product

import pytest
from msgspec.structs import replace

from cluster.backup.format.generations import CLOCK_SKEW_ALLOWANCE_MS
from cluster.backup.format.index import Index, IndexWriter
from cluster.backup.format.reading import open_backup, read_lines
from cluster.backup.format.scope import build_scope
from cluster.backup.format.writing import write_file
from cluster.backup.steps import run_steps
from cluster.backup.writer.erasing import ContentRemover
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.services.backup.lines import required_record_version
from kvnode.topology.ids import format_document_id, id_from_idempotency_key, uuid7
from kvnode.views.backup import BackupClusterInfo, BackupLine
from kvnode.views.erasure import DocumentToErase, EraseTenantRequest
from tests.support.backups import write_backup

NOW_MS = 100_000
CLUSTER = BackupClusterInfo("a1", "a", "5e" * 16, 16, 1000, 2, 0, {}, "", NOW_MS, secure=True)


def line_of_key(tenant="", created_at_ms=1, **fields):
    document_id = id_from_idempotency_key(bytes.fromhex(CLUSTER.cluster_id), tenant, "k")
    return BackupLine(format_document_id(document_id), "secret", created_at_ms, **fields)


def scope_of(*erased):
    return build_scope(erased, NOW_MS, CLUSTER, fetch_stored_names=None)


@pytest.mark.parametrize("erased", [None, 0, 1])
def test_erasure_of_a_key_covers_no_later_generation_and_no_later_document(erased):
    scope = scope_of(DocumentToErase(key="k", generation=erased))
    until_ms = NOW_MS if erased is None else NOW_MS + CLOCK_SKEW_ALLOWANCE_MS
    for generation, late_ms in product(range(3), (-1, 0, 1)):
        line = line_of_key(created_at_ms=until_ms + late_ms, generation=generation)
        assert scope.covers(line) == (late_ms <= 0 and (erased is None or generation <= erased))


@pytest.mark.parametrize(
    ("tenant", "recorded", "is_covered", "is_unattributed"),
    [
        ("shop", {"tenant": "shop"}, True, False),
        ("bank", {"tenant": "bank"}, False, False),
        ("shop", {"key": "k"}, True, False),
        ("", {"key": "k"}, False, False),
        ("shop", {}, False, True),
    ],
)
def test_erasure_of_a_tenant_covers_proven_lines_and_counts_unknown_ones(
    tenant, recorded, is_covered, is_unattributed
):
    scope = scope_of(EraseTenantRequest("shop"))
    line = line_of_key(tenant, NOW_MS, attributes=encode_attributes(StoredAttributes(**recorded)))
    assert (scope.covers(line), scope.is_unattributed(line)) == (is_covered, is_unattributed)
    assert not scope.covers(replace(line, created_at_ms=NOW_MS + 1))


def backup_with_remover(tmp_path, lines):
    backup = open_backup(write_backup(tmp_path / "backup", lines))
    parts = backup.manifest.layers[0].parts
    index = write_file(backup.storage, "empty.index", IndexWriter().to_bytes())
    parts[0] = replace(parts[0], index=index)
    return backup, ContentRemover(Index(backup.storage, []), backup.manifest, NOW_MS, CLUSTER)


def test_erased_line_leaves_a_tombstone_whose_version_the_manifest_states(tmp_path):
    backup, remover = backup_with_remover(tmp_path, [line_of_key()])
    found = remover.find_content_in_scope(scope_of(DocumentToErase(key="k")))
    assert (len(found.ids), found.unattributed_count) == (1, 0)
    part = run_steps(remover.rewrite_part(*backup.manifest.layers[0].parts))
    ((_, line, _),) = read_lines(backup.storage, part.data, 16)
    assert (line.content, line.erased) == (None, True)
    assert part.record_version == required_record_version(line) > 1


LIFETIMES = {
    "permanent": {},
    "expired": {"expires_at_ms": NOW_MS},
    "deleted": {"deleted_at_ms": 2, "delete_at_ms": NOW_MS + 1500},
}


@pytest.mark.parametrize("names", [*permutations(LIFETIMES)], ids=" ".join)
def test_expired_line_is_removed_wherever_it_is_in_its_partition(tmp_path, names):
    lines = [
        BackupLine(format_document_id(uuid7(number, bytes(10))), name, 1, **LIFETIMES[name])
        for number, name in enumerate(names)
    ]
    backup, remover = backup_with_remover(tmp_path, lines)
    run_steps(remover.find_obsolete_content())
    part = run_steps(remover.rewrite_part(*backup.manifest.layers[0].parts))
    kept = {line.content for _, line, _ in read_lines(backup.storage, part.data, 16)}
    assert kept == {"permanent", "deleted"}
    assert part.review_at_ms == NOW_MS + 2000, "a tombstone is purged when its bucket ends"
