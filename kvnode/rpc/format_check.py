"""``FormatCheck`` keeps a process of this release out of a cluster that has an older format.

Such a cluster runs a release that this one does not talk to, and must be migrated. The check runs
before a process starts, unless its database or its cluster file shows that the cluster has a format
that is served.

Rules
-----
1. The process connects to the nodes in its file as a client, and requests their formats. Such a
   request changes nothing. One node with a served format is enough, because formats only grow.
2. Otherwise the process fails once a node has turned out to be too old, and the others have
   responded or timed out. A node whose database has been used also fails if no node responds.
3. A document service, and a node whose database has never been used, wait for a node to respond.
4. If all nodes are waiting with unused databases, no older cluster exists, and they start. To find
   that out, each listens on its RPC port and reports that it has no format.
5. The file may lack nodes that joined later. So rule 4 applies only if no such node has called
   within a timeout.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from math import inf
from typing import Final

from kvnode.errors import CannotStart
from kvnode.rpc.connection import Connection, RpcFailure
from kvnode.rpc.frames import Message
from kvnode.rpc.handshake import CLIENT_NAME_PREFIX, OLDEST_PEER_RELEASE
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Format
from kvnode.rpc.requests import Requester
from kvnode.rpc.transport import Transport
from kvnode.runtime.log import Log
from kvnode.runtime.ports import Clock, Entropy
from kvnode.security.contexts import NodeTlsContexts
from kvnode.topology.formats import OLDEST_FORMAT, OLDEST_SERVED_FORMAT, describe_unserved_format
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.rejections import UNKNOWN_NODE_REASON_SUFFIX

#: How long the nodes have to respond, and to call (rule 5). Peers redial at least twice in it.
RESPONSE_TIMEOUT_S: Final = 5.0
#: What a node reports while it waits with an unused database.
_NO_FORMAT: Final = 0
#: What a node counts as if its release is too old to be asked.
_UNSERVED_FORMAT: Final = OLDEST_FORMAT
#: An older cluster responds sooner than this, and so never connects to a node that cannot serve.
_LISTEN_AFTER_S: Final = 1.0
_POLL_INTERVAL_S: Final = 0.1
_CLIENT_NAME_RANDOM_BYTES: Final = 4
_WAITING_MESSAGE: Final = (
    "waiting for a node to report the cluster's format, because the cluster file is from an "
    "earlier release: start the other nodes, and check that the file has their addresses. If "
    "they cannot be started, stop all nodes and run "
    "`/opt/stele/bin/stele upgrade migrate` on a node's host"
)


def describe_too_old_node(node: str) -> str:
    """Return the error for a running node that this release cannot join, with the remedies."""
    return (
        f"{node} runs a release before {OLDEST_PEER_RELEASE}, so nothing was changed. Either "
        f"upgrade all nodes to {OLDEST_PEER_RELEASE} first, one release at a time, with `stele "
        "upgrade finalize` under 0.3 if the cluster has format 4 or 5. "
        "Or stop all nodes and migrate: with "
        "`stele down` and then `stele up` in a local cluster, or with `/opt/stele/bin/stele "
        "upgrade migrate` on a host (see docs/reference/earlier-releases.md)"
    )


class FormatCheck:
    """Finds out from a cluster's nodes whether this release can serve the cluster's format.

    Args:
        tls: The TLS contexts. None disables TLS.
        release: The software version, which the RPC handshake reports in a secure cluster.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        secret: bytes,
        *,
        tls: NodeTlsContexts | None,
        release: str,
        clock: Clock,
        entropy: Entropy,
        log: Log,
    ) -> None:
        self._settings, self._secret, self._tls, self._release = settings, secret, tls, release
        self._clock, self._entropy, self._log = clock, entropy, log
        self._peers = {node.node_id: (node.host, node.rpc_port) for node in settings.node}
        #: The formats that callers have reported, which may be missing from the file.
        self._formats_of_callers: dict[str, int] = {}
        self._started_s = clock.monotonic_s()
        self._has_unknown_caller = self._has_logged_wait = False

    async def require_for_old_database(self, own: NodeSettings, number: int) -> None:
        """Raise CannotStart unless the cluster has left the format of this node's database."""
        del self._peers[own.node_id]
        async with self._client() as client:
            while not _has_served_format(formats := await self._poll(client)):
                if self._is_poll_complete(formats):
                    raise CannotStart(describe_unserved_format("the database", number))
                await asyncio.sleep(_POLL_INTERVAL_S)

    async def require_for_document_service(self) -> None:
        """Wait until a node reports a served format. Raises CannotStart for an older one."""
        async with self._client() as client:
            while not _has_served_format(formats := await self._poll(client)):
                await self._fail_or_wait(formats)

    async def require_for_unused_database(self, own: NodeSettings, listen_host: str) -> None:
        """Wait until a node with an unused database may start. Raises CannotStart or OSError."""
        del self._peers[own.node_id]
        listening_since_s = inf
        async with self._client() as client, self._transport(own.id) as listener:
            while not _has_served_format(formats := await self._poll(client)):
                formats |= dict.fromkeys(listener.too_old_nodes, _UNSERVED_FORMAT)
                await self._fail_or_wait(formats)
                now_s = self._clock.monotonic_s()
                if any(formats.values()) or self._elapsed_s < _LISTEN_AFTER_S:
                    continue
                if listening_since_s == inf:
                    await listener.listen(listen_host, own.rpc_port)
                    listening_since_s = now_s
                has_waited = now_s > listening_since_s + RESPONSE_TIMEOUT_S
                if has_waited and not self._has_unknown_caller and self._all_responded(formats):
                    return

    async def _fail_or_wait(self, formats: Mapping[str, int]) -> None:
        older = min((node for node in formats if formats[node] != _NO_FORMAT), default="")
        if older and self._is_poll_complete(formats):
            raise CannotStart(describe_too_old_node(older))
        if not self._has_logged_wait and self._elapsed_s > 2 * RESPONSE_TIMEOUT_S:
            self._has_logged_wait = True
            self._log.warning("upgrade.waiting", detail=_WAITING_MESSAGE)
        await asyncio.sleep(_POLL_INTERVAL_S)

    @property
    def _elapsed_s(self) -> float:
        return self._clock.monotonic_s() - self._started_s

    def _is_poll_complete(self, formats: Mapping[str, int]) -> bool:
        return self._elapsed_s > RESPONSE_TIMEOUT_S or self._all_responded(formats)

    def _all_responded(self, formats: Mapping[str, int]) -> bool:
        return all(node in formats for node in self._peers)

    @asynccontextmanager
    async def _client(self) -> AsyncIterator[Transport]:
        suffix = self._entropy.random_bytes(_CLIENT_NAME_RANDOM_BYTES).hex()
        async with self._transport(CLIENT_NAME_PREFIX + suffix) as client:
            client.dial_all()
            yield client

    async def _poll(self, client: Transport) -> dict[str, int]:
        """Return the format of each node that responds."""
        formats: dict[str, int] = dict.fromkeys(client.too_old_nodes, _UNSERVED_FORMAT)
        queried = client.peers_with_open_connection()
        requester = Requester(client, self._clock, RESPONSE_TIMEOUT_S)
        for node, response in await requester.send_all(queried, Op.FORMAT, Format(OLDEST_FORMAT)):
            if not isinstance(response, RpcFailure):
                formats[node] = response.number
        return formats | self._formats_of_callers

    @asynccontextmanager
    async def _transport(self, name: str) -> AsyncIterator[Transport]:
        transport = Transport(
            name=name,
            cluster_id=self._settings.cluster_id,
            secret=self._secret,
            layouts=list,
            addresses=self._peers,
            clock=self._clock,
            entropy=self._entropy,
            on_request=self._on_request,
            on_peer_change=lambda *_: None,
            on_refused=self._on_refused,
            tls=self._tls,
            is_secure=self._tls is not None,
            release=self._release,
        )
        try:
            yield transport
        finally:
            await transport.close()

    def _on_refused(self, peer: str, reason: str) -> None:
        self._log.warning("peer.refused", peer=peer or "unknown", reason=reason)
        if reason.endswith(UNKNOWN_NODE_REASON_SUFFIX):
            self._has_unknown_caller = True

    def _on_request(self, connection: Connection, peer: str, message: Message) -> None:
        op, request_id, _, *fields = message
        if op == Op.FORMAT:
            # A node announces its format. The file may have an outdated address for that node.
            if not peer.startswith(CLIENT_NAME_PREFIX):
                self._formats_of_callers[peer] = fields[0]
            connection.reply(request_id, Format(_NO_FORMAT), 0)
            return

        def record_format(response: Format | RpcFailure) -> None:
            if not isinstance(response, RpcFailure):
                self._formats_of_callers[peer] = response.number

        # Only a node that the file may lack sends layouts (``kvnode.services.layout.courier``).
        if op == Op.LAYOUT and any(fields[1:2]):
            deadline_s = self._clock.monotonic_s() + RESPONSE_TIMEOUT_S
            connection.request(Op.FORMAT, deadline_s, Format(OLDEST_FORMAT), 0, record_format)
        connection.reply_with_error(request_id, "unreachable", "this node has not started yet")


def _has_served_format(formats: Mapping[str, int]) -> bool:
    return any(number >= OLDEST_SERVED_FORMAT for number in formats.values())
