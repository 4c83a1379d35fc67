"""Reads an id's newest record from all regions, and reports whether a newer one may exist.

An erasure learns a key's generation and a document's recovered copies this way. Both are
acknowledged only by a majority of one region's replicas, so a read can miss them only if it misses
such a majority. Those replicas are then *unread*.
"""

from collections.abc import Container
from typing import NamedTuple

from kvnode.admin.reports import report_document_replicas
from kvnode.admin.traces import PEER_TIMEOUT_S
from kvnode.model.codec import decode
from kvnode.model.record import Record, merge_oldest_first
from kvnode.node import Node
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import Fetch
from kvnode.rpc.requests import Requester
from kvnode.rpc.response_types import FetchResponse, FetchResult
from kvnode.services.delivery import record_from_response
from kvnode.services.integrity import is_record_valid
from kvnode.topology.ids import DocumentId, NodeId, partition_of
from kvnode.views.nodes import ReplicaView


class NewestRecord(NamedTuple):
    """The merge of the readable records and hints of an id."""

    record: Record
    #: The replicas that may have an acknowledged document which is newer than ``record``.
    unread_nodes: set[NodeId]


async def fetch_newest_record(
    node: Node, stored_id: DocumentId, *, owners_only: bool = False
) -> NewestRecord:
    """Query all nodes for an id, or only its replicas."""
    requester, peers = Requester(node.transport, node.clock, PEER_TIMEOUT_S), node.all_peers()
    if owners_only:
        owners = node.rings.owners(partition_of(stored_id, node.rings.partitions))
        peers = [peer for peer in peers if peer in owners]
    of_peers = await requester.send_all(peers, Op.FETCH, Fetch(stored_id, None))
    own = FetchResponse(*node.replica.fetch(stored_id, None))
    records: dict[NodeId, Record] = {}
    declined: set[NodeId] = set()
    for name, response in [(node.own_settings.node_id, own), *of_peers]:
        if isinstance(response, RpcFailure):
            continue
        encoded = record_from_response(response)
        if encoded and is_record_valid(stored_id, encoded):
            records[name] = decode(stored_id, encoded)
        elif response.result is FetchResult.ABSENT:
            records[name] = Record()
        else:
            declined.add(name)
    newest = merge_oldest_first([Record(), *records.values()])
    unread = _missing_majorities(node, stored_id, records)
    if unread & declined:
        # A region may be fenced for hours. Its replicas still report the metadata of their records.
        views = (await report_document_replicas(node, "", stored_id)).replicas
        unread -= {NodeId(view.node) for view in views if _has_nothing_newer(view, newest)}
    return NewestRecord(newest, unread)


def _missing_majorities(node: Node, stored_id: DocumentId, read: Container[NodeId]) -> set[NodeId]:
    """Return the replicas that were not read, of each active region where they are a majority."""
    partition = partition_of(stored_id, node.rings.partitions)
    unread: set[NodeId] = set()
    states = node.state.region_states
    for region, ring in node.rings.by_region.items():
        if states.is_gone(region) or not states.has_own_writes(region):
            continue
        replicas = ring.replicas_serving_reads(partition)
        missing = [name for name in replicas if name not in read]
        if 2 * len(missing) > len(replicas):
            unread.update(missing)
    return unread


def _has_nothing_newer(view: ReplicaView, newest: Record) -> bool:
    if not view.has_responded or view.is_corrupt:
        return False
    return view.record is None or (
        newest != Record() and view.record.generation <= newest.generation
    )
