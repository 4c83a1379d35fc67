"""``DocumentStore`` is the one port through which the document service reaches records.

Its adapters are ``kvnode.coordinator.coordinator.Coordinator`` inside a node,
``kvnode.client.ClusterClient`` in a separate document service, and a store in memory for tests
(``docservice.standin``). Another distributed engine would be one more.

This module also holds what the adapters share: the options and results of a call, which say how
many replicas take part in it, and the rule for a second create under the same idempotency key.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import UTC, datetime
from typing import Final, Protocol, TypeVar

import msgspec

from kvnode.codec import decode_verified, encode
from kvnode.errors import KeyDeleted, KeyReused, StoreError
from kvnode.record import Create, Record, SeenCreate, Status
from kvnode.work import start

T = TypeVar("T")
R = TypeVar("R")

_YEAR_9999_S: Final = 253_402_300_799
#: Most records that are created together. So many of the largest documents are one message to each
#: other owner.
TOGETHER_MAX: Final = 64


class ReadOptions(msgspec.Struct, frozen=True, gc=False):
    """How a document is read. Most requests share one instance, so the deadline is no option."""

    #: How many replicas must answer.
    quorum: int
    #: Whether fallback nodes are asked as well.
    sloppy: bool
    #: Whether that many owners must answer in each region, not only in this one.
    each_region: bool = False
    #: The create that the caller has seen. An older state is returned only when all owners agree on
    #: it.
    seen: SeenCreate | None = None


class WriteOptions(msgspec.Struct, frozen=True, gc=False):
    """How a record is written. Most requests share one instance, as with ``ReadOptions``."""

    #: How many distinct nodes must have the record on disk.
    quorum: int
    #: Whether hints that fallback nodes keep count as well.
    sloppy: bool
    #: Whether that many owners must have it in each region, not only in this one.
    each_region: bool = False
    #: Whether the id was made from an idempotency key, so that the document may be there already.
    keyed: bool = False


class Stored(msgspec.Struct, frozen=True, gc=False):
    """A write that reached its quorum."""

    #: The join of what the answering replicas hold. If an idempotency key came again, it has the
    #: first create.
    record: Record
    #: Distinct nodes that had the record on disk when the caller was answered, hints included.
    acked: int
    required: int
    copies: int
    #: How many of ``acked`` hold the record as a hint for an owner that was down.
    hints: int
    #: Whether the store knows that an earlier create made the document. Its time may not show that.
    replayed: bool = False


class Fetched(msgspec.Struct, frozen=True, gc=False):
    """A read that reached its quorum. ``record`` is None when the document is absent."""

    record: Record | None
    #: Distinct replicas whose answers counted.
    answered: int
    required: int
    copies: int


class Taken(msgspec.Struct, frozen=True, gc=False):
    """The result of a take that was decided, whether this caller won or not."""

    #: The document. It is set for the one winner only.
    create: Create | None
    #: What is known of the document afterwards: it is deleted or expired. None means that the
    #: document is absent, and that nothing was written.
    record: Record | None
    #: Distinct replicas whose responses decided the result.
    acked: int
    required: int
    copies: int


class EncodedRecords(Sequence[tuple[bytes, Record]]):
    """Records with their ids, of which each is decoded when it is asked for.

    Args:
        flat: The ids and the encoded records in turn, as messages have them.
    """

    def __init__(self, flat: list[bytes]) -> None:
        self.flat = flat

    @classmethod
    def of(cls, records: Sequence[tuple[bytes, Record]]) -> "EncodedRecords":
        """Encode records that are not encoded yet."""
        if isinstance(records, EncodedRecords):
            return records
        return cls([part for one in records for part in (one[0], encode(*one))])

    def select(self, positions: Iterable[int]) -> "EncodedRecords":
        """Return the records at the given positions."""
        return EncodedRecords([part for at in positions for part in self.flat[2 * at : 2 * at + 2]])

    @property
    def ids(self) -> Sequence[bytes]:
        return self.flat[::2]

    def __len__(self) -> int:
        return len(self.flat) // 2

    # Slices are not needed.
    def __getitem__(self, at: int) -> tuple[bytes, Record]:  # type: ignore[override]
        return self.flat[2 * at], decode_verified(self.flat[2 * at + 1])


class StoredAlike(Sequence[Stored]):
    """The results of writes that all went as usual: the stored records are the given ones."""

    def __init__(
        self, records: Sequence[tuple[bytes, Record]], acked: int, required: int, copies: int
    ) -> None:
        self._records = records
        self.acked, self.required, self.copies, self.hints = acked, required, copies, 0

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, at: int) -> Stored:  # type: ignore[override]
        return Stored(self._records[at][1], self.acked, self.required, self.copies, self.hints)

    def of(self, creates: Sequence[Create]) -> list[Stored]:
        """Return the results for the given documents, without decoding their records."""
        acked, required, copies = self.acked, self.required, self.copies
        return [Stored(Record(create), acked, required, copies, 0) for create in creates]


#: What became of a write. An error is what the write alone would have raised.
Result = Stored | StoreError
#: A function that reads a document as ``DocumentStore.read`` does, perhaps from fewer nodes.
ReadDocument = Callable[[bytes, ReadOptions, float], Awaitable[Fetched]]
#: Writes items with the same options and deadline, and returns the result of each.
WriteBatch = Callable[[list[T], WriteOptions, float], Awaitable[Sequence[R]]]
#: Gets the result of one item, or the exception that its batch has raised. It must not raise.
Done = Callable[[R | Exception], None]


def write_now(
    write: WriteBatch[T, R],
    items: list[T],
    options: WriteOptions,
    deadline_s: float,
    callbacks: Sequence[Done[R]],
) -> None:
    """Start to write a batch, and pass each result to the callback of its item."""

    async def run() -> None:
        try:
            results = await write(items, options, deadline_s)
        except Exception as error:  # noqa: BLE001 (every callback gets it)
            for done in callbacks:
                done(error)
        else:
            for done, result in zip(callbacks, results, strict=True):
                done(result)

    start(run(), lambda _: None)


def stored_in(results: Sequence[Result]) -> Stored:
    """Return the only result of a write. Raises it if it is an error."""
    (result,) = results
    if isinstance(result, StoreError):
        raise result
    return result


class Counts(msgspec.Struct):
    """How often a node's coordinator has met certain cases since the node started."""

    #: Reads that sent a second request because the first one was slow.
    hedged_reads: int = 0
    #: Reads that met a stale replica, and replicas that such reads brought up to date.
    stale_reads: int = 0
    read_repairs: int = 0
    #: Idempotency keys that came again: with the same body (replays) or another one (conflicts).
    replays: int = 0
    key_conflicts: int = 0


def reason_gone(until_ms: int, now_ms: int) -> str:
    """Say that a document is gone, and when its idempotency key can make another.

    Args:
        until_ms: Its deletion is remembered until then, or its time to live ended then.
    """
    if until_ms <= now_ms:
        return "it has expired; its key can make another one when it has left the disks"
    # Retention may have been set to thousands of years.
    until = datetime.fromtimestamp(min(until_ms // 1000, _YEAR_9999_S), UTC)
    return f"it was deleted; its key can't make another one before {until:%Y-%m-%dT%H:%M:%SZ}"


def first_create(held: Record, fingerprint: bytes, now_ms: int) -> Create:
    """Return the first create under an idempotency key, for a request that repeats the key.

    The tombstone is checked first, because a replica that knows only the tombstone must give the
    same answer as one that also knows the create.

    Raises:
        KeyDeleted: the key's document was deleted, or has expired.
        KeyReused: the key's document came from another body.
    """
    if held.tombstone is not None:
        raise KeyDeleted(reason_gone(held.tombstone.purge_at_ms, now_ms))
    assert held.create is not None
    if held.create.fingerprint != fingerprint:
        raise KeyReused("the key's document has another body")
    if held.status(now_ms) is not Status.ACTIVE:
        raise KeyDeleted(reason_gone(held.create.expires_at_ms, now_ms))
    return held.create


class OwnDisk(Protocol):
    """What this process has on its own disk, for the native core (``kvnode.native``)."""

    def database(self) -> object | None:
        """Return the core's database; None if there is none, or not at the moment."""

    def may_answer(self, partition: int) -> bool:
        """Return whether this node alone may answer reads of a partition's documents."""


class DocumentStore(Protocol):
    """Creates, reads, deletes and takes records by id.

    When a quorum in each region was asked for, the counts in the result are sums over the regions.

    Deadlines are readings of ``Clock.monotonic_s``. They are passed on, never restarted. Every
    method may raise Unavailable, Overloaded or DiskLow, which mean that nothing was written. So
    does UpgradeNotFinalized, for a record that needs a newer cluster format. Each method names what
    else it raises.
    """

    def mint_partition(self) -> int | None:
        """Return a partition that this process can write without a network hop.

        None means that any partition will do.
        """

    def batch(
        self,
        write: WriteBatch[T, R],
        item: T,
        document_id: bytes | None,
        options: WriteOptions,
        deadline_s: float,
        done: Done[R],
    ) -> None:
        """Have ``write`` called for an item, together with concurrent items if that saves work.

        The caller then builds all their records at once, and passes them to one ``create``. The
        result goes to ``done``, because a future for each item would slow down every create.

        Args:
            document_id: The item's stored id, unless it is yet to be minted. No batch has an id
                twice.
        """

    async def create(
        self, records: Sequence[tuple[bytes, Record]], options: WriteOptions, deadline_s: float
    ) -> Sequence[Result]:
        """Store records durably, and return what became of each. Nothing is raised.

        With ``keyed``, a document may be there already. One from the same body is stored again in
        place of the given record, so that a retry ends on W replicas. KeyReused means that it has
        another body, and KeyDeleted that it is deleted or expired.

        WriteTimeout means that fewer than W replicas acknowledged in time: the outcome is unknown.

        Args:
            records: At most TOGETHER_MAX, each with an id of its own. Without ``keyed`` all are of
                one partition.
        """

    async def read(self, document_id: bytes, options: ReadOptions, deadline_s: float) -> Fetched:
        """Return the join of the replicas' answers. This process may have it without waiting.

        ``Fetched.record`` is None only when a majority of the owners say that they have nothing.

        Raises:
            ReadTimeout: too few replicas answered in time.
        """

    async def delete(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> Stored:
        """Store a record that has only a tombstone, without a read before it.

        Raises:
            WriteTimeout: fewer than W replicas acknowledged in time; the outcome is unknown.
        """

    async def take(self, document_id: bytes, record: Record, deadline_s: float) -> Taken:
        """Return a document to at most one caller, and erase it.

        It always needs a majority of the owners in every region. If nothing fails meanwhile,
        exactly one of several concurrent calls wins.

        Args:
            record: Has only an erasing tombstone. It is stored only if the document is live.

        Raises:
            WriteTimeout: the document may be erased without any caller getting it.
        """
