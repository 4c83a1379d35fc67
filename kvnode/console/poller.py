"""Polls all nodes for a snapshot each second, as long as a console page is open.

``overview`` combines the snapshots into the view of the cluster that the console shows.

Rules
-----
1. All nodes, including this one, are polled concurrently, at most once per second and with a
   shorter deadline. Polling stops LINGER_S after the last page was closed.
2. At most ASKED_MAX nodes are polled each second: first those with a problem, then those polled
   least recently. In such a large cluster the responses are brief (``kvnode.admin.views``), and
   rates are extrapolated from the nodes that have reported.
3. Combining the responses of many nodes takes noticeable CPU time. The pause grows with it, to
   leave the node's time to its clients, but never so much that a page fails over.
4. Memory is limited to the last EVENTS_KEPT events and the steps of the last hour. Nodes record
   those steps themselves (``History``), so a newly opened page has full plots.
5. Readers have no queue. Each tick wakes all of them, and they take the newest state.
6. Node states and findings are the same as in ``stele status`` and ``stele doctor``. A node that
   has not been polled yet gets the state that its peers reported recently.
7. Steps end at multiples of STEP_S on the wall clock, so the same step covers about the same time
   on all nodes. A node that was delayed reports a longer step, so its rates are not inflated.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from kvnode.doctor import diagnose
from kvnode.ports import Clock
from kvnode.security.contexts import NodeContexts
from kvnode.topology.ids import NodeId
from kvnode.topology.rings import Rings
from kvnode.topology.settings import ClusterSettings, NodeSettings, host_and_port
from kvnode.views.catalog import Code
from kvnode.views.cluster import NodeState, NodeView, Pair, answered, region_pairs
from kvnode.views.findings import Finding, Severity, describe, found
from kvnode.views.nodes import Snapshot, Step
from kvnode.views.rates import Rates, Traffic, together

#: See rule 7.
STEP_S: Final = 10
STEPS_KEPT: Final = 360
INTERVAL_S: Final = 1.0
TIMEOUT_S: Final = 0.8
LINGER_S: Final = 15.0
#: See rule 2.
ASKED_MAX: Final = 30
#: See rule 3.
_PAUSE_FOR_WORK: Final = 20
_PAUSE_MAX_S: Final = 2.0
EVENTS_KEPT: Final = 2_000
#: Older reports about a peer may be out of date.
_RECENT_S: Final = 3.0


class Point(NamedTuple):
    """One point in time on the console's plots."""

    at_s: float
    #: The rates of all nodes together, or None before any node was asked twice.
    rates: Rates | None
    #: The largest lag between any two regions.
    lag_s: float | None


class History:
    """One node's traffic and replication lag over the last hour."""

    def __init__(self) -> None:
        self._steps: deque[Step] = deque(maxlen=STEPS_KEPT)
        self._before: tuple[float, Traffic] | None = None

    def take(
        self, wall_ms: int, now_s: float, traffic: Traffic, lag_s: Mapping[str, float]
    ) -> None:
        """End a step. ``traffic`` is all requests since the node started."""
        if self._before is not None:
            before_s, counted = self._before
            number = round(wall_ms / 1000 / STEP_S)
            self._steps.append(Step(number, now_s - before_s, traffic.since(counted), dict(lag_s)))
        self._before = now_s, traffic

    def after(self, number: int) -> list[Step]:
        return [step for step in self._steps if step.number > number]


class Event(NamedTuple):
    """A parsed log event of some node."""

    timestamp: str
    node: str
    level: str
    name: str
    fields: dict[str, Any]


class Seen(msgspec.Struct):
    """The poller's state for one node."""

    node: NodeSettings
    #: The latest answer, or None if the node does not answer.
    snapshot: Snapshot | None = None
    #: Why there is no answer. None if there is one, or if the node was not asked yet.
    trouble: Finding | None = None
    #: The node's state, as ``overview`` derived it.
    view: NodeView | None = None
    #: The URL of its console, without a path.
    origin: str = ""
    #: Whether a page may fail over to this node.
    is_refuge: bool = True
    last_event: str = ""
    last_step: int = 0
    answered_s: float = 0.0
    #: When the node was asked last; 0: never.
    asked_s: float = 0.0
    traffic: Traffic | None = None
    #: The requests that the node answered between its last two snapshots, and the time between
    #: them.
    grown: Traffic | None = None
    elapsed_s: float = INTERVAL_S

    @property
    def rates(self) -> Rates | None:
        return self.grown.over(self.elapsed_s) if self.grown else None

    @property
    def state(self) -> NodeState:
        return self.view.state if self.view else NodeState.READY

    @property
    def why(self) -> str:
        """Why the node is not ready, or its warnings. Empty if it is healthy."""
        if self.view and self.view.trouble:
            return describe(self.view.trouble).what
        return ", ".join(self.snapshot.status.warnings) if self.snapshot else ""


class Overview(msgspec.Struct, frozen=True):
    """The state of the whole cluster after one round of polling."""

    regions: dict[str, list[Seen]]
    #: For each partition of a region, how many of its owners are up.
    up: dict[str, list[int]]
    #: How many owners each partition has in a region.
    copies: int
    pairs: list[Pair]
    findings: list[Finding]

    @property
    def wrong(self) -> list[Finding]:
        """The findings that somebody should act on, worst first."""
        return [one for one in self.findings if one.severity is not Severity.NOTE]

    @property
    def answers(self) -> dict[str, Snapshot]:
        """The snapshot of each node that answers, by its id."""
        every = (one for its in self.regions.values() for one in its)
        return {one.node.id: one.snapshot for one in every if one.snapshot is not None}


def overview(
    settings: ClusterSettings, rings: Rings, seen: Mapping[NodeId, Seen], now_s: float
) -> Overview:
    """Build the picture. ``seen`` has an entry for each member."""
    doubted = {
        member.id
        for one in seen.values()
        if one.snapshot and now_s - one.answered_s <= _RECENT_S
        for member in one.snapshot.status.members
        if member.state != "alive"
    }
    views = []
    for name in rings.nodes:
        views.append(_view(seen[name], doubted))
        seen[name].view = views[-1]
    lost = (NodeState.SILENT, NodeState.DOWN)
    up = {view.node.node_id for view in views if view.state not in lost}
    owners = {region: ring.owners for region, ring in rings.by_region.items()}
    return Overview(
        regions={region: [seen[name] for name in rings.nodes_of(region)] for region in owners},
        up={region: [len(up.intersection(own)) for own in its] for region, its in owners.items()},
        copies=next(iter(rings.by_region.values())).copies,
        pairs=region_pairs(views),
        findings=diagnose(settings, views, owners),
    )


def _view(one: Seen, doubted: set[str]) -> NodeView:
    if one.snapshot is not None:
        return answered(one.node, one.snapshot.status)
    trouble = one.trouble
    if trouble is None and one.node.id in doubted:
        trouble = found("silent", one.node.id, why="reported by its peers")
    if trouble is None:
        return NodeView(one.node, NodeState.READY)
    state = NodeState.DOWN if trouble.code == "down" else NodeState.SILENT
    return NodeView(one.node, state, None, trouble)


class Poller:
    """Polls all nodes, and keeps their latest responses.

    Args:
        contexts: This node's TLS contexts, which authenticate it to its peers; None without TLS.
        placed: Returns the settings of a node at the address where it is now.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        rings: Rings,
        clock: Clock,
        contexts: NodeContexts | None = None,
        placed: Callable[[NodeSettings], NodeSettings] = lambda node: node,
    ) -> None:
        self._placed = placed
        self._contexts = contexts
        self._settings = settings
        self._rings = rings
        self._clock = clock
        self._seen: dict[NodeId, Seen] = {}
        self._update_members()
        self._events: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._readers = 0
        self._unwatched_s = 0.0
        self._task: asyncio.Task[None] | None = None
        self._ticked = asyncio.Event()
        #: Whether the process is about to end.
        self.stopped = False
        #: For each step, what each node has reported, with the node's region.
        self._steps: dict[int, dict[NodeId, tuple[str, Step]]] = {}
        self._past: dict[int, Point] = {}
        #: One point per tick, for the time since the last step that nodes have reported.
        self._recent: deque[Point] = deque(maxlen=2 * STEP_S)
        self.overview: Overview | None = None

    @property
    def events(self) -> list[Event]:
        """The latest events of all nodes, oldest first."""
        return sorted(self._events, key=lambda event: event.timestamp)

    @property
    def points(self) -> list[Point]:
        """The points of the plots: one for each step that is over, then one for each tick."""
        over_s = max(self._past, default=0) * STEP_S
        return [*self._past.values(), *(point for point in self._recent if point.at_s > over_s)]

    @property
    def origins(self) -> list[str]:
        """The origins to which a page may fail over, for its Content-Security-Policy.

        Consoles at IPv6 addresses are left out, because such a policy can't name them.
        """
        seen = self._seen.values()
        return [one.origin for one in seen if one.is_refuge and ":" not in one.node.host]

    @property
    def now_s(self) -> float:
        """The present, on the clock that ``points`` uses."""
        return self._clock.wall_ms() / 1000

    @asynccontextmanager
    async def reading(self) -> AsyncIterator[None]:
        self._readers += 1
        if self._task is None or self._task.done():
            self.overview = None
            self._task = asyncio.get_running_loop().create_task(self._run(), name="console")
        try:
            yield
        finally:
            self._readers -= 1
            self._unwatched_s = self._clock.monotonic_s()

    async def tick(self) -> None:
        """Wait until all nodes were asked once more, or this process is about to end."""
        await self._ticked.wait()

    async def stop(self, _: object) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self.stopped = True
        self._tick()

    def _tick(self) -> None:
        ticked, self._ticked = self._ticked, asyncio.Event()
        ticked.set()

    def _update_members(self) -> None:
        """Track members that join, leave or move. The cluster file overrides layouts."""
        known = {node.node_id: node for node in self._settings.node}
        members = [one for layout in self._rings.layouts.values() for one in layout.members]
        before, self._seen = self._seen, {}
        apart = -(-len(members) // ASKED_MAX)
        for place, member in enumerate(members):
            node = self._placed(known.get(member.node_id, member))
            seen = before.get(node.node_id)
            if seen is None or seen.node.host != node.host:
                at = host_and_port(node.host, node.ops_port)
                origin = f"http{'s' if self._contexts else ''}://{at}"
                seen = Seen(node, origin=origin, answered_s=self._clock.monotonic_s())
            seen.is_refuge = place % apart == 0
            self._seen[node.node_id] = seen

    async def _run(self) -> None:
        for seen in self._seen.values():
            # Rates since the last page was closed would be averages over a long time, and the old
            # snapshots may be out of date.
            seen.answered_s, seen.traffic = self._clock.monotonic_s(), None
            seen.snapshot = seen.trouble = None
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as client:
            while self._readers or self._clock.monotonic_s() < self._unwatched_s + LINGER_S:
                begun_s = self._clock.monotonic_s()
                await asyncio.gather(*(self._ask(client, one) for one in self._next()))
                heard_s = self._clock.monotonic_s()
                self._take()
                worked_s = self._clock.monotonic_s() - heard_s
                await self._remember()
                self._tick()
                left_s = INTERVAL_S - (self._clock.monotonic_s() - begun_s)
                await asyncio.sleep(max(left_s, min(_PAUSE_MAX_S, _PAUSE_FOR_WORK * worked_s)))

    def _next(self) -> list[Seen]:
        """The nodes to ask now; see rule 2."""
        by_age = sorted(self._seen.values(), key=lambda seen: seen.asked_s)
        urgent = [one for one in by_age if one.view and one.view.trouble][: ASKED_MAX // 2]
        others = [one for one in by_age if one not in urgent]
        return [*urgent, *others[: ASKED_MAX - len(urgent)]]

    async def _ask(self, client: aiohttp.ClientSession, seen: Seen) -> None:
        seen.asked_s = self._clock.monotonic_s()
        code: Code = "silent"
        why = f"timed out after {TIMEOUT_S:g} s"
        try:
            known = {"after": seen.last_event}
            if seen.is_refuge:
                # These nodes are few and evenly spread, so their history is a sample of all nodes.
                known["step"] = str(seen.last_step)
            if len(self._seen) > ASKED_MAX:
                known["brief"] = ""
            tls = self._contexts.dial_nodes if self._contexts else True
            async with client.get(f"{seen.origin}/ui/glance", params=known, ssl=tls) as answer:
                self._hear(seen, msgspec.json.decode(await answer.read(), type=Snapshot))
                return
        except aiohttp.ClientConnectorError:
            code = "down"
        except TimeoutError:
            pass
        except (aiohttp.ClientError, ValueError) as error:
            # The response or the node's address may be invalid.
            why = str(error)
        seen.snapshot = seen.grown = seen.traffic = None
        seen.trouble = found(code, seen.node.id, why=why)

    def _hear(self, seen: Seen, snapshot: Snapshot) -> None:
        """Take in an answer. Raises ValueError if its events are malformed."""
        lines = [msgspec.json.decode(told.line, type=dict[str, Any]) for told in snapshot.events]
        now_s = self._clock.monotonic_s()
        seen.elapsed_s, seen.answered_s = max(now_s - seen.answered_s, 0.001), now_s
        before, seen.traffic = seen.traffic, snapshot.traffic
        seen.grown = snapshot.traffic.since(before) if before is not None else None
        seen.snapshot, seen.trouble = snapshot, None
        for step in snapshot.steps:
            seen.last_step = step.number
            told_of = self._steps.setdefault(step.number, {})
            told_of[seen.node.node_id] = seen.node.region, step
            self._past.pop(step.number, None)
        for told, fields in zip(snapshot.events, lines, strict=True):
            seen.last_event = told.id
            timestamp, level = fields.pop("timestamp", ""), fields.pop("level", "")
            name = fields.pop("event", "")
            node = fields.pop("node", seen.node.id)
            self._events.append(Event(str(timestamp), str(node), str(level), str(name), fields))

    def _take(self) -> None:
        """Build the overview after all nodes were asked, and add a point to the plots."""
        self._update_members()
        now_s = self._clock.monotonic_s()
        self.overview = overview(self._settings, self._rings, self._seen, now_s)
        grown = [(one.grown, one.elapsed_s) for one in self._seen.values() if one.grown is not None]
        lags = [pair.lag_s for pair in self.overview.pairs if pair.lag_s is not None]
        self._recent.append(self._point(self.now_s, grown, lags))

    def _point(
        self, at_s: float, parts: Sequence[tuple[Traffic, float]], lags: Iterable[float]
    ) -> Point:
        """Extrapolate the cluster's rates from the traffic and elapsed time of some nodes."""
        rates = None
        if parts:
            share = len(parts) / len(self._seen) if len(self._seen) > ASKED_MAX else 1.0
            elapsed_s = sum(its_s for _, its_s in parts) / len(parts)
            rates = together(traffic for traffic, _ in parts).over(elapsed_s * share)
        return Point(at_s, rates, max(lags, default=None))

    async def _remember(self) -> None:
        """Combine the steps that nodes have newly reported, and drop those that are too old.

        The first time these are the steps of a whole hour, so other tasks may run in between.
        """
        oldest = round(self.now_s / STEP_S) - STEPS_KEPT
        self._steps = {one: its for one, its in sorted(self._steps.items()) if one > oldest}
        past: dict[int, Point] = {}
        for number, its in self._steps.items():
            if number in self._past:
                past[number] = self._past[number]
                continue
            await asyncio.sleep(0)
            # A region has a write as soon as any of its nodes knows it, so the least lag counts.
            lags: dict[tuple[str, str], float] = {}
            for region, step in its.values():
                for source, lag_s in step.lag_s.items():
                    lags[source, region] = min(lag_s, lags.get((source, region), lag_s))
            parts = [(step.traffic, step.elapsed_s) for _, step in its.values()]
            past[number] = self._point(number * STEP_S, parts, lags.values())
        self._past = past
