"""All errors that the store raises on purpose. A broken invariant fails an assertion instead.

The ``code`` of an error is in messages between nodes, problem pages, logs and metrics, so never
rename or reuse one. ``retryable`` says whether the same request may succeed later. ``outcome`` says
whether a write was carried out: ``not_applied`` (no), ``unknown`` (it may have been, or may yet be)
or ``applied`` (yes).
"""

from typing import ClassVar, Literal

Outcome = Literal["not_applied", "unknown", "applied"]


class StoreError(Exception):
    """The base class of the errors that clients and other nodes are told."""

    code: ClassVar[str] = "internal"
    retryable: ClassVar[bool] = False
    outcome: ClassVar[Outcome] = "not_applied"


class CorruptRecord(StoreError):
    """Stored or received bytes fail their checksum or can't be decoded.

    Such bytes are never served or merged.
    """

    code = "corrupt-record"


class CorruptBlock(CorruptRecord):
    """A part of the database's files can't be read. It is not known which keys are in it."""


class UnsupportedFormat(StoreError):
    """A record is intact, but has a version that only a later release reads.

    Unlike a corrupt record, it is never replaced or dropped.
    """

    code = "unsupported-format"


class UpgradeNotFinalized(StoreError):
    """A write needs a format that the cluster uses only after ``stele upgrade finalize``."""

    code = "upgrade-not-finalized"


class Unavailable(StoreError):
    """Too few replicas can take part. A write that raises this has stored nothing."""

    code = "unavailable"
    retryable = True

    def __init__(self, detail: str, *, acked: int = 0, required: int = 0) -> None:
        super().__init__(detail)
        self.detail, self.acked, self.required = detail, acked, required


class NotMember(Unavailable):
    """This node coordinates no writes, because it is joining or leaving its region."""

    #: The code in messages between nodes, after which the sender asks another node. Clients get the
    #: code of ``Unavailable``.
    rpc_code: ClassVar[str] = "not-member"


class ClockWrong(NotMember):
    """This node's clock can't be trusted for the request (``kvnode.clocks.guard``).

    As after ``NotMember``, a document service tries another node.
    """


class WriteTimeout(Unavailable):
    """Fewer replicas than required acknowledged a write in time. Some may hold it nevertheless."""

    code = "write-timeout"
    outcome = "unknown"


class ReadTimeout(Unavailable):
    """Too few replicas answered a read in time."""

    code = "read-timeout"


class Overloaded(StoreError):
    """A bounded queue is full, and nothing was started."""

    code = "overloaded"
    retryable = True


class DiskLow(StoreError):
    """The disk is too full for creates, or even for deletes. Reads still work."""

    code = "disk-low"
    retryable = True


class KeyReused(StoreError):
    """The idempotency key's document exists with another body."""

    code = "key-reused"


class Contested(StoreError):
    """A replica did not vote for a new keyed document, so its key needs a full election."""

    code = "contested"
    retryable = True


class KeyDeleted(StoreError):
    """The idempotency key's document was created before and has been deleted or has expired."""

    code = "deleted"


class Fenced(StoreError):
    """This replica's records must not be trusted until it has been rebuilt from its peers."""

    code = "fenced"
    retryable = True


class NotOwner(StoreError):
    """This node is no owner of the document's partition. The sender uses another ring."""

    code = "not-owner"
    retryable = True


class StaleCopy(StoreError):
    """A record may be of a purged document, so it was put into quarantine and not merged."""

    code = "late-copy"


class Refused(Exception):
    """This node can't do what an operator asked for. The message says why."""


class Malformed(Exception):
    """An operator's request is malformed. The message says what is wrong with it."""


class CannotStart(StoreError):
    """A node refuses to run. The message is the one sentence that an operator reads."""

    code = "cannot-start"


class DatabaseCorrupt(CannotStart):
    """The files of a database are damaged. The database is put aside, and never repaired."""
