"""``LossCheck`` tells a state that the cluster has lost from one that is still in transit.

A session keeps its client from going back to an older state. But a restore, or the loss of a
write's only copy, can remove the state that the session has seen. The session would then reject the
document's id until its entry expires, and the application would have to be restarted.

Rules
-----
1. A state is lost only if every replica in every region lacks it, and no node can have it as a
   hint. If any node does not respond, the state still counts as in transit. That includes a region
   that is declared gone, because it may come back with the state.
2. The replicas are read again after the search for hints, because a hint may have been delivered in
   between.
3. A session drops an entry whose state is lost. Its client then sees what all other clients see.
"""

from collections.abc import Callable

from docservice.sessions.judge import CHECK_LOSS, QUORUM
from docservice.sessions.rules import SessionRules
from docservice.sessions.session import Session, SessionEntry
from docservice.tenants import TenantStore
from kvnode.errors import StoreError
from kvnode.model.record import Record
from kvnode.rpc.requests import attempt_deadline_s
from kvnode.runtime.ports import Clock
from kvnode.store import ReadOptions, ReadResult
from kvnode.topology.settings import ClusterSettings


class LossCheck:
    """Checks the session entries of one tenant's clients against the whole cluster."""

    def __init__(
        self, store: TenantStore, settings: ClusterSettings, sessions: SessionRules, clock: Clock
    ) -> None:
        self._store, self._sessions, self._now_s = store, sessions, clock.monotonic_s
        copies = settings.replication.copies
        self._replica_count = settings.current_regions.replica_count
        self._everywhere = ReadOptions(
            copies, sloppy=False, quorum_in_each_region=True, level="all"
        )

    async def drop_if_lost(
        self, session: Session, document_id: bytes, entry: SessionEntry, deadline_s: float
    ) -> ReadResult | None:
        """Drop a document's entry if its state is lost, and return what the replicas have instead.

        Returns None if the state exists, or may exist.
        """

        def lacks_state(record: Record | None) -> bool:
            return self._sessions.judge(document_id, entry, record, QUORUM) is CHECK_LOSS

        until_s = attempt_deadline_s(self._now_s(), deadline_s)
        try:
            fetched = await self.confirm_lack(document_id, lacks_state, until_s)
        except StoreError:
            # The caller fails the request with the session's own error, which names the remedy.
            return None
        if fetched is not None:
            session.drop_entry(document_id)
        return fetched

    async def confirm_lack(
        self, document_id: bytes, lacks_state: Callable[[Record | None], bool], deadline_s: float
    ) -> ReadResult | None:
        """Return what the replicas have if no node can have a state, or else None (rules 1 and 2).

        Raises StoreError if a replica does not respond.
        """

        async def read_if_lacking() -> ReadResult | None:
            fetched = await self._store.read_uncounted(document_id, self._everywhere, deadline_s)
            # The read leaves out a region that is declared gone.
            is_complete = fetched.response_count >= self._replica_count
            return fetched if is_complete and lacks_state(fetched.record) else None

        if await read_if_lacking() is None or await self._store.may_have_hints(deadline_s):
            return None
        return await read_if_lacking()
