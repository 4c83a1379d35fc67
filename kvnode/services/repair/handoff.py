"""Hinted handoff: delivers to a node the writes that it missed, once it is back.

Rules
-----
1. A hint is deleted only after its target has acknowledged it as durable, if only in quarantine,
   and only if it is still the hint that was sent.
2. Targets don't wait for each other: each has its own batch under way, and all share the budget.
3. Hints are taken in rounds, so those that a target refuses hold up no others. When nothing of a
   batch arrives, the target is left alone, each time for twice as long.
4. A hint whose bytes are damaged on this disk is dropped and counted. One of a later release is
   sent as it is, and stays until a node accepts it.
5. A hint whose window has passed is dropped as soon as an owner has its document. If no owner was
   up for the write, hints are all that is left of it, and stay however old they are. The hints of a
   target that is down are looked through when the oldest of them has expired.
6. A hint whose target no longer owns the document is delivered to a node that does. When owners
   have changed, all hints are looked through for such ones.

Source: DeCandia et al., "Dynamo", SOSP 2007, section 4.6.
"""

import asyncio
from collections import Counter
from math import inf
from typing import Final, NamedTuple

import msgspec

from kvnode.codec import decode
from kvnode.errors import CorruptRecord, UnsupportedFormat
from kvnode.ports import is_last_page
from kvnode.record import merge
from kvnode.replica.hints import Fate, decode_hint
from kvnode.rpc.connection import Lost
from kvnode.services.backoff import Backoff
from kvnode.services.context import Component, ServiceContext
from kvnode.services.delivery import deliver
from kvnode.services.integrity import is_corrupt
from kvnode.services.service import Work
from kvnode.topology.ids import DocumentId, NodeId, PartitionId, partition_of

#: Hints in one batch.
BATCH_HINTS: Final = 128


class _Delivery(NamedTuple):
    """A hint on its way to its target, or to another owner by rules 5 and 6."""

    receiver: NodeId
    document_id: DocumentId
    value: bytes
    #: How the hint ends if the receiver takes it.
    fate: Fate


class _TargetState(msgspec.Struct):
    #: The next batch begins behind this id; empty between two rounds.
    after: bytes = b""
    backoff: Backoff = msgspec.field(default_factory=Backoff)
    under_way: asyncio.Task[None] | None = None
    #: Whether to look through all hints, because owners may have changed since the last round began
    #: or because no owner could take a hint.
    review: bool = True


class Handoff(Component):
    name = "handoff"
    interval_s = 0.5

    def __init__(self, context: ServiceContext) -> None:
        super().__init__(context)
        self._hints = self._replica.hints
        self._states: dict[NodeId, _TargetState] = {}
        #: The target that was served last. The one behind it is served first.
        self._last_served: NodeId | None = None
        #: When to stop, because this node is about to leave.
        self._flush_deadline_s = inf

    def peer_connected(self, node: NodeId) -> None:
        """Serve a target that has connected at once, because what made it fail is likely over."""
        if node in self._states:
            self._states[node].backoff.reset()

    def layout_changed(self) -> None:
        for lane in self._states.values():
            lane.review = True

    def backoff_remaining_s(self, target: NodeId) -> float:
        """For how long nothing will be sent to a target that has failed; 0 if it has not."""
        lane = self._states.get(target)
        return max(0.0, lane.backoff.until_s - self._clock.monotonic_s()) if lane else 0.0

    async def run_once(self) -> Work:
        work = self._start_batches()
        under_way = {
            target: lane.under_way for target, lane in self._states.items() if lane.under_way
        }
        if not under_way:
            return work
        await asyncio.wait(
            under_way.values(), timeout=self.interval_s, return_when=asyncio.FIRST_COMPLETED
        )
        for target, task in under_way.items():
            if task.done():
                self._states[target].under_way = None
                # This raises what the task raised, so that a bug in it ends the node.
                task.result()
        return Work.BUSY

    async def flush(self, within_s: float) -> None:
        """Deliver what can be delivered in this time. The rest stays on the disk."""
        self._flush_deadline_s = self._clock.monotonic_s() + within_s
        while self._clock.monotonic_s() < self._flush_deadline_s:
            work = await self.run_once()
            if work is Work.IDLE:
                return
            if work is Work.THROTTLED:
                await asyncio.sleep(self.interval_s / 10)
        under_way = [lane.under_way for lane in self._states.values() if lane.under_way]
        for task in under_way:
            task.cancel()
        await asyncio.gather(*under_way, return_exceptions=True)

    def _start_batches(self) -> Work:
        work = Work.IDLE
        ready = [target for target in self._targets_round_robin() if self._is_ready(target)]
        for number, target in enumerate(ready):
            left_bytes = self._budget.allowed_bytes(self.name, self._clock.monotonic_s())
            if left_bytes <= 0:
                return Work.THROTTLED if work is Work.IDLE else work
            batch = self._next_batch(target, max(1, left_bytes // (len(ready) - number)))
            lane = self._states[target]
            work = Work.BUSY if batch or lane.after else work
            if batch:
                self._budget.spend(self.name, sum(len(one.value) for one in batch))
                self._last_served = target
                lane.under_way = asyncio.get_running_loop().create_task(
                    self._deliver(target, batch), name=f"handoff to {target}"
                )
        return work

    def _targets_round_robin(self) -> list[NodeId]:
        targets = [target for target, _ in self._hints.targets()]
        for target in targets:
            self._states.setdefault(target, _TargetState())
        behind = targets.index(self._last_served) + 1 if self._last_served in targets else 0
        return targets[behind:] + targets[:behind]

    def _is_ready(self, target: NodeId) -> bool:
        """Whether a batch can be sent, or hints must be looked through by rules 5 and 6."""
        lane = self._states[target]
        if lane.under_way or self._clock.monotonic_s() < lane.backoff.until_s:
            return False
        # A round that has begun is finished although its target went down, so that the age of the
        # oldest hint is known.
        confirmed_ms = self._replica.clock_guard.confirmed_ms()
        is_due = lane.review or lane.after or self._hints.is_age_check_due(target, confirmed_ms)
        is_member = target in self._rings.layouts[self._region].ids
        return bool(is_due) or not is_member or self._is_up(target)

    def _next_batch(self, target: NodeId, size_bytes: int) -> list[_Delivery]:
        """Take the next hints of a round, at least one, and drop those that nobody needs."""
        lane, hints, now_ms = self._states[target], self._hints, self._clock.wall_ms()
        confirmed_ms = self._replica.clock_guard.confirmed_ms()
        if not lane.after:
            lane.review = False
            hints.start_age_check(target, now_ms)
        batch: list[_Delivery] = []
        dropped: Counter[Fate] = Counter()
        kept = 0
        found = hints.page_after(target, lane.after, BATCH_HINTS)
        for document_id, value in found:
            if size_bytes <= 0:
                break
            lane.after = document_id
            held_at_ms, record = decode_hint(value)
            partition = partition_of(document_id, self._rings.partitions)
            is_old = hints.expired(held_at_ms, confirmed_ms)
            is_moved = target not in self._rings.owners_in(self._region, partition)
            fate: Fate = "expired" if is_old and not is_moved else "delivered"
            if is_corrupt(document_id, record):
                # It is checked here, because a target's "corrupt record" may mean its own copy.
                fate = "corrupt"
            if fate == "corrupt" or (
                (is_old or is_moved) and self._is_stored_locally(document_id, record)
            ):
                dropped[fate] += hints.release(target, document_id, value, fate)
                continue
            if is_old:
                hints.postpone(target, confirmed_ms)
            else:
                hints.seen(target, held_at_ms)
            receiver = self._receiver(None if is_old or is_moved else target, partition)
            if receiver is not None:
                batch.append(_Delivery(receiver, document_id, value, fate))
                size_bytes -= len(value)
            elif is_old or is_moved:
                kept += 1
                lane.review = lane.review or is_moved
        else:
            if is_last_page(found, BATCH_HINTS):
                lane.after = b""
        self._log_results(target, dropped, kept)
        if kept and not batch:
            lane.backoff.fail(self._clock.monotonic_s())
        return batch

    def _receiver(self, target: NodeId | None, partition: PartitionId) -> NodeId | None:
        """The target of a hint, or else an owner of its document; None if that is not up."""
        owners = self._rings.by_region[self._region].voters(partition)
        receivers = [one for one in owners if one != self._node] if target is None else [target]
        return next(filter(self._is_up, receivers), None)

    def _is_stored_locally(self, document_id: DocumentId, record: bytes) -> bool:
        """Whether this node owns the document and has on disk all that a hint has."""
        if not self._replica.serves(partition_of(document_id, self._rings.partitions)):
            return False
        try:
            held = self._replica.get(document_id)
            return held is not None and merge(held[0], decode(document_id, record)) is held[0]
        except (CorruptRecord, UnsupportedFormat):
            return False

    async def _deliver(self, target: NodeId, batch: list[_Delivery]) -> None:
        deadline_s = min(self._deadline_s(), self._flush_deadline_s)
        records = [(one.receiver, one.document_id, decode_hint(one.value)[1]) for one in batch]
        outcomes = await deliver(self._merges, records, deadline_s)
        lane, arrived, lost = self._states[target], Counter[Fate](), list[tuple[_Delivery, Lost]]()
        for one, held in zip(batch, outcomes, strict=True):
            if isinstance(held, Lost):
                lost.append((one, held))
            else:
                arrived[one.fate] += 1
                self._hints.release(target, one.document_id, one.value, one.fate)
        await self._replica.durable()
        lane.review = lane.review or any(one.receiver != target for one, _ in lost)
        moved = any(one.receiver != target for one in batch)
        self._log_results(
            target, arrived, sum(one.fate == "expired" for one, _ in lost), moved=moved
        )
        if arrived:
            lane.backoff.reset()
        else:
            lane.backoff.fail(self._clock.monotonic_s())
            reason, wait_s = lost[-1][1].code, lane.backoff.wait_s
            self._log.info("handoff.postponed", target=target, reason=reason, wait_s=wait_s)

    def _log_results(
        self, target: NodeId, ended: Counter[Fate], kept: int, *, moved: bool = False
    ) -> None:
        for fate, count in (+ended).items():
            if fate == "delivered":
                to_others = {"moved": True} if moved else {}
                self._log.info("hint.delivered", target=target, hints=count, **to_others)
            else:
                self._log.warning("hint.dropped", reason=fate, target=target, hints=count)
        if kept:
            self._log.warning("hint.kept", reason="no owner has it", hints=kept)
