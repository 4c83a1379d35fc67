"""Collects the ids of the keys whose records change while a backup reads their partitions.

A backup lists one range of a Merkle tree at a time. A put, a delete or a sweep moves a key's record
to another range, so a key that keeps changing could escape every listing. The backup therefore
fetches the changed keys by id. Without a running backup, nothing is collected.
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
            partition = partition_of(document_id, self._partition_count)
            for name, (partitions, changed) in [*self.open.items()]:
                if partition in partitions:
                    changed.add(document_id)
                    if len(changed) > KEYS_PER_WATCH_MAX:
                        del self.open[name]

    def finish(self, name: bytes) -> list[bytes] | None:
        """Close a watch. Returns its ids, or None if it was dropped."""
        watch = self.open.pop(name, None)
        return None if watch is None else sorted(watch[1])
