"""The responses of a node's admin API, as typed values.

Field names are those of the JSON. A response from an older node may lack a field, which then has
its default.
"""

from collections.abc import Sequence
from enum import Enum
from typing import Annotated, Final

import msgspec
from msgspec import UNSET, UnsetType

from kvnode.views.expiry import EndingCertificate
from kvnode.views.findings import Finding
from kvnode.views.layout import LayoutView
from kvnode.views.rates import Traffic
from kvnode.views.traces import TraceView

#: The limit on events per response. A new reader needs several requests to get all events.
EVENTS_MAX: Final = 500
#: The maximum length of a DNS name.
HOST_LENGTH_MAX: Final = 253
#: Envoy sends requests to nodes whose health check has this header only if no other node is left.
DEGRADED_HEADER: Final = "x-envoy-degraded"


class DrainState(Enum):
    """Whether a node serves clients, or is being taken out of service while its process runs."""

    SERVING = "serving"
    DRAINING = "draining"
    #: No client sends it requests, and it has nothing left to hand on.
    DRAINED = "drained"
    #: Its process is about to end.
    STOPPING = "stopping"


class Readiness(msgspec.Struct):
    """Response to ``GET /readyz``."""

    ready: bool
    reasons: list[str] = []
    #: Whether the node is a member of its region that was let in.
    takes_part: bool = True


class RingShare(msgspec.Struct):
    """A node's share of its region's ring."""

    epoch: int
    partitions: int
    #: Partitions of which the node keeps a copy.
    owned: int


class MemberView(msgspec.Struct):
    """One node's view of another member."""

    id: str
    state: str
    connected: bool = True
    #: How far the node's clock is ahead, and by how much that may be wrong; None: not known yet.
    clock_ahead_s: float | None = None
    clock_error_s: float | None = None
    region: str = ""
    zone: str = ""
    address: str = ""
    #: How long the answering node has not been connected to it; 0: it is.
    apart_s: float | UnsetType = UNSET
    #: These are known of nodes in the answering node's region only.
    incarnation: int | UnsetType = UNSET
    heartbeat: int | UnsetType = UNSET
    ring_epoch: int | UnsetType = UNSET
    #: How long there has been no sign of life. 0 if the answering node is connected to it.
    silent_s: float | UnsetType = UNSET
    #: Known of nodes in other regions only: everything that the node wrote before this time is
    #: here. None: it has reported no time since the answering node started.
    told_ms: int | UnsetType | None = UNSET


class HintsKept(msgspec.Struct):
    """The hints that a node holds for one target."""

    count: int
    bytes: int
    #: Age of the oldest hint.
    oldest_s: float = 0.0
    #: Seconds until delivery is tried again after a failure; 0: it has not failed.
    left_alone_s: float = 0.0


class StorageState(msgspec.Struct):
    """The free space and write latency of a node's disk."""

    disk_free_bytes: int
    disk_low: bool
    #: The recent time for a durable write; 0 if nothing was written.
    commit_s: float = 0.0


class CapacityView(msgspec.Struct):
    """Part of ``GET /admin/status``: connections and memory for clients, and what was refused."""

    connections: int
    connections_max: int
    held_bytes: int
    held_bytes_max: int
    #: Memory that the machine, or the process's own limit, has left; None: not known.
    memory_left_bytes: int | None
    #: Connections and requests that were refused since the start, by what was missing.
    refused: dict[str, int]
    #: Idle connections that were closed to make room for new ones.
    made_room: int
    #: Why clients were refused lately, as a sentence whose subject is the node; empty: none were.
    trouble: str
    #: What is missing: "connections", "memory".
    short_of: list[str]


class RegionSeen(msgspec.Struct):
    """What one node knows of another region; also part of ``GET /admin/regions``."""

    connected: list[str]
    lag_s: float | None
    #: The node there whose watermark is the oldest, and so limits that of the region.
    slowest: str
    waiting: int
    comparisons_owed: int
    #: All that was written there before this time is here; None: not known since the start.
    watermark_ms: int | None = None
    #: Since when this node has no connection to a node there; None: it has one.
    cut_off_since_ms: int | None = None
    #: Used share of the outbox for that region. Beyond 1, writes are dropped and comparisons owed.
    fullness: float = 0.0
    waiting_bytes: int = 0
    #: Everything that this node wrote until so long ago has arrived there.
    behind_s: float = 0.0
    #: Writes that the region has acknowledged since the node started, and their size.
    shipped: int = 0
    shipped_bytes: int = 0


class NodeStatus(msgspec.Struct):
    """Response to ``GET /admin/status``."""

    node: str
    region: str
    zone: str
    version: str
    incarnation: int
    ready: bool
    reasons: list[str]
    ring: RingShare
    members: list[MemberView]
    #: By the id of the node that the hints are for.
    hints: dict[str, HintsKept]
    storage: StorageState
    stage: DrainState = DrainState.SERVING
    layout: LayoutView | None = None
    documents_estimate: int | None = None
    #: Problems that don't make the node unready.
    warnings: list[str] = []
    #: Nodes that answer and with which this node can't talk: the reason by node id.
    refused: dict[str, str] = {}
    #: The code of each of these rejections (``kvnode.views.rejections``). Older releases omit it.
    refused_codes: dict[str, str] = {}
    #: Where hosts are that were replaced and try to come back, by the id of their node.
    returned: dict[str, str] = {}
    #: The warning that the node has too much to do; empty when it keeps up.
    late: str = ""
    #: The warning that the keys of the identity provider can't be read; empty when they can.
    provider: str = ""
    #: What this node knows of each other region.
    regions: dict[str, RegionSeen] = {}
    #: Regions that an operator has given up (``stele region gone``).
    gone: list[str] = []
    #: Nodes that may not know yet which regions were given up.
    unaware: list[str] = []
    #: When the node found that its files are a copy and that no other node can tell whether they
    #: are the latest; 0: they are no such copy.
    copied_ms: int = 0
    capacity: CapacityView | None = None
    #: The age of the latest whole backup; None: none is known. Nodes of older releases don't tell.
    backup_age_s: float | UnsetType | None = UNSET
    #: Those that end soon, or have ended.
    certificates: list[EndingCertificate] = []
    #: The share of its budget that background work has: 1 while clients do not wait.
    background_pace: float = 1.0
    #: Whether the native core serves.
    compiled: bool = False
    #: What to do about a native core that was not built; empty if it serves.
    without_core: str = ""
    #: What is wrong with the node while it serves. Older releases tell it in ``warnings`` alone.
    findings: list[Finding] | UnsetType = UNSET
    #: Partitions that the node does not serve until they are rebuilt.
    fenced: list[int] = []
    #: By id, how long the node has not been connected to others, in all regions.
    apart: dict[str, float] | UnsetType = UNSET


class HintsView(msgspec.Struct):
    """Response to ``GET /admin/hints``."""

    #: By the id of the node that the hints are for.
    targets: dict[str, HintsKept]
    #: By node id, the number of partitions to compare with that node because hints for it were
    #: lost.
    comparisons_owed: dict[str, int]
    #: Counts since the node started; of dropped hints by the reason.
    created: int = 0
    delivered: int = 0
    superseded: int = 0
    dropped: dict[str, int] = {}


class RegionsView(msgspec.Struct):
    """Response to ``GET /admin/regions``."""

    #: Regions that an operator has given up (``stele region gone``).
    gone: list[str] = []
    #: Nodes that may not know yet which regions were given up.
    unaware: list[str] = []
    #: The node's own region.
    region: str = ""
    #: How far this region and the others have each other's writes.
    regions: dict[str, RegionSeen] = {}
    #: The revision of each region that was ever given up. It is odd while the region is gone.
    words: dict[str, int] = {}


class VetoView(msgspec.Struct):
    """Why the tombstones of a partition can't be purged yet, and which node is the reason."""

    partition: int
    node: str
    reason: str
    for_s: float


class Comparison(msgspec.Struct):
    """The progress of anti-entropy repair with one peer."""

    last_complete_s: float | None
    partitions_left: int
    partitions: int


class ClockView(msgspec.Struct):
    """Response to ``GET /admin/clock``, and with the earlier state to ``POST .../confirm``."""

    now_ms: int
    #: The unconfirmed jump of the node's clock: negative if back, 0 if there is none.
    jump_s: float
    #: How long it takes until monotonic time has confirmed the jump.
    confirmed_in_s: float
    #: Why the node distrusts its clock; empty if it does not.
    trouble: str


class LifecycleView(msgspec.Struct):
    """Response to ``GET /admin/lifecycle``."""

    contradicted: int
    vetoes: list[VetoView]
    vetoed_partitions: int
    #: Partitions that the node does not serve: its copy may lack writes until it is rebuilt.
    fenced: list[int]
    #: By peer.
    comparisons: dict[str, Comparison]
    #: Records that failed their checksum, and how many of them were replaced; passes over all
    #: records, and how much of the present one is done.
    scrub: dict[str, float]
    up_s: float
    #: All records on this disk, tombstones included.
    records: int = 0
    tombstones: int = 0
    partitions_with_deleted: int = 0
    partitions_with_expiring: int = 0
    purged: int = 0
    expired: int = 0
    verified: int = 0
    #: Copies that comparisons have sent and fetched.
    repaired: dict[str, int] | None = None


class QuarantineView(msgspec.Struct):
    """Response to ``GET /admin/quarantine``."""

    asked: int
    orphans: int
    #: The first ones, without their content.
    copies: list[dict[str, str | int]] = []


class NodeShare(msgspec.Struct):
    """One node's entry in a ``RegionRing``."""

    id: str
    zone: str
    weight: float
    #: Partitions of which the node keeps a copy.
    owned: int


class RegionRing(msgspec.Struct):
    """The assignment of a region's partitions to its nodes."""

    region: str
    epoch: int
    digest: str
    partitions: int
    copies: int
    nodes: list[NodeShare]
    #: Partitions of which at least one owner is not up.
    under_replicated: int
    #: Share of the partitions of which a majority of the owners is up.
    quorum_share: float
    #: The owners of each partition, in preference order.
    owners: Sequence[Sequence[str]]


class RingView(RegionRing):
    """Response to ``GET /admin/ring``: the rings of the node's own region and of the others."""

    other_regions: dict[str, RegionRing] = {}

    @property
    def all_regions(self) -> dict[str, RegionRing]:
        """The rings of all regions, this node's region first."""
        return {self.region: self, **self.other_regions}


class RecordView(msgspec.Struct):
    """What a replica's record says, without the document's content."""

    state: str
    created_at_ms: int | None
    expires_at_ms: int | None
    checksum: str | None
    size_bytes: int | None
    deleted_at_ms: int | None
    delete_at_ms: int | None


class ReplicaView(msgspec.Struct):
    """What one node holds of a document, or the reason why that is not known."""

    node: str
    region: str
    answered: bool
    reason: str = ""
    owner: bool = False
    doubt: str | None = None
    record: RecordView | None = None
    damaged: bool = False
    hints_for: list[str] = []
    quarantined: str | None = None


class OwnersView(msgspec.Struct):
    """Response to ``GET /admin/owners/ID`` and ``GET /admin/tenants/NAME/owners/ID``."""

    id: str
    partition: int
    owners: list[str]
    replicas: list[ReplicaView]
    #: The id under which nodes know the document, if a tenant has another one for it.
    stored_id: str | msgspec.UnsetType = msgspec.UNSET


class RecoveredView(msgspec.Struct):
    """Response to ``POST /admin/recover/ID`` and ``POST /admin/tenants/NAME/recover/ID``."""

    #: The new document.
    id: str
    #: The one that was deleted, and stays so.
    deleted: str


class JobView(msgspec.Struct):
    """Response to ``POST /admin/NAME`` and ``GET /admin/jobs/ID``."""

    id: str
    state: str
    done: int
    total: int
    eta_s: float | None = None
    #: For a repair: peers that are not finished yet, and documents that were sent and fetched.
    peers: list[str] = []
    pushed: int = 0
    pulled: int = 0
    #: For a drain: writes that are left to hand on, seconds since the last request of a client, and
    #: the addresses of clients that were sent away and ask again, the latest last.
    writes: int = 0
    quiet_s: float = 0.0
    clients: list[str] = []


class LogLine(msgspec.Struct, frozen=True):
    """A line of the log, with its id as an event."""

    id: str
    line: str


class Step(msgspec.Struct, frozen=True, array_like=True):
    """What one node answered during one step of its history (``kvnode.admin.console.history``)."""

    #: The wall time at which the step ended, in steps.
    number: int
    elapsed_s: float
    traffic: Traffic
    #: How far the node's region was behind each other one, as far as the node knew.
    lag_s: dict[str, float]


class Snapshot(msgspec.Struct, frozen=True):
    """Response to ``GET /ui/glance``, for which the console and commands ask each second."""

    status: NodeStatus
    hints: HintsView
    lifecycle: LifecycleView
    quarantine: QuarantineView
    #: All requests since the node started.
    traffic: Traffic
    #: The newest and the slowest traces that the node remembers.
    traces: list[TraceView]
    #: The events after the one that the request named.
    events: list[LogLine]
    #: The steps after the one that the request named. Older releases send none.
    steps: list[Step] = []


# Tokens, tenant quotas and node addresses


class Token(msgspec.Struct):
    """A newly issued token. Nodes do not store it, so it is shown only once."""

    token: str
    name: str
    expires_at: str


class Quota(msgspec.Struct, frozen=True):
    """A tenant's rate limits on each node (0 = unlimited)."""

    requests_per_s: float = 0
    bytes_per_s: float = 0


Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class Address(msgspec.Struct, frozen=True):
    """The host and ports of a node that was added or has moved."""

    host: Annotated[str, msgspec.Meta(min_length=1, max_length=HOST_LENGTH_MAX)]
    http_port: Port
    rpc_port: Port
    ops_port: Port


class Revoked(msgspec.Struct):
    """A revocation of all tokens with this name that were issued up to ``until``."""

    name: str
    until: str


class Issued(msgspec.Struct):
    """A summary of the tokens that were issued under one name."""

    name: str
    tenant: str
    allow: list[str]
    #: When the newest was made, and when the last one ends.
    issued_at: str
    expires_at: str


class AccessView(msgspec.Struct):
    """Response to ``GET /admin/tokens``."""

    issued: list[Issued] = []
    revoked: list[Revoked] = []
    #: By tenant.
    quotas: dict[str, Quota] = {}
    #: By id, the nodes that were added or have moved.
    addresses: dict[str, Address] = {}
