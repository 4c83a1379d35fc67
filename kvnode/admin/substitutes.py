"""Finds out whether a load balancer could use another node instead of this one.

Envoy knows only healthy and degraded nodes, and a node that is cut off is degraded. A ready node
with a full or stalled disk must rank between the two. Replicas hold the same data, so their disks
often fill up together, and a cut-off node would then get its share of the reads, and return erased
documents. So such a node reports itself as degraded only while it has a *substitute*: a peer that
passes the load balancer's strictest check. In any doubt it has none, which costs only retries.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from math import inf
from typing import Final

import aiohttp

from kvnode.node import Node
from kvnode.topology.ids import CLUSTER_ID_HEADER
from kvnode.topology.settings import NodeSettings, host_and_port
from kvnode.views.nodes import WRITABLE_HEALTH_CHECK_PATH

#: Several load balancers check a node twice a second each, and share one search.
_SEARCH_INTERVAL_S: Final = 0.4
#: A search checks this many peers, and the next search continues with the following ones.
_PEERS_PER_SEARCH: Final = 3
_CHECK_TIMEOUT_S: Final = 1.0
#: How long a health check waits for a search. Load balancers give up after 0.3 s.
_WAIT_S: Final = 0.1
#: How long a peer's response counts. An idle load balancer checks a node once a second.
_VALID_S: Final = 1.5


class Substitutes:
    """Searches for a substitute, only while load balancers ask for one.

    Args:
        peers: Returns the other members that are up.
        check: Returns whether a peer is ready and can store writes.
    """

    def __init__(
        self,
        peers: Callable[[], Sequence[NodeSettings]],
        check: Callable[[NodeSettings], Awaitable[bool]],
    ) -> None:
        self._peers, self._check = peers, check
        self._search: asyncio.Task[None] | None = None
        self._searched_at_s = self._found_at_s = -inf
        #: The position of the peer that is checked first. It stays at a substitute.
        self._position = 0

    @classmethod
    def of(cls, node: Node) -> Substitutes:
        own = node.own_settings.node_id

        def peers() -> list[NodeSettings]:
            from_file = {peer.id: peer for peer in node.settings.node}
            return [
                node.access.node_with_current_address(from_file.get(member.id, member))
                for layout in node.rings.layouts.values()
                for member in layout.members
                if member.node_id != own and node.is_up(member.node_id)
            ]

        return cls(peers, lambda peer: _is_writable(node, peer))

    async def exist(self) -> bool:
        """Return whether a peer has just proved to be ready and able to store writes."""
        now = asyncio.get_running_loop().time
        is_due = now() >= self._searched_at_s + _SEARCH_INTERVAL_S
        if self._search is None or (is_due and self._search.done()):
            self._searched_at_s = now()
            self._search = asyncio.create_task(self._search_peers(), name="substitutes")
        await asyncio.wait([self._search], timeout=_WAIT_S)
        return now() < self._found_at_s + _VALID_S

    async def _search_peers(self) -> None:
        peers = self._peers()
        for _ in range(min(len(peers), _PEERS_PER_SEARCH)):
            self._position %= len(peers)
            if await self._check(peers[self._position]):
                self._found_at_s = asyncio.get_running_loop().time()
                return
            self._position, self._found_at_s = self._position + 1, -inf
        self._found_at_s = -inf


async def _is_writable(node: Node, peer: NodeSettings) -> bool:
    tls = node.certificates.contexts.rpc_client_context if node.certificates else None
    origin = f"{'https' if tls else 'http'}://{host_and_port(peer.host, peer.ops_port)}"
    try:
        async with aiohttp.request(
            "GET",
            origin + WRITABLE_HEALTH_CHECK_PATH,
            headers={CLUSTER_ID_HEADER: node.settings.cluster_id},
            timeout=aiohttp.ClientTimeout(total=_CHECK_TIMEOUT_S),
            ssl=tls or True,
        ) as response:
            return response.status == HTTPStatus.OK
    except aiohttp.ClientError, TimeoutError, ValueError:
        return False
