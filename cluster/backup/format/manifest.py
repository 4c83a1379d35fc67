"""Reads and writes ``manifest.json``, which lists the files of a backup.

The manifest is written after the files that it lists, so it never lists an incomplete file. Times
are Unix milliseconds. Unless stated otherwise, counts are numbers of JSON lines in data files.

The field ``checksum`` covers all other fields. Older releases drop it when they write a manifest,
so it is optional.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, Annotated, Final, Literal

import msgspec

from cluster.backup.locations import Location, storage_at
from cluster.backup.storage.backends import ENCRYPTED_SUFFIX, ManifestDamaged, Storage
from cluster.backup.storage.backends import MANIFEST_FILE as MANIFEST_FILE  # noqa: PLC0414 (re-exported)
from cluster.backup.storage.backends import BackupError as BackupError  # noqa: PLC0414 (re-exported)
from cluster.keys.key_file import BackupKeys
from kvnode.state.registry_kinds import validate_entry
from kvnode.topology.settings import COPIES_MAX, PARTITIONS_MAX
from kvnode.views.backup import AccessEntry, BackupClusterInfo, ClusterConfiguration
from kvnode.views.follower import InstanceId
from kvnode.views.formatting import format_list
from kvnode.views.former_disks import encode_former_disk

#: The newest format version that this release reads. A backup is written with the lowest version
#: that supports it, so older releases can use it until it has a newer record or is encrypted.
MANIFEST_VERSION_MAX: Final = 5
#: The versions before this one equal the newest record version in the backup.
_FIRST_ENCRYPTED_VERSION: Final = 5
_CHECKSUM_FIELD: Final = "checksum"
#: The search for a flipped bit parses the manifest once per bit, so this size takes minutes.
_CORRECTABLE_BYTES_MAX: Final = 64 * 1024

#: A later time could not be printed, because its year has five digits.
_Time = Annotated[int, msgspec.Meta(ge=0, lt=253_402_300_800_000)]
_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Commit = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
#: An age public key. Messages quote it, so it must not have control characters.
_Recipient = Annotated[str, msgspec.Meta(pattern=r"\Aage1[0-9a-z]{58}\Z")]


class BackupFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """A file of a backup, with the size and checksum of its stored bytes."""

    #: The path relative to the backup's directory.
    name: str
    bytes: int
    #: In hexadecimal digits.
    sha256: str
    #: The public keys to which the file is encrypted, sorted; none if it is not encrypted.
    recipients: tuple[_Recipient, ...] = ()


class LayerPart(msgspec.Struct, frozen=True):
    """One data file of a backup and its index file, which cover a range of partitions."""

    first_partition: int
    last_partition: int
    #: The number of JSON lines in the data file.
    lines: int
    #: JSON lines, compressed with zstd.
    data: BackupFile
    #: Ids and digests of the tree ranges that changed (``cluster.backup.format.index``).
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
    complete_to_ms: _Time
    finished_ms: _Time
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
    complete_before_loss_ms: _Time | None = None
    #: After a compaction, the number of purged tombstones that it has kept, and the time at which
    #: another is worthwhile for them, or 0 (``cluster.backup.writer.compacting``).
    kept_tombstones: _Count = 0
    compact_at_ms: _Count = 0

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

    def with_part(self, old: LayerPart, new: LayerPart) -> BackupLayer:
        parts = [new if part == old else part for part in self.parts]
        return msgspec.structs.replace(self, parts=parts)


class FollowState(msgspec.Struct, frozen=True):
    """Ties a followed backup to the history of its cluster (``cluster.backup.writer.lineage``)."""

    id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    #: The commit number of the last update; 0 before the first.
    commit: _Commit = 0
    #: The number that the cluster had while that update was being written.
    reserved: _Commit = 0
    #: The random id of the directory whose follower wrote that update; empty if it has none.
    writer: str = ""
    #: When that writer replaced another one; 0 if it has not, or an older release has written.
    taken_over_ms: _Time = 0
    #: The instance id of the cluster that wrote that update (``cluster.backup.writer.closing``).
    instance: InstanceId = ""
    #: The highest reserved number that a majority of each region of that instance has stored.
    replicated: _Commit = 0
    #: The other backups that the cluster has followed; None if an older release has written.
    earlier_ids: tuple[str, ...] | None = None


class Manifest(msgspec.Struct, frozen=True):
    """The content of ``manifest.json``: the cluster's identity, and the layers, oldest first."""

    version: int
    cluster_id: str
    #: The cluster's number of partitions, which determines the order of lines
    #: (``kvnode.topology.ids``).
    partitions: Annotated[int, msgspec.Meta(ge=1, le=PARTITIONS_MAX)]
    #: The length of a time bucket, the interval by which nodes group expiry and purge times.
    bucket_ms: Annotated[int, msgspec.Meta(ge=1)]
    #: A fingerprint of the cluster secret, on which the ids of tenants' documents depend.
    secret_id: str
    #: The numbers of live documents and of tombstones, over all layers.
    documents: _Count = 0
    deletions: _Count = 0
    layers: list[BackupLayer] = []
    #: Token revocations and tenant quotas (``kvnode.views.backup``). None in backups from releases
    #: that did not save them.
    access: list[AccessEntry] | None = None
    #: Whether the cluster was secure in any run, and so may have had tenants. None if unknown.
    secure: bool | None = None
    #: The number of rotations of its credentials that the cluster had completed.
    rotations: _Count = 0
    #: None if the last run, or the nodes that it read, were of a release that did not save it.
    configuration: ClusterConfiguration | None = None
    #: The recipients of all files after the last run that finished. While a run changes them, some
    #: files have others.
    recipients: tuple[_Recipient, ...] = ()
    #: Former recipients whose removal no key file has confirmed. They only cause warnings.
    dropped_recipients: tuple[_Recipient, ...] = ()
    #: Whether the last ``stele backup`` had the option ``--plaintext``.
    plaintext_intended: bool = False
    #: The highest cluster format that any run has seen; 0 if an older release did not record it.
    cluster_format: _Count = 0
    #: None unless ``stele backup --follow`` has written to the backup.
    following: FollowState | None = None
    #: The longest tombstone retention that any run has seen; 0 if none has recorded it.
    retention_ms: _Count = 0
    #: When a follower last read all files; 0 if none has.
    scrubbed_ms: _Count = 0

    @property
    def is_encrypted(self) -> bool:
        """Whether a run needs a key. Some files may not be encrypted yet."""
        return bool(self.recipients) or any(file.recipients for file in self.files())

    @property
    def all_recipients(self) -> set[str]:
        """The public keys that open the backup, or some of its files."""
        return {*self.recipients}.union(*(file.recipients for file in self.files()))

    @property
    def is_fully_encrypted(self) -> bool:
        return self.is_encrypted and all(file.recipients for file in self.files())

    @property
    def record_version(self) -> int:
        """The newest record version in the backup."""
        parts = (part for layer in self.layers for part in layer.parts)
        return max((part.record_version for part in parts), default=1)

    def time_for_expiry_ms(self, host_ms: int) -> int:
        """Return this host's time, or the backup's if that is later and so the host is behind."""
        return max(host_ms, self.complete_to_ms)

    @property
    def complete_to_ms(self) -> int:
        """The time up to which the backup has every acknowledged write, or 0 if that is unknown."""
        return complete_to_ms_of(self.layers)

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


def find_missing_recipients(keys: BackupKeys, manifest: Manifest) -> tuple[str, ...]:
    """Return the recipients of a backup's first file that the keys do not open, if there is one."""
    needed = [file.recipients for file in manifest.files() if file.recipients]
    closed = (names for names in needed or [manifest.recipients] if not keys.can_decrypt(names))
    return next(closed, ())


def describe_missing_key(storage: Storage, manifest: Manifest) -> str:
    """Return a message unless the storage's keys open all files of a backup, or else ""."""
    keys = storage.keys
    if not (missing := find_missing_recipients(keys, manifest)):
        return ""
    lack = f"{keys.source} has no matching private key" if keys else keys.absence
    return (
        f"{storage} is encrypted to {format_list(missing)}, but {lack}, so nothing was changed. "
        f"{keys.advice}"
    )


def require_keys(storage: Storage, manifest: Manifest) -> None:
    """Raise BackupError unless the storage's keys open all files of a backup."""
    if problem := describe_missing_key(storage, manifest):
        raise BackupError(problem)


def describe_unfit_keys(storage: Storage, manifest: Manifest) -> str:
    """Return a message unless the storage's keys open a backup and keep its recipients, or ""."""
    dropped = storage.keys.find_dropped(manifest.all_recipients)
    if (missing := describe_missing_key(storage, manifest)) or not dropped:
        return missing
    return (
        f"the key {dropped[0]} would no longer open {storage}, because {storage.keys.source} "
        "lacks that recipient. Install the current key file, or confirm the removal with the "
        f"line `# removed: {dropped[0]}` in it."
    )


def require_keys_for_writing(storage: Storage, manifest: Manifest) -> None:
    """Raise BackupError unless the storage's keys open a backup and keep its recipients."""
    if problem := describe_unfit_keys(storage, manifest):
        raise BackupError(problem)


def checksum_file(name: str, file: IO[bytes]) -> BackupFile:
    """Return the size and SHA-256 of an open file."""
    file.seek(0)
    digest = hashlib.sha256()
    while block := file.read(1024 * 1024):
        digest.update(block)
    return BackupFile(name, file.tell(), digest.hexdigest())


def complete_to_ms_of(layers: Sequence[BackupLayer]) -> int:
    """Return the time up to which some layers have every acknowledged write, or 0."""
    complete = [layer for layer in layers if layer.kind == "records" and not layer.doubtful]
    return max((layer.has_all_writes_to_ms for layer in complete), default=0)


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


def read_manifest(location: Location, *, salvage: bool = False) -> Manifest | None:
    """Return the manifest of a backup, or None if there is none. Raises BackupError.

    With ``salvage``, one flipped bit is corrected, also in later reads through the same storage.
    """
    storage = storage_at(location)
    path = f"{storage}/{MANIFEST_FILE}"
    try:
        with storage.open(MANIFEST_FILE) as stream:
            content = stream.read()
        if salvage and (repaired := _correct_flipped_bit(content)):
            storage.manifest_repairs[content] = repaired
        content = storage.manifest_repairs.get(content, content)
        manifest = msgspec.json.decode(content, type=Manifest)
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise _damaged_manifest(storage, f"is not a valid backup manifest: {error}") from error
    if _matches_checksum(content) is False:
        raise _damaged_manifest(storage, "does not match its checksum")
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
    if problem := next(_layer_problems(manifest), ""):
        raise _damaged_manifest(storage, f"is not a valid backup manifest: {problem}")
    if manifest.configuration and (problem := next(_shape_problems(manifest.configuration), "")):
        raise BackupError(
            f"{path} has an invalid configuration: {problem}. Use another copy of the backup, or "
            'set "configuration" and "checksum" to null in that file to do without the settings '
            "and members."
        )
    return manifest


def _damaged_manifest(storage: Storage, fault: str) -> ManifestDamaged:
    return ManifestDamaged(
        f"{storage}/{MANIFEST_FILE} {fault}. Use another copy of the backup. If its cluster still "
        f"has all data, {storage.heal_command} repairs this one. Otherwise, a restore with "
        "--salvage can correct one flipped bit."
    )


def _correct_flipped_bit(content: bytes) -> bytes | None:
    """Return the manifest that differs from a corrupt one in one bit, and matches its checksum."""
    if len(content) > _CORRECTABLE_BYTES_MAX or _matches_checksum(content) is not False:
        return None
    candidate = bytearray(content)
    for position, byte in enumerate(content):
        for bit in range(8):
            candidate[position] = byte ^ 1 << bit
            if _matches_checksum(candidate):
                return bytes(candidate)
        candidate[position] = byte
    return None


def _matches_checksum(content: bytes | bytearray) -> bool | None:
    """Return whether a manifest is intact, or None if it is valid JSON without a checksum."""
    try:
        fields = msgspec.json.decode(content, type=dict[str, object])
    except msgspec.MsgspecError, UnicodeDecodeError:
        return False
    checksum = fields.pop(_CHECKSUM_FIELD, None)
    return checksum == _checksum_of(fields) if checksum else None


def _checksum_of(fields: object) -> str:
    return hashlib.sha256(msgspec.json.encode(fields, order="sorted")).hexdigest()


def _layer_problems(manifest: Manifest) -> Iterator[str]:
    """Yield the faults with which a restore would silently skip records or their fields."""
    for part in (part for layer in manifest.layers for part in layer.parts):
        if not 0 <= part.first_partition <= part.last_partition < manifest.partitions:
            yield (
                f"{part.data.name} has the partitions {part.first_partition} to "
                f"{part.last_partition}, but there are {manifest.partitions}"
            )
        if part.record_version > manifest.version:
            yield (
                f"{part.data.name} has record version {part.record_version}, but the backup has "
                f"version {manifest.version}"
            )
    for file in manifest.files():
        if file.name.endswith(ENCRYPTED_SUFFIX) != bool(file.recipients):
            yield f"the name of {file.name!r} does not match its recipients"


def _shape_problems(configuration: ClusterConfiguration) -> Iterator[str]:
    """Yield the values in a configuration that no cluster can have had."""
    for copies in (configuration.initial_copies, *configuration.copies.values()):
        if not 1 <= copies <= COPIES_MAX:
            yield f"the replication factor {copies} is not between 1 and {COPIES_MAX}"
    names = [node.id for node in configuration.members]
    if not names or len(names) > len(set(names)):
        yield "it has no members, or lists one twice"
    for node in configuration.members:
        if node.region not in configuration.copies:
            yield f"region {node.region} has no replication factor"
    for disk in configuration.unwiped_disks:
        try:
            validate_entry(*encode_former_disk(disk))
        except ValueError, OverflowError:
            yield f"the former disk of {disk.node!r} is invalid"


def describe_invalid_access(manifest: Manifest) -> str:
    """Return why nodes would reject a backup's revocations and quotas, or "" if they would not.

    This is no error for ``read_manifest``, because the documents can be restored without them.
    """
    try:
        for entry in manifest.access or ():
            validate_entry(*entry)
    except ValueError as error:
        return f"has a token revocation or quota that cannot be restored ({error})"
    return ""


def write_manifest(location: Location, manifest: Manifest) -> Manifest:
    """Replace the manifest atomically, which makes the listed files part of the backup.

    The manifest gets the lowest format version that supports its records and its encryption.
    Returns the manifest as written.
    """
    version = max(manifest.record_version, _FIRST_ENCRYPTED_VERSION * manifest.is_encrypted)
    manifest = msgspec.structs.replace(manifest, version=version)
    fields = msgspec.json.decode(msgspec.json.encode(manifest))
    fields[_CHECKSUM_FIELD] = _checksum_of(fields)
    content = msgspec.json.format(msgspec.json.encode(fields), indent=1)
    storage_at(location).write_or_replace_file(MANIFEST_FILE, content + b"\n")
    return manifest
