"""Sends the requests with which one comparison reads some partitions from the nodes.

``kvnode.services.backup.reading`` serves them.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from itertools import batched
from typing import Final

from msgspec.structs import replace

from cluster.backup.nodes.client import BackupClient, NodeFailed, available_members
from kvnode.model.codec import NEWEST_RECORD_VERSION
from kvnode.views.backup import (
    IDS_PER_REQUEST_MAX,
    BackupPage,
    BackupPageRequest,
    BackupRow,
    ChangedKeys,
    ChangedKeysRequest,
    HintedWritesRequest,
    MerkleTreeDigests,
    MerkleTreeRange,
    MerkleTreesRequest,
    MerkleTreesResponse,
    RecordsByIdRequest,
)

#: The limit on tree ranges per request.
_RANGES_PER_REQUEST_MAX: Final = 1024


class PartitionQueries:
    """Reads some partitions. The methods that take a node raise NodeFailed.

    Args:
        is_followed: Whether erasures may have been reported as ``backed_up`` in the backup.
    """

    def __init__(
        self, nodes: BackupClient, partitions: Sequence[int], *, is_followed: bool
    ) -> None:
        self._nodes, self._partitions, self._is_followed = nodes, partitions, is_followed
        #: The nodes that could not be read completely, each with the reason.
        self.errors_by_node: dict[str, str] = {}
        #: The name under which each node collects the keys that change after it has sent its trees.
        self._watch_by_node: dict[str, bytes] = {}

    @property
    def unread(self) -> dict[str, str]:
        """The nodes that have failed, and the members that were skipped, each with the reason."""
        members, failed = self._nodes.cluster_info.members, self._nodes.errors_by_node
        skipped = {
            node: "it does not respond" for node in members if node not in self._watch_by_node
        }
        relevant = {
            node: why for node, why in failed.items() if node in members or not self._is_followed
        }
        return skipped | self.errors_by_node | relevant

    @contextmanager
    def catch_failure(self, node: str) -> Iterator[None]:
        """Catch NodeFailed inside this context, and record the node's error instead."""
        try:
            yield
        except NodeFailed as error:
            self.errors_by_node[node] = str(error)

    def _nodes_to_read(self) -> list[str]:
        # A region that was declared gone may still have documents that the others have erased.
        return (
            available_members(self._nodes) if self._is_followed else self._nodes.available_nodes()
        )

    def _witnesses(self, node: str) -> list[str]:
        """Return the nodes whose erasure orders ``node`` needs before it may send content."""
        if not self._is_followed:
            return []
        return sorted({node} | ({*self._nodes_to_read()} - self._nodes.errors_by_node.keys()))

    async def fetch_trees(self, *, leaves: bool) -> dict[str, list[MerkleTreeDigests]]:
        trees: dict[str, list[MerkleTreeDigests]] = {node: [] for node in self._nodes_to_read()}
        request = MerkleTreesRequest(list(self._partitions), leaves, watch_keys=leaves)

        async def fetch(node: str) -> None:
            with self.catch_failure(node):
                response = await self._nodes.query(node, request, MerkleTreesResponse)
                trees[node], self._watch_by_node[node] = response.trees, response.watch

        await asyncio.gather(*map(fetch, trees))
        return trees

    async def fetch_hints(self) -> dict[str, list[BackupRow]]:
        """List the records that each node stores as hints for other nodes."""
        hinted: defaultdict[str, list[BackupRow]] = defaultdict(list)
        for node, trees in (await self.fetch_trees(leaves=False)).items():
            for tree in trees:
                if tree.has_hinted_writes:
                    request = HintedWritesRequest(tree.partition)
                    with self.catch_failure(node):
                        async for rows in self.fetch_pages(node, request):
                            hinted[node] += rows
        return hinted

    async def fetch_changed_keys(self, node: str, partitions: list[int]) -> list[bytes]:
        """Return the keys that have changed since ``fetch_trees``, in partitions that it read."""
        watch = self._watch_by_node[node]
        changed = await self._nodes.query(node, ChangedKeysRequest(watch, partitions), ChangedKeys)
        if changed.ids is None:
            raise NodeFailed("it restarted, stopped serving, or had too many changes of keys")
        return changed.ids

    def download(self, node: str, ranges: list[MerkleTreeRange]) -> AsyncIterator[list[BackupRow]]:
        """Yield the pages of a node's own records in some tree ranges, with their content."""
        request = BackupPageRequest(
            ranges,
            include_json_lines=True,
            record_version=NEWEST_RECORD_VERSION,
            witnesses=self._witnesses(node),
        )
        return self.fetch_pages(node, request)

    async def fetch_merged(
        self, node: str, ids: Sequence[bytes], alive_ms: int
    ) -> AsyncIterator[tuple[Sequence[bytes], BackupPage]]:
        """Have a node merge the records of all replicas. Yields each page with the ids it covers.

        Args:
            alive_ms: A time at which the documents were certainly not deleted yet, or 0. The node
                uses it to tell lost documents from purged ones (``RecordsByIdRequest``).
        """
        start = 0
        while batch := [*ids[start : start + IDS_PER_REQUEST_MAX]]:
            witnesses = self._witnesses(node)
            request = RecordsByIdRequest(batch, alive_ms, NEWEST_RECORD_VERSION, witnesses)
            page = await self._nodes.query(node, request, BackupPage)
            count = len(batch) - page.skipped_id_count
            start += count
            yield batch[:count], page

    async def fetch_pages(
        self, node: str, request: HintedWritesRequest | BackupPageRequest
    ) -> AsyncIterator[list[BackupRow]]:
        """Yield all pages of the response to a request."""
        while True:
            response = await self._nodes.query(node, request, BackupPage)
            yield response.rows
            if isinstance(request, BackupPageRequest) and response.remaining_ranges:
                request = replace(
                    request, tree_ranges=response.remaining_ranges, after=response.after
                )
            elif isinstance(request, HintedWritesRequest) and response.after:
                request = replace(request, target=response.target, after=response.after)
            else:
                return


def split_for_requests(ranges: list[MerkleTreeRange]) -> Iterator[list[MerkleTreeRange]]:
    """Split tree ranges into lists that each fit into one request."""
    return map(list, batched(ranges, _RANGES_PER_REQUEST_MAX, strict=False))
