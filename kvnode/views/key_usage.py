"""Combines the nodes' reports into the state of each node key, and derives their findings.

Invariant: a key is unused only if every node has confirmed that. A node confirms nothing if it does
not respond, or does not know the state of all its pages.
"""

from collections.abc import Iterable, Iterator, Mapping

import msgspec

from kvnode.views.findings import Finding, make_finding
from kvnode.views.formatting import format_list
from kvnode.views.node_keys import NodeKeysView


class KeyUsage(msgspec.Struct):
    """What some nodes report about one node key."""

    name: str
    #: Whether it is derived from the cluster secret.
    is_derived: bool = msgspec.field(name="derived", default=False)
    #: Whether none of these nodes needs it any more.
    is_unused: bool = msgspec.field(name="unused", default=False)
    #: The nodes that have it as their first key.
    first_on: list[str] = []
    #: The other nodes that still have pages with this key.
    needed_by: list[str] = []
    #: The databases that are set aside and may need it, as NODE:PATH.
    old_databases: list[str] = []
    #: The nodes that cannot tell whether they need it.
    unconfirmed: list[str] = []


def summarise_key_usage(views: Mapping[str, NodeKeysView | None]) -> list[KeyUsage]:
    """Return the usage of each key that some node reports. None stands for a missing report."""
    usages = {
        key.name: KeyUsage(key.name, key.source == "derived")
        for view in views.values()
        for key in (view.keys if view else ())
    }
    for node, view in views.items():
        reported = {key.name: key for key in view.keys} if view else {}
        for name, usage in usages.items():
            if view is None or (key := reported.get(name)) is None:
                usage.unconfirmed += [] if view and view.is_settled else [node]
            elif key is view.keys[0]:
                usage.first_on.append(node)
            elif key.pages:
                usage.needed_by.append(node)
            elif key.old_databases:
                usage.old_databases += (f"{node}:{path}" for path in key.old_databases)
            elif key.is_needed:
                usage.unconfirmed.append(node)
    for usage in usages.values():
        usage.is_unused = not (
            usage.first_on or usage.needed_by or usage.old_databases or usage.unconfirmed
        )
    return [*usages.values()]


def describe_key_usage(usage: KeyUsage, scope: str) -> str:
    """Return a line about a key. ``scope`` names the nodes that were queried."""
    subject = f"node key {usage.name}{' (from the cluster secret)' * usage.is_derived}"
    if usage.is_unused:
        return f"{subject} is unused on {scope}"
    parts = {
        "is the first key on": usage.first_on,
        "still wraps pages on": usage.needed_by,
        "is needed by the old database": usage.old_databases,
        "may be needed by": [] if usage.first_on else usage.unconfirmed,
    }
    states = (f"{verb} {format_list(names)}" for verb, names in parts.items() if names)
    return f"{subject} {', and '.join(states)}"


def retirement_obstacle(name: str, first: str, usages: Iterable[KeyUsage]) -> str:
    """Return why a key must stay in the list that starts with the key ``first``, or else ""."""
    by_name = {usage.name: usage for usage in usages}
    # Otherwise the reports may be outdated, or come from a cluster that has another list.
    if first not in by_name or not by_name[first].first_on:
        return f"no node reports that it uses {first}, the first key of this list"
    if name not in by_name:
        return f"no node reports that it has the key {name}"
    return "" if by_name[name].is_unused else describe_key_usage(by_name[name], "all nodes")


def key_list_findings(node: str, view: NodeKeysView) -> Iterator[Finding]:
    """Report why a node's next start would fail for lack of a key."""
    if view.rejected_list:
        yield make_finding(
            "node-key-removed",
            node,
            keys=[view.keys[0].name],
            kind="rejected",
            arguments=view.rejected_list[0],
        )
    elif view.list_problem:
        yield make_finding("node-keys-unreadable", node, why=view.list_problem.rstrip("."))
    if lost := [
        key.name
        for key in view.keys
        if key.source == "unlisted" and (key.pages or (key.is_needed and not key.old_databases))
    ]:
        yield make_finding("node-key-removed", node, keys=lost)


def wrapping_findings(node: str, view: NodeKeysView) -> Iterator[Finding]:
    """Report the pages that are not wrapped, and old databases that have no listed key."""
    if view.unwrapped_pages and view.keys:
        kind = "running" if view.is_wrapping else "format"
        yield make_finding("unwrapped", node, count=view.unwrapped_pages, kind=kind)
    if view.is_wrapping and view.unwrapped_databases:
        yield make_finding("unwrapped-aside", node, file=view.unwrapped_databases)
    if view.is_wrapping and view.unchecked_databases:
        yield make_finding("unchecked-aside", node, file=view.unchecked_databases)
    for key in view.keys:
        if key.source == "unlisted" and key.old_databases:
            yield make_finding("node-key-aside", node, keys=key.name, file=key.old_databases)
