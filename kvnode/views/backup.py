"""The requests and responses of backup and restore, and a record as a line of JSON.

Backup messages are MessagePack, because they are mostly digests and encoded lines. A node responds
with one limited page, and with the position at which to continue.

Fields have the names and meanings of ``kvnode.record``. Absent parts are omitted: a document that
was never deleted has no ``deleted_at_ms``, and a bare tombstone has no ``content``.

Token revocations and tenant quotas are entries with a key and a value. Of two values for a key, the
greater wins. Only nodes interpret entries (``kvnode.replica.access``).
"""

import base64
from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec

#: Families of records, as in ``kvnode.codec``.
LASTING, EXPIRING, DELETED = range(3)
#: Partitions whose trees one question may ask for.
TREES_MAX: Final = 64
#: Ids of which one question may ask what all owners have.
IDS_MAX: Final = 128
#: Entries that one request may bring to a node.
ENTRIES_MAX: Final = 1_000
#: The most lines that a batch may have.
LINES_MAX: Final = 256
#: The limit of a request body on the operations listener. It holds a batch with one document of
#: the largest size in Base64.
REQUEST_BYTES_MAX: Final = 2 * 1024 * 1024
#: ``kvnode.record.V1_CONTENT_BYTES_MAX``, which views can't import.
V1_CONTENT_BYTES_MAX: Final = 2048
#: The key of the entry that says how old the latest backup is.
BACKUP_KEY: Final = b"b"

Entry = tuple[bytes, bytes]


class Line(msgspec.Struct, frozen=True, omit_defaults=True):
    """All that a cluster knows of one document. The last line of an id counts."""

    #: The id under which the document is stored; see ``kvnode.topology.ids``, rule 4.
    id: str
    content: str | None = None
    created_at_ms: int = 0
    #: 0: never.
    expires_at_ms: int = 0
    #: Of the body that came with an idempotency key, in hexadecimal digits.
    fingerprint: str = ""
    #: The SHA-256 of the content, in hexadecimal digits; left out if it is just that.
    checksum: str = ""
    deleted_at_ms: int | None = None
    #: When the deletion may be forgotten.
    delete_at_ms: int = 0
    #: The cluster has forgotten the document, after its deletion. Nothing else is known of it.
    purged: bool = False
    #: Set if ``content`` is not the text itself. Content that is not UTF-8 needs it.
    encoding: Literal["base64"] | None = None
    #: ``Create.attributes``, which backups never interpret. JSON holds bytes in Base64.
    attributes: bytes = b""
    #: Whether the deletion erases the content.
    erased: bool = False

    @property
    def data(self) -> bytes:
        """The content's bytes. Raises ValueError if the Base64 is invalid."""
        text = self.content or ""
        return base64.b64decode(text, validate=True) if self.encoding else text.encode()

    @property
    def record_version(self) -> int:
        """The version of this line's record. Releases before 0.2.0 misread version 2."""
        is_large = len(self.data) > V1_CONTENT_BYTES_MAX
        return 2 if self.attributes or self.erased or is_large else 1

    @property
    def ends_at_ms(self) -> int:
        """When the document expires or, after an ordinary delete, may be purged. 0: never."""
        if self.deleted_at_ms is None:
            return self.expires_at_ms
        return 0 if self.erased else self.delete_at_ms

    def in_base64(self, data: bytes) -> "Line":
        """Return this line with ``data`` as its content, in Base64."""
        text = base64.b64encode(data).decode()
        return msgspec.structs.replace(self, content=text, encoding="base64")


class About(msgspec.Struct, frozen=True):
    """Answer of ``GET /admin/backup``: what a backup must know of the cluster."""

    node: str
    region: str
    cluster_id: str
    partitions: int
    #: The length of a bucket of records that end.
    bucket_ms: int
    #: How many of a partition's owners in one region are a majority.
    quorum: int
    #: How many records a partition has, about.
    records: int
    #: The region of each member, without regions that were given up.
    members: dict[str, str]
    #: Recognises the cluster's secret, on which the ids of tenants depend.
    secret_id: str
    #: The node's clock.
    now_ms: int
    #: What the node knows of tokens and tenants; None: its release does not tell.
    access: list[Entry] | None = None
    #: The newest record version that the cluster may store.
    record_version: int = 1
    #: The setting ``documents.content_bytes_max``.
    content_bytes_max: int = V1_CONTENT_BYTES_MAX


def joined(*books: Iterable[Entry] | None) -> list[Entry] | None:
    """All that several books say; None if there is none."""
    known = [book for book in books if book is not None]
    newest: dict[bytes, bytes] = {}
    for key, value in (entry for book in known for entry in book):
        newest[key] = max(value, newest.get(key, b""))
    return sorted(newest.items()) if known else None


class Place(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Leaves of a partition's hash tree that stand side by side, or one of its buckets."""

    partition: int
    family: int
    #: The first leaf, or the bucket.
    number: int
    count: int = 1


class AskTrees(msgspec.Struct, tag="trees", frozen=True):
    """Asks for the digests of partitions. Answered with ``Trees``."""

    partitions: Annotated[list[int], msgspec.Meta(max_length=TREES_MAX)]
    #: Whether those of leaves are wanted as well, which are most of them.
    leaves: bool


class Tree(msgspec.Struct, frozen=True, array_like=True):
    """The digests of one partition on one node."""

    partition: int
    #: Whether the node is an owner that believes its copy. If not, it tells no digests.
    serves: bool
    #: Whether it has records here that it does not believe.
    doubted: bool
    #: Whether the node keeps writes for other nodes here.
    hinted: bool
    #: The digest of each leaf, 8 bytes each.
    leaves: bytes = b""
    #: Family, number and digest of each bucket that is not over.
    buckets: list[tuple[int, int, int]] = []
    #: The first buckets that are not over.
    first_expiring: int = 0
    first_deleted: int = 0


class Trees(msgspec.Struct, frozen=True):
    trees: list[Tree]


class AskPage(msgspec.Struct, tag="page", frozen=True):
    """Asks for the records in some places, in order. Answered with ``Rows``."""

    places: list[Place]
    #: Go on behind this id, in the first place.
    after: bytes = b""
    #: Whether the lines are wanted, or digests alone.
    lines: bool = False
    #: The newest record version that the sender understands.
    record_version: int = 1


class AskHinted(msgspec.Struct, tag="hinted", frozen=True):
    """Asks for what a node keeps for others and does not have itself. Answered with ``Rows``."""

    partition: int
    #: Go on behind the hint for this node and id.
    target: str = ""
    after: bytes = b""


class AskRecords(msgspec.Struct, tag="records", frozen=True):
    """Asks what all owners know of some ids. Answered with ``Rows``."""

    ids: Annotated[list[bytes], msgspec.Meta(max_length=IDS_MAX)]
    #: The backup has these documents, and they were not deleted before this time. 0: not known.
    alive_ms: int = 0
    #: The newest record version that the sender understands. From 2 on it also understands
    #: ``Rows.skipped``.
    record_version: int = 1


Question = AskTrees | AskPage | AskHinted | AskRecords


class Row(msgspec.Struct, frozen=True, array_like=True):
    """A record: its digest, and the leaf or the bucket that it belongs to."""

    id: bytes
    digest: int
    family: int
    number: int
    #: ``Line`` as JSON, if it was asked for.
    line: bytes = b""


class Rows(msgspec.Struct, frozen=True):
    """Some records, and where to go on."""

    rows: list[Row]
    #: Ids that most owners in each region say they don't know, and nobody knows.
    absent: list[bytes] = []
    #: The same, but they can't have been deleted: no deletion was forgotten since they lived.
    lost: list[bytes] = []
    #: What to ask next: the places that are left, and the id (and target) behind which to go on.
    places: list[Place] = []
    target: str = ""
    after: bytes = b""
    #: How many of the last ids of ``AskRecords`` were over the byte limit. Request them again.
    skipped: int = 0


def backup_entry(complete_to_ms: int) -> Entry:
    """What tells nodes that a whole backup has everything from before a time."""
    return BACKUP_KEY, (complete_to_ms // 1000).to_bytes(8, "big")


# What ``stele restore`` sends to a node, and what the node answers. Both are JSON.


class Batch(msgspec.Struct, frozen=True):
    """Some documents of a backup. The node must be an owner of each."""

    lines: list[Line]
    #: The backup has every deletion that was acknowledged before this time. 0: it may lack some.
    complete_to_ms: int = 0


class Restored(msgspec.Struct):
    """What became of a batch. Each document is counted once, or else it was missed."""

    #: Documents that this cluster did not have.
    restored: int = 0
    #: Documents that it has already.
    known: int = 0
    #: Deletions.
    deletions: int = 0
    #: Documents that live in the backup and were deleted here.
    still_deleted: int = 0
    #: Documents whose time to live has passed, and deletions that may be forgotten.
    ended: int = 0
    #: Documents that may have been deleted here, and the deletion forgotten since.
    held_back: int = 0
    #: Too few owners could take these; the same batch may be sent again.
    missed: int = 0
    #: Why some were missed.
    reason: str = ""
    #: Whether the node's disk is full. Other owners would send the documents there all the same.
    is_full: bool = False

    def add(self, other: "Restored") -> None:
        for name in ("restored", "known", "deletions", "still_deleted", "ended", "held_back"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
