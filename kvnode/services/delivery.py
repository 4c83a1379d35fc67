"""Sends records to other replicas, and interprets their responses."""

from collections.abc import Iterable

from kvnode.errors import StaleCopy
from kvnode.rpc.connection import Lost, Outcome
from kvnode.rpc.merges import Awaited, Merges
from kvnode.rpc.operations import FetchResult
from kvnode.topology.ids import DocumentId, NodeId
from kvnode.topology.ring import Target


async def deliver(
    merges: Merges,
    records: Iterable[tuple[NodeId, DocumentId, bytes]],
    deadline_s: float,
    *,
    sender_purged: int | None = None,
) -> list[bytes | Lost | None]:
    """Send each record to an owner of its document, and wait for all answers.

    A record has arrived when the owner has it on disk, if only in quarantine. But what the sender
    vouches for, because it is purged up to ``sender_purged``, must be merged.

    Returns:
        For each record why it has not arrived, or what the owner holds now if that is another one.
    """
    sent = []
    for owner, document_id, encoded in records:
        sender = Awaited()
        sent.append(sender)
        flat = [document_id, encoded]
        merges.send([Target(owner)], flat, deadline_s, sender, sender_purged=sender_purged)
    outcomes = [await sender.outcome for sender in sent]
    if sender_purged is not None:
        return outcomes
    late = StaleCopy.code
    return [None if isinstance(one, Lost) and one.code == late else one for one in outcomes]


def is_absent(answer: Outcome) -> bool:
    """Whether an owner says, and can vouch, that it has nothing."""
    return not isinstance(answer, Lost) and answer[0] == FetchResult.ABSENT


def record_in(answer: Outcome) -> bytes | None:
    """The record that an owner has; None if it has none, is not sure, or did not answer."""
    if isinstance(answer, Lost) or answer[0] != FetchResult.FOUND:
        return None
    encoded: bytes | None = answer[1]
    return encoded
