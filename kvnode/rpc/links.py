"""Which links a process has: when it dials, and when it does without a connection.

So a large cluster costs a node as many links as it uses, not one for each other node.

Rules
-----
1. Of two nodes the one with the smaller id dials, and dials again after a pause. A document service
   dials every node and is never dialled.
2. The other node waits. When it has waited for too long, it *knocks*: it makes a connection that
   serves nothing else. Then the side that dials doubts the link that it may still believe in, and
   makes a new one.
3. A peer that may rest is dialled later and less often than others, but at once when a request
   waits for it.
4. All pauses are random, so that nodes that lost the same peer don't dial it at the same moment.
5. A peer may *rest* when others say that it is there (``kvnode.services.membership.neighbours``).
   To those who ask, it counts as connected.
6. A request to such a peer waits until there is a connection, for WAKE_S at most, and never beyond
   its deadline. If none is made in that time, the peer counts as gone.
7. A link that nobody has used for REST_S is closed. The side that dials proposes it. The other one
   refuses while it waits for an answer, or has its own reasons to stay linked. From the proposal or
   the consent on, requests wait as in rule 6, so none is sent on a link that is about to close.
8. The requests that wait for a peer are limited in number and in bytes.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from kvnode.rpc.connection import UNSENT_BYTES_MAX, Connection, Lost, OnOutcome, Outcome
from kvnode.rpc.handshake import CLIENT_PREFIX
from kvnode.rpc.operations import Fields, Op
from kvnode.rpc.timers import DeadlineSweep
from kvnode.topology.ids import NodeId
from kvnode.tracing import CURRENT

if TYPE_CHECKING:
    from kvnode.rpc.transport import Transport

DIAL_BACKOFF_MIN_S: Final = 0.05
DIAL_BACKOFF_MAX_S: Final = 2.0
#: How long a node waits to be dialled before it knocks, and at most between two knocks.
DIAL_BACK_S: Final = 2.0
DIAL_BACK_BACKOFF_MAX_S: Final = 8.0
#: How long a node waits to hear that a peer rests before it dials, and at most between attempts.
PATIENCE_S: Final = 5.0
DEFERRED_BACKOFF_MAX_S: Final = 30.0
#: How long a peer that rests has to be connected when it is needed.
WAKE_S: Final = 3.0
WAITING_MAX: Final = 1024
#: After so much time without a message a link may rest. Leases are renewed more often.
REST_S: Final = 90.0
#: How often links are checked for that, and how long the other side may take to agree.
LOOK_S: Final = 15.0
_AGREE_WITHIN_S: Final = 5.0
#: The time between two peers when all are linked.
_APART_S: Final = 0.01
_SWEEP_TICK_S: Final = 0.05


class Dialer:
    """Tries to connect with each peer that has no link, for as long as one is needed."""

    def __init__(self, transport: "Transport") -> None:
        self._loop = asyncio.get_running_loop()
        self._transport, self._links = transport, transport.links
        self._tasks: dict[NodeId, asyncio.Task[None]] = {}
        #: Peers whose task only waits for its next attempt.
        self._pausing: dict[NodeId, None] = {}
        #: Whether this process dials at all; it does between its start and its end.
        self.is_on = False

    def dials(self, node: NodeId) -> bool:
        """Return whether this side makes the connections to ``node`` (rule 1)."""
        return self._transport.name.startswith(CLIENT_PREFIX) or self._transport.name < node

    def in_turn(self, nodes: Iterable[NodeId]) -> list[NodeId]:
        """Return nodes in an order that begins at another one for each process.

        When all processes dial many nodes, not all begin with the same.
        """
        return sorted(nodes, key=lambda node: (node < self._transport.name, node))

    def begin(self, node: NodeId) -> None:
        """Dial a peer for the first time, or after it was at rest (rule 3)."""
        if self._transport.may_rest(node):
            pause_s = self._transport.entropy.uniform(1.0, 2.0) * PATIENCE_S
            self._loop.call_later(pause_s, self.dial, node)
        else:
            self.dial(node)

    def dial(self, node: NodeId, *, at_once: bool = False) -> None:
        """Try until there is a link, unless none is needed.

        Args:
            at_once: Whether to end the pause between two attempts.
        """
        is_needed = self._transport.resting.is_needed(node)
        if not self.is_on or node in self._links or not is_needed:
            return
        task = self._tasks.get(node)
        if task is not None and not task.done():
            if not (at_once and node in self._pausing):
                return
            task.cancel()
        keeps = self._keep_dialled(node) if self.dials(node) else self._wait_for(node, at_once)
        self._tasks[node] = self._loop.create_task(keeps, name=f"dial {node}")

    async def close(self) -> None:
        self.is_on = False
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def _keep_dialled(self, node: NodeId) -> None:
        # The link outlives the request for which it is opened.
        CURRENT.set(None)
        backoff_s = DIAL_BACKOFF_MIN_S
        may_rest = self._transport.may_rest(node)
        backoff_max_s = DEFERRED_BACKOFF_MAX_S if may_rest else DIAL_BACKOFF_MAX_S
        while self._transport.resting.is_needed(node):
            dialled_s = self._transport.clock.monotonic_s()
            worked = await self._transport.connect(node)
            if worked and self._transport.clock.monotonic_s() - dialled_s > DIAL_BACKOFF_MAX_S:
                # The connection had worked. Dial soon, so that a restart is noticed at once.
                backoff_s = DIAL_BACKOFF_MIN_S
            await self._pause(node, self._transport.entropy.uniform(backoff_s / 2, backoff_s))
            backoff_s = min(backoff_max_s, backoff_s * 2)

    async def _wait_for(self, node: NodeId, at_once: bool) -> None:
        """Wait until ``node`` has dialled, and knock now and then (rule 2)."""
        CURRENT.set(None)
        pause_s = DIAL_BACK_S
        while self._transport.resting.is_needed(node):
            if not at_once:
                random_s = self._transport.entropy.uniform(pause_s / 2, pause_s)
                await self._pause(node, random_s + pause_s / 2)
            at_once = False
            if node in self._links:
                return
            await self._transport.connect(node)
            pause_s = min(DIAL_BACK_BACKOFF_MAX_S, pause_s * 2)

    async def _pause(self, node: NodeId, pause_s: float) -> None:
        self._pausing[node] = None
        try:
            await asyncio.sleep(pause_s)
        finally:
            self._pausing.pop(node, None)


class Waiting(msgspec.Struct):
    """A request without a connection; implements ``kvnode.rpc.timers.Expiring``."""

    op: Op
    deadline_s: float
    fields: Fields
    size_bytes: int
    on_outcome: OnOutcome

    def expire(self) -> None:
        self.on_outcome(Lost("unreachable", "no connection was made in time", sent=False))


class IdlePeers:
    """Peers that are there without a connection, and the requests that wait for one."""

    def __init__(self, transport: "Transport") -> None:
        self._loop = asyncio.get_running_loop()
        self._transport, self._links = transport, transport.links
        #: The peers that rest, those that others see, and those that must stay linked.
        self._peers: dict[NodeId, None] = {}
        self._seen: frozenset[NodeId] = frozenset()
        self._kept: frozenset[NodeId] = frozenset()
        #: The requests to each peer that is needed, and when it is given up.
        self._needed: dict[NodeId, tuple[DeadlineSweep, asyncio.TimerHandle]] = {}
        #: The size of the requests that were queued for each of them.
        self._queued_bytes: Counter[NodeId] = Counter()
        #: Connections that this side has proposed to close, and that are served until then.
        self._ending: dict[Connection, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def __contains__(self, peer: NodeId) -> bool:
        return peer in self._peers

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._peers)

    def serves(self, link: Connection) -> bool:
        """Return whether requests on a link are answered that is about to close."""
        return link in self._ending

    # Who rests

    def see(self, nodes: Collection[NodeId]) -> None:
        """Take over which peers others see, and none but these."""
        before, self._seen = self._seen, frozenset(nodes)
        for node in sorted(self._seen - before - self._links.keys() - self._peers.keys()):
            if self._transport.may_talk(node):
                self._peers[node] = None
                self._transport.on_peer_change(node, True, "others see it")
        for node in sorted(before - self._seen):
            if node in self._peers:
                self._lose(node, "others have lost it")
        if self._seen and self._timer is None:
            self._timer = self._loop.call_later(LOOK_S, self._look)

    def keep(self, nodes: Iterable[NodeId]) -> None:
        """Stay linked with these peers, and with none but these."""
        self._kept = frozenset(nodes)
        for node in sorted(self._kept.intersection(self._peers)):
            self.need(node)

    def link_all(self) -> None:
        """Link with all peers that rest, one by one, because each must be told something."""
        for place, node in enumerate(self._transport.dialling.in_turn(self._peers)):
            self._loop.call_later(place * _APART_S, self.need, node)

    def review(self) -> None:
        """Ask ``may_talk`` again for all peers that rest."""
        for node in list(self._peers):
            # On a link that has just begun, both sides may yet say what they must know.
            if node not in self._links and not self._transport.may_talk(node):
                self._lose(node, "an operator's word about a region")

    def _lose(self, node: NodeId, reason: str) -> None:
        self.end(node, None)
        self._transport.on_peer_change(node, False, reason)
        self._transport.dialling.begin(node)

    # Requests

    def is_needed(self, peer: NodeId) -> bool:
        """Return whether a peer must be linked: it does not rest, or something waits for it."""
        return peer not in self._peers or peer in self._needed

    def need(self, peer: NodeId) -> None:
        if peer in self._peers and peer not in self._needed:
            self._needed[peer] = (
                DeadlineSweep(self._loop, self._transport.clock, _SWEEP_TICK_S),
                self._loop.call_later(WAKE_S, self._give_up, peer),
            )
            self._transport.dialling.dial(peer, at_once=True)

    def ask(self, peer: NodeId, request: Waiting) -> None:
        self.need(peer)
        waiting, _ = self._needed[peer]
        if len(waiting) >= WAITING_MAX or self._queued_bytes[peer] > UNSENT_BYTES_MAX:
            lost = Lost("overloaded", "too many requests wait for a connection", sent=False)
            self._loop.call_soon(request.on_outcome, lost)
        else:
            waiting.add(request)
            self._queued_bytes[peer] += request.size_bytes

    def end(self, peer: NodeId, link: Connection | None) -> None:
        """Note that a peer no longer rests.

        Args:
            link: Takes the requests that wait. Without one, they are lost.
        """
        self._peers.pop(peer, None)
        if peer not in self._needed:
            return
        waiting, timer = self._needed.pop(peer)
        timer.cancel()
        del self._queued_bytes[peer]
        for entry in waiting.drain():
            assert isinstance(entry, Waiting)
            if link is None:
                self._loop.call_soon(entry.expire)
            else:
                link.request(*msgspec.structs.astuple(entry))

    def _give_up(self, peer: NodeId) -> None:
        self.end(peer, None)
        self._transport.on_peer_change(peer, False, "it could not be connected when it was needed")
        self._transport.dialling.dial(peer)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for node in list(self._peers):
            self.end(node, None)

    # Links that are closed (rule 7)

    def is_persistent(self, node: NodeId) -> bool:
        """Return whether a link must not rest, although nobody uses it."""
        return node not in self._seen or node in self._kept

    def _may_close(self, node: NodeId, link: Connection) -> bool:
        return not (self.is_persistent(node) or link.open_count)

    def _look(self) -> None:
        """Propose to close the links that nobody uses."""
        self._timer = self._loop.call_later(LOOK_S, self._look)
        now_s = self._transport.clock.monotonic_s()
        for node, link in list(self._transport.peers.items()):
            is_unused = now_s - max(link.heard_s, link.wrote_s) >= REST_S
            if is_unused and self._transport.dialling.dials(node) and self._may_close(node, link):
                self._leave(node)
                self._ending[link] = None
                agreed = partial(self._on_agreed, node, link)
                link.request(Op.REST, now_s + _AGREE_WITHIN_S, [], 0, agreed)

    def _leave(self, node: NodeId) -> None:
        del self._transport.peers[node], self._links[node]
        self._peers[node] = None

    def _on_agreed(self, node: NodeId, link: Connection, outcome: Outcome) -> None:
        """Close a link, or use it again if the other side wants to keep it."""
        self._ending.pop(link, None)
        if outcome == [False] and node in self._peers and node not in self._links:
            self._links[node] = self._transport.peers[node] = link
            self.end(node, link)
        else:
            link.close("nobody uses it")

    def answer(self, node: NodeId, link: Connection, request_id: int) -> None:
        """Say whether a link may be closed. The other side then closes it."""
        closes = self._transport.peers.get(node) is link and self._may_close(node, link)
        if closes:
            self._leave(node)
        link.reply(request_id, [closes], 0)
