"""Hinted handoff: when a node is available again, delivers the writes that it missed.

A *hint* is a write that this node stores for a replica that missed it, the hint's *target*.

Rules
-----
1. A hint is deleted only after its target has acknowledged it as durable, and only if the hint has
   not changed since it was sent. The delivery also counts if the target stores the record in its
   quarantine.
2. Targets don't wait for each other: each has its own batch in flight, and all share one rate
   limit.
3. A target's hints are sent in rounds. Each batch continues after the last id of the previous
   batch, so rejected hints don't block the others. If an entire batch fails, the target is retried
   with exponential backoff until a delivery succeeds.
4. A hint that is corrupt on this disk is dropped and counted. A hint from a newer release is sent
   unchanged, and stays until a node accepts it.
5. An expired hint is dropped only once some replica has its document. If all replicas missed a
   write, its hints are the only copies. Until then the hint is kept, however old it is. While a
   target is down, its hints are scanned whenever the oldest of them expires.
6. A hint whose target no longer owns the document is delivered to a current replica. After a layout
   change, all hints are scanned to find such hints.

Source: DeCandia et al., "Dynamo", SOSP 2007, section 4.6.
"""

import asyncio
from collections import Counter
from math import inf
from typing import Final, NamedTuple

import msgspec

from kvnode.errors import ReadFailed, Unreadable, UnsupportedFormat
from kvnode.model.codec import decode
from kvnode.model.record import merge
from kvnode.replica.hints import HintRemovalReason, decode_hint
from kvnode.rpc.connection import RpcFailure
from kvnode.runtime.ports import is_last_page
from kvnode.services.backoff import Backoff
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.services.delivery import deliver_records_to_replicas
from kvnode.services.integrity import is_record_corrupt
from kvnode.services.service import RunOutcome, Sleeper
from kvnode.topology.ids import DocumentId, NodeId, PartitionId, partition_of

#: The most hints in one batch.
HINTS_PER_BATCH: Final = 128


class _HintDelivery(NamedTuple):
    """A hint that is being delivered.

    The receiver is normally the hint's target. It can be another replica if the hint has expired,
    or if the target no longer owns the partition.
    """

    receiver: NodeId
    document_id: DocumentId
    encoded_hint: bytes
    #: The outcome to count if the receiver accepts the hint.
    hint_removal_reason: HintRemovalReason


class _TargetDeliveryState(msgspec.Struct):
    """The state of hint delivery to one target node."""

    #: The id after which the next batch starts. It is empty between rounds.
    resume_after_id: bytes = b""
    backoff: Backoff = msgspec.field(default_factory=Backoff)
    delivery_task: asyncio.Task[None] | None = None
    #: Whether all hints must be scanned, because the layout may have changed since the last round
    #: started, or because no replica could accept a hint.
    must_rescan_all_hints: bool = True


class Handoff(ServiceBase):
    """Delivers stored hints to their targets, and drops those that are no longer needed."""

    name = "handoff"
    interval_s = 0.5

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._hints = self._replica.hints
        self._target_states: dict[NodeId, _TargetDeliveryState] = {}
        #: The target that was served last. The next one in order is served first.
        self._last_delivery_target: NodeId | None = None
        #: The time at which ``flush`` gives up, once this node is stopping.
        self._flush_deadline_s = inf
        self._sleeper = Sleeper()
        self._hints.on_first_hint = self._sleeper.wake

    def peer_connected(self, node: NodeId) -> None:
        """Reset the backoff of a target that has reconnected, because it has likely recovered."""
        if node in self._target_states:
            self._target_states[node].backoff.reset()

    def layout_changed(self) -> None:
        for state in self._target_states.values():
            state.must_rescan_all_hints = True

    def backoff_remaining_s(self, target: NodeId) -> float:
        """Return the time until a failed target is retried, or 0 if it is not in backoff."""
        state = self._target_states.get(target)
        return max(0.0, state.backoff.retry_at_s - self._clock.monotonic_s()) if state else 0.0

    async def run_once(self) -> RunOutcome | asyncio.Future[None]:
        work = await self._deliver_some_hints()
        # While there are hints, polling notices that a target is up, or that a hint has expired.
        if work is RunOutcome.IDLE and not self._hints.stored_count:
            return self._sleeper.sleep()
        return work

    async def _deliver_some_hints(self) -> RunOutcome:
        work = self._start_hint_deliveries()
        in_flight = {
            target: state.delivery_task
            for target, state in self._target_states.items()
            if state.delivery_task
        }
        if not in_flight:
            return work
        await asyncio.wait(
            in_flight.values(), timeout=self.interval_s, return_when=asyncio.FIRST_COMPLETED
        )
        for target, task in in_flight.items():
            if task.done():
                self._target_states[target].delivery_task = None
                # Re-raise the task's exception, so that a bug in it stops the node.
                task.result()
        return RunOutcome.BUSY

    async def flush(self, timeout_s: float) -> None:
        """Deliver as many hints as possible within a timeout. The rest stay on disk."""
        self._flush_deadline_s = self._clock.monotonic_s() + timeout_s
        while self._clock.monotonic_s() < self._flush_deadline_s:
            try:
                work = await self._deliver_some_hints()
            except ReadFailed:
                break
            if work is RunOutcome.IDLE:
                return
            if work is RunOutcome.THROTTLED:
                await asyncio.sleep(self.interval_s / 10)
        in_flight = [
            state.delivery_task for state in self._target_states.values() if state.delivery_task
        ]
        for task in in_flight:
            task.cancel()
        await asyncio.gather(*in_flight, return_exceptions=True)

    def _start_hint_deliveries(self) -> RunOutcome:
        work = RunOutcome.IDLE
        ready = [
            target
            for target in self._targets_in_round_robin_order()
            if self._should_process_hints_for(target)
        ]
        for number, target in enumerate(ready):
            left_bytes = self._background_throttle.allowed_bytes(
                self.name, self._clock.monotonic_s()
            )
            if left_bytes <= 0:
                return RunOutcome.THROTTLED if work is RunOutcome.IDLE else work
            batch = self._next_hint_batch(target, max(1, left_bytes // (len(ready) - number)))
            state = self._target_states[target]
            work = RunOutcome.BUSY if batch or state.resume_after_id else work
            if batch:
                self._background_throttle.spend_bytes(
                    self.name, sum(len(delivery.encoded_hint) for delivery in batch)
                )
                self._last_delivery_target = target
                state.delivery_task = asyncio.get_running_loop().create_task(
                    self._deliver_batch(target, batch), name=f"handoff to {target}"
                )
        return work

    def _targets_in_round_robin_order(self) -> list[NodeId]:
        targets = [target for target, _ in self._hints.target_nodes_with_stats()]
        for target in targets:
            self._target_states.setdefault(target, _TargetDeliveryState())
        start = (
            targets.index(self._last_delivery_target) + 1
            if self._last_delivery_target in targets
            else 0
        )
        return targets[start:] + targets[:start]

    def _should_process_hints_for(self, target: NodeId) -> bool:
        """Return whether to process the hints for the node ``target`` now.

        Hints are sent while the target is up. While it is down, they are only scanned, to find
        hints that have expired or whose partition has moved to another node (module rules 5 and 6).
        """
        state = self._target_states[target]
        if state.delivery_task or self._clock.monotonic_s() < state.backoff.retry_at_s:
            return False
        # A round that has started is finished even if its target goes down, so that the age of the
        # oldest hint is known.
        certainly_passed_ms = self._node_state.clock_guard.earliest_possible_now_ms()
        is_due = (
            state.must_rescan_all_hints
            or state.resume_after_id
            or self._hints.is_expiry_scan_due(target, certainly_passed_ms)
        )
        is_member = target in self._rings.layouts[self._region].ids
        return bool(is_due) or not is_member or self._is_up(target)

    def _next_hint_batch(self, target: NodeId, size_bytes: int) -> list[_HintDelivery]:
        """Return the next hints for a target, up to about ``size_bytes`` in total.

        Hints that are corrupt or no longer needed are dropped along the way.
        """
        state, hints, now_ms = self._target_states[target], self._hints, self._clock.now_ms()
        certainly_passed_ms = self._node_state.clock_guard.earliest_possible_now_ms()
        found = hints.page_for_target(target, state.resume_after_id, HINTS_PER_BATCH)
        if not state.resume_after_id:
            state.must_rescan_all_hints = False
            hints.start_expiry_scan(target, now_ms)
        batch: list[_HintDelivery] = []
        dropped: Counter[HintRemovalReason] = Counter()
        kept_count = 0
        for document_id, encoded_hint in found:
            if size_bytes <= 0:
                break
            state.resume_after_id = document_id
            stored_at_ms, record = decode_hint(encoded_hint)
            partition = partition_of(document_id, self._rings.partitions)
            is_expired = hints.is_expired(stored_at_ms, certainly_passed_ms)
            is_moved = target not in self._rings.owners_in_region(self._region, partition)
            removal_reason: HintRemovalReason = (
                "expired" if is_expired and not is_moved else "delivered"
            )
            if is_record_corrupt(document_id, record):
                # Check locally, because a target's "corrupt record" error may refer to its own
                # copy.
                removal_reason = "corrupt"
            if removal_reason == "corrupt" or (
                (is_expired or is_moved) and self._is_stored_locally(document_id, record)
            ):
                dropped[removal_reason] += hints.remove_hint(
                    target, document_id, encoded_hint, removal_reason
                )
                continue
            if is_expired:
                hints.schedule_expiry_scan(target, certainly_passed_ms)
            else:
                hints.update_oldest_hint_time(target, stored_at_ms)
            receiver = self._choose_receiver(None if is_expired or is_moved else target, partition)
            if receiver is not None:
                batch.append(_HintDelivery(receiver, document_id, encoded_hint, removal_reason))
                size_bytes -= len(encoded_hint)
            elif is_expired or is_moved:
                kept_count += 1
                state.must_rescan_all_hints = state.must_rescan_all_hints or is_moved
        else:
            if is_last_page(found, HINTS_PER_BATCH):
                state.resume_after_id = b""
        self._log_hint_outcomes(target, dropped, kept_count)
        if kept_count and not batch:
            state.backoff.record_failure(self._clock.monotonic_s())
        return batch

    def _choose_receiver(self, target: NodeId | None, partition: PartitionId) -> NodeId | None:
        """Return the node that should receive a hint, or None if no suitable node is up.

        If ``target`` is given, only that node is suitable. Otherwise any other replica of the
        partition is.
        """
        owners = self._rings.by_region[self._region].replicas_counted_in_quorum(partition)
        receivers = (
            [owner for owner in owners if owner != self._node] if target is None else [target]
        )
        return next(filter(self._is_up, receivers), None)

    def _is_stored_locally(self, document_id: DocumentId, record: bytes) -> bool:
        """Return whether this node stores the hinted record, or a record that supersedes it."""
        if not self._states.may_read(partition_of(document_id, self._rings.partitions)):
            return False
        try:
            held = self._replica.get(document_id)
            return held is not None and merge(held[0], decode(document_id, record)) is held[0]
        except Unreadable, UnsupportedFormat:
            return False

    async def _deliver_batch(self, target: NodeId, batch: list[_HintDelivery]) -> None:
        deadline_s = min(self._request_deadline_s(), self._flush_deadline_s)
        records = [
            (delivery.receiver, delivery.document_id, decode_hint(delivery.encoded_hint)[1])
            for delivery in batch
        ]
        outcomes = await deliver_records_to_replicas(self._merge_batcher, records, deadline_s)
        state, arrived, lost = (
            self._target_states[target],
            Counter[HintRemovalReason](),
            list[tuple[_HintDelivery, RpcFailure]](),
        )
        for delivery, held in zip(batch, outcomes, strict=True):
            if isinstance(held, RpcFailure):
                lost.append((delivery, held))
            else:
                arrived[delivery.hint_removal_reason] += 1
                self._hints.remove_hint(
                    target,
                    delivery.document_id,
                    delivery.encoded_hint,
                    delivery.hint_removal_reason,
                )
        await self._disk.wait_until_durable()
        state.must_rescan_all_hints = state.must_rescan_all_hints or any(
            delivery.receiver != target for delivery, _ in lost
        )
        moved = any(delivery.receiver != target for delivery in batch)
        self._log_hint_outcomes(
            target,
            arrived,
            sum(delivery.hint_removal_reason == "expired" for delivery, _ in lost),
            moved=moved,
        )
        if arrived:
            state.backoff.reset()
        else:
            state.backoff.record_failure(self._clock.monotonic_s())
            reason, wait_s = lost[-1][1].code, state.backoff.wait_s
            self._log.info("handoff.postponed", target=target, reason=reason, wait_s=wait_s)

    def _log_hint_outcomes(
        self,
        target: NodeId,
        removed_counts: Counter[HintRemovalReason],
        kept_count: int,
        *,
        moved: bool = False,
    ) -> None:
        for removal_reason, count in (+removed_counts).items():
            if removal_reason == "delivered":
                to_others = {"moved": True} if moved else {}
                self._log.info("hint.delivered", target=target, hints=count, **to_others)
            else:
                self._log.warning("hint.dropped", reason=removal_reason, target=target, hints=count)
        if kept_count:
            self._log.warning("hint.kept", reason="no replica has the document", hints=kept_count)
