"""``PeriodRecovery`` finds the documents of a selection, and then recovers exactly those.

Rules
-----
1. Every node is searched, because a delete may be on any one replica. A node that fails is noted,
   and the search continues without it.
2. The plan is a dry run of all candidates. It is spooled, and the search has only one range of
   partitions' ids in memory.
3. The recovery checks each planned document again, and no other. So it may recover fewer documents
   than the operator has seen, but never more.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

import msgspec

from cluster.admin import api
from cluster.admin.cluster import Cluster, unreachable_error
from cluster.recovery.timeline import Timeline
from cluster.spool import Spool
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.recovery import (
    DOCUMENTS_PER_RECOVERY_MAX,
    Candidates,
    CandidatesRequest,
    DocumentRecovery,
    RecoveriesRequest,
    RecoveryResult,
    RecoverySelection,
    ScanPosition,
)

_Planned = list[tuple[bytes, DocumentRecovery]]
_decode_planned: Final = msgspec.msgpack.Decoder(_Planned).decode
_LENGTH_BYTES: Final = 4
#: Each range costs a request to every node, and more ranges need less memory (rule 2).
_RANGES_MAX: Final = 64


class PeriodRecovery(AbstractContextManager["PeriodRecovery"]):
    """One run. Its methods and its constructor raise CommandError."""

    def __init__(self, cluster: Cluster, selection: RecoverySelection, requested_by: str) -> None:
        self._cluster, self._selection, self._requested_by = cluster, selection, requested_by
        info = cluster.send_to_any(routes.BACKUP_INFO(query=routes.BRIEF))
        #: The cluster's time at the start.
        self.now_ms = info.now_ms
        self.partitions, members = info.partitions, info.members
        self._nodes = [node for node in cluster.nodes if node.id in members]
        #: By node, why it was not searched completely (rule 1).
        self.unsearched = dict.fromkeys(
            sorted(members.keys() - {node.id for node in self._nodes}), "its address is unknown"
        )
        self.planned_counts = Counter[RecoveryResult]()
        #: How many of the recoverable documents have a key.
        self.key_count = 0
        #: How many copies from earlier runs will be erased, because their keys return.
        self.copy_count = 0
        #: When the recoverable documents were deleted.
        self.timeline = Timeline()
        self._plan = Spool()

    def __exit__(self, *_: object) -> None:
        self._plan.close()

    def search(self, report: Callable[[int, int], None] = lambda *_: None) -> None:
        """Make the plan. ``report`` gets the numbers of new partitions and of their candidates."""
        ids: list[bytes] = []
        width = -(-self.partitions // _RANGES_MAX)
        for first in range(0, self.partitions, width):
            partitions = range(self.partitions)[first : first + width]
            found = self._search_range(partitions)
            ids += found
            while len(ids) >= DOCUMENTS_PER_RECOVERY_MAX:
                self._add_to_plan(ids[-DOCUMENTS_PER_RECOVERY_MAX:])
                del ids[-DOCUMENTS_PER_RECOVERY_MAX:]
            report(len(partitions), len(found))
        self._add_to_plan(ids)

    def preview(self) -> Iterator[list[DocumentRecovery]]:
        """Yield a dry run of the candidates in pages, which may be empty. It makes no plan.

        Its memory grows with the candidates, so the caller must stop after some.
        """
        positions = dict.fromkeys((node.id for node in self._nodes), ScanPosition(0))
        seen: set[bytes] = set()

        def fetch_next(node: NodeSettings) -> Candidates:
            return self._fetch_page(node, positions.get(node.id), self.partitions)

        while positions:
            pages = self._query_nodes(fetch_next)
            positions = {name: at for name, page in pages.items() if (at := page.next_position)}
            ids = sorted({raw for page in pages.values() for raw in page.stored_ids} - seen)
            seen.update(ids)
            for start in range(0, len(ids) or 1, DOCUMENTS_PER_RECOVERY_MAX):
                yield self._send(ids[start : start + DOCUMENTS_PER_RECOVERY_MAX], dry_run=True)

    def planned(self) -> Iterator[DocumentRecovery]:
        """Yield what the search has found."""
        for page in self._read_plan():
            yield from (document for _, document in page)

    def recover(self) -> Iterator[DocumentRecovery]:
        """Carry out the plan, and yield the result of each of its documents (rule 3)."""
        for page in self._read_plan():
            ids = [stored_id for stored_id, document in page if self._needs_request(document)]
            yield from (document for _, document in page if not self._needs_request(document))
            yield from self._send(ids, dry_run=False)

    def _needs_request(self, planned: DocumentRecovery) -> bool:
        """An interrupted run may have left a copy without its majority, or not erased it."""
        if planned.is_under_key:
            return self._selection.with_keys and planned.erased_copies != []
        return planned.result == "recoverable" or planned.new_id is not None

    def _search_range(self, partitions: range) -> list[bytes]:
        received = self._query_nodes(partial(self._search_node, partitions))
        return sorted({stored_id for ids in received.values() for stored_id in ids})

    def _query_nodes[Result](self, query: Callable[[NodeSettings], Result]) -> dict[str, Result]:
        """Return the responses of the nodes that have not failed so far (rule 1)."""
        received, errors = self._cluster.try_each(query, self._nodes)
        self.unsearched |= {name: str(error) for name, error in errors.items()}
        if not received:
            raise unreachable_error(self._nodes, *errors.values())
        # A hung node would delay every range by a timeout.
        self._nodes = [node for node in self._nodes if node.id in received]
        return received

    def _search_node(self, partitions: range, node: NodeSettings) -> list[bytes]:
        ids: list[bytes] = []
        position: ScanPosition | None = ScanPosition(partitions.start)
        while position is not None:
            page = self._fetch_page(node, position, partitions.stop)
            ids += page.stored_ids
            position = page.next_position
        return ids

    def _fetch_page(
        self, node: NodeSettings, position: ScanPosition | None, end: int
    ) -> Candidates:
        """Return a node's next candidates. Without a position, it has no more."""
        if position is None:
            return Candidates([])
        request = CandidatesRequest(self._selection, position, end)
        page = api.send(node, routes.RECOVERY_CANDIDATES(body=request))
        if page.problem:
            self.unsearched.setdefault(node.id, page.problem)
        return page

    def _send(self, ids: Sequence[bytes], *, dry_run: bool) -> list[DocumentRecovery]:
        if not ids:
            return []
        request = RecoveriesRequest(self._selection, [*ids], dry_run, self._requested_by)
        return self._cluster.send_to_any(routes.RECOVERIES(body=request), self._nodes).documents

    def _add_to_plan(self, ids: Sequence[bytes]) -> None:
        results = zip(ids, self._send(ids, dry_run=True), strict=True)
        page = [(stored_id, found) for stored_id, found in results if found.result != "gone"]
        for _, found in page:
            self.planned_counts[found.result] += 1
            self.copy_count += len(found.erased_copies or ())
            if found.result == "recoverable":
                self.timeline.add(found.deleted_at_ms or 0)
                self.key_count += found.key is not None
        encoded = msgspec.msgpack.encode(page)
        self._plan.write(len(encoded).to_bytes(_LENGTH_BYTES) + encoded)

    def _read_plan(self) -> Iterator[_Planned]:
        self._plan.seek(0)
        while length := int.from_bytes(self._plan.read(_LENGTH_BYTES)):
            yield _decode_planned(self._plan.read(length))
