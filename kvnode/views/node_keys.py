"""What a node reports about the keys that wrap its key files. It never reports a key itself."""

from typing import Literal

import msgspec

#: A key is in the node's own list, derived from the cluster secret, or needed although it is
#: neither.
NodeKeySource = Literal["own", "derived", "unlisted"]


class NodeKeyView(msgspec.Struct, frozen=True):
    """One node key."""

    #: Six hexadecimal digits, which are derived from the key.
    name: str
    source: NodeKeySource
    #: How many pages of the key files it wraps.
    pages: int
    #: False only if the node has checked that the key can be destroyed.
    is_needed: bool = msgspec.field(name="needed")
    #: The databases that are set aside, and may need it.
    old_databases: list[str] = []


class NodeKeysView(msgspec.Struct, frozen=True):
    """A node's keys, and how far it has got with wrapping."""

    #: False until the cluster's format allows it.
    is_wrapping: bool = msgspec.field(name="wrapping")
    #: The first key wraps.
    keys: list[NodeKeyView]
    unwrapped_pages: int
    #: Whether both copies of every page are known to have the key that they should have.
    is_settled: bool = msgspec.field(name="settled")
    #: Why the node's own list cannot be used; empty if it can, or if there is none.
    list_problem: str = ""
    #: The key names of a list that the node has not adopted, because it lacks the first key.
    rejected_list: list[str] = []
    #: The databases that are set aside, and have keys that are not wrapped.
    unwrapped_databases: list[str] = []
    #: Those that may be from before wrapping, but whose key files are missing or partly unreadable.
    unchecked_databases: list[str] = []
