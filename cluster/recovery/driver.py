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
from cluster.errors import CommandError
from cluster.recovery.timeline import Timeline
from cluster.spool import Spool
from kvnode.topology.settings import NodeSettings
from kvnode.views import routes
from kvnode.views.recovery import (
    DOCUMENTS_PER_RECOVERY_MAX,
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
        self.partitions, members = info.partitions, info.members
        self._nodes = [node for node in cluster.addressable_nodes if node.id in members]
        #: By node, why it was not searched completely (rule 1).
        self.unsearched = dict.fromkeys(
            sorted(members.keys() - {node.id for node in self._nodes}), "its address is unknown"
        )
        self.planned_counts = Counter[RecoveryResult]()
        #: How many of the recoverable documents have a key.
        self.key_count = 0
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

    def planned(self) -> Iterator[DocumentRecovery]:
        """Yield what the search has found."""
        for page in self._read_plan():
            yield from (document for _, document in page)

    def recover(self) -> Iterator[DocumentRecovery]:
        """Carry out the plan, and yield the result of each of its documents (rule 3)."""
        for page in self._read_plan():
            ids = [stored_id for stored_id, document in page if _needs_request(document)]
            yield from (document for _, document in page if not _needs_request(document))
            yield from self._send(ids, dry_run=False)

    def _search_range(self, partitions: range) -> list[bytes]:
        search = partial(self._search_node, partitions)
        received, errors = self._cluster.try_each(search, self._nodes)
        for name, error in errors.items():
            if isinstance(error, api.NotFound):
                # Such a node would neither erase a recovered document in time, nor guard its key.
                raise CommandError(
                    f"nothing was recovered, because {name} runs an older release. Finish the "
                    "upgrade, or recover single documents by their ids."
                )
            self.unsearched[name] = str(error)
        if not received:
            raise unreachable_error(self._nodes, *errors.values())
        # A hung node would delay every range by a timeout.
        self._nodes = [node for node in self._nodes if node.id in received]
        return sorted({stored_id for ids in received.values() for stored_id in ids})

    def _search_node(self, partitions: range, node: NodeSettings) -> list[bytes]:
        ids: list[bytes] = []
        position: ScanPosition | None = ScanPosition(partitions.start)
        while position is not None:
            request = CandidatesRequest(self._selection, position, partitions.stop)
            page = api.send(node, routes.RECOVERY_CANDIDATES(body=request))
            ids += page.stored_ids
            position = page.next_position
            if page.problem:
                self.unsearched.setdefault(node.id, page.problem)
        return ids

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
            if found.result == "recoverable":
                self.timeline.add(found.deleted_at_ms or 0)
                self.key_count += found.key is not None
        encoded = msgspec.msgpack.encode(page)
        self._plan.write(len(encoded).to_bytes(_LENGTH_BYTES) + encoded)

    def _read_plan(self) -> Iterator[_Planned]:
        self._plan.seek(0)
        while length := int.from_bytes(self._plan.read(_LENGTH_BYTES)):
            yield _decode_planned(self._plan.read(length))


def _needs_request(planned: DocumentRecovery) -> bool:
    """A copy that an interrupted run has stored may still lack its majority."""
    is_copy = planned.new_id not in (None, planned.id)
    return planned.result == "recoverable" or is_copy
