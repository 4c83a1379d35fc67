"""The identity of a database: its cluster, its node, and how often the node was started with it.

It is checked at every start, so a disk in the wrong place is noticed.

The incarnation is increased, durably, before a node sends anything to its peers. It is the node's
incarnation in ``kvnode.topology.membership``. Each incarnation also has a random id, and the disk
keeps the ids of all incarnations (``kvnode.replica.cluster_state``).

The row starts with the cluster's format number as far as this node knows it
(``kvnode.topology.formats``). So raising the number also locks out releases that can't read it.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from kvnode.errors import CannotStart, CorruptBlock
from kvnode.storage.commit import Engine
from kvnode.storage.keys import IDENTITY_KEY, REPLACED_KEY, own_incarnation_key
from kvnode.storage.notes import Note
from kvnode.topology.formats import NEWEST_FORMAT, OLDEST_FORMAT
from kvnode.topology.settings import ClusterSettings

#: The kind of note that holds a start on a full disk: number(8) id(8).
_START: Final = "start"


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """What ``python -m kvnode.storage`` writes and every start checks."""

    cluster_id: str
    node: str
    partitions: int
    incarnation: int = 0
    format: int = NEWEST_FORMAT

    @classmethod
    def new(cls, settings: ClusterSettings, node: str) -> "Identity":
        """Return the identity of an empty database."""
        partitions = settings.replication.partitions
        return cls(settings.cluster_id, node, partitions, format=settings.initial_format)

    def encode(self) -> bytes:
        fields = [self.cluster_id, self.node, self.partitions, self.incarnation]
        return msgspec.msgpack.encode([self.format, *fields])

    def check(self, expected: "Identity") -> None:
        """Raise CannotStart if this is the identity of another cluster's or node's database."""
        for name in ("cluster_id", "node", "partitions"):
            found, wanted = getattr(self, name), getattr(expected, name)
            if found != wanted:
                what = name.replace("_", " ")
                msg = f"the database has {what} {found!r}, the cluster file says {wanted!r}"
                raise CannotStart(msg)


class Replaced(msgspec.Struct, frozen=True, array_like=True):
    """A note in a new database that it replaces an older one of the same node.

    The documents that it lacks were not deleted. So a node with such a database must not say that a
    document is absent before it was rebuilt from its peers.
    """

    at_ms: int
    #: What was wrong with the old database, for people.
    reason: str
    #: The directory, within the node's, that holds the old files; empty if there is none.
    aside: str

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


def decode_replaced(encoded: bytes) -> Replaced:
    """Return the note that ``Replaced.encode`` made these bytes from. Raises CorruptBlock."""
    try:
        return msgspec.msgpack.decode(encoded, type=Replaced)
    except ValueError as error:
        msg = f"the note that this database replaces another one can't be read: {error}"
        raise CorruptBlock(msg) from error


def decode_identity(encoded: bytes | None) -> Identity:
    """Return the stored identity. Raises CannotStart when it is missing or unreadable."""
    if encoded is None:
        msg = "the database has no identity: it was not made by 'python -m kvnode.storage'"
        raise CannotStart(msg)
    try:
        version, *fields = msgspec.msgpack.decode(encoded)
        if version in range(OLDEST_FORMAT, NEWEST_FORMAT + 1):
            return msgspec.structs.replace(msgspec.convert(fields, Identity), format=version)
    except (ValueError, TypeError) as error:
        msg = f"the database's identity is unreadable: {error}"
        raise CannotStart(msg) from error
    msg = (
        f"the database has format version {version}, this build reads {OLDEST_FORMAT} to "
        f"{NEWEST_FORMAT}: run the release that last used it"
    )
    raise CannotStart(msg)


def begin_incarnation(
    engine: Engine, expected: Identity, incarnation_id: bytes, done: Callable[[], None]
) -> Identity:
    """Check the identity of the database, and count this start. Raises CannotStart.

    ``done`` is called when the count is durable. The node must not serve anything before.
    """
    stored = decode_identity(engine.get(IDENTITY_KEY))
    stored.check(expected)
    numbers = [stored.incarnation]

    def put_noted(start: bytes) -> None:
        numbers.append(int.from_bytes(start[:8]))
        engine.put(own_incarnation_key(numbers[-1], start[8:]), b"")

    engine.replay_notes(_START, put_noted)
    begun = msgspec.structs.replace(stored, incarnation=max(numbers) + 1)
    _put(engine, begun, incarnation_id)
    engine.barrier_or_note(Note(_START, begun.incarnation.to_bytes(8) + incarnation_id), done)
    return begun


def take_replaced(engine: Engine) -> Replaced | None:
    """Return and delete the note that the database is a replacement; None if there is none.

    In the same batch the caller must distrust everything that this database holds.
    """
    encoded = engine.get(REPLACED_KEY)
    if encoded is None:
        return None
    engine.delete(REPLACED_KEY)
    return decode_replaced(encoded)


def raise_incarnation(
    engine: Engine, identity: Identity, incarnation_id: bytes, count: int
) -> None:
    """Store a higher incarnation, because peers remember one that this database lacks."""
    # The format may have been raised since ``identity`` was read.
    raised = msgspec.structs.replace(identity, incarnation=count, format=stored_format(engine))
    _put(engine, raised, incarnation_id)


def stored_format(engine: Engine) -> int:
    """Return the database's format number. An engine without an identity is new."""
    encoded = engine.latest(IDENTITY_KEY)
    return NEWEST_FORMAT if encoded is None else decode_identity(encoded).format


def store_format(engine: Engine, number: int) -> None:
    """Put a new format number in the current batch."""
    identity = decode_identity(engine.latest(IDENTITY_KEY))
    engine.put(IDENTITY_KEY, msgspec.structs.replace(identity, format=number).encode())


def _put(engine: Engine, identity: Identity, incarnation_id: bytes) -> None:
    engine.put(IDENTITY_KEY, identity.encode())
    engine.put(own_incarnation_key(identity.incarnation, incarnation_id), b"")
