"""``IdTrie`` is a sorted set of document ids, stored in rows whose keys name none of them.

LevelDB's keys cannot be sealed, so the ids are in the values. A small set is one row. A row that
grows too large is split by the next four bits of the ids, so a change rewrites a bounded amount.

    root nibble*  -> entry(16)*     a leaf, sorted
                   | children(2)    an inner node: a bit for each child

An *entry* is an id in the byte order of its record's key. So the rows' keys sort like the entries.
"""

import re
from bisect import bisect_left
from collections.abc import Callable
from itertools import groupby
from typing import Final

from msgspec import Struct

from kvnode.errors import CorruptBlock, Unreadable
from kvnode.runtime.ports import is_last_page
from kvnode.storage.commit import Engine
from kvnode.storage.keys import prefix_end_key

_ENTRY_BYTES: Final = 16
_INNER_NODE_BYTES: Final = 2
_ENTRIES_PER_LEAF_MAX: Final = 64
#: More than the depth of a trie, so that a full page of rows has at least two leaves.
_ROWS_PER_PAGE: Final = 72
#: Splits a leaf. An inner node is too short to have any entry.
_entries_in: Final[Callable[[bytes], list[bytes]]] = re.compile(b"(?s).{%d}" % _ENTRY_BYTES).findall


class IdTrie(Struct):
    """The set under one key prefix. A call that raises ReadFailed has changed nothing."""

    _engine: Engine
    _root: bytes
    #: Called with the key of a corrupt row, which then counts as empty.
    _on_lost_row: Callable[[bytes], None]

    def add(self, entry: bytes) -> None:
        inner_nodes, key, entries = self._find_leaf(entry)
        if not entries:
            if inner_nodes:
                self._put_inner_node(key[:-1], inner_nodes[-1] | 1 << key[-1])
            self._engine.put(key, entry)
            return
        at = bisect_left(entries, entry)
        if entries[at : at + 1] == [entry]:
            return
        entries.insert(at, entry)
        self._put_leaf(key, entries)

    def remove(self, entry: bytes) -> None:
        inner_nodes, key, entries = self._find_leaf(entry)
        if entry not in entries:
            return
        entries.remove(entry)
        if entries:
            self._put_leaf(key, entries)
            return
        self._engine.delete(key)
        for children in reversed(inner_nodes):
            key, remaining = key[:-1], children & ~(1 << key[-1])
            if remaining:
                self._put_inner_node(key, remaining)
                return
            self._engine.delete(key)

    def page_after(self, after: bytes, gaps: list[tuple[bytes, bytes]]) -> tuple[list[bytes], bool]:
        """Return the next durable entries, and whether they are the last. ``after`` may be empty.

        Unreadable ranges are added to ``gaps``.
        """
        start = self._root
        try:
            while after and len(self._engine.get(start) or b"") == _INNER_NODE_BYTES:
                start += bytes((self._nibble_below(start, after),))
        except Unreadable:
            gaps.append((start, start + b"\x00"))
        stop = prefix_end_key(self._root)
        rows, lost = self._engine.scan_skipping_corruption(start, stop, _ROWS_PER_PAGE)
        gaps += lost
        entries = [entry for _, value in rows for entry in _entries_in(value) if entry > after]
        return entries, not entries or is_last_page(rows, _ROWS_PER_PAGE)

    def _find_leaf(self, entry: bytes) -> tuple[list[int], bytes, list[bytes]]:
        """Return the children of each inner node on an entry's path, and its leaf's key and set."""
        inner_nodes: list[int] = []
        key = self._root
        while True:
            try:
                value = self._engine.get_including_uncommitted(key) or b""
            except CorruptBlock:
                self._on_lost_row(key)
                value = b""
            if len(value) != _INNER_NODE_BYTES:
                return inner_nodes, key, _entries_in(value)
            inner_nodes.append(int.from_bytes(value))
            key += bytes((self._nibble_below(key, entry),))

    def _put_leaf(self, key: bytes, entries: list[bytes]) -> None:
        if len(entries) <= _ENTRIES_PER_LEAF_MAX:
            self._engine.put(key, b"".join(entries))
            return
        children = 0
        for nibble, group in groupby(entries, lambda entry: self._nibble_below(key, entry)):
            children |= 1 << nibble
            self._put_leaf(key + bytes((nibble,)), [*group])
        self._put_inner_node(key, children)

    def _put_inner_node(self, key: bytes, children: int) -> None:
        self._engine.put(key, children.to_bytes(_INNER_NODE_BYTES))

    def _nibble_below(self, key: bytes, entry: bytes) -> int:
        """Return the four bits of an entry that select a child of the node ``key``."""
        byte, is_low = divmod(len(key) - len(self._root), 2)
        return entry[byte] & 15 if is_low else entry[byte] >> 4
