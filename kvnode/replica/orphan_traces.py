"""``OrphanTraces`` keeps the traces of takes that a key's next document has not inherited.

A document inherits traces when it is elected (``kvnode.model.repeats``), and cannot change later.
But a put may find a document expired or deleted while a take is still winning it. The next document
then replaces that take's tombstone, and a repeat of the take would erase the next document too.

Rules
-----
1. A replica stores such a trace in the batch that discards the tombstone. Each replica that voted
   for the take thus has the tombstone, the trace, or a record that has inherited it.
2. A row has only the end of the id, because it outlives the key's tombstone. Tags are random, so
   a take of another key with the same end is never mistaken for a repeat.
3. Only the KEYS_MAX keys with the latest traces have a row. Repeats arrive within seconds.
"""

from typing import Final

from kvnode.model.endings import decode_traces, encode_traces, merge_traces
from kvnode.model.record import Record
from kvnode.storage.commit import Engine
from kvnode.storage.keys import ORPHAN_TRACE_PREFIX, scan_prefix_skipping_corruption

KEYS_MAX: Final = 256
_ID_SUFFIX_BYTES: Final = 4


class OrphanTraces:
    """The durable, encoded traces that are missing from their keys' records."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._by_row_key: dict[bytes, bytes] = {}

    def load_from_disk(self) -> None:
        self._by_row_key.update(scan_prefix_skipping_corruption(self._engine, ORPHAN_TRACE_PREFIX))

    def get(self, document_id: bytes) -> bytes:
        return self._by_row_key.get(_row_key(document_id), b"") if self._by_row_key else b""

    def note_merge(self, document_id: bytes, earlier: Record, merged: Record) -> None:
        """Keep the traces that a merge discards with the tombstone of an earlier generation."""
        if earlier.tombstone is None or earlier.generation >= merged.generation:
            return
        inherited = merged.traces
        if (both := merge_traces(earlier.traces, inherited)) == inherited:
            return
        missing = encode_traces({*decode_traces(both)} - {*decode_traces(inherited)})
        rows, key = self._by_row_key, _row_key(document_id)
        rows[key] = merge_traces(rows.get(key, b""), missing)
        self._engine.put(key, rows[key])
        if len(rows) > KEYS_MAX:
            oldest = min(rows.keys() - {key}, key=lambda other: (_latest_ms(rows[other]), other))
            del rows[oldest]
            self._engine.delete(oldest)


def _row_key(document_id: bytes) -> bytes:
    return ORPHAN_TRACE_PREFIX + document_id[-_ID_SUFFIX_BYTES:]


def _latest_ms(traces: bytes) -> int:
    return max(trace.at_ms for trace in decode_traces(traces))
