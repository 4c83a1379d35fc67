"""``VoteCopier`` restores the votes of a replica that is on probation, from those of its peers.

A majority may have elected a document whose record is on no replica yet, for example because it was
stored as hints. If one of the voters loses its disk, a repair of records leaves only a minority
that knows of the document, and the others could elect a second one.

Rules
-----
1. Of its own vote and its peers' votes for a key, the replica keeps that with the highest ballot.
   If a document was elected, that vote is for it or for a successor.
2. A copied vote is like an ACCEPT request that arrives late. It may be below the replica's promise,
   because the ballots that the replica took part in before its probation have timed out.
3. Votes are copied only within a region, since regions hold separate elections.
4. A peer sends no votes of a partition that it may not read, because their documents may have been
   deleted and purged.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from kvnode.errors import StoreError
from kvnode.model.codec import RECORD_BYTES_MAX
from kvnode.replica.votes import decode_vote
from kvnode.rpc.batches import check_partition
from kvnode.rpc.connection import Handler, Responder, RpcFailure
from kvnode.rpc.dispatch import route
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import ListVotes
from kvnode.rpc.response_types import VotesPage
from kvnode.services.context import ServiceBase
from kvnode.topology.ids import DOCUMENT_ID_BYTES, NodeId, partition_of

_VOTES_PER_PAGE_MAX: Final = 256


class VoteCopier(ServiceBase):
    """Copies a peer's open votes, and sends this replica's votes to peers."""

    async def copy(self, peer: NodeId, partitions: Iterable[int]) -> set[int]:
        """Copy a peer's votes, and return the partitions for which that is complete."""
        remaining, after = set(partitions), b""
        while remaining:
            request = ListVotes(sorted(remaining), after)
            response = await self._requester.send(peer, Op.VOTES, request, 3 * len(remaining))
            if isinstance(response, RpcFailure):
                return set()
            remaining.difference_update(response.unreadable_partitions)
            if not response.votes:
                break
            for document_id, encoded in response.votes:
                if len(document_id) != DOCUMENT_ID_BYTES or document_id <= after:
                    return set()
                after, partition = document_id, self._partition_of(document_id)
                if partition in remaining and not self._adopt(partition, document_id, encoded):
                    remaining.remove(partition)
        return remaining

    def _adopt(self, partition: int, document_id: bytes, encoded: bytes) -> bool:
        """Apply rule 1 to a peer's vote. Returns False if this must be tried again later."""
        replica = self._replica
        if not replica.states.may_read(partition) or partition not in replica.states.probation:
            return False
        try:
            vote, own = decode_vote(document_id, encoded), replica.votes.get(document_id)
            stored = replica.records.get_including_uncommitted(document_id)
            record = None if stored is None else replica.decode_stored(document_id, stored)
            if vote.proposal.is_covered_by(record) or (own and own.ballot >= vote.ballot):
                return True
            replica.disk.require_disk_space()
            replica.require_write_capacity([(document_id, encoded)])
            replica.votes.require_space(1)
        except StoreError:
            return False
        promised, _ = replica.promises.get(document_id)
        header = replica.votes.put(document_id, encoded)
        replica.erasure_orders.note_vote(vote.proposal.create)
        replica.promises.put(max(promised, vote.ballot), [document_id], [header])
        return True

    def _partition_of(self, document_id: bytes) -> int:
        return partition_of(document_id, self._rings.partitions)

    def handlers(self) -> Mapping[int, Handler]:
        return route(Op.VOTES, self._handle_votes)

    def _handle_votes(
        self, connection: Responder[VotesPage], request_id: int, _: float, request: ListVotes
    ) -> None:
        partitions, after = request.partitions, request.after
        for partition in partitions:
            check_partition(partition, self._rings.partitions)
        replica = self._replica
        readable = set(filter(replica.states.may_read, partitions))
        ids = sorted(
            document_id
            for document_id in replica.votes.open
            if document_id > after and self._partition_of(document_id) in readable
        )
        rows, size_bytes = list[tuple[bytes, bytes]](), 0
        for document_id in ids:
            if vote := replica.votes.get(document_id):
                encoded = vote.encode(document_id)
                is_full = size_bytes + len(encoded) > RECORD_BYTES_MAX
                if rows and (is_full or len(rows) == _VOTES_PER_PAGE_MAX):
                    break
                rows.append((document_id, encoded))
                size_bytes += len(encoded)
        unreadable = [partition for partition in partitions if partition not in readable]
        overhead_bytes = 2 * DOCUMENT_ID_BYTES * len(rows) + 3 * len(unreadable)
        connection.reply(request_id, VotesPage(rows, unreadable), size_bytes + overhead_bytes)
