"""Builds synthetic backups without a cluster."""

import hashlib
from compression import zstd

import msgspec
from msgspec.structs import replace

from cluster.backup.format.manifest import (
    MANIFEST_VERSION_MAX,
    BackupFile,
    BackupLayer,
    LayerPart,
    Manifest,
    read_manifest,
    write_manifest,
)
from cluster.backup.storage.backends import DirectoryStorage
from cluster.keys.key_file import generate_key, parse_keys
from kvnode.services.backup.lines import required_record_version
from kvnode.topology.ids import parse_document_id, partition_of

_PARTITIONS = 16


def write_backup(directory, *layers, cluster_id="5e" * 16, secret_id="", complete_to_ms=1000):
    """Write a backup with these lines, in any order, to a new directory."""
    directory.mkdir()
    written = []
    for number, lines in enumerate(layers, 1):
        ordered = sorted(lines, key=lambda line: _partition(line.id))
        text = b"".join(msgspec.json.encode(line) + b"\n" for line in ordered)
        data = _write(directory, f"{number}.jsonl.zst", zstd.compress(text))
        index = _write(directory, f"{number}.index", b"")
        version = max((required_record_version(line) for line in lines), default=1)
        part = LayerPart(0, _PARTITIONS - 1, len(lines), data, index, version)
        written.append(BackupLayer(complete_to_ms=complete_to_ms, finished_ms=2_000, parts=[part]))
    newest = {line.id: line for lines in layers for line in lines if not line.purged}
    deletions = sum(line.deleted_at_ms is not None for line in newest.values())
    manifest = Manifest(
        MANIFEST_VERSION_MAX,
        cluster_id,
        _PARTITIONS,
        1_000,
        secret_id,
        documents=len(newest) - deletions,
        deletions=deletions,
        layers=written,
    )
    write_manifest(DirectoryStorage(directory), manifest)
    return directory


def new_keys(*combined):
    """Return the keys of a file with one new key, or with these keys in this order."""
    text = "".join(f"{key}\n" for keys in combined for key in keys.identities)
    return parse_keys(text or generate_key(), "a test's key")


def stored_files(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def _partition(text):
    document_id = parse_document_id(text)
    assert document_id is not None
    return partition_of(document_id, _PARTITIONS)


def _write(directory, name, content):
    (directory / name).write_bytes(content)
    return BackupFile(name, len(content), hashlib.sha256(content).hexdigest())


def record_dropped_recipient(directory, recipient):
    """Change a manifest as a run of release 0.9 did if its key file lacked that recipient."""
    write_manifest(directory, replace(read_manifest(directory), dropped_recipients=(recipient,)))
