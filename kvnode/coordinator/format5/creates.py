"""``Format5Elections`` has the interface of ``kvnode.coordinator.fast_election.KeyElections``."""

import asyncio
from collections.abc import Sequence
from functools import partial

from kvnode.coordinator.context import CoordinatorContext
from kvnode.coordinator.fast_election import allows_fast_election
from kvnode.coordinator.format5.election import hold_election, hold_election_in_each_region
from kvnode.coordinator.format5.fast_election import OneRoundKeyElection
from kvnode.coordinator.placement import WritePlan
from kvnode.coordinator.write_starter import WriteStarter
from kvnode.errors import (
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    StoreError,
    Unavailable,
    WriteTimeout,
)
from kvnode.model.record import Record
from kvnode.rpc.handshake import VOTE_AND_MERGE_RPC_FEATURE
from kvnode.store import (
    EncodedRecords,
    UniformWriteResults,
    WriteOptions,
    WriteResult,
    WriteResultOrError,
    check_repeated_idempotency_key,
)
from kvnode.tracing import CURRENT_SPAN


class Format5Elections:
    """Creates documents after a single-ballot vote on their bodies."""

    def __init__(self, context: CoordinatorContext, writes: WriteStarter) -> None:
        self._context = context
        self._writes = writes

    async def create(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> WriteResultOrError:
        """Create one document in two steps: vote, then write."""
        assert record.create is not None
        context, fingerprint = self._context, record.create.fingerprint
        elect = partial(hold_election, context, context.placement.ring)
        if options.quorum_in_each_region:
            elect = partial(hold_election_in_each_region, context)
        try:
            held = await elect(document_id, fingerprint, deadline_s)
            if held is not None:
                self._require_same_document(held, record, options)
            stored = await self._writes.put(document_id, held or record, options, deadline_s)
            self._require_same_document(stored.record, record, options)
        except StoreError as error:
            return error.with_traceback(None)
        return stored

    async def create_if_unused(
        self, records: EncodedRecords, options: WriteOptions, deadline_s: float
    ) -> Sequence[WriteResultOrError | None]:
        """Vote and write in one round trip. The results are None if that is not possible.

        A traced create always votes in a separate round trip, so that its trace shows each vote.
        """
        plan = self._writes.plan_for_document(records.flat[0], sloppy=options.sloppy)
        is_possible = partial(self._can_use_one_round_election, records.flat[0], plan, options)
        if (
            options.quorum_in_each_region
            or CURRENT_SPAN.get() is not None
            or not allows_fast_election(plan)
            or not is_possible()
        ):
            return [None] * len(records)
        election = OneRoundKeyElection(
            self._context, records, plan, options, deadline_s, is_possible
        )
        election.start()
        if (write := await election.write_results_or_none) is not None:
            results = await write
            if isinstance(results, UniformWriteResults):
                return results
            return [
                self._result_or_key_conflict(result, record, options)
                for (_, record), result in zip(records, results, strict=True)
            ]
        if not election.were_records_sent:
            return [None] * len(records)
        return await asyncio.gather(*(self._retry(*pair, options, deadline_s) for pair in records))

    def _can_use_one_round_election(
        self, document_id: bytes, plan: WritePlan, options: WriteOptions
    ) -> bool:
        context, writes = self._context, self._writes
        for peer in plan.peer_targets:
            if not context.peers.peer_supports_feature(peer.node, VOTE_AND_MERGE_RPC_FEATURE):
                return False
        return (
            writes.plan_for_document(document_id, sloppy=options.sloppy) is plan
            and not context.clock_guard.is_wrong_or_jumped_back
            and context.clock.monotonic_s() >= context.assume_voter_down_until_s
            and writes.admission_error(plan, options.quorum) is None
        )

    async def _retry(
        self, document_id: bytes, record: Record, options: WriteOptions, deadline_s: float
    ) -> WriteResultOrError:
        """Create one document in two steps, after the combined step has failed.

        A peer may have stored the document in the combined step, so a failure now has an unknown
        outcome.
        """
        result = await self.create(document_id, record, options, deadline_s)
        if isinstance(
            result, WriteResult | IdempotencyKeyReused | IdempotencyKeyDeleted | WriteTimeout
        ):
            return result
        acked = result.acked if isinstance(result, Unavailable) else 0
        return WriteTimeout(str(result), acked=acked, required=options.quorum)

    def _result_or_key_conflict(
        self, result: WriteResultOrError, wanted: Record, options: WriteOptions
    ) -> WriteResultOrError:
        """Return a write's result, or an error if a replica has another document for the key."""
        if isinstance(result, WriteResult):
            try:
                self._require_same_document(result.record, wanted, options)
            except StoreError as error:
                return error.with_traceback(None)
        return result

    def _require_same_document(self, held: Record, wanted: Record, options: WriteOptions) -> None:
        assert wanted.create is not None
        check_repeated_idempotency_key(held, wanted.create, options, self._context.clock.wall_ms())
