"""Collects the ids of the keys whose records change while a backup reads their partitions.

A backup lists one range of a Merkle tree at a time. A put, a delete or a sweep moves a key's record
to another range, so a key that keeps changing could escape every listing. The backup therefore
fetches the changed keys by id. Without a running backup, nothing is collected.

A watch also has every document whose tombstone was not durable at its start. The tree's digests
already show such a document as deleted, so the backup does not list the range that still has it.
Listings show only durable records, so it does not find the tombstone either.
"""

from collections.abc import Iterable
from typing import Final

from kvnode.topology.ids import is_derived_from_key, partition_of

#: Beyond these limits a watch is dropped, and its backup does not count this node as read.
WATCHES_MAX: Final = 32
KEYS_PER_WATCH_MAX: Final = 20_000


class KeyWatches:
    """The open watches of one node."""

    def __init__(self, partition_count: int) -> None:
        self._partition_count = partition_count
        #: By name and oldest first, each watch's partitions and the ids that it has collected.
        self.open: dict[bytes, tuple[frozenset[int], set[bytes]]] = {}

    def start(self, name: bytes, partitions: Iterable[int]) -> None:
        if len(self.open) >= WATCHES_MAX:
            del self.open[next(iter(self.open))]
        self.open[name] = frozenset(partitions), set()

    def note_changed(self, ids: Iterable[bytes]) -> None:
        for document_id in filter(is_derived_from_key, ids):
            for name in [*self.open]:
                self.add(name, document_id)

    def add(self, name: bytes, document_id: bytes) -> None:
        """Add an id to one watch, if that is open and covers the id's partition."""
        partitions, changed = self.open.get(name, ((), set()))
        if partition_of(document_id, self._partition_count) in partitions:
            changed.add(document_id)
            if len(changed) > KEYS_PER_WATCH_MAX:
                del self.open[name]

    def finish(self, name: bytes) -> list[bytes] | None:
        """Close a watch. Returns its ids, or None if it was dropped."""
        watch = self.open.pop(name, None)
        return None if watch is None else sorted(watch[1])
