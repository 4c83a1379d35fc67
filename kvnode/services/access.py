"""``AccessRegistrySync`` replicates token revocations, quotas and node addresses to all nodes.

Each node stores these entries in its access registry (``kvnode.state.registry``).

Rules
-----
1. A node sends its entire registry on each new connection, in any region. It does so even if it may
   send that peer no other requests, for example because the peer's region is declared gone. The
   node also broadcasts each change immediately. A receiver forwards the entries that were new to
   it, so a change also reaches nodes that are not connected to its origin.
2. A starting node may have missed a revocation, so it waits until its registry is up to date
   (*synced*). A node becomes synced in either of two ways. (a) It receives the registry of a synced
   peer. (b) It receives the registries of all its peers. The second way is needed when all nodes
   start at the same time, because none of them is synced yet.
3. A cluster without TLS uses no tokens, so its nodes send only the entries for settings, former
   disks and backups.
4. An operator can move a node to a new host. If the old host comes back, each node that it contacts
   sends it the entry with the new address. The old host stores that entry, so even after a restart
   it knows that it was replaced (``kvnode.services.membership.replaced_node_shutdown``).
"""

import asyncio
from collections.abc import Mapping, Sequence
from math import ceil
from typing import Final

from kvnode.rpc.connection import Connection, Handler, Responder
from kvnode.rpc.dispatch import route, route_with_sender
from kvnode.rpc.handshake import CLIENT_NAME_PREFIX
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Access, AccessPage
from kvnode.rpc.response_types import DONE, AccessEntries
from kvnode.rpc.schema import Empty
from kvnode.security.peer_certificates import peer_host_identity
from kvnode.security.tokens import Grant
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.state.registry import ENTRIES_PER_PAGE, ClusterRegistry
from kvnode.state.registry_kinds import RegistryEntry, is_needed_without_tokens
from kvnode.topology.ids import NodeId
from kvnode.views.follower import Closure
from kvnode.views.former_disks import FormerDisk
from kvnode.views.nodes import NodeAddress, Quota
from kvnode.views.rejections import HOST_REPLACED_REASON_SUFFIX

#: How long a replaced host is reported after its last connection attempt. A service manager that
#: keeps restarting the host causes attempts more often than this.
_REPLACED_HOST_WARNING_DURATION_S: Final = 60.0
#: The maximum msgpack overhead of one entry.
_ENTRY_OVERHEAD_BYTES: Final = 8


class AccessRegistrySync(ServiceBase):
    """Stores token revocations, quotas and node addresses, and replicates them to peers."""

    def __init__(self, context: ServiceContext, registry: ClusterRegistry) -> None:
        super().__init__(context)
        self._access_registry = registry
        self._max_clock_skew_s = ceil(context.settings.lifecycle.clock_skew_max_s)
        #: The peers that have sent their entire registry since this node started.
        self._peers_that_sent_full_registry: set[NodeId] = set()
        self._synced_event = asyncio.Event()
        #: For each replaced node, its former host and the time when that host was last rejected.
        self._rejected_replaced_hosts: dict[NodeId, tuple[str, float]] = {}
        context.transport.check_replaced_host = self.reject_replaced_host
        registry.change_callbacks.append(context.transport.reject_replaced_hosts)

    @property
    def now_s(self) -> int:
        """Return the Unix time in whole seconds."""
        return self._clock.now_ms() // 1000

    def revoke_credential(self, name: str) -> None:
        self._broadcast_access_entries(
            self._access_registry.revoke(name, self.now_s, self._max_clock_skew_s)
        )

    def end_session(self, grant: Grant) -> None:
        if entries := self._access_registry.end_session(grant, self.now_s):
            self._broadcast_access_entries(entries)

    def record_issued_token(self, grant: Grant) -> None:
        self._broadcast_access_entries(self._access_registry.record_issued_token(grant, self.now_s))

    def set_quota(self, tenant: str, quota: Quota) -> None:
        self._broadcast_access_entries(self._access_registry.set_quota(tenant, quota, self.now_s))

    def set_node_address(self, node: str, address: NodeAddress) -> None:
        self._broadcast_access_entries(self._access_registry.set_address(node, address, self.now_s))

    def set_former_disk(self, disk: FormerDisk) -> None:
        if entries := self._access_registry.set_former_disk(disk, self.now_s):
            self._broadcast_access_entries(entries)

    def override_settings(self, values: Mapping[str, bytes]) -> None:
        if entries := self._access_registry.override_settings(values, self.now_s):
            self._broadcast_access_entries(entries)

    def set_followed_backup(self, backup_id: str) -> None:
        self._broadcast_access_entries(
            self._access_registry.set_followed_backup(backup_id, self.now_s)
        )

    def adopt_instance_id(self, instance: str) -> None:
        if entries := self._access_registry.adopt_instance_id(instance, self.now_s):
            self._broadcast_access_entries(entries)

    def set_instance_id(self, instance: str) -> None:
        self._broadcast_access_entries(self._access_registry.set_instance_id(instance, self.now_s))

    def set_backup_closure(self, closure: Closure) -> None:
        self._broadcast_access_entries(
            self._access_registry.set_backup_closure(closure, self.now_s)
        )

    def import_entries(self, entries: Sequence[RegistryEntry]) -> int:
        """Merge revocations, quotas and addresses from a backup. Return how many were new.

        Raises ValueError or TypeError if the entries are invalid.
        """
        if len(entries) > ENTRIES_PER_PAGE:
            raise ValueError(
                f"too many token revocations, quotas and node addresses to import: {len(entries)}; "
                f"send at most {ENTRIES_PER_PAGE} per request"
            )
        new_entries = self._access_registry.merge(entries, self.now_s)
        if new_entries:
            self._broadcast_access_entries(new_entries)
        return len(new_entries)

    async def wait_until_synced(self, timeout_s: float) -> None:
        """Wait until this node has its peers' token revocations, quotas and node addresses.

        Returns after ``timeout_s`` even if they have not arrived.
        """
        self._mark_synced_if_registry_complete()
        try:
            async with asyncio.timeout(timeout_s):
                await self._synced_event.wait()
        except TimeoutError:
            self._synced_event.set()

    def send_registry_to_new_peer(self, peer: NodeId) -> None:
        """Send all token revocations, quotas and node addresses to a newly connected peer.

        They are sent in pages, and an empty page marks the end.
        """
        page: Sequence[RegistryEntry] = []
        while page := self._access_registry.page_of_entries(page[-1][0] if page else b""):
            self._broadcast_access_entries(page, only=peer)
        self._broadcast_access_entries([], only=peer)

    def reject_replaced_host(self, peer: NodeId, connection: Connection) -> str:
        """Check whether a connection comes from the old host of a node that has been moved.

        If so, send that host the node's new address (module rule 4), and return the reason for
        rejecting the connection. Otherwise return "".
        """
        if (place := peer_host_identity(connection.peer_certificate)) is None:
            return ""
        if (successor := self._access_registry.node_address_if_moved(peer, place)) is None:
            return ""
        self._rejected_replaced_hosts[peer] = place.hosts[0], self._clock.monotonic_s()
        if self._transport.is_secure:
            entries = self._access_registry.entries_for_node_address(peer)
            request = Access(entries, self._synced_event.is_set())
            connection.request(
                Op.ACCESS,
                self._request_deadline_s(),
                request,
                _entries_size_bytes(entries),
                lambda _: None,
            )
        return f"{peer} is at {successor.host} {HOST_REPLACED_REASON_SUFFIX}"

    @property
    def reconnecting_replaced_hosts(self) -> dict[str, str]:
        """The replaced hosts that have recently tried to reconnect, keyed by node id.

        A host is replaced when an operator moves its node to another host.
        """
        since_s = self._clock.monotonic_s() - _REPLACED_HOST_WARNING_DURATION_S
        return {
            node: host
            for node, (host, at_s) in self._rejected_replaced_hosts.items()
            if at_s >= since_s
        }

    def handlers(self) -> Mapping[int, Handler]:
        return {
            **route_with_sender(Op.ACCESS, self._handle_access_entries),
            **route(Op.ACCESS_PAGE, self._handle_access_page_request),
        }

    def _handle_access_entries(
        self, connection: Responder[Empty], request_id: int, peer: NodeId, request: Access
    ) -> None:
        entries = request.entries
        if peer.startswith(CLIENT_NAME_PREFIX):
            raise ValueError(
                f"{peer} is not a node, so it may not send token revocations, quotas or addresses"
            )
        new_entries = self._access_registry.merge(entries, self.now_s)
        connection.reply(request_id, DONE, 0)
        if new_entries:
            self._broadcast_access_entries(new_entries)
        if not entries:
            self._peers_that_sent_full_registry.add(peer)
            self._mark_synced_if_registry_complete(request.is_synced)

    def _mark_synced_if_registry_complete(self, peer_is_synced: bool = False) -> None:
        if peer_is_synced or self._peers_that_sent_full_registry.issuperset(
            node for node in self._rings.nodes if node != self._node
        ):
            self._synced_event.set()

    def _handle_access_page_request(
        self, connection: Responder[AccessEntries], request_id: int, _: float, request: AccessPage
    ) -> None:
        """Serve a document service's request for a page of revocations, quotas and addresses.

        The request has a digest of the document service's entries. If that digest matches this
        node's, the page is empty.
        """
        self._access_registry.drop_expired(self.now_s)
        page = (
            self._access_registry.page_of_entries(request.after)
            if request.digest != self._access_registry.digest
            else []
        )
        connection.reply(request_id, AccessEntries(page), _entries_size_bytes(page))

    def _broadcast_access_entries(
        self, entries: Sequence[RegistryEntry], only: NodeId | None = None
    ) -> None:
        if not self._transport.is_secure:
            entries = list(filter(is_needed_without_tokens, entries))
        if entries or self._transport.is_secure:
            request = Access(entries, self._synced_event.is_set())
            size_bytes = _entries_size_bytes(entries)
            self._transport.broadcast(
                Op.ACCESS, request, self._request_deadline_s(), only=only, size_bytes=size_bytes
            )


def _entries_size_bytes(entries: Sequence[RegistryEntry]) -> int:
    return sum(len(key) + len(value) + _ENTRY_OVERHEAD_BYTES for key, value in entries)
