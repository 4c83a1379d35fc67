"""Polls the cluster's nodes for the web console, as long as a console page is open.

Each request of an open page is a *subscriber*. In each *round*, the monitor polls the nodes that
``kvnode.views.poller`` selects, and then updates the state that the pages show.

Rules
-----
1. Nodes, including this one, are polled concurrently and at most once per second. A poll times out
   in less than a second. In a large cluster, each round polls only some of the nodes. Polling stops
   STOP_POLLING_AFTER_IDLE_S after the last request of a page.
2. Combining the responses of many nodes takes noticeable CPU time. The pause between rounds grows
   with that time, to leave the CPU to clients. The pause is capped, so that the page stays current.
3. Memory is limited to the last EVENTS_KEPT events and one hour of history.
4. Subscribers have no queue. Each round wakes all of them, and they read the newest state.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from kvnode.admin.console.history import ClusterTrafficHistory, aggregate_plot_point
from kvnode.admin.console.overview import Overview, build_overview, console_base_url
from kvnode.runtime.ports import Clock
from kvnode.security.contexts import NodeTlsContexts
from kvnode.security.listener import handshake_failure_reason
from kvnode.topology.rings import Rings
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.catalog import FindingCode
from kvnode.views.findings import make_finding
from kvnode.views.nodes import LogLine, NodeStatusSnapshot
from kvnode.views.poller import PolledNode, Poller

POLL_INTERVAL_S: Final = 1.0
POLL_TIMEOUT_S: Final = 0.8
STOP_POLLING_AFTER_IDLE_S: Final = 15.0
EVENTS_KEPT: Final = 2_000
#: The pause after a round is this multiple of the time that it took to combine the responses.
_POLL_PAUSE_TO_CPU_TIME_RATIO: Final = 20
_PAUSE_BETWEEN_POLLS_MAX_S: Final = 2.0


class ParsedLogEvent(NamedTuple):
    """A parsed line of a node's log."""

    timestamp: str
    node: str
    level: str
    name: str
    fields: dict[str, Any]


class ClusterMonitor:
    """Polls the nodes while a console page is open, and keeps their state, history and events.

    Args:
        contexts: This node's TLS contexts, which authenticate it to its peers; None without TLS.
        locate: Returns a node's settings with its current address.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        rings: Rings,
        clock: Clock,
        contexts: NodeTlsContexts | None = None,
        locate: Callable[[NodeSettings], NodeSettings] = lambda node: node,
    ) -> None:
        self._resolve_current_address = locate
        self._tls_contexts = contexts
        self._settings = settings
        self._rings = rings
        self._clock = clock
        self._poller = Poller(self.members_with_addresses())
        self._events: deque[ParsedLogEvent] = deque(maxlen=EVENTS_KEPT)
        self._subscriber_count = 0
        self._last_unsubscribed_at_s = 0.0
        self._polling_task: asyncio.Task[None] | None = None
        self._poll_round_done = asyncio.Event()
        self.history = ClusterTrafficHistory()
        self.overview: Overview | None = None

    @property
    def events(self) -> list[ParsedLogEvent]:
        """The latest events of all nodes, oldest first."""
        return sorted(self._events, key=lambda event: event.timestamp)

    @property
    def failover_console_urls(self) -> list[str]:
        """The base URLs of other nodes' consoles. A page switches to one if this node fails.

        The page may connect only to URLs that its Content-Security-Policy header lists. That header
        cannot express IPv6 addresses, so nodes with such an address are omitted.
        """
        sampled = (
            polled.node
            for polled in self._poller.nodes.values()
            if polled.should_fetch_traffic_history
        )
        tls = self._tls_contexts is not None
        return [console_base_url(node, tls=tls) for node in sampled if ":" not in node.host]

    @property
    def now_s(self) -> float:
        """The current time on the wall clock, which the plots use."""
        return self._clock.now_ms() / 1000

    @asynccontextmanager
    async def keep_polling(self) -> AsyncIterator[None]:
        """Keep polling the cluster's nodes for the duration of an ``async with`` block."""
        self._subscriber_count += 1
        if self._polling_task is None or self._polling_task.done():
            self.overview = None
            self._polling_task = asyncio.get_running_loop().create_task(
                self._poll_while_subscribed(), name="console"
            )
        try:
            yield
        finally:
            self._subscriber_count -= 1
            self._last_unsubscribed_at_s = self._clock.monotonic_s()

    async def wait_for_next_poll(self) -> None:
        """Wait until the next round of polling is complete, or the process shuts down."""
        await self._poll_round_done.wait()

    async def stop(self, _: object) -> None:
        """Stop polling, and wake all tasks that are waiting in ``wait_for_next_poll``."""
        if self._polling_task is not None:
            self._polling_task.cancel()
            await asyncio.gather(self._polling_task, return_exceptions=True)
        self._wake_subscribers()

    def _wake_subscribers(self) -> None:
        round_done, self._poll_round_done = self._poll_round_done, asyncio.Event()
        round_done.set()

    def members_with_addresses(self) -> list[NodeSettings]:
        """Return the nodes of all regions, each with the address at which to poll it.

        If a new address was recorded for a node at run time, that address is used. Otherwise the
        address comes from the cluster file or, if the node is not in that file, from the layout.
        """
        from_cluster_file = {node.id: node for node in self._settings.node}
        members = [member for layout in self._rings.layouts.values() for member in layout.members]
        return [
            self._resolve_current_address(from_cluster_file.get(member.id, member))
            for member in members
        ]

    async def _poll_while_subscribed(self) -> None:
        monotonic_s = self._clock.monotonic_s
        # Snapshots from before the pause are stale, and would give rates over the whole pause.
        for polled in self._poller.nodes.values():
            polled.discard_snapshot()
        timeout = aiohttp.ClientTimeout(total=POLL_TIMEOUT_S)
        async with aiohttp.ClientSession(timeout=timeout) as client:
            while (
                self._subscriber_count
                or monotonic_s() < self._last_unsubscribed_at_s + STOP_POLLING_AFTER_IDLE_S
            ):
                started_s = monotonic_s()
                chosen = self._poller.choose_nodes_to_poll(started_s)
                await asyncio.gather(*(self._poll_node(client, polled) for polled in chosen))
                polled_s = monotonic_s()
                self._update_overview()
                work_s = monotonic_s() - polled_s
                await self.history.update_plot_points(self.now_s, len(self._poller.nodes))
                self._wake_subscribers()
                left_s = POLL_INTERVAL_S - (monotonic_s() - started_s)
                await asyncio.sleep(
                    max(
                        left_s,
                        min(_PAUSE_BETWEEN_POLLS_MAX_S, _POLL_PAUSE_TO_CPU_TIME_RATIO * work_s),
                    )
                )

    async def _poll_node(self, client: aiohttp.ClientSession, polled: PolledNode) -> None:
        code: FindingCode = "silent"
        why = f"timed out after {POLL_TIMEOUT_S:g} s"
        origin = console_base_url(polled.node, tls=self._tls_contexts is not None)
        url = origin + self._poller.next_poll_request(polled, with_history=True).target
        try:
            tls = self._tls_contexts.rpc_client_context if self._tls_contexts else True
            async with client.get(url, ssl=tls) as response:
                self._record_snapshot(
                    polled, msgspec.json.decode(await response.read(), type=NodeStatusSnapshot)
                )
                return
        except aiohttp.ClientSSLError as error:
            code, why = "barred", handshake_failure_reason(error.__cause__ or error)
        except aiohttp.ClientConnectorError:
            code = "down"
        except TimeoutError:
            pass
        except (aiohttp.ClientError, ValueError) as error:
            # The response or the node's address may be invalid.
            why = str(error)
        polled.discard_snapshot(make_finding(code, polled.node.id, why=why))

    def _record_snapshot(self, polled: PolledNode, snapshot: NodeStatusSnapshot) -> None:
        """Store a node's response to a poll, including its log events and traffic history.

        If an event is malformed, this raises ValueError and stores nothing.
        """
        self._events += [_parse_event(line, polled.node.id) for line in snapshot.events]
        polled.record_snapshot(snapshot, self._clock.monotonic_s())
        self.history.add_node_samples(polled.node, snapshot.steps)

    def _update_overview(self) -> None:
        """Rebuild the overview after a round of polling, and add a point to the plots."""
        poller, now_s, tls = self._poller, self._clock.monotonic_s(), self._tls_contexts is not None
        poller.set_nodes(self.members_with_addresses())
        self.overview = build_overview(self._settings, self._rings, poller, now_s, tls=tls)
        parts = [
            (polled.traffic_between_responses, polled.time_between_responses_s)
            for polled in poller.nodes.values()
            if polled.traffic_between_responses is not None
        ]
        lags_s = [
            pair.lag_s for pair in self.overview.cross_region_replication if pair.lag_s is not None
        ]
        self.history.add_point_from_latest_poll(
            aggregate_plot_point(self.now_s, parts, lags_s, len(poller.nodes))
        )


def _parse_event(line: LogLine, default_node: str) -> ParsedLogEvent:
    fields = msgspec.json.decode(line.line, type=dict[str, Any])
    timestamp, level, name = (str(fields.pop(key, "")) for key in ("timestamp", "level", "event"))
    return ParsedLogEvent(timestamp, str(fields.pop("node", default_node)), level, name, fields)
