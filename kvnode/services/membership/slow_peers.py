"""``SlowPeers`` finds the nodes that are connected, but respond much more slowly than the others.

One measure covers every cause: a slow disk, a starved process, and a link that loses packets.

Rules
-----
1. Peers are compared within one region and one operation. A node whose own link or process is slow
   thus blames nobody, and neither does a region that is overloaded as a whole.
2. Each gossip interval gives one sample, the mean response time. A peer is judged by the median of
   its recent samples, so a single stall does not count.
"""

from collections import deque
from collections.abc import Mapping
from statistics import median
from typing import Any, Final

from kvnode.rpc.connection import ResponseStats
from kvnode.rpc.operations import Op
from kvnode.rpc.schema import Operation
from kvnode.topology.ids import NodeId

#: The receiver serves these by itself, at a cost that is the same on every node.
_COMPARED_OPS: Final = (
    *(Op.SUMMARY, Op.MERGE, Op.FETCH),
    *(Op.RESERVE_ALL, Op.CLAIM_ALL, Op.CONSUME_ALL),
)
WINDOW_S: Final = 20.0
_SAMPLES_MIN: Final = 6
#: A slow peer takes at least this long, and this many times as long as the other peers.
_SLOW_S: Final = 0.025
_SLOW_FACTOR: Final = 4


class _Samples:
    """The recent response times of one peer for one operation."""

    def __init__(self) -> None:
        self._count, self._total_s = 0, 0.0
        #: (time, mean response time), oldest first.
        self.recent: deque[tuple[float, float]] = deque()

    def update(self, stats: ResponseStats, now_s: float) -> None:
        if count := stats.count - self._count:
            self.recent.append((now_s, (stats.total_latency_s - self._total_s) / count))
            self._count, self._total_s = stats.count, stats.total_latency_s
        while self.recent and self.recent[0][0] < now_s - WINDOW_S:
            self.recent.popleft()


class SlowPeers:
    """One node's view of how quickly the other nodes of its region respond."""

    def __init__(self) -> None:
        self._samples: dict[Operation[Any, Any], dict[NodeId, _Samples]] = {}
        #: The usual response time of each slow peer, in seconds.
        self.response_s_by_node: dict[NodeId, float] = {}

    def update(
        self, totals: Mapping[NodeId, Mapping[Operation[Any, Any], ResponseStats]], now_s: float
    ) -> None:
        """Take a sample, given the totals of all responses from the region's nodes so far."""
        slow: dict[NodeId, float] = {}
        for op in _COMPARED_OPS:
            earlier = self._samples.get(op, {})
            by_peer = self._samples[op] = {
                peer: earlier.get(peer) or _Samples() for peer in totals if op in totals[peer]
            }
            for peer, samples in by_peer.items():
                samples.update(totals[peer][op], now_s)
            usual_s = {
                peer: median(mean_s for _, mean_s in samples.recent)
                for peer, samples in by_peer.items()
                if len(samples.recent) >= _SAMPLES_MIN
            }
            for peer, own_s in usual_s.items():
                if own_s >= _SLOW_S and _stands_out(peer, usual_s):
                    slow[peer] = max(own_s, slow.get(peer, 0.0))
        self.response_s_by_node = slow


def _stands_out(peer: NodeId, usual_s: Mapping[NodeId, float]) -> bool:
    others_s = [seconds for other, seconds in usual_s.items() if other != peer]
    return bool(others_s) and usual_s[peer] >= _SLOW_FACTOR * median(others_s)
