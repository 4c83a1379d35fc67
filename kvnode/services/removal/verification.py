"""Checks that a sample of removed documents is gone from every replica."""

from typing import Final

from kvnode.codec import DELETED, LASTING, lifetime_of
from kvnode.rpc.connection import Outcome
from kvnode.services.context import Component, ServiceContext
from kvnode.services.delivery import is_absent, record_in
from kvnode.services.integrity import is_valid
from kvnode.services.removal.sweep import Sweep
from kvnode.services.service import Work
from kvnode.topology.ids import DocumentId, format_document_id, partition_of

#: Ids of each family that one unit of work verifies.
_UNIT_IDS: Final = 16


class RemovalVerifier(Component):
    name = "verify"

    def __init__(self, context: ServiceContext, sweep: Sweep) -> None:
        super().__init__(context)
        self.interval_s = context.settings.lifecycle.sweep_interval_s
        self._sweep = sweep
        self.verified_count = 0
        self.contradicted_count = 0

    async def run_once(self) -> Work:
        # They are taken out first, because the sweep goes on meanwhile and may forget the oldest.
        taken = [
            (family, document_id, before_ms)
            for family, sampled in self._sweep.sampled.items()
            for document_id, before_ms in list(sampled.items())[:_UNIT_IDS]
        ]
        for family, document_id, _ in taken:
            del self._sweep.sampled[family][document_id]
        asked = [self._fetch_from_replicas(document_id) for _, document_id, _ in taken]
        for (family, document_id, before_ms), outcomes in zip(taken, asked, strict=True):
            answers = {node: await answer for node, answer in outcomes.items()}
            if self._replica.owns(partition_of(document_id, self._rings.partitions)):
                answers[self._node] = list(self._replica.fetch(document_id, None))
            live = [
                node
                for node, answer in answers.items()
                if self._is_live(document_id, answer, before_ms)
            ]
            if live:
                self.contradicted_count += 1
                document = format_document_id(document_id)
                self._log.error("purge.contradicted", document=document, holders=live)
            elif all(map(is_absent, answers.values())):
                self.verified_count += 1
            else:
                self._sweep.add_sample(family, document_id, before_ms)
        return Work.IDLE

    def _is_live(self, document_id: DocumentId, answer: Outcome, before_ms: int) -> bool:
        """Whether an owner still serves a document that was removed here."""
        encoded = record_in(answer)
        if encoded is None or not is_valid(document_id, encoded):
            # A damaged copy says nothing of the document, so the owner is asked again.
            return False
        lifetime = lifetime_of(encoded)
        if lifetime.family is DELETED or lifetime.created_at_ms > before_ms:
            return False
        past_ms = max(before_ms, self._replica.lifecycle.safe_past_ms())
        return lifetime.family is LASTING or lifetime.ends_at_ms > past_ms
