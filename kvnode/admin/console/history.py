"""Records the last hour of traffic and replication lag, for the console's plots.

History is recorded in *steps*. A step is an interval of HISTORY_INTERVAL_S seconds. It has the
counts of the requests served during that interval, and the replication lag at its end.

Rules
-----
1. Each node records its own history even while no console page is open, so that a newly opened page
   has full plots.
2. Steps end at multiples of HISTORY_INTERVAL_S on the wall clock, so the same step covers about the
   same time on all nodes. If a node ends a step late, it reports the step's real duration, so that
   its request rates are not overstated.
3. In a large cluster, only a sample of the nodes reports its history. The sample's rates are
   extrapolated to all nodes.
"""

import asyncio
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvnode.topology.settings import NodeSettings
from kvnode.views.formatting import LARGE_CLUSTER_THRESHOLD
from kvnode.views.nodes import TrafficSample
from kvnode.views.rates import RequestRates, Traffic, sum_traffic

HISTORY_INTERVAL_S: Final = 10
HISTORY_SAMPLES_KEPT: Final = 360


class PlotPoint(NamedTuple):
    """One point in time on the console's plots."""

    timestamp_s: float
    #: The rates of the whole cluster, or None before any node has responded twice.
    traffic_rates: RequestRates | None
    #: The largest replication lag between any two regions.
    replication_lag_s: float | None
    #: The requests about secrets, by outcome.
    secrets_per_s: Mapping[str, float] = {}
    #: The takes and erasures, by kind.
    removals_per_s: Mapping[str, float] = {}
    stale_reads_per_s: float | None = None


def aggregate_plot_point(
    at_s: float, parts: Sequence[tuple[Traffic, float]], lags_s: Iterable[float], node_count: int
) -> PlotPoint:
    """Combine the nodes' reports into one cluster-wide point for the plots.

    ``parts`` has one pair for each reporting node: its request counts, and the seconds they cover.
    """
    rates, secrets_per_s, removals_per_s, stale_reads_per_s = None, {}, {}, None
    if parts:
        share = len(parts) / node_count if node_count > LARGE_CLUSTER_THRESHOLD else 1.0
        mean_interval_s = sum(interval_s for _, interval_s in parts) / len(parts)
        total, elapsed_s = sum_traffic(traffic for traffic, _ in parts), mean_interval_s * share
        rates = total.to_rates(elapsed_s)
        secrets_per_s = {outcome: count / elapsed_s for outcome, count in total.secrets.items()}
        removals_per_s = {kind: count / elapsed_s for kind, count in total.removals.items()}
        stale_reads_per_s = total.stale_reads / elapsed_s
    lag_s = max(lags_s, default=None)
    return PlotPoint(at_s, rates, lag_s, secrets_per_s, removals_per_s, stale_reads_per_s)


class NodeTrafficHistory:
    """One node's traffic and replication lag over the last hour."""

    def __init__(self) -> None:
        self._steps: deque[TrafficSample] = deque(maxlen=HISTORY_SAMPLES_KEPT)
        self._previous_time_and_traffic: tuple[float, Traffic] | None = None

    def record_sample(
        self, wall_ms: int, now_s: float, traffic: Traffic, lag_s: Mapping[str, float]
    ) -> None:
        """Record the traffic and replication lag of the history interval that ends now.

        ``traffic`` is cumulative: it counts all requests since the node started.
        """
        if self._previous_time_and_traffic is not None:
            previous_s, previous_traffic = self._previous_time_and_traffic
            number, in_step = (
                round(wall_ms / 1000 / HISTORY_INTERVAL_S),
                traffic.delta_since(previous_traffic),
            )
            self._steps.append(TrafficSample(number, now_s - previous_s, in_step, dict(lag_s)))
        self._previous_time_and_traffic = now_s, traffic

    def samples_after(self, number: int) -> list[TrafficSample]:
        """Return the traffic samples with an interval number above ``number``, oldest first."""
        return [step for step in self._steps if step.interval_number > number]


class ClusterTrafficHistory:
    """Combines the traffic and lag history of all nodes into points for the console's plots."""

    def __init__(self) -> None:
        #: Maps a history interval's number and a node id to the node's region and its report.
        self._node_reports_by_step: dict[int, dict[str, tuple[str, TrafficSample]]] = {}
        self._point_by_step: dict[int, PlotPoint] = {}
        #: One point per round of polling, to cover the time since the last complete step.
        self._points_from_recent_polls: deque[PlotPoint] = deque(maxlen=2 * HISTORY_INTERVAL_S)

    @property
    def plot_points(self) -> list[PlotPoint]:
        """The points to plot, oldest first.

        There is one point for each completed interval of HISTORY_INTERVAL_S seconds. After the last
        completed interval, there is one point for each poll of the nodes.
        """
        complete_s = max(self._point_by_step, default=0) * HISTORY_INTERVAL_S
        later = (
            point for point in self._points_from_recent_polls if point.timestamp_s > complete_s
        )
        return [*self._point_by_step.values(), *later]

    def add_node_samples(self, node: NodeSettings, steps: Iterable[TrafficSample]) -> None:
        """Store the traffic and lag that a node reported for some time intervals.

        The next call of ``update_plot_points`` converts them into plot points.
        """
        for step in steps:
            self._node_reports_by_step.setdefault(step.interval_number, {})[node.id] = (
                node.region,
                step,
            )
            self._point_by_step.pop(step.interval_number, None)

    def add_point_from_latest_poll(self, point: PlotPoint) -> None:
        """Store a temporary plot point from the latest poll.

        It is shown until the nodes report the completed history interval that covers its time.
        """
        self._points_from_recent_polls.append(point)

    async def update_plot_points(self, wall_s: float, node_count: int) -> None:
        """Convert newly reported traffic and lag into plot points, and drop the expired points.

        Points expire after an hour. The first call has a whole hour of history to convert, so this
        method yields to the event loop between points.
        """
        oldest = round(wall_s / HISTORY_INTERVAL_S) - HISTORY_SAMPLES_KEPT
        self._node_reports_by_step = {
            number: by_node
            for number, by_node in sorted(self._node_reports_by_step.items())
            if number > oldest
        }
        points: dict[int, PlotPoint] = {}
        for number, by_node in self._node_reports_by_step.items():
            if number in self._point_by_step:
                points[number] = self._point_by_step[number]
                continue
            await asyncio.sleep(0)
            # Each node's watermark holds for its whole region, so the smallest lag counts.
            lags_s: dict[tuple[str, str], float] = {}
            for region, step in by_node.values():
                for source, lag_s in step.replication_lag_s_by_region.items():
                    lags_s[source, region] = min(lag_s, lags_s.get((source, region), lag_s))
            parts = [(step.traffic, step.elapsed_s) for _, step in by_node.values()]
            points[number] = aggregate_plot_point(
                number * HISTORY_INTERVAL_S, parts, lags_s.values(), node_count
            )
        self._point_by_step = points
