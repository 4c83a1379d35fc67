"""``manifest.json``: what a backup consists of. It is replaced last, so it names only whole files.

Times are milliseconds since 1970, and counts are numbers of lines unless they say otherwise.
"""

import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Final, Literal

import msgspec

from cluster.backup.locations import Location, storage_at
from cluster.backup.storage import BackupError as BackupError  # noqa: PLC0414 (re-exported)
from cluster.backup.storage import Storage
from kvnode.views.backup import About, Entry

MANIFEST: Final = "manifest.json"
#: The newest format version that this release reads. A backup has the lowest version that holds its
#: lines, so older releases can use it until it has a record of version 2.
VERSION: Final = 2


class File(msgspec.Struct, frozen=True):
    #: Its path below the directory of the backup.
    name: str
    bytes: int
    #: In hexadecimal digits.
    sha256: str


class Part(msgspec.Struct, frozen=True):
    """The changes in some partitions, in the order of the partitions."""

    first_partition: int
    last_partition: int
    lines: int
    #: JSON lines, compressed with zstd.
    data: File
    #: Ids and digests of the places that changed (``cluster.backup.index``).
    index: File
    #: The newest record version among the lines.
    record_version: int = 1
    #: The earliest time at which a document here may expire or be purged, so that its content must
    #: be removed. 0: never. None: unknown, because an older release wrote the manifest.
    review_at_ms: int | None = None


class Layer(msgspec.Struct, frozen=True):
    """What had changed since the layer before."""

    #: The backup up to this layer has everything that was acknowledged before this time.
    complete_to_ms: int
    finished_ms: int
    #: "deletions": it only says which documents were deleted, without their content. Older releases
    #: have made such layers.
    kind: Literal["records", "deletions"] = "records"
    parts: list[Part] = []
    #: Nodes that were not read, and why.
    unread: dict[str, str] = {}
    #: Partitions of which less than a majority of the owners in some region was read, or where they
    #: could not say what became of a document, or which the run did not get to. Something that was
    #: acknowledged may be missing.
    doubtful: list[int] = []
    #: How many documents are gone from the cluster though nobody can have deleted them. They stay
    #: in the backup.
    lost: int = 0
    #: Whether the content that this layer makes obsolete was removed from the earlier layers.
    erasure_applied: bool = False

    @property
    def is_sure(self) -> bool:
        """Whether the backup up to this layer has everything."""
        return self.kind == "records" and not (self.unread or self.doubtful)

    def files(self) -> list[File]:
        return [file for part in self.parts for file in (part.data, part.index)]


class Manifest(msgspec.Struct, frozen=True):
    version: int
    cluster_id: str
    #: The number of partitions of the cluster, by which lines are ordered
    #: (``kvnode.topology.ids``).
    partitions: int
    #: The length of a bucket of records that end.
    bucket_ms: int
    #: Recognises the cluster's secret, on which the ids of tenants depend.
    secret_id: str
    #: Documents that were not deleted, and deletions that are remembered, in all layers together.
    documents: int = 0
    deletions: int = 0
    layers: list[Layer] = []
    #: What operators have said of tokens and tenants (``kvnode.views.backup``). None: a release
    #: that did not ask for it has made the backup.
    access: list[Entry] | None = None

    @property
    def complete_to_ms(self) -> int:
        """All that was acknowledged before this time is in the backup; 0: nothing is sure."""
        whole = [one for one in self.layers if one.kind == "records" and not one.doubtful]
        return max((one.complete_to_ms for one in whole), default=0)

    @property
    def newest(self) -> list[Layer]:
        """The last layer of each kind. What it could not read, the backup may lack."""
        return list({one.kind: one for one in self.layers}.values())

    def files(self) -> list[File]:
        return [file for layer in self.layers for file in layer.files()]


def of_another_cluster(storage: Storage, manifest: Manifest, about: About) -> str:
    """Say that a backup is not one of this cluster, as part of a sentence; "" if it is."""
    ours = (manifest.cluster_id, manifest.partitions, manifest.bucket_ms, manifest.secret_id)
    if ours == (about.cluster_id, about.partitions, about.bucket_ms, about.secret_id):
        return ""
    return (
        f"{storage} has a backup of cluster {manifest.cluster_id}, and this is cluster "
        f"{about.cluster_id} or was created anew"
    )


def describe_file(name: str, file: IO[bytes]) -> File:
    """Return the size and SHA-256 of an open file."""
    file.seek(0)
    digest = hashlib.sha256()
    while block := file.read(1024 * 1024):
        digest.update(block)
    return File(name, file.tell(), digest.hexdigest())


def known_until(layers: Sequence[Layer]) -> Callable[[int], int]:
    """Tell until when the backup has every deletion in a partition; 0: it may lack any."""
    whole = [
        (one.complete_to_ms, frozenset(one.doubtful))
        for one in layers
        if one.kind == "records" and not one.unread
    ]
    return lambda partition: max((ms for ms, but in whole if partition not in but), default=0)


def read_manifest(location: Location) -> Manifest | None:
    """Return the manifest of a backup, or None if there is none. Raises BackupError."""
    storage = storage_at(location)
    path = f"{storage}/{MANIFEST}"
    try:
        with storage.open(MANIFEST) as stream:
            found = msgspec.json.decode(stream.read(), type=Manifest)
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BackupError(f"{path} is no manifest of a backup: {error}.") from error
    if not 1 <= found.version <= VERSION:
        raise BackupError(
            f"{path} has version {found.version} of the format, and this release reads {VERSION}; "
            "use a newer stele."
        )
    for file in found.files():
        if file.name.startswith("/") or ".." in Path(file.name).parts:
            raise BackupError(f"{path} names a file outside the backup: {file.name!r}.")
    return found


def write_manifest(location: Location, manifest: Manifest) -> Manifest:
    """Replace the manifest, which commits the files that it names. Returns it with its version."""
    versions = (part.record_version for layer in manifest.layers for part in layer.parts)
    manifest = msgspec.structs.replace(manifest, version=max(versions, default=1))
    content = msgspec.json.format(msgspec.json.encode(manifest), indent=1)
    storage_at(location).replace(MANIFEST, content + b"\n")
    return manifest
