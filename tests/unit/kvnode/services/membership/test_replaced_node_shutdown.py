"""Rejected handshakes: when they are logged, and when they make a node exit."""

from itertools import pairwise
from math import inf
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvnode.errors import CannotStart
from kvnode.rpc.rejections import (
    REJECTION_TTL_S,
    REPEAT_LOG_INTERVAL_S,
    ConnectionRejection,
    RecentRejections,
)
from kvnode.services.membership.replaced_node_shutdown import (
    EXIT_DELAY_WITHOUT_PEERS_S,
    REPLACED_NODE_EXIT_DELAY_S,
    ReplacedNodeShutdown,
)
from kvnode.state.registry import ClusterRegistry
from kvnode.topology.ids import NodeId
from kvnode.views.nodes import NodeAddress
from kvnode.views.rejections import (
    NAME_IN_USE_REASON_SUFFIX,
    UNKNOWN_NODE_REASON_SUFFIX,
    classify_rejection,
)
from tests.support.context import context_of
from tests.support.rings import member, rings_with

#: At most one line is logged per this interval.
_LINES_S = 1.0


def refusal(reason):
    return ConnectionRejection(reason, classify_rejection(reason))


@given(tries=st.lists(st.tuples(st.floats(0, 3), st.sampled_from(["x", "y"])), max_size=200))
def test_handshake_rejection_is_logged_at_first_and_then_once_a_minute(tries):
    refusals, now_s = RecentRejections(), 0.0
    told = []
    for after_s, reason in tries:
        now_s += after_s
        before_s, before = told[-1] if told else (-inf, "")
        due = reason != before or now_s - before_s >= REPEAT_LOG_INTERVAL_S
        if refusals.record_and_should_log("a2", refusal(reason), now_s):
            told.append((now_s, reason))
        elif now_s - before_s > _LINES_S:
            assert not due
        assert refusals.unexpired_rejections_by_peer(now_s) == {"a2": refusal(reason)}
    for (before_s, before), (then_s, then) in pairwise(told):
        assert then != before or then_s - before_s >= REPEAT_LOG_INTERVAL_S
    assert refusals.unexpired_rejections_by_peer(now_s + REJECTION_TTL_S + 1) == {}


def test_rejecting_many_different_node_names_uses_bounded_memory_and_log_volume():
    """Such names come from a port scanner, or from a program that uses the wrong port."""
    refusals = RecentRejections()
    lines = sum(
        refusals.record_and_should_log(f"n{number}", refusal("not a hello"), number / 1000)
        for number in range(9999)
    )
    assert lines <= 11
    assert len(refusals.unexpired_rejections_by_peer(0.0)) < 1000


class Node:
    def __init__(self, reason, *, linked=(), is_member=True, issued_at_s=None):
        self.linked = [*linked]
        self.refused = {"a2": refusal(reason)} if reason else {}
        self.book = ClusterRegistry()
        self.now_s = 0.0
        self.distrusted = 0
        self.allowed = True
        self.replaced_node_shutdown = ReplacedNodeShutdown(
            context_of(
                NodeId("a1"),
                node_settings=member("a1", host="10.0.0.1"),
                node_state=SimpleNamespace(
                    region_states=SimpleNamespace(is_own_region_closed=False)
                ),
                rings=rings_with({"a": [(NodeId("a1" if is_member else "a2"),)]}),
                transport=SimpleNamespace(
                    peers_with_open_connection=lambda: self.linked, handshake_failures=self.refused
                ),
                set_writes_allowed=self._allow,
                clock=SimpleNamespace(monotonic_s=lambda: self.now_s),
            ),
            self.book,
            None if issued_at_s is None else SimpleNamespace(issued_at_s=issued_at_s),
            fence_all=self._fence,
        )

    def _allow(self, allowed):
        self.allowed = allowed

    def _fence(self):
        self.distrusted += 1

    def look_at(self, now_s):
        self.now_s = now_s
        self.replaced_node_shutdown.exit_if_replaced_or_rejected()


@pytest.mark.parametrize(
    ("reason", "linked", "after_s"),
    [
        ("", [], EXIT_DELAY_WITHOUT_PEERS_S),
        ("", ["a2"], REPLACED_NODE_EXIT_DELAY_S),
        (f"a1 {UNKNOWN_NODE_REASON_SUFFIX}", [], REPLACED_NODE_EXIT_DELAY_S),
    ],
)
def test_replaced_node_exits_after_a_grace_period(reason, linked, after_s):
    """Later registry changes do not extend the period, unless they restore the node's address."""
    node = Node(reason, linked=linked, issued_at_s=5)
    there = NodeAddress("10.0.0.9", 1, 2, 3)
    for at in (there, replace(there, host="10.0.0.1"), there):
        node.book.set_address("a1", at, 10)
        assert bool(node.replaced_node_shutdown.reason) == (at is there)
    node.now_s = after_s - 0.1
    node.book.revoke("shop", 10, 0)
    node.look_at(after_s - 0.1)
    with pytest.raises(CannotStart, match=r"a1 was replaced and now runs on 10\.0\.0\.9"):
        node.look_at(after_s)
    assert (node.allowed, node.distrusted) == (False, 2)


@pytest.mark.parametrize(
    "reason", [f"a1 {UNKNOWN_NODE_REASON_SUFFIX}", f"a1 {NAME_IN_USE_REASON_SUFFIX}"]
)
def test_node_exits_when_all_peers_keep_rejecting_its_node_id(reason):
    """It was removed, or runs twice.

    Otherwise it would acknowledge writes that no read can find.
    """
    node = Node(reason)
    node.look_at(0.0)
    node.look_at(EXIT_DELAY_WITHOUT_PEERS_S - 0.1)
    assert node.allowed
    with pytest.raises(CannotStart, match=f"its peers reject this node: {reason}; disable it"):
        node.look_at(EXIT_DELAY_WITHOUT_PEERS_S)
    assert (node.allowed, node.distrusted) == (False, 1)


def test_rejected_node_keeps_running_if_it_still_has_a_peer_or_nothing_shows_it_was_removed():
    """A node that is still joining does not exit either, because peers may not know it yet."""
    for node in (
        Node(f"a1 {UNKNOWN_NODE_REASON_SUFFIX}", linked=("a3",)),
        Node(f"a1 {UNKNOWN_NODE_REASON_SUFFIX}", is_member=False),
        Node("cluster secret differs"),
        Node("", issued_at_s=5),
    ):
        node.book.revoke("shop", 10, 0)
        node.look_at(0.0)
        node.look_at(10 * EXIT_DELAY_WITHOUT_PEERS_S)
        assert (node.allowed, node.distrusted) == (True, 0)


def test_successful_connection_resets_the_exit_timer():
    """After a power cut, peers may keep connections to the node's previous process for a while."""
    node = Node(f"a1 {NAME_IN_USE_REASON_SUFFIX}")
    node.look_at(0.0)
    node.linked = ["a2"]
    node.look_at(EXIT_DELAY_WITHOUT_PEERS_S - 1)
    node.linked = []
    node.look_at(EXIT_DELAY_WITHOUT_PEERS_S + 1)
    node.look_at(2 * EXIT_DELAY_WITHOUT_PEERS_S)
    assert node.allowed
