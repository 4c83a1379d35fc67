"""Reads and writes ``manifest.json``, which lists the files of a backup.

The manifest is written after the files that it lists, so it never lists an incomplete file. Times
are Unix milliseconds. Unless stated otherwise, counts are numbers of JSON lines in data files.
"""

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Final, Literal

import msgspec

from cluster.backup.locations import Location, storage_at
from cluster.backup.storage import MANIFEST_FILE as MANIFEST_FILE  # noqa: PLC0414 (re-exported)
from cluster.backup.storage import BackupError as BackupError  # noqa: PLC0414 (re-exported)
from cluster.backup.storage import Storage
from kvnode.views.backup import AccessEntry, BackupClusterInfo, ClusterConfiguration

#: The newest format version that this release reads. A backup is written with the lowest version
#: that supports all its records, so older releases can use it until it has a newer record.
MANIFEST_VERSION_MAX: Final = 3


class BackupFile(msgspec.Struct, frozen=True):
    """A file of a backup, with the size and checksum for verifying it."""

    #: The path relative to the backup's directory.
    name: str
    bytes: int
    #: In hexadecimal digits.
    sha256: str


class LayerPart(msgspec.Struct, frozen=True):
    """One data file of a backup and its index file, which cover a range of partitions."""

    first_partition: int
    last_partition: int
    #: The number of JSON lines in the data file.
    lines: int
    #: JSON lines, compressed with zstd.
    data: BackupFile
    #: Ids and digests of the tree ranges that changed (``cluster.backup.index``).
    index: BackupFile
    #: The newest record version among the lines.
    record_version: int = 1
    #: The earliest time at which a document here may expire or be purged, so that its content must
    #: be removed. 0: never. None: unknown, because an older release wrote the manifest.
    review_at_ms: int | None = None


class BackupLayer(msgspec.Struct, frozen=True):
    """One increment of a backup: the changes that one run added, or several runs if merged."""

    #: The start time of the run. This layer and the earlier layers together have every write that
    #: was acknowledged before this time, except in the ``doubtful`` partitions or after a loss.
    complete_to_ms: int
    finished_ms: int
    #: Older releases also wrote "deletions" layers, which have only tombstones without content.
    kind: Literal["records", "deletions"] = "records"
    parts: list[LayerPart] = []
    #: The nodes that could not be read, each with the reason.
    unread: dict[str, str] = {}
    #: The partitions in which acknowledged writes may be missing: less than a majority of some
    #: region's replicas was read, a document's state was undetermined, or the run stopped early.
    doubtful: list[int] = []
    #: The number of documents that are gone from the cluster although they were not deleted. They
    #: stay in the backup.
    lost: int = 0
    #: Whether the content that this layer makes obsolete was removed from the earlier layers.
    erasure_applied: bool = False
    #: Set if the cluster had lost data: the time up to which the earlier layers were complete. The
    #: cluster may also have lost later writes, erasures among them, that no run has read.
    complete_before_loss_ms: int | None = None

    @property
    def has_all_writes_to_ms(self) -> int:
        """``complete_to_ms``, or the earlier time that holds if the cluster had lost data."""
        before_loss_ms = self.complete_before_loss_ms
        return self.complete_to_ms if before_loss_ms is None else before_loss_ms

    @property
    def is_complete(self) -> bool:
        """Whether the run that wrote this layer read all nodes and all partitions completely."""
        return self.kind == "records" and not (self.unread or self.doubtful)

    def files(self) -> list[BackupFile]:
        return [file for part in self.parts for file in (part.data, part.index)]


class Manifest(msgspec.Struct, frozen=True):
    """The content of ``manifest.json``: the cluster's identity, and the layers, oldest first."""

    version: int
    cluster_id: str
    #: The cluster's number of partitions, which determines the order of lines
    #: (``kvnode.topology.ids``).
    partitions: int
    #: The length of a time bucket, the interval by which nodes group expiry and purge times.
    bucket_ms: int
    #: A fingerprint of the cluster secret, on which the ids of tenants' documents depend.
    secret_id: str
    #: The numbers of live documents and of tombstones, over all layers.
    documents: int = 0
    deletions: int = 0
    layers: list[BackupLayer] = []
    #: Token revocations and tenant quotas (``kvnode.views.backup``). None in backups from releases
    #: that did not save them.
    access: list[AccessEntry] | None = None
    #: Whether the cluster was secure in any run, and so may have had tenants. None if unknown.
    secure: bool | None = None
    #: The number of rotations of its credentials that the cluster had completed.
    rotations: int = 0
    #: None if the last run, or the nodes that it read, were of a release that did not save it.
    configuration: ClusterConfiguration | None = None

    @property
    def complete_to_ms(self) -> int:
        """The time up to which the backup has every acknowledged write, or 0 if that is unknown."""
        complete = [
            layer for layer in self.layers if layer.kind == "records" and not layer.doubtful
        ]
        return max((layer.has_all_writes_to_ms for layer in complete), default=0)

    @property
    def newest_layer_of_each_kind(self) -> list[BackupLayer]:
        """The newest backup layer (the files of one run) for each value of ``BackupLayer.kind``.

        These layers show whether the backup is complete. This release writes only the kind
        "records". Older releases also wrote "deletions".
        """
        return list({layer.kind: layer for layer in self.layers}.values())

    def files(self) -> list[BackupFile]:
        return [file for layer in self.layers for file in layer.files()]


def describe_cluster_mismatch(
    storage: Storage, manifest: Manifest, cluster_info: BackupClusterInfo
) -> str:
    """Return a message if a backup belongs to a different cluster, or "" if it matches."""
    ours = (manifest.cluster_id, manifest.partitions, manifest.bucket_ms, manifest.secret_id)
    if ours == (
        cluster_info.cluster_id,
        cluster_info.partitions,
        cluster_info.bucket_ms,
        cluster_info.secret_id,
    ):
        return ""
    return (
        f"{storage} has a backup of cluster {manifest.cluster_id}, which does not match this "
        f"cluster ({cluster_info.cluster_id}): the id, secret or partitioning differs"
    )


def checksum_file(name: str, file: IO[bytes]) -> BackupFile:
    """Return the size and SHA-256 of an open file."""
    file.seek(0)
    digest = hashlib.sha256()
    while block := file.read(1024 * 1024):
        digest.update(block)
    return BackupFile(name, file.tell(), digest.hexdigest())


def make_delete_cutoff_lookup(layers: Sequence[BackupLayer]) -> Callable[[int], int]:
    """Return a function that maps a partition to the time up to which its deletes are backed up.

    The time is in Unix milliseconds. It is 0 if no backup run has read the partition completely.
    """
    complete = [
        (layer.complete_to_ms, frozenset(layer.doubtful))
        for layer in layers
        if layer.kind == "records" and not layer.unread
    ]
    return lambda partition: max(
        (ms for ms, doubtful in complete if partition not in doubtful), default=0
    )


def read_manifest(location: Location) -> Manifest | None:
    """Return the manifest of a backup, or None if there is none. Raises BackupError."""
    storage = storage_at(location)
    path = f"{storage}/{MANIFEST_FILE}"
    try:
        with storage.open(MANIFEST_FILE) as stream:
            manifest = msgspec.json.decode(stream.read(), type=Manifest)
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupError(
            f"{path} is not a valid backup manifest: {error}. Use another copy of the backup."
        ) from error
    if not 1 <= manifest.version <= MANIFEST_VERSION_MAX:
        raise BackupError(
            f"{path} has format version {manifest.version}, but this release reads only up to "
            f"version {MANIFEST_VERSION_MAX}. Use a newer stele."
        )
    for file in manifest.files():
        if file.name.startswith("/") or ".." in Path(file.name).parts:
            raise BackupError(
                f"{path} names a file outside the backup: {file.name!r}. The manifest is corrupt "
                "or was edited; use another copy of the backup."
            )
    return manifest


def write_manifest(location: Location, manifest: Manifest) -> Manifest:
    """Replace the manifest atomically, which makes the listed files part of the backup.

    The manifest gets the lowest format version that supports all backed-up records. Returns the
    manifest as written.
    """
    versions = (part.record_version for layer in manifest.layers for part in layer.parts)
    manifest = msgspec.structs.replace(manifest, version=max(versions, default=1))
    content = msgspec.json.format(msgspec.json.encode(manifest), indent=1)
    storage_at(location).write_or_replace_file(MANIFEST_FILE, content + b"\n")
    return manifest
