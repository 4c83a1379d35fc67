"""Tells clients which partitions this node serves, so that they can avoid an extra network hop.

The Stele-Routing header is added to responses about documents that this node does not store.
``docservice.client.routing`` describes its format and use.

The header includes the cluster id, which clients need as the salt to derive a document id from a
key. The cluster id is not secret: every token contains it. Tenant isolation does not depend on it,
but on each tenant's secret id mask (``docservice.tenants``).
"""

from collections.abc import Callable
from math import inf
from typing import Final

from kvnode.store import LocalReplica
from kvnode.topology.ids import partition_of
from kvnode.topology.settings import ClusterSettings

#: With more partitions, the header would exceed what proxies accept by default.
ROUTING_HEADER_PARTITIONS_MAX: Final = 4096
_OWNED_PARTITIONS_CACHE_TTL_S: Final = 1.0
_BITS_PER_HEX_DIGIT: Final = 4


class RoutingHints:
    """Formats the Stele-Routing header, which lists the partitions that this node serves.

    Args:
        local_replica: This process's database. It is None in a standalone document service, which
            sends no Stele-Routing header.
    """

    def __init__(
        self,
        local_replica: LocalReplica | None,
        settings: ClusterSettings,
        now_s: Callable[[], float],
    ) -> None:
        self._partitions = settings.replication.partitions
        self._local_replica = (
            local_replica if self._partitions <= ROUTING_HEADER_PARTITIONS_MAX else None
        )
        self._cluster_id = settings.cluster_id
        self._now_s = now_s
        self._partition_bitmap, self._cached_until_s = "", -inf
        #: The last line and its tenant. In a large cluster, most responses need one.
        self._last_line: tuple[str, bytes] | None = None

    def routing_header_line(self, document_id: bytes, tenant: str) -> bytes:
        """Return the Stele-Routing header line, or b"" if this node stores the document itself."""
        local_replica = self._local_replica
        if local_replica is None or local_replica.serves_partition(
            partition_of(document_id, self._partitions)
        ):
            return b""
        return self.header_line_for_tenant(tenant)

    def header_line_for_tenant(self, tenant: str) -> bytes:
        """Return the Stele-Routing header line, or b"" if there are no partitions to report."""
        local_replica, partitions = self._local_replica, self._partitions
        if local_replica is None:
            return b""
        if self._now_s() >= self._cached_until_s:
            self._cached_until_s = self._now_s() + _OWNED_PARTITIONS_CACHE_TTL_S
            self._last_line = None
            # Bits are repeated to fill one digit, which leaves each id with the same bit.
            repeat = max(1, _BITS_PER_HEX_DIGIT // partitions)
            bits = "".join(
                "01"[local_replica.serves_partition(number)] * repeat
                for number in range(partitions)
            )
            # A node that serves nothing is starting or being rebuilt, which may end at any moment.
            digits = len(bits) // _BITS_PER_HEX_DIGIT
            self._partition_bitmap = f"{int(bits, 2):0{digits}x}" if "1" in bits else ""
        if not self._partition_bitmap:
            return b""
        if self._last_line is not None and self._last_line[0] == tenant:
            return self._last_line[1]
        prefix = (len(tenant).to_bytes(2, "big") + tenant.encode()).hex()
        fields = f"partitions={self._partition_bitmap}; salt={self._cluster_id}; prefix={prefix}"
        self._last_line = tenant, f"Stele-Routing: {fields}\r\n".encode()
        return self._last_line[1]
