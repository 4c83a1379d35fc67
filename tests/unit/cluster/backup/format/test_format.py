"""The backup format: reading all layers yields the newest state of each document."""

import os
import re
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster import backup
from cluster.backup.format import reading, writing
from cluster.backup.format.index import Index, IndexWriter, tree_range_digest
from cluster.backup.format.manifest import (
    BackupFile,
    BackupLayer,
    LayerPart,
    Manifest,
    make_delete_cutoff_lookup,
    read_manifest,
    write_manifest,
)
from cluster.backup.format.reading import open_backup
from cluster.backup.format.writing import (
    UNMERGED_LAYERS_MAX,
    LayerWriter,
    PartitionGroupBuffer,
    layers_to_merge,
)
from cluster.backup.steps import run_steps
from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.backup.writer.target import Target
from cluster.backup.writer.updating import append_layer
from kvnode.topology.ids import format_document_id, parse_document_id, partition_of
from kvnode.views.backup import BackupLine, MerkleTreeRange

PARTITIONS = 4
EMPTY = Manifest(1, "c0ffee", PARTITIONS, 1000, "5ec7e7")
#: One id in each partition, and a second one in the first.
IDS = [
    format_document_id(bytes(14) + tail)
    for tail in (b"\0\0", b"\0\1", b"@\0", b"\x80\0", b"\xf0\0")
]

states = st.builds(
    BackupLine, st.sampled_from(IDS), content=st.text(max_size=9), created_at_ms=st.just(1)
)
lines = (
    states
    | states.map(lambda line: replace(line, deleted_at_ms=2, delete_at_ms=3))
    | st.builds(BackupLine, st.sampled_from(IDS), deleted_at_ms=st.just(2))
    | st.builds(BackupLine, st.sampled_from(IDS), purged=st.just(True))
)


@pytest.fixture(autouse=True, scope="module")
def _without_waiting_for_the_disk():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        yield


def partition(line):
    return partition_of(parse_document_id(line.id), PARTITIONS)


def merge_layers(*arguments):
    return run_steps(writing.merge_layers(*arguments, writing.MergeFilter()))


def add_layer(directory, manifest, found, places=None):
    """Write a layer, two partitions at a time. Within them, lines keep the order of ``found``."""
    number = len(manifest.layers)
    with LayerWriter(
        DirectoryStorage(directory), f"{number}.records", BackupLayer(number, number)
    ) as writer:
        for first in range(0, PARTITIONS, 2):
            group = PartitionGroupBuffer(directory, first + 2, places or {} if first == 0 else {})
            for line in found:
                if partition(line) in (first, first + 1):
                    group.write(partition(line), msgspec.json.encode(line))
            writer.add_partition_group(group)
    manifest = replace(manifest, layers=[*manifest.layers, writer.layer])
    write_manifest(DirectoryStorage(directory), manifest)
    return manifest


def page_reader():
    page = Path(backup.__file__).with_name("FORMAT.md").read_text()
    (code,) = re.findall(r"```python\n(.*?)```", page, flags=re.DOTALL)
    names = {}
    exec(code, names)
    return names["read"]


@pytest.mark.slow
@settings(max_examples=50)
@given(
    st.lists(st.lists(lines, max_size=12), min_size=1, max_size=4), st.sampled_from([1, 60, 9999])
)
def test_reading_a_backup_returns_only_the_newest_version_of_each_document(layers, size):
    """This holds for any split into frames and parts, and for the sample reader in the docs."""
    newest = {}
    with TemporaryDirectory() as place, pytest.MonkeyPatch.context() as patch:
        patch.setattr(writing, "_ZSTD_FRAME_INPUT_BYTES", size)
        patch.setattr(writing, "DATA_FILE_TARGET_BYTES", size)
        patch.setattr(reading, "_PARTITION_MEMORY_BYTES_MAX", size)
        directory, manifest = Path(place), EMPTY
        for found in layers:
            manifest = add_layer(directory, manifest, found)
            newest |= {line.id: line for line in found}
        opened = open_backup(directory)
        assert not any(fault for _, fault in opened.verify_files())
        read = list(opened.newest_records())
        assert {line.id: line for line in read} == {
            one: line for one, line in newest.items() if not line.purged
        }
        assert len({line.id for line in read}) == len(read)
        assert page_reader()(directory) == {
            one: msgspec.to_builtins(line)
            for one, line in newest.items()
            if not line.purged and line.deleted_at_ms is None
        }


@pytest.mark.slow
@settings(max_examples=30)
@given(st.lists(st.lists(lines, max_size=6), min_size=2, max_size=5), st.data())
def test_merging_incremental_backup_layers_does_not_change_the_backed_up_documents(layers, data):
    with TemporaryDirectory() as place:
        directory, manifest = Path(place), EMPTY
        for found in layers:
            manifest = add_layer(directory, manifest, found)
        before = {line.id: line for line in open_backup(directory).newest_records()}
        first = data.draw(st.integers(0, len(layers) - 1))
        last = data.draw(st.integers(first + 1, len(layers)))
        merged = merge_layers(
            DirectoryStorage(directory), manifest, manifest.layers[first:last], "merged.records"
        )
        layers_now = [*manifest.layers[:first], merged, *manifest.layers[last:]]
        write_manifest(DirectoryStorage(directory), replace(manifest, layers=layers_now))
        assert {line.id: line for line in open_backup(directory).newest_records()} == before


@pytest.mark.parametrize("grows", [0, 1, 7])
def test_number_of_backup_layers_stays_bounded_over_a_thousand_incremental_backups(grows):
    layers, written = [sized(1_000_000, 0)], 0
    for number in range(1, 1000):
        layers.append(sized(100 + grows * number, number))
        if chosen := layers_to_merge(layers):
            size = sum(one.parts[0].data.bytes for one in chosen)
            written += size
            layers = [*layers[: -len(chosen)], sized(size, number)]
        assert len(layers) <= 2 * UNMERGED_LAYERS_MAX
    assert written <= 12 * sum(one.parts[0].data.bytes for one in layers)


def sized(size, number):
    part = LayerPart(
        0, 0, 1, BackupFile(f"{number}/data", size, ""), BackupFile(f"{number}/index", 0, "")
    )
    return BackupLayer(number, number, parts=[part])


@pytest.mark.parametrize("doubt", [{"unread": {"a1": "it is down"}}, {"doubtful": [7]}])
def test_merging_backup_layers_preserves_the_time_of_the_last_complete_backup(doubt):
    """Regression: after 128 runs with a region unreachable, that time was lost."""
    layers = [sized(1, number) for number in range(1, UNMERGED_LAYERS_MAX)]
    for number in range(UNMERGED_LAYERS_MAX, 20 * UNMERGED_LAYERS_MAX):
        layers.append(replace(sized(1, number), **doubt))
        if chosen := layers_to_merge(layers):
            at = layers.index(chosen[0])
            layers[at : at + len(chosen)] = [replace(chosen[-1], parts=[])]
        assert replace(EMPTY, layers=layers).complete_to_ms >= UNMERGED_LAYERS_MAX - 1
        assert make_delete_cutoff_lookup(layers)(0) >= UNMERGED_LAYERS_MAX - 1
    assert len(layers) <= 2 * UNMERGED_LAYERS_MAX


def test_corrupt_file_is_reported_by_name(tmp_path):
    add_layer(tmp_path, EMPTY, [BackupLine(IDS[0], "x")])
    data, index = open_backup(tmp_path).manifest.files()
    path = tmp_path / data.name
    path.write_bytes(bytes([path.read_bytes()[0] ^ 1]) + path.read_bytes()[1:])
    (tmp_path / index.name).unlink()
    assert [fault for _, fault in open_backup(tmp_path).verify_files()] == [
        "does not match its SHA-256",
        "can't be read (No such file or directory)",
    ]
    with pytest.raises(BackupError, match="can't be read"):
        list(open_backup(tmp_path).newest_records())


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"version": 6}, "Use a newer stele"),
        ({"layers": "none"}, "is not a valid backup manifest"),
        (
            {"layers": [{"complete_to_ms": 0, "finished_ms": 0, "parts": ["x"]}]},
            "is not a valid backup manifest",
        ),
    ],
)
def test_rejects_an_invalid_manifest(tmp_path, change, why):
    write_manifest(DirectoryStorage(tmp_path), EMPTY)
    path = tmp_path / "manifest.json"
    path.write_bytes(msgspec.json.encode(msgspec.to_builtins(EMPTY) | change))
    with pytest.raises(BackupError, match=why):
        read_manifest(DirectoryStorage(tmp_path))


def test_rejects_manifest_paths_outside_the_backup_directory(tmp_path):
    manifest = add_layer(tmp_path, EMPTY, [BackupLine(IDS[0], "x")])
    text = msgspec.json.encode(manifest).decode()
    for name in ("../elsewhere", "/elsewhere"):
        changed = text.replace(manifest.files()[0].name, name)
        (tmp_path / "manifest.json").write_text(changed)
        with pytest.raises(BackupError, match="outside the backup"):
            read_manifest(DirectoryStorage(tmp_path))


records = st.dictionaries(
    st.binary(min_size=16, max_size=16), st.integers(1, 2**64 - 1), max_size=5
)
places = st.dictionaries(
    st.builds(MerkleTreeRange, st.integers(0, 1), st.integers(0, 2), st.integers(0, 3)),
    records,
    max_size=6,
)


@pytest.mark.slow
@settings(max_examples=50)
@given(st.lists(places, max_size=4))
def test_latest_index_entry_wins_across_layers(layers):
    known = {}
    with TemporaryDirectory() as place:
        directory, manifest = Path(place), EMPTY
        for changed in layers:
            manifest = add_layer(directory, manifest, [], changed)
            known |= changed
        index = Index(DirectoryStorage(directory), manifest.layers)
        held = {key: found for key, found in known.items() if found}
        digests = {
            MerkleTreeRange(partition, family, number): digest
            for partition in range(PARTITIONS)
            for family in range(3)
            for number, digest in index.digests_by_number(partition, family).items()
        }
        assert digests == {key: tree_range_digest(found) for key, found in held.items()}
        assert {key: index.records(key) for key in held} == held
        assert sum(index.count_documents_and_tombstones()) == sum(map(len, held.values()))
        if layers:
            merged = [
                merge_layers(
                    DirectoryStorage(directory), manifest, manifest.layers, "merged.records"
                )
            ]
            again = Index(DirectoryStorage(directory), merged)
            assert (
                again.record_digests_by_tree_range(range(PARTITIONS))
                == index.record_digests_by_tree_range(range(PARTITIONS))
                == known
            )


def test_truncated_index_prevents_incremental_backup(tmp_path):
    (layer,) = add_layer(tmp_path, EMPTY, [], {MerkleTreeRange(0, 0, 0): {bytes(16): 7}}).layers
    path = tmp_path / layer.parts[0].index.name
    whole = path.read_bytes()
    for damaged in (whole[:-1], whole[:9], b"", whole + b"x"):
        path.write_bytes(damaged)
        with pytest.raises(BackupError, match="nothing can be added"):
            Index(DirectoryStorage(tmp_path), [layer])


def test_empty_index_encodes_as_four_zero_bytes():
    assert IndexWriter().to_bytes() == bytes(4)


@pytest.mark.parametrize("doubt", [{}, {"unread": {"a1": "it is down"}}, {"doubtful": [7]}])
def test_deletes_that_an_older_release_logged_in_a_backup_are_kept_until_a_complete_run(
    tmp_path, doubt
):
    """The journal may hold deletes that the incomplete runs since then have missed."""
    manifest = add_layer(tmp_path, EMPTY, [BackupLine(IDS[0], "a secret", 1)])
    manifest = add_layer(
        tmp_path, manifest, [BackupLine(IDS[0], deleted_at_ms=9, delete_at_ms=10**14)]
    )
    whole, journal = manifest.layers
    manifest = replace(manifest, layers=[whole, replace(journal, kind="deletions")])
    target = Target(DirectoryStorage(tmp_path), write_manifest(tmp_path, manifest), bytes)
    target.replace_layers(0, 2, append_layer(manifest.layers, BackupLayer(2, 2, **doubt)))
    (line,) = open_backup(tmp_path).newest_records()
    assert (line.deleted_at_ms is not None) is bool(doubt)


@pytest.mark.parametrize("already_read", [0, 1, 3])
def test_reader_continues_when_a_concurrent_backup_run_replaces_files(
    tmp_path, monkeypatch, already_read
):
    monkeypatch.setattr(writing, "DATA_FILE_TARGET_BYTES", 1)
    storage, manifest = DirectoryStorage(tmp_path), EMPTY
    for text in ("old", "new"):
        manifest = add_layer(tmp_path, manifest, [BackupLine(one, text, 1) for one in IDS])
    reader = open_backup(tmp_path)
    lines = reader.newest_records()
    found = [next(lines) for _ in range(already_read)]
    merged = merge_layers(storage, manifest, manifest.layers, "merged.records")
    Target(storage, reader.manifest, bytes).replace_layers(0, 2, [merged])
    assert [path.name for path in tmp_path.glob("*.records")] == ["merged.records"]
    assert [*found, *lines] == [BackupLine(one, "new", 1) for one in IDS]
    assert {fault for _, fault in reader.verify_files()} == {""}
