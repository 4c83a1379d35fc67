"""Decides whether a returning replica's record of a key would overrule the other replicas'.

A region that was declared gone, or a founder that served from an empty disk, has given keys their
documents without the replicas that stayed. ``merge`` prefers the earlier document or the higher
generation, and so may pick the returning one. The replica must give up such a record instead
(``kvnode.replica.replica``, rule 10).
"""

from math import inf

from kvnode.model.record import Record, merge, supersedes


def would_overrule(returning: Record, stayed: Record) -> bool:
    """Return whether merging ``returning`` would replace a document, or void a later delete."""
    if _is_same_document(returning, stayed) or merge(stayed, returning) is stayed:
        return False
    if stayed.tombstone is not None and not supersedes(returning, stayed):
        return False
    # The key was free by then, so this is its next document.
    if returning.created_at_ms >= min(_deleted_at_ms(stayed), stayed.expires_at_ms or inf):
        return False
    # A client's delete removes every earlier document of its key.
    deleted_at_ms = _deleted_at_ms(returning)
    return deleted_at_ms == inf or deleted_at_ms < stayed.created_at_ms


def _is_same_document(a: Record, b: Record) -> bool:
    if a.create is not None and b.create is not None:
        return a.create == b.create
    return (a.generation, a.created_at_ms) == (b.generation, b.created_at_ms)


def _deleted_at_ms(record: Record) -> float:
    """Return when a record's document was deleted; inf if it is live, or had expired by then."""
    tombstone = record.tombstone
    if tombstone is None or record.has_expired(tombstone.deleted_at_ms):
        return inf
    return tombstone.deleted_at_ms
