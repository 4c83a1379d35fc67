"""Sends the requests with which a follower starts and reports one update.

``kvnode.services.backup.followed`` describes the protocol.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from math import inf

from cluster.backup.nodes.client import BackupClient, NodeFailed, available_members
from cluster.backup.storage.backends import BackupError
from kvnode.views import routes
from kvnode.views.backup import RootsRequest, RootsResponse
from kvnode.views.follower import (
    BackupName,
    Confirmation,
    FollowedBackupView,
    GateOrder,
    MarkRequest,
    NodeMark,
    Reservation,
)
from kvnode.views.routes import Request


class MarkedNodes:
    """The members of a cluster during one update. Methods raise BackupError if all nodes fail."""

    def __init__(self, client: BackupClient, backup_id: str) -> None:
        self.client, self.backup_id = client, backup_id
        self._marks: dict[str, NodeMark] = {}
        self._errors: dict[str, str] = {}

    async def mark(self, position: MarkRequest | None = None) -> None:
        """Get the marks, and only then the members, settings and revocations that they cover."""
        if await self.fetch_commit(position) is None:
            raise self._failure()

    async def fetch_commit(self, position: MarkRequest | None = None) -> int | None:
        """Like ``mark``. Returns the cluster's commit number, or None if no member has a mark."""
        client = self.client
        request = routes.FOLLOWER_MARK(body=position or MarkRequest(self.backup_id))
        marks = await self._try_each(
            available_members(client), lambda node: client.call(node, request)
        )
        client.refresh()
        members = client.cluster_info.members
        self._marks = {node: mark for node, mark in marks.items() if node in members}
        return self.commit if self._marks else None

    @property
    def commit(self) -> int:
        """The cluster's commit number. A node that was down or replaced may have a lower one."""
        return max(mark.commit for mark in self._marks.values())

    @property
    def marks(self) -> Collection[NodeMark]:
        return self._marks.values()

    @property
    def instance(self) -> str | None:
        """The cluster's instance id, or "" if it has none. None if some node cannot be closed."""
        if any(mark.instance is None for mark in self.marks):
            return None
        known = [(mark.commit, mark.instance) for mark in self.marks if mark.instance]
        return max(known)[1] if known else ""

    @property
    def covers_more(self) -> bool:
        """Whether a confirmation could make another erasure ``backed_up``."""
        return any(mark.covers_more for mark in self._marks.values())

    @property
    def followed_ids(self) -> set[str]:
        return {mark.followed_id for mark in self._marks.values()} - {""}

    @property
    def backup_ids(self) -> set[str]:
        return {name for mark in self.marks for name in mark.backup_ids}

    @property
    def unread(self) -> dict[str, str]:
        """The members that have no mark or have failed since, each with the reason."""
        errors = self.client.errors_by_node | self._errors
        available = self._marks.keys() & available_members(self.client)
        return {
            node: errors.get(node, "it does not respond")
            for node in self.client.cluster_info.members
            if node in errors or node not in available
        }

    @property
    def is_majority(self) -> bool:
        return 2 * len(self._marks) > len(self.client.cluster_info.members)

    def require_majority(self) -> None:
        """Raise BackupError if all the marked nodes may have missed another backup's start."""
        if not self.is_majority:
            raise BackupError(
                "too few nodes were read to check that no other backup follows the cluster "
                f"({describe_unread(self.unread)}). Check `stele status`, or pass --take-over."
            )

    async def fetch_lag_s(self) -> float:
        views = await self._call(self._marks, lambda _: routes.FOLLOWED_BACKUP())
        return min(view.lag_s if view.complete_to_ms else inf for view in views.values())

    async def find_changed_partitions(self, roots: Mapping[int, int]) -> list[int]:
        """Return the partitions in which the cluster may differ from a backup with these roots."""
        info, changed = self.client.cluster_info, set[int]()
        if len(info.members) > 1:
            # A hint that is delivered between two nodes' responses is in neither of them.
            changed |= await self._find_unsettled_partitions()
        agreeing = Counter[tuple[str, int]]()
        for node, response in (await self._fetch_roots()).items():
            changed.update(response.unsettled)
            changed.update(key for key, root in response.roots.items() if roots.get(key) != root)
            agreeing.update((info.members[node], partition) for partition in response.roots)
        regions = {*info.members.values()}
        return [
            partition
            for partition in range(info.partitions)
            if partition in changed
            or any(agreeing[region, partition] < info.quorum_in(region) for region in regions)
        ]

    async def follow(self) -> None:
        """Make this backup the followed one, unless it is already."""
        if self.backup_id not in self.followed_ids:
            await self._call(self._marks, lambda _: routes.FOLLOW(body=BackupName(self.backup_id)))

    async def reserve(self, commit: int, instance: str) -> bool:
        """Store a commit number on the nodes. Returns whether a majority of each region has it."""

        def request(node: str) -> Request[FollowedBackupView]:
            mark = self._marks[node].mark
            return routes.FOLLOWER_RESERVE(body=Reservation(self.backup_id, mark, commit, instance))

        # Only a node that had the cluster's number shows that the disks have survived the update.
        current = [node for node, mark in self._marks.items() if mark.commit == self.commit]
        stored = await self._call(current, request)
        others = [node for node in self._marks if node not in current]
        stored |= await self._try_each(others, lambda node: self.client.call(node, request(node)))
        members = self.client.cluster_info.members
        counts = Counter(members[node] for node in stored)
        return all(2 * counts[region] > size for region, size in Counter(members.values()).items())

    async def confirm(self) -> None:
        """Report that the backup has everything that the cluster had at the marks."""

        def request(node: str) -> Request[FollowedBackupView]:
            mark = self._marks[node].mark
            return routes.FOLLOWER_CONFIRM(body=Confirmation(self.backup_id, mark))

        await self._call(self._marks, request)

    async def _find_unsettled_partitions(self) -> set[int]:
        responses = (await self._fetch_roots()).values()
        return {partition for response in responses for partition in response.unsettled}

    async def _fetch_roots(self) -> dict[str, RootsResponse]:
        query = self.client.query
        return await self._try_each(
            self._marks, lambda node: query(node, RootsRequest(), RootsResponse)
        )

    async def _call[Response](
        self, nodes: Iterable[str], request: Callable[[str], Request[Response]]
    ) -> dict[str, Response]:
        responses = await self._try_each(nodes, lambda node: self.client.call(node, request(node)))
        if not responses:
            raise self._failure()
        return responses

    async def _try_each[Response](
        self, nodes: Iterable[str], send: Callable[[str], Awaitable[Response]]
    ) -> dict[str, Response]:
        responses: dict[str, Response] = {}

        async def try_one(node: str) -> None:
            try:
                responses[node] = await send(node)
            except NodeFailed as error:
                self._errors[node] = str(error)

        # A node that has timed out would delay each further request again.
        failed = self.client.errors_by_node
        await asyncio.gather(*(try_one(node) for node in nodes if node not in failed))
        return responses

    def _failure(self) -> BackupError:
        return BackupError(
            f"the backup is not updated ({describe_unread(self.unread)}). Check `stele status`."
        )


async def send_gate_order(client: BackupClient, order: GateOrder) -> None:
    """Send a verdict on whether the cluster may serve, unless it would change nothing."""

    async def send(node: str) -> None:
        # A node that misses the verdict gets it from its peers, or with the next update.
        with suppress(NodeFailed):
            await client.call(node, routes.FOLLOWER_GATE(body=order))

    if order != GateOrder() or client.cluster_info.awaits_follower:
        nodes = (node for node in available_members(client) if node not in client.errors_by_node)
        await asyncio.gather(*map(send, nodes))


def describe_unread(reasons: Mapping[str, str]) -> str:
    return ", ".join(
        f"{node}: {reason.removeprefix(f'{node}: ')}" for node, reason in sorted(reasons.items())
    )
