"""The responses of a node's admin API, as typed values.

A field's JSON key is its name, unless ``msgspec.field(name=...)`` sets another key. The keys are
public and never change. A new field needs a default, because the last release's nodes omit it.
"""

from collections.abc import Sequence
from enum import Enum
from typing import Annotated, Final

import msgspec
from msgspec import UNSET, UnsetType

from kvnode.views.expiry import CertificateWarning
from kvnode.views.findings import Finding
from kvnode.views.follower import FollowedBackupView
from kvnode.views.layout import LayoutView
from kvnode.views.node_keys import NodeKeysView
from kvnode.views.rates import Traffic
from kvnode.views.regions import RetirementStage
from kvnode.views.token_files import FiledToken
from kvnode.views.traces import TraceView

#: The limit on events per response. A new reader needs several requests to get all events.
EVENTS_PER_RESPONSE_MAX: Final = 500
#: Downtime of the whole cluster delays the removal of expired and deleted documents. The delay is
#: reported only if the downtime was longer than this.
DOWNTIME_REPORT_THRESHOLD_S: Final = 3_600.0
#: The maximum length of a DNS name.
HOST_LENGTH_MAX: Final = 253
#: If a node's health check has this header, Envoy uses the node only as a last resort.
ENVOY_DEGRADED_HEADER: Final = "x-envoy-degraded"
#: A node returns 200 here if it is ready, and its disk can store writes.
WRITABLE_HEALTH_CHECK_PATH: Final = "/readyz?writable"

#: The start of the reason for which a node of a returning region is not ready.
CATCHING_UP_REASON: Final = "catching up with"


class DrainState(Enum):
    """A running node's progress in being drained, that is, taken out of service."""

    SERVING = "serving"
    DRAINING = "draining"
    #: The node receives no client requests, and has delivered all its hints and queued writes.
    DRAINED = "drained"
    #: The process is shutting down.
    STOPPING = "stopping"


#: Why the node of ``stele serve --backup`` is not ready during its restore.
RESTORING_REASON: Final = "restoring a backup"
#: Why a node serves no clients (``kvnode.services.backup.gate``). The Helm chart tests for both.
BEHIND_BACKUP_REASON: Final = "the cluster is behind its backup"
AWAITING_FOLLOWER_REASON: Final = "waiting for the follower to compare the cluster with its backup"


class Readiness(msgspec.Struct):
    """Response to ``GET /readyz``."""

    ready: bool
    #: Why the node is not ready; empty if it is ready.
    reasons: list[str] = []
    #: Whether the node is an active member of its region, rather than joining or leaving.
    is_active_member: bool = msgspec.field(default=True, name="takes_part")


class RingSummary(msgspec.Struct):
    """The number of partitions in a node's region and on the node, and the layout's version."""

    #: The version number of the region's layout.
    epoch: int
    partitions: int
    #: The number of partitions of which the node stores a replica.
    owned_partitions: int = msgspec.field(name="owned")


class MemberView(msgspec.Struct):
    """What one node knows about another node: its address, liveness and clock offset."""

    id: str
    state: str
    connected: bool = True
    #: How far the member's clock is ahead of the responding node's clock; None until measured.
    clock_ahead_s: float | None = None
    #: The uncertainty of ``clock_ahead_s``.
    clock_error_s: float | None = None
    region: str = ""
    zone: str = ""
    address: str = ""
    #: Seconds since the responding node lost its connection to the member (0 = connected).
    disconnected_s: float | UnsetType = msgspec.field(default=UNSET, name="apart_s")
    #: A number that identifies the current run of the member's process. This field and the next
    #: three come from gossip, so they are set only for members of the responding node's region.
    incarnation: int | UnsetType = UNSET
    #: The member's gossip heartbeat counter.
    heartbeat: int | UnsetType = UNSET
    #: The version number of the layout that the member uses.
    ring_epoch: int | UnsetType = UNSET
    #: Seconds since the member's last heartbeat (0 = connected to the responding node).
    since_heartbeat_s: float | UnsetType = msgspec.field(default=UNSET, name="silent_s")
    #: Set only for members of other regions: all their writes before this time have arrived. None
    #: if the member has sent no watermark since the responding node started.
    watermark_ms: int | UnsetType | None = msgspec.field(default=UNSET, name="told_ms")


class PendingHints(msgspec.Struct):
    """The count, size and age of the writes that await hinted handoff to one node."""

    count: int
    bytes: int
    #: Age of the oldest hint.
    oldest_age_s: float = msgspec.field(default=0.0, name="oldest_s")
    #: Seconds until a failed delivery is retried (0 = no delivery has failed).
    retry_delay_s: float = msgspec.field(default=0.0, name="left_alone_s")


class StorageState(msgspec.Struct):
    """The free space and write latency of a node's disk."""

    disk_free_bytes: int
    disk_low: bool
    #: The recent average duration of a durable write; 0 if nothing was written.
    commit_latency_s: float = msgspec.field(default=0.0, name="commit_s")


class ClientCapacityView(msgspec.Struct):
    """A node's client connections and buffer memory: usage, limits, and rejected requests."""

    connections: int
    connections_max: int
    buffered_bytes: int = msgspec.field(name="held_bytes")
    buffered_bytes_max: int = msgspec.field(name="held_bytes_max")
    #: Free memory on the machine, or within the process's limit; None if unknown.
    memory_left_bytes: int | None
    #: Connections and requests rejected since start-up, by the exhausted resource.
    rejections_by_resource: dict[str, int] = msgspec.field(name="refused")
    #: Idle connections that were closed to admit new ones.
    closed_idle_connections: int = msgspec.field(name="made_room")
    #: Why clients were rejected recently, phrased to follow the node's name; empty if none were.
    client_rejection_reason: str = msgspec.field(name="trouble")
    #: The exhausted resources: "connections" or "memory".
    exhausted_resources: list[str] = msgspec.field(name="short_of")


class RegionLinkView(msgspec.Struct):
    """The state of replication between one node and another region."""

    #: The ids of the other region's nodes to which this node is connected.
    connected: list[str]
    #: The replication lag from the other region, which is the age of ``watermark_ms``.
    lag_s: float | None
    #: The node of the other region whose writes arrive with the longest lag.
    slowest_node: str = msgspec.field(name="slowest")
    queued_writes: int = msgspec.field(name="waiting")
    partitions_awaiting_repair: int = msgspec.field(name="comparisons_owed")
    #: All of the region's writes before this time have arrived; None if unknown since start-up.
    watermark_ms: int | None = None
    #: Since when this node has had no connection to the region; None while it has one.
    cut_off_since_ms: int | None = None
    #: The used share of the outbox for the region. Above 1, queued writes are dropped, and their
    #: partitions are repaired by anti-entropy instead.
    outbox_fullness: float = msgspec.field(default=0.0, name="fullness")
    queued_bytes: int = msgspec.field(default=0, name="waiting_bytes")
    #: All of this node's writes that are older than this have reached the region.
    outbound_lag_s: float = msgspec.field(default=0.0, name="behind_s")
    #: The number of writes that the other region has acknowledged since this node started.
    shipped_writes: int = msgspec.field(default=0, name="shipped")
    shipped_bytes: int = 0


class NodeStatus(msgspec.Struct, kw_only=True):
    """Response to ``GET /admin/status``."""

    node: str
    region: str
    zone: str
    version: str
    #: A number that identifies the current run of the node's process.
    incarnation: int
    ready: bool
    #: Why the node is not ready; empty if it is ready.
    reasons: list[str]
    ring: RingSummary
    members: list[MemberView]
    #: By the id of the hints' target node.
    hints: dict[str, PendingHints]
    storage: StorageState
    drain_state: DrainState = msgspec.field(default=DrainState.SERVING, name="stage")
    layout: LayoutView | None = None
    documents_estimate: int | None = None
    #: Problems that do not make the node unready.
    warnings: list[str] = []
    #: By node id, the reason why the handshake with a reachable peer fails.
    handshake_failures: dict[str, str] = msgspec.field(default_factory=dict, name="refused")
    #: The code of each of these rejections (``kvnode.views.rejections``).
    handshake_failure_codes: dict[str, str] = msgspec.field(
        default_factory=dict, name="refused_codes"
    )
    #: By node id, the address of a replaced host that is trying to rejoin.
    old_hosts_trying_to_rejoin: dict[str, str] = msgspec.field(
        default_factory=dict, name="returned"
    )
    #: A warning that the event loop lags; empty if it keeps up.
    event_loop_lag_warning: str = msgspec.field(default="", name="late")
    #: A warning that the identity provider's keys cannot be fetched; empty if they can.
    identity_provider_warning: str = msgspec.field(default="", name="provider")
    #: The state of replication with each other region.
    regions: dict[str, RegionLinkView] = {}
    #: Regions that an operator has declared gone (``stele region gone``).
    gone_regions: list[str] = msgspec.field(default_factory=list, name="gone")
    #: Nodes that may not know yet which regions were declared gone.
    nodes_unaware_of_gone_regions: list[str] = msgspec.field(default_factory=list, name="unaware")
    #: Regions that were declared back, and have yet to serve clients again.
    returning_regions: list[str] = msgspec.field(default_factory=list, name="returning")
    #: Those of them that were added, and have never served.
    new_regions: list[str] = []
    #: The stage of each region that is retiring.
    retiring_regions: dict[str, RetirementStage] = {}
    #: Regions that have retired, or that an operator has made the cluster forget.
    left_regions: list[str] = []
    #: Whether the node's region has yet to be added to the cluster.
    is_outside: bool = False
    #: The Unix time at which the node detected that its data files were copied, and so may be out
    #: of date. 0 if they were not copied, or if they have since been confirmed as current.
    copied_files_detected_at_ms: int = msgspec.field(default=0, name="copied_ms")
    capacity: ClientCapacityView | None = None
    #: The age of the latest complete backup; None if none is known.
    backup_age_s: float | None
    #: Whether that backup is known to be encrypted.
    backup_encrypted: bool
    #: Whether that backup was taken with ``--plaintext``.
    backup_plaintext_intended: bool = False
    knows_an_encrypted_backup: bool = False
    #: The setting ``lifecycle.backup_required``.
    backup_required: bool = True
    #: The public keys that a backup has lost without the operator's confirmation.
    dropped_backup_recipients: list[str] = []
    #: The locations of the backups in which a command has found damage.
    damaged_backups: list[str] = []
    followed_backup: FollowedBackupView = msgspec.field(default_factory=FollowedBackupView)
    #: The replication factor that is in effect.
    copies: int = 0
    #: The replication factor of a backup that was restored into fewer copies, or else 0.
    restored_copies: int = 0
    #: Certificates that expire soon or have expired.
    certificates: list[CertificateWarning] = []
    #: The speed of background work, as a fraction of its limit. The node lowers this value below 1
    #: to leave more time for client requests.
    background_work_speed_ratio: float = msgspec.field(default=1.0, name="background_pace")
    #: Whether the native core is in use.
    uses_native_core: bool = msgspec.field(default=False, name="compiled")
    #: Why the native core is missing, and how to build it; empty if it is in use.
    native_core_problem: str = msgspec.field(default="", name="without_core")
    #: The problems that the node has detected.
    findings: list[Finding]
    #: Partitions that the node does not serve until they are rebuilt.
    fenced_partitions: list[int] = msgspec.field(default_factory=list, name="fenced")
    #: Those of them in which the node has missed no purge of tombstones.
    fenced_with_all_purges: list[int] = []
    #: The number of partitions whose reads the node confirms with a peer, because it may have
    #: missed writes.
    catching_up_partitions: int = 0
    #: By node id, the seconds since the connection to a peer in any region was lost.
    disconnected_s_by_peer: dict[str, float] = msgspec.field(name="apart")
    #: The keys that wrap the node's key files.
    node_keys: NodeKeysView


class HintedHandoffView(msgspec.Struct):
    """Response to ``GET /admin/hints``: the writes that a node stores for hinted handoff."""

    #: By the id of the hints' target node.
    targets: dict[str, PendingHints]
    #: By node id, the partitions with a pending anti-entropy repair because hints were dropped.
    partitions_to_repair_by_node: dict[str, int] = msgspec.field(name="comparisons_owed")
    #: The number of hints created. This counter and the next three start at 0 when the node starts.
    created: int = 0
    delivered: int = 0
    #: Hints that became unnecessary, for example because a later hint replaced them.
    superseded: int = 0
    #: Hints that were discarded without being delivered, by reason.
    dropped: dict[str, int] = {}


class RegionsView(msgspec.Struct):
    """Response to ``GET /admin/regions``."""

    #: Regions that an operator has declared gone (``stele region gone``).
    gone_regions: list[str] = msgspec.field(default_factory=list, name="gone")
    #: Nodes that may not know yet which regions were declared gone.
    nodes_unaware_of_gone_regions: list[str] = msgspec.field(default_factory=list, name="unaware")
    #: The node's own region.
    region: str = ""
    #: The state of replication with each other region.
    regions: dict[str, RegionLinkView] = {}
    #: A counter for each region that was ever declared gone. It increases when the region is
    #: declared gone or back, so it is odd while the region is gone.
    state_version_by_region: dict[str, int] = msgspec.field(default_factory=dict, name="words")
    #: Regions that were declared back, and have yet to serve clients again.
    returning_regions: list[str] = msgspec.field(default_factory=list, name="returning")
    #: Those of them that were added, and have never served.
    new_regions: list[str] = []
    #: The stage of each region that is retiring.
    retiring_regions: dict[str, RetirementStage] = {}
    #: Regions that have retired, or that an operator has made the cluster forget.
    left_regions: list[str] = []
    #: On the first member of a retiring region, what each node has yet to do in this stage.
    retirement_waits: dict[str, str] = {}
    #: The node that can add a region; empty if no region serves, and None in release 0.9.
    initiator: str | None = None


class BlockedPurgeView(msgspec.Struct):
    """A partition whose tombstones cannot be purged yet, with the blocking node and the reason."""

    partition: int
    node: str
    reason: str
    blocked_for_s: float = msgspec.field(name="for_s")


class RepairProgress(msgspec.Struct):
    """The progress of anti-entropy repair with one peer."""

    #: Seconds since the start of the last repair round that completed; None if none has completed.
    since_last_completed_round_s: float | None = msgspec.field(name="last_complete_s")
    partitions_left: int
    partitions: int


class ClockView(msgspec.Struct):
    """Response to ``GET /admin/clock``: a node's time, and any jump of its clock.

    ``POST /admin/clock/confirm`` also returns it, with the state from before the confirmation.
    """

    now_ms: int
    #: The unconfirmed jump of the node's clock: negative if backwards, 0 if there is none.
    jump_s: float
    #: Seconds until a jump, or the time of a new disk, is accepted without an operator.
    seconds_until_jump_accepted: float = msgspec.field(name="confirmed_in_s")
    #: Why the node distrusts its clock; empty if it does not.
    problem: str = msgspec.field(name="trouble")
    #: Whether downtime explains the jump, because no running process has seen it.
    is_downtime: bool = False


class RecordLifecycleView(msgspec.Struct):
    """Response to ``GET /admin/lifecycle``: expiry, purging, anti-entropy and scrubbing."""

    #: Removed documents that a replica was found to still serve. Any value above 0 indicates a bug.
    removed_but_still_served_count: int = msgspec.field(name="contradicted")
    blocked_purges: list[BlockedPurgeView] = msgspec.field(name="vetoes")
    unpurgeable_partition_count: int = msgspec.field(name="vetoed_partitions")
    #: Partitions that the node does not serve until they are rebuilt, because they may lack writes.
    fenced_partitions: list[int] = msgspec.field(name="fenced")
    #: The progress of anti-entropy repair, by peer.
    repair_progress_by_peer: dict[str, RepairProgress] = msgspec.field(name="comparisons")
    #: The numbers of ``corrupt``, ``healed`` and ``quarantined`` records, the completed ``passes``
    #: over all records, and the ``progress`` of the current pass.
    scrub: dict[str, float]
    uptime_s: float = msgspec.field(name="up_s")
    #: All records on this disk, tombstones included.
    records: int = 0
    tombstones: int = 0
    #: The number of partitions that contain tombstones.
    partitions_with_deleted: int = 0
    #: The number of partitions that contain documents with a TTL.
    partitions_with_expiring: int = 0
    #: The number of tombstones purged since the node started.
    purged: int = 0
    #: The number of expired documents removed since the node started.
    expired: int = 0
    #: The number of removed documents that were sampled and confirmed to be gone from all replicas.
    removals_verified_on_replicas: int = msgspec.field(default=0, name="verified")
    #: Records that anti-entropy repair has sent (``pushed``) and fetched (``pulled``).
    repaired: dict[str, int] | None = None


class QuarantineView(msgspec.Struct):
    """Response to ``GET /admin/quarantine``: stale copies of possibly deleted documents.

    The node hides these copies from clients.
    """

    #: The number of stale copies that are being checked with their document's replicas.
    copies_being_checked_count: int = msgspec.field(name="asked")
    #: The number of stale copies of documents that no replica knows.
    orphaned_copy_count: int = msgspec.field(name="orphans")
    #: A limited list of the quarantined copies, without their content.
    copies: list[dict[str, str | int]] = []


class RingMember(msgspec.Struct):
    """A node's zone and weight, and the number of partitions that it stores."""

    id: str
    zone: str
    weight: float
    #: The number of partitions of which the node stores a replica.
    owned_partitions: int = msgspec.field(name="owned")


class RegionRing(msgspec.Struct):
    """The assignment of a region's partitions to its nodes."""

    region: str
    #: The version number of the region's layout.
    epoch: int
    #: A hash of the region's layout, in hexadecimal.
    digest: str
    partitions: int
    #: The replication factor.
    copies: int
    nodes: list[RingMember]
    #: The number of partitions with at least one replica down.
    under_replicated: int
    #: The share of partitions with a majority of their replicas up.
    quorum_share: float
    #: The replicas of each partition, in preference order.
    owners: Sequence[Sequence[str]]


class RingView(RegionRing):
    """Response to ``GET /admin/ring``: the assignment of partitions to nodes in every region."""

    other_regions: dict[str, RegionRing] = {}

    @property
    def all_regions(self) -> dict[str, RegionRing]:
        """The partition assignment of every region, starting with this node's region."""
        return {self.region: self, **self.other_regions}


class RecordView(msgspec.Struct):
    """The metadata of a document's record on one replica, without the content."""

    state: str
    created_at_ms: int | None
    expires_at_ms: int | None
    checksum: str | None
    size_bytes: int | None
    deleted_at_ms: int | None
    purge_or_expire_at_ms: int | None = msgspec.field(name="delete_at_ms")
    #: The position of the document among those that its key has named, from 0.
    generation: int = 0


class ReplicaView(msgspec.Struct):
    """What one node stores for a document, or the reason why the node did not respond."""

    node: str
    region: str
    has_responded: bool = msgspec.field(name="answered")
    failure_reason: str = msgspec.field(default="", name="reason")
    #: Whether the node is one of the document's replicas.
    is_owner: bool = msgspec.field(default=False, name="owner")
    #: Why the node does not serve the partition: "fenced" (awaiting a rebuild) or "joining".
    not_serving_reason: str | None = msgspec.field(default=None, name="doubt")
    record: RecordView | None = None
    is_corrupt: bool = msgspec.field(default=False, name="damaged")
    #: The nodes for which this node stores a write of the document, for hinted handoff.
    hinted_handoff_targets: list[str] = msgspec.field(default_factory=list, name="hints_for")
    #: Set if the node has quarantined a stale copy of the document: "asked" while it checks the
    #: copy with the replicas, or "orphan" if no replica knows the document.
    quarantine_state: str | None = msgspec.field(default=None, name="quarantined")


class DocumentReplicasView(msgspec.Struct):
    """Response to ``GET /admin/owners/ID`` and ``GET /admin/tenants/NAME/owners/ID``."""

    id: str
    partition: int
    owners: list[str]
    replicas: list[ReplicaView]
    #: The id under which nodes store a tenant's document. It differs from the id that clients see.
    stored_id: str | msgspec.UnsetType = msgspec.UNSET


class RecoveredDocumentView(msgspec.Struct):
    """Response to ``POST /admin/recover/ID`` and ``POST /admin/tenants/NAME/recover/ID``."""

    #: The id of the new document.
    id: str
    #: The id of the deleted document, which stays deleted.
    deleted_id: str = msgspec.field(name="deleted")
    #: The generation of the deleted document, if its key had earlier ones.
    generation: int = 0


class AdminJobProgress(msgspec.Struct):
    """The progress of a long-running admin action, as ``GET /admin/jobs/ID`` returns it."""

    id: str
    state: str
    done: int
    total: int
    eta_s: float | None = None
    #: For a repair: the peers with which the repair has not finished.
    peers: list[str] = []
    #: For a repair: the number of documents sent to peers.
    pushed: int = 0
    #: For a repair: the number of documents fetched from peers.
    pulled: int = 0
    #: For a drain: the number of writes that the node has yet to deliver.
    undelivered_writes: int = msgspec.field(default=0, name="writes")
    #: For a drain: the seconds since the last client request.
    since_last_request_s: float = msgspec.field(default=0.0, name="quiet_s")
    #: For a drain: the addresses of clients that keep sending requests, most recent last.
    active_client_addresses: list[str] = msgspec.field(default_factory=list, name="clients")


class LogLine(msgspec.Struct, frozen=True):
    """A line of a node's log, with its event id."""

    id: str
    line: str


class TrafficSample(msgspec.Struct, frozen=True, array_like=True):
    """One node's traffic and replication lag in one time interval, for the console's plots."""

    #: The wall time at which the step ended, divided by the step length.
    interval_number: int
    elapsed_s: float
    traffic: Traffic
    #: The replication lag from each other region to the node's region.
    replication_lag_s_by_region: dict[str, float]


class NodeStatusSnapshot(msgspec.Struct, frozen=True):
    """Response to ``GET /ui/glance``, which the console and live commands poll."""

    status: NodeStatus
    hints: HintedHandoffView
    lifecycle: RecordLifecycleView
    quarantine: QuarantineView
    #: All requests since the node started.
    traffic: Traffic
    #: The newest and the slowest traces in the node's memory.
    traces: list[TraceView]
    #: The events after the id in the request's ``after`` parameter.
    events: list[LogLine]
    #: The history steps after the request's ``step`` parameter.
    steps: list[TrafficSample] = []


# Tokens, tenant quotas and node addresses


class Quota(msgspec.Struct, frozen=True):
    """A tenant's rate limits on each node (0 = unlimited)."""

    requests_per_s: float = 0
    bytes_per_s: float = 0


Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class NodeAddress(msgspec.Struct, frozen=True):
    """The host and ports of a node that was added or has moved."""

    host: Annotated[str, msgspec.Meta(min_length=1, max_length=HOST_LENGTH_MAX)]
    http_port: Port
    rpc_port: Port
    ops_port: Port


class TokenRevocation(msgspec.Struct):
    """A revocation of all tokens named ``name`` issued up to ``revokes_tokens_issued_until``."""

    name: str
    revokes_tokens_issued_until: str = msgspec.field(name="until")


class IssuedTokensSummary(msgspec.Struct):
    """A summary of the tokens that were issued under one name."""

    name: str
    tenant: str
    scopes: list[str] = msgspec.field(name="allow")
    #: When the newest of these tokens was issued.
    issued_at: str
    #: The time by which all of these tokens have expired.
    expires_at: str


class TokensAndQuotasView(msgspec.Struct):
    """Response to ``GET /admin/tokens``: issued tokens, revocations, quotas and node addresses."""

    issued: list[IssuedTokensSummary] = []
    revoked: list[TokenRevocation] = []
    #: By tenant.
    quotas: dict[str, Quota] = {}
    #: By node id, the addresses of nodes that were added or have moved.
    addresses: dict[str, NodeAddress] = {}
    #: By name, the files of valid tokens that a host renews. An older node omits the field.
    files: dict[str, FiledToken] | None = None
