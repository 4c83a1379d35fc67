"""The requests of the RPC operations, except those about erasures. PROTOCOL.md describes them."""

from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Any, Final, Self

import msgspec
from msgspec import Meta

from kvnode.model.endings import REQUEST_TAG_BYTES
from kvnode.model.record import VersionSeenByClient
from kvnode.rpc.batches import BUCKET_NUMBER_LIMIT
from kvnode.rpc.schema import FieldStruct, RawDocumentId
from kvnode.store import BATCH_RECORDS_MAX, QuorumLevel, ReadOptions, WriteOptions
from kvnode.topology.ids import NodeId
from kvnode.topology.membership import GossipDigest, LivenessQueries, MemberUpdates
from kvnode.topology.rings import LayoutVersion
from kvnode.tracing import TRACE_IDS_PER_REQUEST_MAX

RESERVATION_TOKEN_BYTES: Final = 16
INCARNATION_ID_BYTES: Final = 8
TREE_NODES_PER_REQUEST_MAX: Final = 4096
REGION_STATE_COUNTER_MAX: Final = (1 << 32) - 1
_REGION_NAME_LENGTH_MAX: Final = 32
_COUNTER_KINDS: Final = "return|member|retirement|left"

_Unsigned = Annotated[int, Meta(ge=0)]
#: An epoch, a ballot or a rank, which is stored in 63 bits.
_ElectionNumber = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Bucket = Annotated[int, Meta(ge=0, lt=BUCKET_NUMBER_LIMIT)]
_Token = Annotated[
    bytes, Meta(min_length=RESERVATION_TOKEN_BYTES, max_length=RESERVATION_TOKEN_BYTES)
]
IncarnationField = tuple[
    _Unsigned,
    Annotated[bytes, Meta(min_length=INCARNATION_ID_BYTES, max_length=INCARNATION_ID_BYTES)],
]
_RegionState = tuple[
    Annotated[str, Meta(pattern=rf"^[^/]{{1,{_REGION_NAME_LENGTH_MAX}}}(/({_COUNTER_KINDS}))?\Z")],
    Annotated[int, Meta(gt=0, le=REGION_STATE_COUNTER_MAX)],
]
#: Ids that alternate with records or headers (``kvnode.rpc.batches.parse_record_pairs``).
_Pairs = Sequence[bytes]
#: A number of replicas, and its level if it has one. With the level, the receiver can fit the
#: number to its own replication factor.
QuorumField = int | tuple[int, QuorumLevel]


def quorum_field(options: ReadOptions | WriteOptions) -> QuorumField:
    return (options.quorum, options.level) if options.level else options.quorum


def _split_quorum(field: QuorumField) -> tuple[int, QuorumLevel]:
    return (field, "") if isinstance(field, int) else field


def omitting_unset_last(
    request: Fetch | CreateRequest | ReadRequest | DeleteRequest | TakeRequest,
) -> Sequence[Any]:
    """Return a request's fields. The last is sent only if it is set, as release 0.9 lacks it."""
    fields = msgspec.structs.astuple(request)
    return fields if fields[-1] else fields[:-1]


class Traced(FieldStruct):
    """TRACED. On the wire, the fields of the wrapped request follow its operation."""

    contexts: bytes
    op: int
    fields: Sequence[Any]

    def flatten(self) -> Sequence[Any]:
        return [self.contexts, self.op, *self.fields]


# Between replicas.


class Merge(FieldStruct):
    """MERGE."""

    hint_for: NodeId | None
    deferrable: bool
    sender_purged: int | None
    records: _Pairs


class Fetch(FieldStruct, gc=False):
    """FETCH."""

    document_id: RawDocumentId
    known_header: bytes | None
    is_safe: bool = False


class LeaseRequest(FieldStruct):
    """READ_LEASE."""

    epoch: int
    #: The term since which the sender has been repaired against the receiver; empty if none.
    term: bytes


class RevokeLeases(FieldStruct):
    """REVOKE_LEASES."""

    holders: tuple[NodeId, ...]


class FetchLive(FieldStruct):
    """FETCH_LIVE."""

    document_ids: Annotated[list[RawDocumentId], Meta(max_length=BATCH_RECORDS_MAX)]


class Prepare(FieldStruct):
    """PREPARE."""

    document_id: RawDocumentId
    epoch: _ElectionNumber
    ballot: _ElectionNumber
    rank: _ElectionNumber
    known_header: bytes | None


class Accept(FieldStruct):
    """ACCEPT."""

    document_id: RawDocumentId
    epoch: _ElectionNumber
    vote: bytes


class AcceptFirst(FieldStruct):
    """ACCEPT_FIRST."""

    epoch: _ElectionNumber
    ballot: _ElectionNumber
    records: _Pairs


class ListVotes(FieldStruct):
    """VOTES."""

    partitions: list[int]
    after: bytes


class Reserve(FieldStruct):
    """RESERVE."""

    document_id: RawDocumentId
    token: _Token
    epoch: int
    known_header: bytes | None


class Consume(FieldStruct):
    """CONSUME."""

    document_id: RawDocumentId
    token: _Token
    tombstone: bytes


class Release(FieldStruct):
    """RELEASE."""

    document_id: RawDocumentId
    token: _Token


class ReserveAll(FieldStruct):
    """RESERVE_ALL, and CLAIM_ALL, in which a claim precedes each header."""

    token: _Token
    epoch: int
    headers: _Pairs


class ConsumeAll(FieldStruct):
    """CONSUME_ALL."""

    token: _Token
    tombstones: _Pairs


# To a coordinator.


class RecordRequest(FieldStruct):
    """ABANDON, WRITE_HERE and ERASE, which need only a record."""

    document_id: RawDocumentId
    record: bytes


class TakeRequest(RecordRequest):
    """TAKE."""

    #: Empty unless the take is repeatable.
    claim: Annotated[bytes, Meta(max_length=REQUEST_TAG_BYTES)] = b""


class CreateRequest(RecordRequest):
    """CREATE."""

    key_flags: int
    quorum: QuorumField
    sloppy: bool
    each_region: bool
    predecessor: Annotated[int, Meta(ge=0)] = 0

    @classmethod
    def of(cls, document_id: bytes, record: bytes, options: WriteOptions) -> Self:
        level = quorum_field(options), options.sloppy, options.quorum_in_each_region
        return cls(document_id, record, options.key_flags, *level, options.predecessor)

    @property
    def options(self) -> WriteOptions:
        options = _write_options(self).with_key_flags(self.key_flags)
        return msgspec.structs.replace(options, predecessor=self.predecessor)


class CreateAll(FieldStruct):
    """CREATE_ALL."""

    key_flags: int
    quorum: QuorumField
    sloppy: bool
    records: _Pairs

    @property
    def options(self) -> WriteOptions:
        quorum, level = _split_quorum(self.quorum)
        return WriteOptions(quorum, self.sloppy, level=level).with_key_flags(self.key_flags)


class DeleteRequest(RecordRequest):
    """DELETE."""

    quorum: QuorumField
    sloppy: bool
    each_region: bool
    is_safe: bool = False

    @classmethod
    def of(cls, document_id: bytes, record: bytes, options: WriteOptions) -> Self:
        quorum, each_region = quorum_field(options), options.quorum_in_each_region
        return cls(document_id, record, quorum, options.sloppy, each_region, options.is_safe)

    @property
    def options(self) -> WriteOptions:
        return msgspec.structs.replace(_write_options(self), is_safe=self.is_safe)


def _write_options(request: CreateRequest | DeleteRequest) -> WriteOptions:
    quorum, level = _split_quorum(request.quorum)
    return WriteOptions(quorum, request.sloppy, request.each_region, level=level)


class SeenVersion(FieldStruct):
    """A ``VersionSeenByClient``."""

    created_at_ms: int
    checksum_prefix: bytes
    region_hash: bytes
    generation: int = 0

    @classmethod
    def of(cls, seen: VersionSeenByClient | None) -> Self | None:
        return None if seen is None else cls(*msgspec.structs.astuple(seen))


class ReadHere(FieldStruct):
    """READ_HERE."""

    document_id: RawDocumentId
    quorum: QuorumField
    sloppy: bool
    seen: SeenVersion | None

    @property
    def options(self) -> ReadOptions:
        quorum, level = _split_quorum(self.quorum)
        seen = VersionSeenByClient(*msgspec.structs.astuple(self.seen)) if self.seen else None
        return ReadOptions(quorum, self.sloppy, version_seen_by_client=seen, level=level)


class ReadRequest(ReadHere):
    """READ."""

    each_region: bool
    is_safe: bool = False

    @classmethod
    def of(cls, document_id: bytes, options: ReadOptions) -> Self:
        quorum, seen = quorum_field(options), SeenVersion.of(options.version_seen_by_client)
        each_region = options.quorum_in_each_region
        return cls(document_id, quorum, options.sloppy, seen, each_region, options.is_safe)

    @property
    def options(self) -> ReadOptions:
        return msgspec.structs.replace(
            super().options, quorum_in_each_region=self.each_region, is_safe=self.is_safe
        )


# Membership.


class GossipRequest(FieldStruct):
    """GOSSIP."""

    digest: GossipDigest


class News(FieldStruct):
    """NEWS, and the response to DOUBT."""

    updates: MemberUpdates


class Summary(FieldStruct):
    """SUMMARY."""

    membership_hash: bytes


class Doubt(FieldStruct):
    """DOUBT."""

    suspicions: LivenessQueries


class Seen(FieldStruct):
    """SEEN, and the response to FOLLOW."""

    live_nodes: Sequence[NodeId]


class Silent(FieldStruct):
    """SILENT."""

    region: str
    suspicion_id: bytes


class Checkin(FieldStruct):
    """CHECKIN."""

    incarnation: IncarnationField
    known: Sequence[IncarnationField]


# Anti-entropy and purging.


class Compare(FieldStruct):
    """COMPARE."""

    #: Always 0, and ignored. It keeps its position for release 0.9.
    first_unexpired_bucket: _Bucket
    #: Each partition with its purge mark, its newest purged delete and its root digest.
    roots: list[tuple[int, _Bucket, _Unsigned, int]]


class Tree(FieldStruct):
    """TREE."""

    #: The first leaf and the width of each branch.
    branches: Annotated[list[tuple[int, int]], Meta(max_length=TREE_NODES_PER_REQUEST_MAX)]


class Buckets(FieldStruct):
    """BUCKETS."""

    partition: int
    #: Always 0, and ignored. It keeps its position for release 0.9.
    first_unexpired_bucket: _Bucket


class Page(FieldStruct):
    """PAGE."""

    segment: tuple[int, int, int]
    after: bytes


class Promise(FieldStruct):
    """PROMISE: a ``PurgeProposal``, and the layouts on which it is based."""

    partition: int
    already_purged_up_to_bucket: int
    purge_up_to_bucket: _Bucket
    tombstones_digest: int
    newest_tombstone_time_ms: _Unsigned
    layouts: Sequence[LayoutVersion]


class Purged(FieldStruct):
    """PURGED."""

    partition: int
    purged_up_to_bucket: _Bucket
    newest_deleted_ms: _Unsigned


class ComparedSince(FieldStruct):
    """COMPARED_SINCE."""

    region: str
    #: Each partition with the number of the last repair attempt that does not count.
    partitions: Sequence[tuple[int, int | None]]


class HintQuery(FieldStruct):
    """HAS_HINTS."""

    partitions: Sequence[int]


# Between regions.


class Ship(FieldStruct):
    """SHIP."""

    codec: int
    batch: bytes


class Watermark(FieldStruct):
    """WATERMARK."""

    replicated_until_ms: int


class SlowestNodeWatermark(
    msgspec.Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True
):
    """The replication progress of the slowest node in a subtree of ``WatermarkAggregator``.

    ``destination_region`` has all writes that ``node`` coordinated before ``replicated_until_ms``.
    """

    destination_region: str
    replicated_until_ms: int
    node: NodeId


class WatermarkReport(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The replication progress of a subtree of ``WatermarkAggregator``, sent to the parent node."""

    #: The epoch of the layout that defines the order of the members.
    layout_epoch: int
    #: A bitmap of the members that the report covers.
    covered_nodes_bitmap: bytes
    #: The minimum watermark for each other region.
    minimum_watermarks: tuple[SlowestNodeWatermark, ...]

    def minimum_for_region(self, region: str) -> SlowestNodeWatermark | None:
        return next(
            (
                minimum
                for minimum in self.minimum_watermarks
                if minimum.destination_region == region
            ),
            None,
        )


class RegionWatermark(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The time up to which the writes of all nodes of a region have been replicated.

    See ``kvnode.services.regions.watermark_tree``.
    """

    region: str
    #: The epoch of the layout whose members are covered.
    layout_epoch: int
    #: When it was computed, by the clock of one of the members.
    computed_at_ms: int
    #: All writes that the members coordinated before this time have been replicated.
    replicated_until_ms: int
    #: The member with the lowest watermark.
    slowest_node: NodeId


class Report(FieldStruct):
    """REPORT."""

    report: WatermarkReport | None
    regions: Sequence[RegionWatermark]


# The cluster's state.


class Standing(FieldStruct):
    """STANDING."""

    states: list[_RegionState]


class Access(FieldStruct):
    """ACCESS."""

    entries: Sequence[tuple[bytes, bytes]]
    is_synced: bool


class AccessPage(FieldStruct):
    """ACCESS_PAGE."""

    digest: bytes
    after: bytes


class Format(FieldStruct):
    """FORMAT, and its response."""

    number: int


class PhaseProgress(IntEnum):
    """A node's progress in one phase of a layout change. The numbers are sent on the wire."""

    EARLIER_REQUESTS_FINISHED = 1
    DONE = 2


class LayoutMessage(FieldStruct):
    """LAYOUT, and its response."""

    sender_layout_versions: Sequence[LayoutVersion]
    #: The layouts that the receiver seems to lack.
    encoded_layouts: Sequence[bytes]
    #: The region and epoch of the layout that ``member_progress`` refers to.
    region: str
    epoch: int
    member_progress: Sequence[tuple[NodeId, PhaseProgress]]


# For operators.


class Inspect(FieldStruct):
    """INSPECT."""

    document_id: RawDocumentId


class FindSpans(FieldStruct):
    """TRACES."""

    trace_ids: Annotated[list[bytes], Meta(max_length=TRACE_IDS_PER_REQUEST_MAX)]
    #: Empty if the request is only for the traces.
    document_id: bytes
