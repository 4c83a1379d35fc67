"""``RemovalVerifier`` checks that a sample of removed documents is gone from every replica.

A removal is verified when every replica confirms that it has no record. No replica should still
have a live copy of a purged or expired document. Such a copy is counted and logged as an error, but
not removed, because it is evidence of a bug.
"""

from typing import Final

from kvnode.model.codec import DELETED, LASTING, LifetimeFamily, generation_of, lifetime_of
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.response_types import FetchResponse
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.delivery import record_from_response, response_confirms_record_absent
from kvnode.services.integrity import is_record_valid
from kvnode.services.removal.sweep import Sweep
from kvnode.services.service import RunOutcome
from kvnode.topology.ids import DocumentId, format_document_id, partition_of

#: Ids of each family that one call of ``run_once`` verifies.
_IDS_PER_RUN: Final = 16


class RemovalVerifier(ServiceBase):
    """Checks that a sample of removed documents is gone from all replicas."""

    name = "verify"

    def __init__(self, context: ServiceContext, sweep: Sweep) -> None:
        super().__init__(context)
        self.interval_s = context.settings.lifecycle.sweep_interval_s
        self._sweep = sweep
        self.verified_count = 0
        self.surviving_copy_count = 0

    async def run_once(self) -> RunOutcome:
        # Take the ids out first, because the sweep continues in the meantime and may evict them.
        taken = [
            (family, document_id, removal_time_ms)
            for family, sampled in self._sweep.sampled_removed_ids.items()
            for document_id, removal_time_ms in list(sampled.items())[:_IDS_PER_RUN]
        ]
        for family, document_id, _ in taken:
            del self._sweep.sampled_removed_ids[family][document_id]
        pending = [self._fetch_from_replicas(document_id) for _, document_id, _ in taken]
        for (family, document_id, removal_time_ms), outcomes in zip(taken, pending, strict=True):
            responses = {node: await response for node, response in outcomes.items()}
            if self._states.owns(partition_of(document_id, self._rings.partitions)):
                responses[self._node] = FetchResponse(*self._replica.fetch(document_id, None))
            live = [
                node
                for node, response in responses.items()
                if self._has_surviving_copy(family, document_id, response, removal_time_ms)
            ]
            if live:
                self.surviving_copy_count += 1
                document = format_document_id(document_id)
                self._log.error("purge.contradicted", document=document, holders=live)
            elif all(map(response_confirms_record_absent, responses.values())):
                self.verified_count += 1
            else:
                self._sweep.remember_removed_id_to_verify(family, document_id, removal_time_ms)
        return RunOutcome.IDLE

    def _has_surviving_copy(
        self,
        family: LifetimeFamily,
        document_id: DocumentId,
        response: FetchResponse | RpcFailure,
        removal_time_ms: int,
    ) -> bool:
        """Return whether a FETCH response has a live copy of a document that this node removed.

        A document created after ``removal_time_ms`` does not count, because it is a new one with
        the same key. After an expiry, nor does a later generation, which this node may have missed.
        """
        encoded = record_from_response(response)
        if encoded is None or not is_record_valid(document_id, encoded):
            # A corrupt copy proves nothing, so the replica is queried again later.
            return False
        lifetime = lifetime_of(encoded)
        if lifetime.family is DELETED or lifetime.created_at_ms > removal_time_ms:
            return False
        if family is not DELETED and generation_of(encoded):
            return False
        past_ms = max(removal_time_ms, self._replica.lifecycle.time_passed_on_all_clocks_ms())
        return lifetime.family is LASTING or lifetime.expires_or_purge_at_ms > past_ms
