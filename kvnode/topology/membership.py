"""Gossip-based membership and failure detection, after SWIM.

A node notices immediately when its connection to a member breaks. It then gossips a *liveness
query*, which asks whether any node has a newer heartbeat of that member. A live member responds by
raising its heartbeat counter. Otherwise it becomes suspect, and later dead.

Rules: merging states
---------------------
1. A member's state is the tuple (incarnation, heartbeat, status). The incarnation is the number of
   times that the member has started. Merging two states keeps the greater tuple, so messages may be
   late, lost, repeated or reordered. A member also gossips its ring's epoch, and raises its
   heartbeat whenever that epoch changes.
2. A newer heartbeat always wins. At the same heartbeat, DEAD beats SUSPECT, and SUSPECT beats
   ALIVE. So a node with a newer heartbeat ignores an old suspicion. A node that was cut off for an
   hour, and suspects everyone, therefore does no harm when it returns.
3. Only a member itself raises its heartbeat: when it is queried or suspected, and when its ring
   changes. In an idle cluster no heartbeat changes, and all nodes agree. (In SWIM, a member refutes
   a suspicion by raising its incarnation. Here the incarnation is stored on disk, so the in-memory
   heartbeat is raised instead.)
4. A restart raises the incarnation, which beats every heartbeat of earlier incarnations.

Rules: detecting failures
-------------------------
5. A node never suspects a member that it is connected to. The failure timeout starts when the
   connection closes, and restarts whenever another node relays a newer heartbeat. So a member that
   is reachable only indirectly is not suspected.
6. If this process is paused, it does not suspect its peers because of that. A timeout check that
   runs several intervals late indicates a pause, and that time is not counted.
7. The members are the nodes in the current layout. Updates about other nodes are ignored, because
   those nodes cannot be reached.

The gossip exchange
-------------------
In one exchange, node A sends its ``digest``. Node B responds with the updates that A lacks
(``updates_newer_than_digest``), and with its own digest. A merges the updates, and sends those that
B lacks. Nodes with an equal ``state_hash`` skip the exchange.

Source: Das, Gupta, Motivala, "SWIM", DSN 2002, section 4.2 (suspicion, incarnation); van Renesse et
al., "Efficient Reconciliation and Flow Control for Anti-Entropy Protocols", LADIS 2008 (digests of
version counters).
"""

import hashlib
from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from kvnode.topology.ids import NodeId

#: The limit on the member states or liveness queries in one gossip message.
MEMBERS_PER_MESSAGE_MAX: Final = 1024
#: After this many gossip intervals without contact, other nodes are asked if a member is alive.
INTERVALS_UNTIL_LIVENESS_QUERY: Final = 2.0
#: After this many gossip intervals without contact, a member becomes suspect. This leaves a process
#: enough time to restart.
INTERVALS_UNTIL_SUSPECT: Final = 4.0
INTERVALS_UNTIL_DEAD: Final = 30.0
#: After a member has responded to a liveness query, it is not queried again for this many
#: intervals.
LIVENESS_QUERY_COOLDOWN_INTERVALS: Final = 10.0
#: A member that has started needs this long to connect to all others (``kvnode.rpc.links``).
CONNECT_AFTER_START_S: Final = 3.0
#: If the gap between two timeout checks exceeds both this many gossip intervals and
#: PROCESS_PAUSE_THRESHOLD_MIN_S, this process is assumed to have been paused.
PROCESS_PAUSE_THRESHOLD_INTERVALS: Final = 5.0
PROCESS_PAUSE_THRESHOLD_MIN_S: Final = 0.5

_NodeName = Annotated[NodeId, Meta(min_length=1, max_length=64)]
_NonNegativeInt = Annotated[int, Meta(ge=0, lt=1 << 62)]


class Status(IntEnum):
    """A member's status. If heartbeats are equal, the higher status wins a merge.

    The numbers are part of the wire protocol.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2


class LivenessQuery(
    msgspec.Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True
):
    """A gossip message that asks whether any node has a newer heartbeat of a member.

    It is sent when that member is unresponsive.
    """

    node: _NodeName
    #: The number of times that the member has started; 0 if it has never been seen.
    incarnation: _NonNegativeInt
    #: A counter that increases within an incarnation.
    heartbeat: _NonNegativeInt

    @property
    def heartbeat_version(self) -> tuple[int, int]:
        return self.incarnation, self.heartbeat


class GossipDigestEntry(
    LivenessQuery, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True
):
    """One entry of a gossip digest. It says how recent the sender's state of one member is."""

    status: Status

    def sort_key(self) -> tuple[int, int, int]:
        return *self.heartbeat_version, self.status


class Member(GossipDigestEntry, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True):
    """A gossip update: the full state of one member."""

    #: The epoch of the member's ring; 0 before its first heartbeat.
    ring_epoch: _NonNegativeInt


#: The types to which ``msgspec.convert`` validates incoming gossip messages.
GossipDigest = Annotated[tuple[GossipDigestEntry, ...], Meta(max_length=MEMBERS_PER_MESSAGE_MAX)]
MemberUpdates = Annotated[tuple[Member, ...], Meta(max_length=MEMBERS_PER_MESSAGE_MAX)]
LivenessQueries = Annotated[tuple[LivenessQuery, ...], Meta(max_length=MEMBERS_PER_MESSAGE_MAX)]


class MemberStatusChange(msgspec.Struct, frozen=True, gc=False):
    """A change of a member's status, and how long the member had been inactive by then."""

    node: NodeId
    old_status: Status
    new_status: Status
    inactive_for_s: float


class Membership:
    """One node's view of all members, including itself.

    In all methods, the argument ``now_s`` is the current time of a monotonic clock.
    """

    def __init__(
        self,
        node: NodeId,
        incarnation: int,
        peers: Iterable[NodeId],
        *,
        interval_s: float,
        now_s: float,
    ) -> None:
        """Create the initial view, in which all peers count as alive until they time out.

        Args:
            incarnation: The number of times that this node has started; at least 1.
            interval_s: The gossip interval. The failure timeouts are multiples of it.
        """
        assert incarnation >= 1
        self.node = node
        self._interval_s = interval_s
        self._last_check_s = now_s
        #: The members, sorted by id. Replacing a row keeps its position.
        self._members = {
            name: Member(name, incarnation if name == node else 0, 0, Status.ALIVE, 0)
            for name in sorted({*peers, node})
        }
        #: When each disconnected member last showed activity. After a member has responded to a
        #: liveness query, the time may be in the future, which postpones the next query.
        self._inactive_since_s = {peer: now_s for peer in self._members if peer != node}
        #: By node, the (incarnation, heartbeat) in the latest liveness query.
        self._queried_heartbeats: dict[NodeId, tuple[int, int]] = {}
        #: The members without a connection that have shown life through other nodes, each with the
        #: time by which it should have connected.
        self._relayed_since_s: dict[NodeId, float] = {}
        #: The updates to push to the neighbours immediately.
        self._urgent_updates: dict[NodeId, Member] = {}
        self._cached_state_hash = b""
        #: The members that are alive, including this node. Use it only with ``in``, because its
        #: iteration order is not deterministic.
        self.up = frozenset(self._members)

    def members(self) -> tuple[Member, ...]:
        return tuple(self._members.values())

    def own_state(self) -> Member:
        """Return this node's own membership state.

        Its incarnation (start count) is normally the one passed to the constructor. It is higher if
        peers have reported a higher one, which happens after a start from an old copy of the data
        directory.
        """
        return self._members[self.node]

    def seconds_since_activity(self, node: NodeId, now_s: float) -> float:
        """Return the seconds since a member last showed activity; 0 if it is connected."""
        return max(0.0, now_s - self._inactive_since_s.get(node, now_s))

    def reachable_only_by_others(self, now_s: float) -> list[NodeId]:
        """Return the live members that other nodes can reach, but this node cannot (rule 5)."""
        return [
            node
            for node, since_s in self._relayed_since_s.items()
            if since_s <= now_s and node in self.up
        ]

    def set_members(self, nodes: Sequence[NodeId], now_s: float) -> None:
        """Replace the set of members. New ones count as alive until they time out."""
        before = self._members
        self._members = {
            node: self._members.get(node, Member(node, 0, 0, Status.ALIVE, 0))
            for node in sorted({*nodes, self.node})
        }
        self._inactive_since_s = {
            peer: self._inactive_since_s.get(peer, now_s)
            for peer in self._members
            if peer in self._inactive_since_s or peer not in before
        }
        self._cached_state_hash = b""
        self._update_live_members()

    def on_connected(self, node: NodeId) -> None:
        self._inactive_since_s.pop(node, None)
        self._relayed_since_s.pop(node, None)
        self._queried_heartbeats.pop(node, None)

    def on_disconnected(self, node: NodeId, now_s: float) -> None:
        if node in self._members:
            self._inactive_since_s[node] = now_s

    def increment_heartbeat(self, ring_epoch: int) -> None:
        own = self.own_state()
        self._set_own_state(
            msgspec.structs.replace(own, heartbeat=own.heartbeat + 1, ring_epoch=ring_epoch)
        )

    def _set_own_state(self, own: Member) -> None:
        if own.ring_epoch != self.own_state().ring_epoch:
            self._urgent_updates[self.node] = own
        self._members[self.node] = own
        self._cached_state_hash = b""

    def state_hash(self) -> bytes:
        """Return a hash of all members' states. Nodes with equal hashes can skip gossiping."""
        if not self._cached_state_hash:
            rows = msgspec.msgpack.encode(self.digest())
            self._cached_state_hash = hashlib.blake2b(rows, digest_size=8).digest()
        return self._cached_state_hash

    def digest(self) -> tuple[GossipDigestEntry, ...]:
        """Return the version of each member's state, so that a peer can send newer states."""
        return tuple(
            GossipDigestEntry(known.node, known.incarnation, known.heartbeat, known.status)
            for known in self.members()
        )

    def updates_newer_than_digest(self, digest: Iterable[GossipDigestEntry]) -> tuple[Member, ...]:
        """Return the members whose state is newer here than in a peer's ``digest``."""
        theirs = {row.node: row.sort_key() for row in digest}
        return tuple(
            known
            for known in self.members()
            if known.node not in theirs or known.sort_key() > theirs[known.node]
        )

    def answer_liveness_queries(self, queries: Iterable[LivenessQuery]) -> tuple[Member, ...]:
        """Answer queries about whether members are still alive.

        Returns a queried member's state only if this node knows a newer heartbeat than the query
        has.
        """
        known = [(query, self._members.get(query.node)) for query in queries]
        return tuple(
            member
            for query, member in known
            if member is not None and member.heartbeat_version > query.heartbeat_version
        )

    def updates_for_new_peer(self, peer: NodeId) -> tuple[Member, ...]:
        """Return the states of this node and of ``peer``, to send when ``peer`` connects."""
        return tuple(
            member for member in map(self._members.get, (self.node, peer)) if member is not None
        )

    def merge_gossip_updates(
        self, news: Iterable[Member], now_s: float
    ) -> list[MemberStatusChange]:
        """Merge gossip updates, and immediately refute any suspicion of this node."""
        changes: list[MemberStatusChange] = []
        for row in news:
            known = self._members.get(row.node)
            if known is None or row.sort_key() <= known.sort_key():
                continue
            if row.node == self.node:
                self.refute_suspicion_of_self(row.incarnation, row.heartbeat)
                continue
            inactive_for_s = self.seconds_since_activity(row.node, now_s)
            is_refuted = self._restart_timeout_on_new_heartbeat(row, known, now_s)
            if is_refuted or (row.status, row.incarnation, row.ring_epoch) != (
                known.status,
                known.incarnation,
                known.ring_epoch,
            ):
                self._urgent_updates[row.node] = row
            changes += self._replace_member(row, inactive_for_s)
        return changes

    def _restart_timeout_on_new_heartbeat(self, row: Member, known: Member, now_s: float) -> bool:
        """Restart a member's failure timeout if the update ``row`` has a newer heartbeat.

        ``known`` is the member's current state. Returns whether the heartbeat answers a pending
        liveness query.
        """
        is_queried = row.node in self._queried_heartbeats
        has_newer_heartbeat = row.heartbeat_version > known.heartbeat_version
        since_s = now_s
        if has_newer_heartbeat and is_queried:
            del self._queried_heartbeats[row.node]
            since_s += LIVENESS_QUERY_COOLDOWN_INTERVALS * self._interval_s
        if row.node in self._inactive_since_s:
            if has_newer_heartbeat:
                wait_s = CONNECT_AFTER_START_S * (row.incarnation != known.incarnation)
                self._relayed_since_s.setdefault(row.node, now_s + wait_s)
            before_s = self._inactive_since_s[row.node]
            self._inactive_since_s[row.node] = (
                since_s if has_newer_heartbeat else min(before_s, now_s)
            )
        return has_newer_heartbeat and is_queried

    def refute_suspicion_of_self(self, incarnation: int, heartbeat: int) -> None:
        """Announce that this node is alive, with a heartbeat newer than the given one.

        This overrides any gossip that suspects this node at the given heartbeat.
        """
        own = self.own_state()
        if (incarnation, heartbeat) >= own.heartbeat_version:
            own = msgspec.structs.replace(own, incarnation=incarnation, heartbeat=heartbeat + 1)
            self._set_own_state(own)
        self._urgent_updates[self.node] = own

    def pop_urgent_updates(self) -> tuple[Member, ...]:
        """Return and clear the updates that must be forwarded immediately."""
        rows, self._urgent_updates = tuple(self._urgent_updates.values()), {}
        return rows

    def record_liveness_query(self, query: LivenessQuery, now_s: float) -> bool:
        """Record a query about whether another node, in any region, is still alive.

        Returns whether the query is new, and so must be forwarded.
        """
        known = self._members.get(query.node)
        if known is not None and query.heartbeat_version < known.heartbeat_version:
            return False
        if query.heartbeat_version <= self._queried_heartbeats.get(query.node, ()):
            return False
        self._queried_heartbeats[query.node] = query.heartbeat_version
        if query.node in self._inactive_since_s:
            self._inactive_since_s[query.node] = min(self._inactive_since_s[query.node], now_s)
        return True

    def due_liveness_queries(self, now_s: float) -> tuple[LivenessQuery, ...]:
        """Return a liveness query for each member that has been unresponsive for too long.

        Members that are already queried, suspect or dead are skipped.
        """
        limit_s = INTERVALS_UNTIL_LIVENESS_QUERY * self._interval_s
        return self.liveness_queries_for(
            node
            for node, since_s in self._inactive_since_s.items()
            if now_s - since_s >= limit_s
            and node not in self._queried_heartbeats
            and self._members[node].status is Status.ALIVE
        )

    def liveness_queries_for(self, nodes: Iterable[NodeId]) -> tuple[LivenessQuery, ...]:
        known = [self._members[node] for node in nodes if node in self._members]
        return tuple(
            LivenessQuery(member.node, member.incarnation, member.heartbeat) for member in known
        )

    def check_timeouts(self, now_s: float) -> list[MemberStatusChange]:
        """Mark unresponsive peers suspect or dead.

        Call once per interval, after ``merge_gossip_updates``.
        """
        since_s = now_s - self._last_check_s
        self._last_check_s = now_s
        if since_s > max(
            PROCESS_PAUSE_THRESHOLD_MIN_S, PROCESS_PAUSE_THRESHOLD_INTERVALS * self._interval_s
        ):
            for peer, silent_since_s in self._inactive_since_s.items():
                self._inactive_since_s[peer] = min(silent_since_s + since_s, now_s)
        changes: list[MemberStatusChange] = []
        for peer in self._inactive_since_s:
            inactive_for_s = self.seconds_since_activity(peer, now_s)
            if inactive_for_s < INTERVALS_UNTIL_SUSPECT * self._interval_s:
                continue
            dead = inactive_for_s >= INTERVALS_UNTIL_DEAD * self._interval_s
            status = Status.DEAD if dead else Status.SUSPECT
            known = self._members[peer]
            if status > known.status:
                changes += self._replace_member(
                    msgspec.structs.replace(known, status=status), inactive_for_s
                )
        return changes

    def _replace_member(self, member: Member, inactive_for_s: float) -> list[MemberStatusChange]:
        before, after = self._members[member.node].status, member.status
        self._members[member.node] = member
        self._cached_state_hash = b""
        if before == after:
            return []
        if after is not Status.ALIVE:
            self._relayed_since_s.pop(member.node, None)
        self._update_live_members()
        return [MemberStatusChange(member.node, before, after, inactive_for_s)]

    def _update_live_members(self) -> None:
        self.up = frozenset(
            node for node, known in self._members.items() if known.status is Status.ALIVE
        )


def choose_gossip_peers(peers: Sequence[Member], random: float) -> tuple[NodeId, ...]:
    """Choose this round's gossip peers: a live one, and sometimes a suspect or dead one.

    Dead peers must be contacted too. Otherwise they could never show that they are alive, and the
    two sides of a network partition would stay apart after it heals. The probability is chosen so
    that, on average, each suspect or dead peer is contacted by one live node per round.

    Args:
        random: Uniform in [0, 1).
    """
    alive = [peer.node for peer in peers if peer.status is Status.ALIVE]
    not_alive = [peer.node for peer in peers if peer.status is not Status.ALIVE]
    chosen: list[NodeId] = []
    if alive:
        position = random * len(alive)
        chosen.append(alive[int(position)])
        # The fractional part of the random number is uniform again, so it can be reused.
        random = position % 1.0
    position = random * max(len(alive) + 1, len(not_alive))
    if position < len(not_alive):
        chosen.append(not_alive[int(position)])
    return tuple(chosen)
