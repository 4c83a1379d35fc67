"""Builds the context that a node's services share. A test supplies only the parts that it needs."""

from types import SimpleNamespace

import structlog

from kvnode.config.running import RunningSettings
from kvnode.replica.eraser import Eraser
from kvnode.replica.replica import Replica
from kvnode.rpc.request_types import INCARNATION_ID_BYTES
from kvnode.services.context import ServiceContext
from kvnode.state.cluster_state import Incarnation
from kvnode.topology.ids import NodeId
from kvnode.topology.settings import ClusterSettings
from tests.support.replicas import node_state_of
from tests.support.rings import member, rings_with

#: An unlimited budget for what background work may read and send.
UNBOUNDED = SimpleNamespace(allowed_bytes=lambda *_: 1 << 40, spend_bytes=lambda *_: None)


def context_of(node=NodeId("a1"), **parts):  # noqa: B008
    """Build the context for a node's services. Settings tables are named as in the cluster file."""
    rings = parts.get("rings") or rings_with({"a": [(node,)]})
    # ``log`` is where services write their log, and not the table of that name.
    names = [name for name in ClusterSettings.__struct_fields__ if name in parts and name != "log"]
    tables = {name: parts.pop(name) for name in names}
    known = {
        **dict.fromkeys(ServiceContext.__struct_fields__),
        "config": RunningSettings(
            parts.pop("settings", ClusterSettings(cluster_id="0" * 32, node=(), **tables))
        ),
        "node_settings": member(node, rings.region_of.get(node, "a")),
        "incarnation": Incarnation(1, bytes(INCARNATION_ID_BYTES)),
        "rings": rings,
        "background_throttle": UNBOUNDED,
        "log": structlog.get_logger(),
        "is_node_up": lambda _: True,
        "is_down_past_tombstone_retention": lambda _: False,
        "set_writes_allowed": lambda _: None,
    }
    if isinstance(replica := parts.get("replica"), Replica):
        known |= {"node_state": node_state_of(replica), "eraser": Eraser(replica._engine, replica)}
    assert parts.keys() <= known.keys(), parts.keys() - known.keys()
    return ServiceContext(**{**known, **parts})
