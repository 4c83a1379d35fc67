"""``SessionRules`` records in a session what a client has seen, and words the errors that follow.

``docservice.sessions.session`` defines the entries and their encoding, and
``docservice.sessions.judge`` decides what they prove. This class supplies the region, the settings
and the time.
"""

from functools import partial
from typing import Any

from docservice.outcomes import DocumentDeleted
from docservice.sessions.judge import Stage, Verdict, judge
from docservice.sessions.session import (
    Session,
    SessionEntry,
    entry_for_deleted_document,
    entry_for_live_document,
)
from kvnode import native
from kvnode.key_rules import deleted_or_expired_message, describe_ending
from kvnode.model.endings import UNKNOWN_ENDING, Ending
from kvnode.model.record import (
    Create,
    Record,
    region_name_hash,
)
from kvnode.runtime.ports import Clock
from kvnode.topology.ids import (
    DocumentId,
    is_derived_from_key,
)
from kvnode.topology.settings import ClusterSettings


class SessionRules:
    """Writes and interprets session entries for one region. All tenants share it."""

    def __init__(self, settings: ClusterSettings, region: str, clock: Clock) -> None:
        self._now_ms, lifecycle = clock.now_ms, settings.lifecycle
        self._reuses_deleted_keys = settings.documents.reuse_deleted_keys
        self._tombstone_retention_ms = int(lifecycle.tombstone_retention_s * 1000)
        self._clock_skew_ms = int(lifecycle.clock_skew_max_s * 1000)
        #: The minimum time from a document's creation to its purge, unless it has a TTL.
        self.purge_delay_min_ms = max(self._tombstone_retention_ms, self._clock_skew_ms)
        #: The two-byte hash of this region's name.
        self.region_tag = region_name_hash(region)
        self._native_record_in_session: Any = None
        if native.core is not None:
            terms = self.region_tag, self.purge_delay_min_ms
            self._native_record_in_session = partial(native.core.note_shown, *terms)

    def record_live(
        self, session: Session, document_id: DocumentId, create: Create, now_ms: int
    ) -> None:
        """Record in the session that the client has seen this document as live."""
        if self._native_record_in_session is not None:
            added_rows = self._native_record_in_session(
                document_id,
                create,
                session.encoded_new_entries,
                session.encoded_client_entries,
                now_ms,
            )
            if added_rows is not None:
                session.encoded_new_entries = added_rows
                return
        limits = {
            "retention_ms": self._tombstone_retention_ms,
            "clock_skew_ms": self._clock_skew_ms,
        }
        session.add_entry(
            document_id,
            entry_for_live_document(create, region=self.region_tag, now_ms=now_ms, **limits),
        )

    def entry_for_deletion(self, record: Record | None) -> SessionEntry:
        return entry_for_deleted_document(
            record,
            region=self.region_tag,
            now_ms=self._now_ms(),
            retention_ms=self._tombstone_retention_ms,
            clock_skew_ms=self._clock_skew_ms,
        )

    def judge(
        self, document_id: bytes, entry: SessionEntry | None, record: Record | None, stage: Stage
    ) -> Verdict:
        """Return the verdict on a document's record at the present time."""
        has_key = is_derived_from_key(document_id)
        return judge(entry, record, stage, self._now_ms(), self._clock_skew_ms, has_key=has_key)

    def deleted_error(
        self, document_id: DocumentId, seen: SessionEntry, record: Record, acked: int, required: int
    ) -> DocumentDeleted:
        """Return the error for a request that has found ``record``, whose entry is ``seen``."""
        ending = record.ending(self._now_ms())
        reason = self.deleted_message(document_id, seen, ending)
        return DocumentDeleted(reason, acked=acked, required=required, record=record, ending=ending)

    def deleted_message(
        self, document_id: DocumentId, entry: SessionEntry, ending: Ending = UNKNOWN_ENDING
    ) -> str:
        """Return the error message for a request for a deleted document.

        If the document has an idempotency key, the message says when the key can be reused.
        """
        if not is_derived_from_key(document_id):
            return describe_ending(ending)
        if self._reuses_deleted_keys:
            return f"{describe_ending(ending)}; a put can set its key again at once"
        return deleted_or_expired_message(
            entry.id_reuse_cutoff_ms, self._now_ms(), entry.generation, ending
        )
