"""``AccessSync`` brings what operators say to all nodes (``kvnode.replica.access``).

Rules
-----
1. A node tells its whole book on each new connection, also to peers with which it may not talk
   otherwise, and a change to all at once. Who hears something new tells it on, so two nodes need no
   connection to each other.
2. A node that starts may have missed a revocation. It waits until a peer has told its book that has
   *caught up* itself, or until all have, for several may have just started.
3. Only encrypted links carry them, for without encryption nobody needs a token.
4. A host that was replaced, and comes back, is told so by each node that it reaches
   (``kvnode.services.membership.dismissal``).
"""

import asyncio
from collections.abc import Mapping, Sequence
from math import ceil
from typing import Final

from kvnode.replica.access import PAGE, AccessRegistry, Entry
from kvnode.rpc.connection import Connection, Handler, Responder
from kvnode.rpc.handshake import CLIENT_PREFIX
from kvnode.rpc.operations import Fields, Op
from kvnode.security.identity import place_of
from kvnode.security.tokens import Grant
from kvnode.services.context import Component, ServiceContext
from kvnode.topology.ids import NodeId
from kvnode.views.nodes import Address, Quota
from kvnode.views.rejections import REPLACED

#: For how long a host that was replaced is said to come back. While a service manager starts it
#: again and again, it is refused more often than that.
_RETURNING_HOST_TTL_S: Final = 60.0
#: What msgpack adds to an entry, at most.
_OVERHEAD_BYTES: Final = 8


class AccessSync(Component):
    def __init__(self, context: ServiceContext, book: AccessRegistry) -> None:
        super().__init__(context)
        self._book = book
        self._skew_s = ceil(context.settings.lifecycle.clock_skew_max_s)
        #: The peers that have told their whole book since this node started.
        self._synced_peers: set[NodeId] = set()
        self._synced = asyncio.Event()
        #: By node, the host on which it ran before, and when that was last refused.
        self._returning_hosts: dict[NodeId, tuple[str, float]] = {}
        context.transport.outdated = self.reject_replaced_host
        book.changed.append(context.transport.reject_replaced_hosts)

    @property
    def now_s(self) -> int:
        return self._clock.wall_ms() // 1000

    def revoke(self, name: str) -> None:
        self._broadcast(self._book.revoke(name, self.now_s, self._skew_s))

    def note_issued(self, grant: Grant) -> None:
        self._broadcast(self._book.note_issued(grant, self.now_s))

    def set_quota(self, tenant: str, quota: Quota) -> None:
        self._broadcast(self._book.set_quota(tenant, quota, self.now_s))

    def set_address(self, node: str, address: Address) -> None:
        self._broadcast(self._book.set_address(node, address, self.now_s))

    def import_entries(self, entries: Sequence[Entry]) -> int:
        """Learn what a backup says. Returns how much was new. Raises ValueError, TypeError."""
        if len(entries) > PAGE:
            raise ValueError(f"{len(entries)} entries are too many: {PAGE} are the most")
        news = self._book.take(entries, self.now_s)
        if news:
            self._broadcast(news)
        return len(news)

    async def wait_until_synced(self, within_s: float) -> None:
        """Wait, for a while at most, until this node knows what the others did (rule 2)."""
        self._update_synced()
        try:
            async with asyncio.timeout(within_s):
                await self._synced.wait()
        except TimeoutError:
            self._synced.set()

    def peer_linked(self, peer: NodeId) -> None:
        """Tell the whole book to a new link (rule 1). A message without entries ends it."""
        page: Sequence[Entry] = []
        while page := self._book.page(page[-1][0] if page else b""):
            self._broadcast(page, only=peer)
        self._broadcast([], only=peer)

    def reject_replaced_host(self, peer: NodeId, connection: Connection) -> str:
        """Why a connection is by the former host of a peer, which is told (rule 4); or nothing."""
        if (place := place_of(connection.certificate)) is None:
            return ""
        if (successor := self._book.successor(peer, place)) is None:
            return ""
        self._returning_hosts[peer] = place.hosts[0], self._clock.monotonic_s()
        if self._transport.is_secure:
            entries = self._book.entry_of(peer)
            fields = [entries, self._synced.is_set()]
            connection.request(
                Op.ACCESS, self._deadline_s(), fields, _size_bytes(entries), lambda _: None
            )
        return f"{peer} is at {successor.host} {REPLACED}"

    @property
    def returning_hosts(self) -> dict[str, str]:
        """Where hosts are that were replaced and try to come back, by the id of their node."""
        since_s = self._clock.monotonic_s() - _RETURNING_HOST_TTL_S
        return {
            node: host for node, (host, at_s) in self._returning_hosts.items() if at_s >= since_s
        }

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.ACCESS: self._handle_access, Op.ACCESS_PAGE: self._handle_access_page}

    def _handle_access(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        peer, entries, has_caught_up = fields
        if peer.startswith(CLIENT_PREFIX):
            raise ValueError("a document service only asks")
        news = self._book.take(entries, self.now_s)
        connection.reply(request_id, [], 0)
        if news:
            self._broadcast(news)
        if not entries:
            self._synced_peers.add(NodeId(peer))
            self._update_synced(has_caught_up)

    def _update_synced(self, has_caught_up: bool = False) -> None:
        if has_caught_up or self._synced_peers.issuperset(
            one for one in self._rings.nodes if one != self._node
        ):
            self._synced.set()

    def _handle_access_page(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        """Answer a document service, which asks for the part of the book behind a key."""
        digest, after = fields
        self._book.forget(self.now_s)
        page = self._book.page(after) if digest != self._book.digest else []
        connection.reply(request_id, [page], _size_bytes(page))

    def _broadcast(self, entries: Sequence[Entry], only: NodeId | None = None) -> None:
        if self._transport.is_secure:
            fields = [entries, self._synced.is_set()]
            size_bytes = _size_bytes(entries)
            self._transport.broadcast(
                Op.ACCESS, fields, self._deadline_s(), only=only, size_bytes=size_bytes
            )


def _size_bytes(entries: Sequence[Entry]) -> int:
    return sum(len(key) + len(value) + _OVERHEAD_BYTES for key, value in entries)
