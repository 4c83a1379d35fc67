"""Sends records to other replicas, and interprets their responses."""

from collections.abc import Iterable

from kvnode.errors import StaleCopy
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.merges import MergeBatcher, MergeResponseFuture
from kvnode.rpc.response_types import FetchResponse, FetchResult
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.ring import ReplicaTarget


async def deliver_records_to_replicas(
    merges: MergeBatcher,
    records: Iterable[tuple[NodeId, DocumentId, bytes]],
    deadline_s: float,
    *,
    sender_purged: int | None = None,
) -> list[bytes | RpcFailure | None]:
    """Send each record to one replica of its document, and wait for all responses.

    A record is delivered once the replica has written it to disk. If the document may have been
    deleted and purged, the replica stores the record in its quarantine instead of serving it.

    Args:
        records: The receiving replica, document id and encoded record of each delivery.
        sender_purged: The time bucket up to which the sender has purged tombstones. By passing it,
            the sender guarantees that the documents were not purged. A quarantined record is then
            reported as a failure. With None, a quarantined record counts as delivered.

    Returns:
        One result for each record, in order. The result is ``RpcFailure`` if the delivery failed.
        It is the replica's merged record if that differs from the record sent. Otherwise it is
        None.
    """
    sent = []
    for owner, document_id, encoded in records:
        sender = MergeResponseFuture()
        sent.append(sender)
        flat = [document_id, encoded]
        merges.send([ReplicaTarget(owner)], flat, deadline_s, sender, sender_purged=sender_purged)
    outcomes = [await sender.result_future for sender in sent]
    if sender_purged is not None:
        return outcomes
    stale = StaleCopy.code
    return [
        None if isinstance(outcome, RpcFailure) and outcome.code == stale else outcome
        for outcome in outcomes
    ]


def response_confirms_record_absent(response: FetchResponse | RpcFailure) -> bool:
    """Return whether a FETCH response confirms that the replica has no such record."""
    return not isinstance(response, RpcFailure) and response.result is FetchResult.ABSENT


def record_from_response(response: FetchResponse | RpcFailure) -> bytes | None:
    """Return the record in a FETCH response, or None if it has none or the request failed."""
    if isinstance(response, RpcFailure) or response.result is not FetchResult.FOUND:
        return None
    return response.record
