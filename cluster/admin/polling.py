"""Polls all nodes for their status and events, with one thread per node.

``kvnode.views.poller`` builds the requests and keeps the results.
"""

import time

from cluster.admin.api import NoResponse
from cluster.admin.cluster import Cluster, map_in_threads
from cluster.admin.findings import diagnose_connection_error
from kvnode.views.nodes import EVENTS_PER_RESPONSE_MAX, NodeStatusSnapshot
from kvnode.views.poller import PolledNode, Poller


def poll_nodes(cluster: Cluster, poller: Poller) -> dict[str, NoResponse]:
    """Poll every node once, and return the error of each node that did not respond."""
    responses = map_in_threads(
        lambda polled: _poll_node(cluster, poller, polled), [*poller.nodes.values()]
    )
    by_node = zip(poller.nodes, responses, strict=True)
    return {name: response for name, response in by_node if isinstance(response, NoResponse)}


def poll_events(
    cluster: Cluster, poller: Poller
) -> tuple[dict[str, list[str]], dict[str, NoResponse]]:
    """Return each node's log lines since the last poll, and the error of each node that failed."""
    lines: dict[str, list[str]] = {name: [] for name in poller.nodes}

    def fetch_pages(polled: PolledNode) -> NoResponse | None:
        while isinstance(response := _poll_node(cluster, poller, polled), NodeStatusSnapshot):
            lines[polled.node.id] += [event.line for event in response.events]
            if len(response.events) < EVENTS_PER_RESPONSE_MAX:
                return None
        return response

    errors = zip(poller.nodes, map_in_threads(fetch_pages, [*poller.nodes.values()]), strict=True)
    return lines, {name: error for name, error in errors if error is not None}


def _poll_node(
    cluster: Cluster, poller: Poller, polled: PolledNode
) -> NodeStatusSnapshot | NoResponse:
    response = cluster.try_send(polled.node, poller.next_poll_request(polled))
    if isinstance(response, NoResponse):
        polled.discard_snapshot(diagnose_connection_error(polled.node, response.__cause__))
    else:
        polled.record_snapshot(response, time.monotonic())
    return response
