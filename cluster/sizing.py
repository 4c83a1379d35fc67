"""Estimates how many nodes a workload needs, and which resource limits them.

Rules
-----
1. A node is one process, and serves requests on one core. The load is spread evenly over all nodes
   of all regions, and every region stores every document.
2. A cluster is large enough if each node stays within all resource limits. If the largest possible
   cluster is too small, the documents are sharded over several clusters.
3. The coefficients were measured on one machine with small documents. For other hardware or
   document sizes, measure them again with ``make bench`` and ``make growth``.
4. A *short-lived* document, such as a login code or a session, is created with a key at quorum. It
   is then taken or erased, which leaves a tombstone, or it expires. Later, each replica removes the
   tombstone or the expired document.
5. A secret has its own CPU costs, because its create needs no election. It is assumed to write as
   much as a short-lived document that is taken. It leaves a tombstone even if it expires, and is
   assumed to wait for its whole TTL.
6. A node forwards a read if it does not store the document. A client with the URLs of all nodes
   routes its reads to replicas, except for one read per node each time that its routes expire. So
   routing saves little if each client reads less than one document per node and minute.
7. A document occupies the disk until the first full hour after its expiry (``purge_bucket_s``). An
   erased one does so until LevelDB compacts it. The key files reuse free space, but do not shrink.

docs/reference/sizing.md has the model's accuracy and assumptions.
"""

from math import exp
from typing import Final, NamedTuple

from docservice.client.retrying import ROUTING_CACHE_TTL_S
from kvnode.topology.settings import NODES_MAX, SCRUB_INTERVAL_S, LifecycleSettings
from kvnode.topology.watching import FULL_MESH_NODES_MAX

#: Each coefficient has its unit and its source: a row of ``make bench`` or ``make growth`` (12
#: nodes compared with 3), or the section on large databases in docs/internals/performance.md. The
#: costs of a read and a create vary from run to run, so they only approximate the saturated rows of
#: ``make bench PEERS=1``. A test checks the difference.
RESOURCE_COST_COEFFICIENTS: Final = {
    "read": 55.0,  # us of CPU for a read on a replica; bench: read, R=1
    "hop": 149.0,  # us more for a read that is forwarded; routing: any node, to 3
    "routed": 1.02,  # a routed read's cost in a large cluster, to three nodes; routing
    "create": 240.0,  # us for a create, on all replicas together; bench: create, W=1
    "ship": 222.0,  # us for a write from another region; growth
    "rest": 0.0041,  # cores used by an idle node; growth
    "link": 3.3e-05,  # cores used by an idle connection to a peer; growth
    "process": 100e6,  # bytes of memory for the node's process; growth
    "index": 0.01,  # memory for table indexes, as a fraction of the database; large databases
    "engine": 192 * 2**20,  # bytes of LevelDB's write buffers and cache, as configured
    "overhead": 135,  # bytes on disk per document, besides its content; large databases
    "sealing": 65,  # bytes more for a sealed value and its sealing key; kvnode/storage/FORMAT.md
    "compressed": 0.51,  # compression ratio of text between regions; bench: regions
    "answer": 620,  # bytes of a response, besides the content
    "rebuilt": 4_400,  # documents per second that a replacement node receives; bench: repair
    "repair rate": 8 * 2**20,  # bytes per second; the default of antientropy.rate_bytes_per_s
    "erasure": 2 * 4096,  # bytes written in each second with an erasure: a page of each key file
    "amplification": 8,  # bytes written for each byte stored; bench: uploads
    "tombstone": 200,  # bytes on disk per tombstone; the databases of bench: logins
    # The tables of a node with 1,000 secrets, before and after their takes.
    "secret overhead": 240,  # bytes on disk per waiting secret, besides its ciphertext
    "secret tombstone": 220,  # bytes on disk per tombstone of a secret
    "scrub": 5.2,  # us to scrub a record and check its sealing key; bench: history
    # ``make bench ONLY=logins`` prints the values that fit its run. Each is for one replica.
    "keyed write": 1_010.0,  # us for a create with a key, a take or a delete
    "keyed write bytes": 1_350,  # bytes written for the same, besides the content
    "removal": 94.0,  # us of deferred work for a short-lived document
    "removal bytes": 350,  # bytes written for the same
    # ``make bench ONLY=secrets`` prints these, also for one replica.
    "secret": 1_335.0,  # us for a secret's create and its take, with TLS and 12 clients
    "secret removal": 96.0,  # us to purge its tombstone, at one secret a second
}

#: A node's resource limits. They are chosen, not measured: they leave CPU for peaks and for a
#: regional failover, and bandwidth for other traffic on a 10 Gbit/s link. A rebuild may take a day,
#: during which a second host should not fail.
CPU_UTILISATION_MAX: Final = 0.6
NETWORK_BYTES_PER_S_MAX: Final = 0.6 * 10e9 / 8
NODE_REBUILD_TIME_S_MAX: Final = 86_400.0
#: LevelDB keeps at most 50,000 tables of 8 MB open.
DISK_BYTES_MAX: Final = 400e9


class Workload(NamedTuple):
    """The request rates and data volume that a deployment must handle, over all regions."""

    reads_per_s: float
    writes_per_s: float
    documents: float
    regions: int
    #: The replication factor in each region.
    copies: int = 3
    content_bytes: int = 1024
    #: The short-lived documents that are taken or erased, and those that expire (rule 4).
    taken_per_s: float = 0.0
    expiring_per_s: float = 0.0
    retention_s: float = LifecycleSettings().tombstone_retention_s
    secrets_per_s: float = 0.0
    secret_ttl_s: float = 300.0
    #: The processes that route the reads (rule 6), or 0 if reads go to any node. If there are
    #: several clusters, each process uses all of them.
    routing_clients: float = 0.0

    @property
    def takes_per_s(self) -> float:
        return self.taken_per_s + self.secrets_per_s

    @property
    def short_lived_per_s(self) -> float:
        return self.takes_per_s + self.expiring_per_s

    @property
    def keyed_writes_per_s(self) -> float:
        """The creates, takes and deletes of short-lived documents."""
        return self.short_lived_per_s + self.takes_per_s

    def divided_among_clusters(self, clusters: int) -> Workload:
        return self._replace(
            reads_per_s=self.reads_per_s / clusters,
            writes_per_s=self.writes_per_s / clusters,
            documents=self.documents / clusters,
            taken_per_s=self.taken_per_s / clusters,
            expiring_per_s=self.expiring_per_s / clusters,
            secrets_per_s=self.secrets_per_s / clusters,
        )


class NodeResourceUsage(NamedTuple):
    """The resources that one node uses."""

    cores: float
    memory_bytes: float
    disk_bytes: float
    #: Bytes sent per second.
    network_bytes: float
    #: The time that it takes to rebuild the node from its peers.
    rebuild_s: float
    #: Bytes written to the disk per second.
    disk_write_bytes: float
    tombstones: float

    @property
    def utilisation_by_resource(self) -> dict[str, float]:
        """The usage of each limited resource as a fraction of its limit, highest first."""
        fractions = {
            "CPU": self.cores / CPU_UTILISATION_MAX,
            "disk": self.disk_bytes / DISK_BYTES_MAX,
            "network": self.network_bytes / NETWORK_BYTES_PER_S_MAX,
            "rebuilding": self.rebuild_s / NODE_REBUILD_TIME_S_MAX,
        }
        return dict(sorted(fractions.items(), key=lambda share: -share[1]))

    @property
    def is_within_limits(self) -> bool:
        return max(self.utilisation_by_resource.values()) <= 1


class Cost(NamedTuple):
    """What one kind of work costs a node in each second."""

    cpu_us: float
    disk_write_bytes: float


class CapacityPlan(NamedTuple):
    """A deployment that is large enough for a workload."""

    clusters: int
    #: Nodes per region, in each cluster.
    nodes: int
    #: The resources that each node uses.
    usage_per_node: NodeResourceUsage


def plan_capacity(workload: Workload) -> CapacityPlan:
    """Return the smallest deployment for a workload: fewest clusters, then fewest nodes."""
    nodes_max = NODES_MAX // workload.regions

    def usage(clusters: int, nodes: int) -> NodeResourceUsage:
        return node_usage(workload.divided_among_clusters(clusters), nodes)

    too_few, clusters = 0, 1
    while not usage(clusters, nodes_max).is_within_limits:
        too_few, clusters = clusters, 2 * clusters
    while (middle := (too_few + clusters) // 2) > too_few:
        if usage(middle, nodes_max).is_within_limits:
            clusters = middle
        else:
            too_few = middle
    sizes = range(workload.copies, nodes_max + 1)
    nodes = next(size for size in sizes if usage(clusters, size).is_within_limits)
    return CapacityPlan(clusters, nodes, usage(clusters, nodes))


def node_usage(workload: Workload, nodes: int) -> NodeResourceUsage:
    """Return the resources that each node uses, given the number of nodes per region."""
    documents, tombstones = _stored_counts(workload, nodes)
    disk_bytes = (workload.copies / nodes) * (
        workload.documents * _document_bytes(workload)
        + workload.secrets_per_s * workload.secret_ttl_s * _secret_bytes(workload)
        + _tombstone_bytes_per_s(workload) * workload.retention_s
    )
    reads, created, _ = _node_request_rates(_as_plain_requests(workload), nodes)
    response_bytes = reads * (
        _cost_coefficient("answer") + workload.content_bytes
    ) + created * _cost_coefficient("answer")
    return NodeResourceUsage(
        cores=cpu_cores_per_node(workload, nodes),
        memory_bytes=_cost_coefficient("process")
        + _cost_coefficient("engine")
        + _cost_coefficient("index") * disk_bytes,
        disk_bytes=disk_bytes,
        network_bytes=response_bytes + peer_bytes_sent_per_s(workload, nodes),
        rebuild_s=max(
            (documents + tombstones) / _cost_coefficient("rebuilt"),
            disk_bytes / _cost_coefficient("repair rate"),
        ),
        disk_write_bytes=request_cost(workload, nodes).disk_write_bytes
        + deferred_cost(workload, nodes).disk_write_bytes
        + _stored_bytes_per_s(workload, nodes) * _cost_coefficient("amplification"),
        tombstones=tombstones,
    )


def cpu_cores_per_node(workload: Workload, nodes: int) -> float:
    """Return the CPU cores that each node uses.

    Each open connection to a peer costs CPU while idle. This idle cost stops growing once a cluster
    has FULL_MESH_NODES_MAX nodes, because larger clusters close idle connections between regions.
    """
    scrub_us = sum(_stored_counts(workload, nodes)) * _cost_coefficient("scrub") / SCRUB_INTERVAL_S
    work_us = (
        request_cost(workload, nodes).cpu_us + deferred_cost(workload, nodes).cpu_us + scrub_us
    )
    links = min(nodes * workload.regions, FULL_MESH_NODES_MAX) - 1
    return work_us / 1e6 + _cost_coefficient("rest") + _cost_coefficient("link") * links


def request_cost(workload: Workload, nodes: int) -> Cost:
    """Return what requests cost each node, with the erasure that follows a take at once.

    A keyed write from another region is assumed to cost as much as a local one.
    """
    reads, created, arriving = _node_request_rates(workload, nodes)
    share = workload.copies / nodes
    keyed_writes = share * workload.keyed_writes_per_s
    secrets = share * workload.secrets_per_s
    document_writes = share * (2 * workload.taken_per_s + workload.expiring_per_s)
    hop_us = _cost_coefficient("hop") * _forwarded_read_fraction(workload, nodes)
    is_routed = workload.routing_clients and nodes > workload.copies
    read_us = _cost_coefficient("read") * (_cost_coefficient("routed") if is_routed else 1)
    return Cost(
        cpu_us=reads * (read_us + hop_us)
        + created * _cost_coefficient("create")
        + arriving * _cost_coefficient("ship")
        + document_writes * _cost_coefficient("keyed write")
        + secrets * _cost_coefficient("secret"),
        disk_write_bytes=keyed_writes * _cost_coefficient("keyed write bytes")
        + _fraction_of_seconds_with(share * workload.short_lived_per_s)
        * _cost_coefficient("erasure"),
    )


def deferred_cost(workload: Workload, nodes: int) -> Cost:
    """Return what the removal of expired documents and old tombstones costs each node."""
    share = workload.copies / nodes
    documents = share * (workload.taken_per_s + workload.expiring_per_s)
    secrets = share * workload.secrets_per_s
    return Cost(
        documents * _cost_coefficient("removal") + secrets * _cost_coefficient("secret removal"),
        (documents + secrets) * _cost_coefficient("removal bytes"),
    )


def _stored_bytes_per_s(workload: Workload, nodes: int) -> float:
    """Return the size of the new rows that reach each node's tables, and so are compacted."""
    return (workload.copies / nodes) * (
        workload.writes_per_s * _document_bytes(workload)
        + (workload.taken_per_s + workload.expiring_per_s) * workload.content_bytes
        + workload.secrets_per_s * ciphertext_bytes(workload.content_bytes)
        + _tombstone_bytes_per_s(workload)
    )


def _tombstone_bytes_per_s(workload: Workload) -> float:
    of_secrets = workload.secrets_per_s * _cost_coefficient("secret tombstone")
    return workload.taken_per_s * _cost_coefficient("tombstone") + of_secrets


def _fraction_of_seconds_with(events_per_s: float) -> float:
    """Return the fraction of all seconds that have an event, if events come at random times."""
    return 1 - exp(-events_per_s)


def _stored_counts(workload: Workload, nodes: int) -> tuple[float, float]:
    """Return the numbers of documents, with waiting secrets, and of tombstones on each node."""
    share = workload.copies / nodes
    live = workload.documents + workload.secrets_per_s * workload.secret_ttl_s
    return share * live, share * workload.takes_per_s * workload.retention_s


def _document_bytes(workload: Workload) -> float:
    return workload.content_bytes + _cost_coefficient("overhead") + _cost_coefficient("sealing")


def ciphertext_bytes(content_bytes: int) -> int:
    """Return the size of a secret's content once it is salted, padded and encrypted."""
    return (content_bytes // 64 + 1) * 64 + 32


def _secret_bytes(workload: Workload) -> float:
    return ciphertext_bytes(workload.content_bytes) + _cost_coefficient("secret overhead")


def peer_bytes_sent_per_s(workload: Workload, nodes: int) -> float:
    """Return the bytes per second that a node sends to peers, for reads and replication."""
    reads, created, arriving = _node_request_rates(_as_plain_requests(workload), nodes)
    forwarded = reads * _forwarded_read_fraction(workload, nodes)
    copies = (created + arriving) * (workload.copies - 1)
    shipped = created * (workload.regions - 1) * _cost_coefficient("compressed")
    return (forwarded + copies + shipped) * (workload.content_bytes + _cost_coefficient("overhead"))


def _as_plain_requests(workload: Workload) -> Workload:
    """Return the reads and writes that cause about the same traffic. A take counts as both."""
    return workload._replace(
        reads_per_s=workload.reads_per_s + workload.takes_per_s,
        writes_per_s=workload.writes_per_s + workload.keyed_writes_per_s,
    )


def _node_request_rates(workload: Workload, nodes: int) -> tuple[float, float, float]:
    """Return a node's rates per second: (reads, creates, writes replicated from other regions)."""
    total_nodes = nodes * workload.regions
    created = workload.writes_per_s / total_nodes
    return workload.reads_per_s / total_nodes, created, created * (workload.regions - 1)


def _forwarded_read_fraction(workload: Workload, nodes: int) -> float:
    """Return the fraction of reads that reach a node without their document (rule 6)."""
    without_routes = max(0.0, 1 - workload.copies / nodes)
    if not (workload.routing_clients and workload.reads_per_s):
        return without_routes
    misses_per_s = workload.routing_clients * nodes / ROUTING_CACHE_TTL_S
    return min(without_routes, misses_per_s / workload.reads_per_s)


def _cost_coefficient(name: str) -> float:
    return RESOURCE_COST_COEFFICIENTS[name]
