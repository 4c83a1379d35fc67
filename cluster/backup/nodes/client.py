"""Sends the requests of a backup or restore to the nodes' operations ports.

Rules
-----
1. Connections are kept alive, because a backup sends thousands of requests.
2. All requests are idempotent. A request that fails on a reused connection is retried on a new
   connection, because the node may have closed the idle connection.
"""

import asyncio
import http.client
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from cluster.admin import api, discovery
from cluster.admin.api import NoResponse, RequestRejected
from cluster.admin.cluster import Cluster
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.backup import (
    BackupClusterInfo,
    BackupRequest,
    RestoreBatch,
    RestoreResult,
    combine_reports,
    common_configuration,
    merge_token_and_quota_entries,
)
from kvnode.views.routes import Request

#: The limit on concurrent requests, over all nodes.
_CONCURRENT_REQUESTS_MAX: Final = 16
_NO_ADDRESS_MESSAGE: Final = "its address is unknown"


class NodeFailed(Exception):
    """A node did not respond or rejected the request. The message has the reason."""


class RestoreError(Exception):
    """A restore cannot continue. The message gives the reason, with no final period."""


class BackupClient(AbstractContextManager["BackupClient"]):
    """Sends concurrent requests from asyncio. Use it as a context manager.

    The constructor raises ClusterUnreachable if no node responds.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        #: By node and timeout, the idle keep-alive connections.
        self._idle_connections = defaultdict[tuple[str, float], list[http.client.HTTPConnection]](
            list
        )
        self._thread_pool = ThreadPoolExecutor(_CONCURRENT_REQUESTS_MAX)
        try:
            self.refresh()
        except BaseException:
            self.__exit__()
            raise

    def refresh(self) -> None:
        """Fetch ``cluster_info`` again, and forget earlier errors. Raises ClusterUnreachable."""
        cluster, nodes = self._cluster, self._cluster.nodes
        self._nodes = {node.id: node for node in nodes}
        sampled = {node.id for node in discovery.sample(nodes)}

        def fetch_info(node: NodeSettings) -> BackupClusterInfo:
            query = None if node.id in sampled else routes.BRIEF
            return self._send_with_keep_alive(routes.BACKUP_INFO(query=query), node)

        responses = cluster.query_each(fetch_info, nodes)
        access = merge_token_and_quota_entries(
            *(info.token_and_quota_entries for info in responses.received.values())
        )
        reports = responses.received.values()
        #: The cluster's identity, limits and time.
        self.cluster_info = replace(
            combine_reports(reports),
            token_and_quota_entries=access,
            configuration=common_configuration(reports),
            knows_a_backup=any(info.knows_a_backup for info in reports),
            awaits_follower=any(info.awaits_follower for info in reports),
            last_backup_s=max(info.last_backup_s for info in reports),
            knows_an_encrypted_backup=any(info.knows_an_encrypted_backup for info in reports),
            cluster_format=max(info.cluster_format for info in reports),
            record_version=max(info.record_version for info in reports),
            retention_ms=max(info.retention_ms for info in reports),
        )
        #: The error of each node that did not respond.
        self.errors_by_node = {name: str(error) for name, error in responses.errors.items()}
        for name in self.cluster_info.members.keys() - self._nodes.keys():
            self.errors_by_node[name] = _NO_ADDRESS_MESSAGE

    def __exit__(self, *_: object) -> None:
        self._thread_pool.shutdown(wait=False, cancel_futures=True)
        for connections in self._idle_connections.values():
            while connections:
                connections.pop().close()

    def available_nodes(self) -> list[str]:
        """Return the nodes that have not failed recently."""
        return [name for name in self._nodes if not self._cluster.has_just_failed(name)]

    async def send_restore_batch(self, node: str, batch: RestoreBatch) -> RestoreResult:
        """Send a batch to a node, which writes it to all replicas. Raises RestoreError."""
        try:
            return await self._send(node, routes.RESTORE(body=batch))
        except RequestRejected as error:
            raise RestoreError(f"{node} rejected the documents: {error}") from error
        except NoResponse as error:
            reason = f"{node} does not respond ({error})"
            return RestoreResult(failed=len(batch.lines), reason=reason)

    async def query[Response](
        self, name: str, request: BackupRequest, response_type: type[Response]
    ) -> Response:
        """Query a node for digests or records. Raises NodeFailed."""
        body_bytes = await self.call(
            name, routes.BACKUP_QUERY(body=msgspec.msgpack.encode(request))
        )
        try:
            return msgspec.msgpack.decode(body_bytes, type=response_type)
        except msgspec.MsgspecError as error:
            self.errors_by_node[name] = str(error)
            raise NodeFailed(f"{name}: {error}") from error

    async def call[Response](self, name: str, request: Request[Response]) -> Response:
        """Send a request to a node. Raises NodeFailed."""
        try:
            return await self._send(name, request)
        except RequestRejected as error:
            # The node is up and may accept the next request, so it is not skipped.
            raise NodeFailed(f"{name}: {error}") from error
        except NoResponse as error:
            self.errors_by_node[name] = str(error)
            raise NodeFailed(f"{name}: {error}") from error

    async def _send[Response](self, name: str, request: Request[Response]) -> Response:
        if name not in self._nodes:
            raise NoResponse(_NO_ADDRESS_MESSAGE)
        send = partial(self._send_with_keep_alive, request)
        response = await asyncio.get_running_loop().run_in_executor(
            self._thread_pool, lambda: self._cluster.try_query(send, self._nodes[name])
        )
        if isinstance(response, NoResponse):
            raise response
        return response

    def _send_with_keep_alive[Response](
        self, request: Request[Response], node: NodeSettings
    ) -> Response:
        """Send a request on an idle connection or a new one. Runs in a thread."""
        idle = self._idle_connections[node.id, request.route.timeout_s]
        try:
            connection = idle.pop()
        except IndexError:
            connection = api.connect(node, node.ops_port, request.route.timeout_s)
        was_open = connection.sock is not None
        try:
            return api.send(node, request, reuse=connection)
        except NoResponse as error:
            if not was_open or isinstance(error.__cause__, TimeoutError):
                raise
            return api.send(node, request, reuse=connection)
        finally:
            idle.append(connection)


def available_members(nodes: BackupClient) -> list[str]:
    """Return the available nodes, except those that have left or whose region was declared gone."""
    return [name for name in nodes.available_nodes() if name in nodes.cluster_info.members]
