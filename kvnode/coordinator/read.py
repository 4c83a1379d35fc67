"""``Read``: one read under way, from the first replica asked to the repair of stale ones.

Rules
-----
1. A read asks as many replicas as R still needs, nearest first. After a miss it asks all the
   others, because absence is never guessed. It waits for each of them that is well
   (``RequestContext.straggler_deadline_s``): only one may have what was acknowledged a moment ago.
2. When the replicas that were asked take longer than their usual 95th percentile, one more is
   asked. This holds for repairs, too, that the answer waits for (rule 4).
3. The answers are merged. Replicas that answered with something older, or with nothing, get the
   merged record afterwards.
4. With R > 1 the answer waits until R of the replicas that answered have the merged record on disk.
   Otherwise a later quorum could miss what this read has shown. As a rule they have it already.
   This holds for tombstones too, but any tombstone will do.
5. A client that has seen the document before gets what it has seen, or more. While the merged
   record has less, the read goes on to every replica. It ends with less only when all owners have
   answered.

Source of rule 4: Attiya, Bar-Noy and Dolev, "Sharing memory robustly in message-passing systems",
JACM 1995: a reader writes back what it read.
"""

import asyncio
from functools import partial
from math import inf
from typing import Final

from kvnode.codec import decode, encode, header_of
from kvnode.coordinator.confirmation import Confirmation
from kvnode.coordinator.context import RequestContext
from kvnode.coordinator.quorum import ReadTally, Verdict
from kvnode.errors import CorruptRecord, ReadTimeout, Unavailable, UnsupportedFormat
from kvnode.record import Record, SeenCreate, merge
from kvnode.rpc.connection import Lost, Outcome
from kvnode.rpc.merges import Exceptions
from kvnode.rpc.operations import FetchResult, Op
from kvnode.rpc.requests import request_in_span
from kvnode.store import Fetched
from kvnode.topology.ids import NodeId
from kvnode.topology.ring import Target
from kvnode.tracing import CURRENT

#: Time limit for a repair that no client waits for.
_REPAIR_WITHIN_S: Final = 1.0


class Read:
    """A read under way. The caller awaits ``answer``."""

    def __init__(
        self,
        context: RequestContext,
        document_id: bytes,
        targets: tuple[Target, ...],
        *,
        required: int,
        seen: SeenCreate | None,
        deadline_s: float,
    ) -> None:
        self._context = context
        self._document_id = document_id
        self._targets = targets
        self._tally = ReadTally(required, context.copies, len(targets))
        self._deadline_s = deadline_s
        self._span = CURRENT.get()
        self._merged: Record | None = None
        #: The first record found, and its header. Requests carry the header, so that a replica with
        #: an equal copy need not send it. The merged record may hold more by then.
        self._first: Record | None = None
        self._header: bytes | None = None
        #: The record of each owner that answered; None when the owner has none.
        self._seen: list[tuple[NodeId, Record | None]] = []
        self._owners_heard = 0
        self._seen_before = seen
        #: Records of fallback nodes. They count, but fallback nodes are not repaired.
        self._held_for_others: list[Record] = []
        #: The merged record while the answer waits for repairs; see rule 4.
        self._being_repaired: Record | None = None
        #: How many replicas have that record on disk.
        self._holders = 0
        #: How many repairs have not ended yet.
        self._unrepaired = 0
        self._asked_count = 0
        self._outstanding = 0
        self._timed_out = False
        #: When to hedge, or to give up the repairs (``kvnode.rpc.timers.Expiring``).
        self.deadline_s = 0.0
        self._hedge_number = 0
        self.answer: asyncio.Future[Fetched] = context.loop.create_future()

    def start(self) -> None:
        """Ask the first replicas."""
        self._progress()

    def resume(self, confirmation: Confirmation) -> None:
        """Start like ``start``, but use the request that a confirmation has already sent."""
        is_slow = confirmation.outcome is None
        # The local record or the plan may have changed since. A request that is still outstanding
        # must also fail in time for this read, whose deadline may be earlier.
        if (
            self._header == confirmation.header
            and self._targets[1:2] == (confirmation.target,)
            and (not is_slow or confirmation.request_deadline_s <= self._deadline_s)
        ):
            self._asked_count, self._outstanding = 2, 1
            confirmation.forward(partial(self._on_outcome, confirmation.target, 0.0))
        else:
            self._progress()
        if is_slow and self._asked_count < len(self._targets):
            # The time for the first hedge has already passed.
            self._unwatch()
            self.expire()

    def expire(self) -> None:
        """Ask one more replica, or give up the repairs that the answer waits for."""
        self._hedge_number = 0
        if self.answer.done():
            return
        if self._being_repaired is not None and self.deadline_s >= self._deadline_s:
            self._lose_repair()
            return
        if self._asked_count < len(self._targets):
            self._context.counts.hedged_reads += 1
            self._ask_next()
        elif self._is_missed:
            self._tally.had_time = True
            self._progress()
            return
        self._watch()

    def _progress(self) -> None:
        if self._being_repaired is not None and not self.answer.done():
            self._repair(self._being_repaired, self._deadline_s, awaited=1)
            self._await_repair(self._being_repaired)
        if self._being_repaired is not None or self.answer.done():
            self._repair_when_complete()
            return
        verdict = self._verdict()
        if verdict is Verdict.PENDING:
            wanted = self._wanted()
            while self._outstanding < wanted and self._asked_count < len(self._targets):
                self._ask_next()
            self._watch()
            return
        self._unwatch()
        if verdict is not Verdict.REACHED:
            self._lose()
        elif self._merged is None or self._is_shown_enough(self._merged):
            self._succeed(self._merged)
        else:
            self._being_repaired = self._merged
            self._repair(self._merged, self._deadline_s, awaited=1)
            # When only fallback nodes have less, no repair begins and no reply would lead here.
            self._await_repair(self._merged)
        self._repair_when_complete()

    def _verdict(self) -> Verdict:
        """The tally's verdict, as long as the merged record has all that the client has seen.

        While it has less, more replicas are asked, and the read is LOST if some owner can't be
        heard.
        """
        verdict = self._tally.verdict
        if verdict is not Verdict.REACHED or not self._is_behind():
            return verdict
        if self._owners_heard >= self._context.copies:
            return verdict
        more = self._outstanding or self._asked_count < len(self._targets)
        return Verdict.PENDING if more else Verdict.LOST

    def _is_behind(self) -> bool:
        """Whether the client has seen more than was found up to now."""
        return self._seen_before is not None and not self._seen_before.is_in(self._merged)

    @property
    def _is_missed(self) -> bool:
        """Whether all that is known is that some owner has nothing."""
        return self._tally.absent > 0 and not self._tally.found

    def _unwatch(self) -> None:
        if self._hedge_number:
            self._context.hedge_sweep.pop(self._hedge_number)
            self._hedge_number = 0

    def _succeed(self, record: Record | None) -> None:
        tally = self._tally
        answered = tally.found + tally.absent
        self.answer.set_result(Fetched(record, answered, tally.required, self._context.copies))

    # Rule 4 -------------------------------------------------------------------------------------

    def _is_shown_enough(self, merged: Record) -> bool:
        """Whether R of the replicas that answered have the merged record, or a tombstone."""
        held = [record for _, record in self._seen] + self._held_for_others
        self._holders = held.count(merged)
        deleted = sum(one is not None and one.tombstone is not None for one in held)
        return max(self._holders, deleted) >= self._tally.required

    def _repair(self, merged: Record, deadline_s: float, *, awaited: int) -> None:
        """Send the merged record to the replicas that have answered with less."""
        stale = [node for node, record in self._seen if record is None or not _has(record, merged)]
        self._seen = []
        if not stale:
            return
        context, span = self._context, self._span
        self._unrepaired += len(stale)
        context.counts.stale_reads += 1
        flat = [self._document_id, encode(self._document_id, merged)]
        for node in stale:
            target = Target(node)
            if node != context.node:
                context.merges.send([target], flat, deadline_s, self, awaited=awaited, span=span)
            elif isinstance(context.merge_here(flat, target, self, span).get(0), Lost):
                # The replica is low on disk or being rebuilt, or the copy is late. The next read
                # finds the difference again.
                continue
            context.counts.read_repairs += 1

    def on_sent(self, target: Target, exceptions: Exceptions) -> None:  # noqa: ARG002
        """Count a replica that was repaired, or could not be (``kvnode.rpc.merges.Sender``)."""
        self._unrepaired -= 1
        self._holders += not isinstance(exceptions.get(0), Lost)
        if self._being_repaired is not None and not self.answer.done():
            self._await_repair(self._being_repaired)

    def _await_repair(self, merged: Record) -> None:
        """Answer when R replicas have the merged record. Ask more if too few can be repaired."""
        if self._holders >= self._tally.required:
            self._unwatch()
            self._succeed(merged)
            return
        if not (self._unrepaired or self._outstanding):
            if self._asked_count >= len(self._targets):
                self._unwatch()
                self._lose_repair()
                return
            self._ask_next()
        self._watch()

    def _lose_repair(self) -> None:
        required = self._tally.required
        detail = f"{self._holders} of {required} replicas have what was found"
        self.answer.set_exception(ReadTimeout(detail, acked=self._holders, required=required))

    # Asking replicas ----------------------------------------------------------------------------

    def _wanted(self) -> int:
        """How many replies to wait for at once: those that R lacks, or all after a miss."""
        tally = self._tally
        answered = tally.found + tally.absent
        if answered and (not tally.found or self._is_behind()):
            return len(self._targets)
        return tally.required - tally.found - tally.absent

    def _ask_next(self) -> None:
        target = self._targets[self._asked_count]
        self._asked_count += 1
        self._outstanding += 1
        if self._asked_count == len(self._targets):
            # Nobody is left to ask when the one before is slow.
            self._unwatch()
        context = self._context
        if target.node == context.node:
            outcome = list(context.replica.fetch(self._document_id, None))
            context.loop.call_soon(self._on_outcome, target, 0.0, outcome)
            return
        request_in_span(
            self._span,
            context.peers,
            target.node,
            Op.FETCH,
            self._deadline_s,
            [self._document_id, self._header],
            0,
            partial(self._on_outcome, target, context.clock.monotonic_s()),
        )

    def take_local(self, target: Target, record: Record | None, encoded: bytes | None) -> None:
        """Count this node's own copy, which was read before this object was needed."""
        assert self._asked_count == 0
        assert self._targets[0] is target
        self._asked_count = 1
        self._take(target, record, encoded)

    def _on_outcome(self, target: Target, asked_s: float, outcome: Outcome) -> None:
        self._outstanding -= 1
        if asked_s and (isinstance(outcome, list) or outcome.code == "timeout"):
            context = self._context
            context.latencies.add(target.node, context.clock.monotonic_s() - asked_s)
        if isinstance(outcome, Lost):
            self._timed_out = self._timed_out or outcome.code == "timeout"
            self._tally.fail()
            self._progress()
            return
        result, encoded = outcome[0], outcome[1]
        if result == FetchResult.SAME:
            self._take(target, self._first, None)
        elif result == FetchResult.ABSENT:
            self._take(target, None, None)
        elif result == FetchResult.FOUND and encoded is not None:
            try:
                self._take(target, decode(self._document_id, encoded), encoded)
            except (CorruptRecord, UnsupportedFormat):
                self._tally.fail()
        else:
            self._tally.fail()
        self._progress()

    def _take(self, target: Target, record: Record | None, encoded: bytes | None) -> None:
        if target.hint_for is None:
            self._seen.append((target.node, record))
            self._owners_heard += 1
        elif record is not None:
            self._held_for_others.append(record)
        if record is None:
            self._tally.miss()
            return
        if self._being_repaired is not None:
            self._holders += _has(record, self._being_repaired)
        if self._merged is None:
            self._merged = self._first = record
            self._header = header_of(encoded) if encoded is not None else None
        else:
            self._merged = merge(self._merged, record)
        self._tally.find()

    def _watch(self) -> None:
        """Ask one more replica when the last one asked takes longer than it usually does."""
        if self._hedge_number or not (self._outstanding or self._unrepaired):
            return
        context = self._context
        # Peers answer by the deadline or count as lost. A repair of this node's own disk may take
        # longer.
        until_s = self._deadline_s if self._being_repaired is not None else inf
        if self._asked_count < len(self._targets):
            asked = self._targets[self._asked_count - 1].node
            hedge_s = context.clock.monotonic_s() + context.latencies.hedge_delay_s(asked)
            until_s = min(until_s, hedge_s)
        elif self._is_missed and not self._tally.had_time:
            until_s = context.straggler_deadline_s(self._deadline_s)
        if until_s < inf:
            self.deadline_s = until_s
            self._hedge_number = context.hedge_sweep.add(self)

    def _lose(self) -> None:
        tally = self._tally
        answered = tally.found + tally.absent
        required = tally.required if tally.found else tally.absent_required
        if self._is_behind():
            required = self._context.copies
            detail = f"{answered} of {required} replicas answered, none with what was seen before"
        elif tally.found:
            detail = f"{answered} of {required} required replicas answered"
        else:
            detail = f"{tally.absent} replicas have nothing, {required} must say so for a 'no'"
        kind = ReadTimeout if self._timed_out else Unavailable
        self.answer.set_exception(kind(detail, acked=answered, required=required))

    def _repair_when_complete(self) -> None:
        """Repair the replicas that answered with less, once no more answers will come."""
        if self._merged is not None and not self._outstanding:
            deadline_s = self._context.clock.monotonic_s() + _REPAIR_WITHIN_S
            self._repair(self._merged, deadline_s, awaited=0)


def _has(held: Record, wanted: Record) -> bool:
    """Whether ``held`` contains everything that ``wanted`` does."""
    return held is wanted or merge(held, wanted) is held
