"""Sends the requests of a backup or restore to the nodes' operations ports.

Rules
-----
1. Connections are kept alive, because a backup sends thousands of requests.
2. All requests are idempotent. A request that fails on a reused connection is retried on a new
   connection, because the node may have closed the idle connection.
3. A node that did not respond is skipped for a while.
"""

import asyncio
import http.client
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from statistics import median_low
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from cluster.admin import api
from cluster.admin.api import NoResponse, RequestRejected
from cluster.admin.fanout import Responses
from cluster.backup.restoring import RestoreError
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.backup import (
    BackupClusterInfo,
    BackupRequest,
    RestoreBatch,
    RestoreResult,
    merge_token_and_quota_entries,
)

_BACKUP_API_PATH: Final = "/admin/backup"
#: Nodes pause between pages, so a response may be slow, especially under load.
_TIMEOUT_S: Final = 30.0
_FAILED_NODE_COOLDOWN_S: Final = 10.0
_CLUSTER_INFO_TIMEOUT_S: Final = 5.0
#: The limit on concurrent requests, over all nodes.
_CONCURRENT_REQUESTS_MAX: Final = 16
_Response = TypeVar("_Response")


class NodeFailed(Exception):
    """A node did not respond or rejected the request. The message has the reason."""


class NodeConnectionPool(AbstractContextManager["NodeConnectionPool"]):
    """A pool of connections to all nodes, used as a context manager.

    The constructor raises ClusterUnreachable if no node responds.
    """

    def __init__(self, settings: ClusterSettings) -> None:
        self._nodes = {node.id: node for node in settings.node}
        responses = Responses(settings.node, fetch_backup_info)
        access = merge_token_and_quota_entries(
            *(info.token_and_quota_entries for info in responses.received.values())
        )
        reports = responses.received.values()
        #: The cluster's identity, limits and time. The time is the median of the nodes' clocks, so
        #: that one wrong clock cannot cause unexpired documents to be removed from the backup.
        self.cluster_info = replace(
            next(iter(reports)),
            token_and_quota_entries=access,
            now_ms=median_low(info.now_ms for info in reports),
            record_version=max(info.record_version for info in reports),
            retention_ms=max(info.retention_ms for info in reports),
        )
        #: The error of each node that did not respond.
        self.errors_by_node = {name: str(error) for name, error in responses.errors.items()}
        for name in self.cluster_info.members.keys() - self._nodes.keys():
            self.errors_by_node[name] = "the node is not in the cluster file"
        now_s = time.monotonic()
        self._skip_node_until_s = dict.fromkeys(responses.errors, now_s + _FAILED_NODE_COOLDOWN_S)
        #: By node, the idle keep-alive connections.
        self._idle_connections: dict[str, list[http.client.HTTPConnection]] = {
            name: [] for name in self._nodes
        }
        self._thread_pool = ThreadPoolExecutor(_CONCURRENT_REQUESTS_MAX)

    def __exit__(self, *_: object) -> None:
        self._thread_pool.shutdown(wait=False, cancel_futures=True)
        for connections in self._idle_connections.values():
            while connections:
                connections.pop().close()

    def available_nodes(self) -> list[str]:
        """Return the nodes that have not failed recently."""
        now_s = time.monotonic()
        return [name for name in self._nodes if self._skip_node_until_s.get(name, 0.0) <= now_s]

    async def send_restore_batch(self, node: str, batch: RestoreBatch) -> RestoreResult:
        """Send a batch to a node, which writes it to all replicas. Raises RestoreError."""
        try:
            body_bytes = await self._post(node, "/admin/restore", msgspec.json.encode(batch))
            return msgspec.json.decode(body_bytes, type=RestoreResult)
        except RequestRejected as error:
            raise RestoreError(f"{node} rejected the documents: {error}") from error
        except (NoResponse, msgspec.MsgspecError) as error:
            reason = f"{node} does not respond ({error})"
            return RestoreResult(failed=len(batch.lines), reason=reason)

    async def query(
        self, name: str, request: BackupRequest, response_type: type[_Response]
    ) -> _Response:
        """Query a node for digests or records. Raises NodeFailed."""
        try:
            body_bytes = await self._post(name, _BACKUP_API_PATH, msgspec.msgpack.encode(request))
            return msgspec.msgpack.decode(body_bytes, type=response_type)
        except RequestRejected as error:
            # The node is up and may accept the next request, so it is not skipped.
            raise NodeFailed(f"{name}: {error}") from error
        except (NoResponse, msgspec.MsgspecError) as error:
            self.errors_by_node[name] = str(error)
            self._skip_node_until_s[name] = time.monotonic() + _FAILED_NODE_COOLDOWN_S
            raise NodeFailed(f"{name}: {error}") from error

    async def _post(self, name: str, path: str, body: bytes) -> bytes:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._thread_pool, self._post_blocking, name, path, body)

    def _post_blocking(self, name: str, path: str, body: bytes) -> bytes:
        """Send a request on an idle connection or a new one. Runs in a thread."""
        node, idle = self._nodes[name], self._idle_connections[name]
        try:
            connection = idle.pop()
        except IndexError:
            connection = api.connect(node, node.ops_port, _TIMEOUT_S)
        was_open = connection.sock is not None
        send_request = partial(
            api.open_response, node, path, _TIMEOUT_S, method="POST", body=body, reuse=connection
        )
        try:
            with send_request() as response:
                return response.read()
        except NoResponse as error:
            if not was_open or isinstance(error.__cause__, TimeoutError):
                raise
            with send_request() as response:
                return response.read()
        finally:
            idle.append(connection)


def fetch_backup_info(node: NodeSettings, timeout_s: float) -> BackupClusterInfo:
    """Fetch the cluster's identity, clock and limits from a node."""
    return api.get(_BACKUP_API_PATH, BackupClusterInfo)(
        node, min(timeout_s, _CLUSTER_INFO_TIMEOUT_S)
    )
