"""``Format5Voter`` is a replica's side of the vote on which body wins an idempotency key.

The votes are stored by ``kvnode.replica.format5_votes``.

Rules
-----
1. A replica votes only in partitions from which it may serve reads.
2. A vote is reported to a coordinator only once it is durable.
3. ``Replica`` takes no part in an election. It only deletes the vote of a document that it removes
   or erases, in the same batch.
4. A replica does not vote once the cluster has format 6, whose elections would not see the vote.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from kvnode.capacity.capacity import Capacity
from kvnode.errors import CorruptRecord, IdempotencyVoteNotGranted, NotPartitionOwner, ReplicaFenced
from kvnode.model.codec import fingerprint_of, is_erased, verify
from kvnode.model.record import FINGERPRINT_BYTES
from kvnode.replica.handlers import new_merge_reply_callback
from kvnode.replica.replica import LocalMergeDiscrepancies, MergeDoneCallback, Replica
from kvnode.rpc.batches import check_raw_document_id, parse_record_pairs
from kvnode.rpc.connection import Handler, Responder
from kvnode.rpc.operations import MERGE_RECORDS_MAX, Fields, Op
from kvnode.state.cluster_state import ClusterFormat
from kvnode.topology.ids import partition_of


class Format5Voter:
    """Casts a replica's votes on idempotency keys, for the local coordinator and for peers."""

    def __init__(self, replica: Replica, cluster_format: ClusterFormat) -> None:
        self._replica = replica
        self._cluster_format = cluster_format
        self._partitions = replica.records.forest.partitions

    def vote_on_idempotency_key(
        self, document_id: bytes, fingerprint: bytes, done: Callable[[bytes, bytes | None], None]
    ) -> None:
        """Vote on which request body wins an idempotency key (``kvnode.replica.format5_votes``).

        Args:
            done: Called when the vote is durable. It gets the fingerprint for which this replica
                voted, now or earlier, and the stored record if there is one.

        Raises:
            Overloaded, NotPartitionOwner, CorruptRecord, ReplicaFenced: No vote was cast. See
                ``Replica.merge_verified`` for the causes.
        """
        replica = self._replica
        self._require_format_5()
        replica.require_write_capacity()
        partition = partition_of(document_id, self._partitions)
        if not replica.states.owns(partition):
            raise NotPartitionOwner("this node is not a replica of the partition")
        if not replica.states.is_trusted(partition):
            raise ReplicaFenced(
                "this replica is being rebuilt, or the other replicas have not yet confirmed that "
                "its data is up to date"
            )
        stored = replica.records.get_including_uncommitted(document_id)
        if stored is not None:
            replica.decode_stored(document_id, stored)
        if stored is not None and is_erased(stored):
            # A retried create must not write the erased fingerprint back to disk.
            voted = bytes(FINGERPRINT_BYTES)
        else:
            voted = replica.format5_votes.cast(document_id, fingerprint, counts=stored is None)
        replica.disk.call_when_durable(partial(done, voted, stored), deferrable=False)

    def vote_for_new_records(self, pairs: Iterable[tuple[bytes, bytes]]) -> list[int]:
        """Cast this replica's votes in the idempotency key elections of several new documents.

        For each (id, record) pair, the replica votes for that record's body. Returns the positions
        of the records that did not get the vote, for example because their document already exists.

        The caller must not report the votes to another node before they are durable. If this raises
        Overloaded, no vote was cast.
        """
        replica = self._replica
        self._require_format_5()
        replica.require_write_capacity()
        contested = []
        for position, (document_id, encoded) in enumerate(pairs):
            fingerprint = fingerprint_of(encoded)
            try:
                has_vote = (
                    replica.states.may_read(partition_of(document_id, self._partitions))
                    and replica.records.get_including_uncommitted(document_id) is None
                    and replica.format5_votes.cast(document_id, fingerprint, counts=True)
                    == fingerprint
                )
            except CorruptRecord:
                # The full election encounters the same corruption, and reports it.
                has_vote = False
            if not has_vote:
                contested.append(position)
        return contested

    def _require_format_5(self) -> None:
        if self._cluster_format.allows_generations:
            raise IdempotencyVoteNotGranted("the cluster's upgrade has just been finalized")

    def vote_and_merge(self, pairs: list[tuple[bytes, bytes]], done: MergeDoneCallback) -> None:
        """Vote on the idempotency keys of new records, and store the accepted records in one step.

        A record is rejected if this replica already has a record or another vote for its key, or
        cannot vote now. ``done`` is called once the votes and records are durable.

        Raises:
            Overloaded, CorruptRecord, UnsupportedFormat: no record was stored.
        """
        for pair in pairs:
            verify(*pair)
        self._replica.require_write_capacity(pairs)
        contested = self.vote_for_new_records(pairs)
        if not contested:
            self._replica.merge_all(pairs, done, checked=True)
            return
        error = IdempotencyVoteNotGranted(
            "this replica did not vote for the record: it already has a record or another vote "
            "for the idempotency key, or cannot vote now"
        )
        discrepancies: LocalMergeDiscrepancies = dict.fromkeys(contested, error)
        elected = [position for position in range(len(pairs)) if position not in discrepancies]

        def on_merged(merge_discrepancies: LocalMergeDiscrepancies) -> None:
            done(
                discrepancies
                | {elected[index]: held for index, held in merge_discrepancies.items()}
            )

        self._replica.merge_all([pairs[position] for position in elected], on_merged, checked=True)


class Format5VoterHandlers:
    """Validates VOTE and VOTE_MERGE requests from peers, and passes them to the voter."""

    def __init__(self, key_voter: Format5Voter, capacity: Capacity) -> None:
        self._key_voter, self._capacity = key_voter, capacity

    def handlers(self) -> Mapping[int, Handler]:
        return {Op.VOTE: self._handle_vote, Op.VOTE_MERGE: self._handle_vote_and_merge}

    def _handle_vote(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        document_id, fingerprint = fields
        check_raw_document_id(document_id)
        if not (isinstance(fingerprint, bytes) and len(fingerprint) == FINGERPRINT_BYTES):
            raise TypeError(
                "invalid request to vote on an idempotency key (VOTE request): the hash of the "
                f"request body (fingerprint) must be {FINGERPRINT_BYTES} bytes"
            )
        voted = partial(_reply_with_vote, connection, request_id)
        self._key_voter.vote_on_idempotency_key(document_id, fingerprint, voted)

    def _handle_vote_and_merge(
        self, connection: Responder, request_id: int, _: float, fields: Fields
    ) -> None:
        hint_for, _deferrable, sender_purged, flat = fields
        if hint_for is not None or sender_purged is not None or not isinstance(flat, list):
            raise TypeError(
                "invalid replica write (VOTE_MERGE request): the fields 'hint_for' and "
                "'sender_purged' must be None, and the records must be a list"
            )
        pairs = parse_record_pairs(flat, MERGE_RECORDS_MAX)
        merged = new_merge_reply_callback(connection, request_id, self._capacity, flat)
        self._key_voter.vote_and_merge(pairs, merged)


def _reply_with_vote(
    connection: Responder, request_id: int, voted: bytes, held: bytes | None
) -> None:
    connection.reply(request_id, [voted, held], len(held) if held else 0)
