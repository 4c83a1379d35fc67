"""A write: documents on their way to the same owners, and what is done when something goes wrong.

Nearly all writes are to a partition whose owners are all up. There are no hints then, and there is
little to keep in mind: which nodes have the documents on disk. A ``Write`` knows that much. To
whatever document more happens, it gives a ``CarefulWrite``: after an error, another record that an
owner has, a deadline, or from the start if anything is unusual then.

Rules
-----
1. The caller is answered as soon as the outcome of all documents is known, with the results in
   their order. Replies after that still matter, because a replica that stays silent gets a hint.
2. For a primary that is known to be down when the write starts, a fallback node keeps a hint. If
   there is none, the coordinator keeps it, in the same batch as its own copy.
3. A target that fails while the verdict is open is replaced by the next fallback, which keeps a
   hint. Without a fallback the coordinator keeps the hint itself. Unless the write is strict, a
   hint counts toward W on a node that has not counted yet.
4. A write that fails is "unavailable" only if it has left nothing anywhere. If any hint was kept or
   any replica reached, its outcome is "unknown".
5. While a partition moves to a new primary, neither that node's acknowledgement nor a hint for it
   counts, until the node is known to have the earlier records (``kvnode.topology.layout``).
6. Where there are other regions, the write is in this node's outbox before it is acknowledged
   (``kvnode.replica.outbox``). A write that came from another region is not. For a shipped write, a
   copy in quarantine counts, because it is durable there and its owners will be asked about it.
7. A client's delete that has reached W still waits for all other nodes that are well
   (``RequestContext.patience_until_s``), so that no later read finds the document on one of them. A
   create need not wait, because a read asks all owners before it answers "absent".
8. A client's write is not acknowledged if this node's clock may have dated it wrongly
   (``kvnode.coordinator.timestamps``). Nor does an owner count that has quarantined the document or
   ignored the tombstone. A hint for that owner would meet the same fate, so none is kept.
"""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial

from kvnode.codec import decode, has_tombstone
from kvnode.coordinator.context import RequestContext
from kvnode.coordinator.placement import WritePlan
from kvnode.coordinator.quorum import Verdict, WriteTally
from kvnode.coordinator.timestamps import vetted
from kvnode.errors import CorruptRecord, StaleCopy, Unavailable, UnsupportedFormat, WriteTimeout
from kvnode.record import merge
from kvnode.rpc.connection import Lost
from kvnode.rpc.merges import Exceptions
from kvnode.store import EncodedRecords, Result, Stored, StoredAlike, WriteOptions
from kvnode.topology.ids import NodeId
from kvnode.topology.ring import Target
from kvnode.tracing import CURRENT


class Write:
    """Documents under way together. The caller awaits ``answer``.

    Args:
        records: Documents with their ids. All have the same owners.
        shipped: Whether another region has them in its outbox; see rule 6.
        late_counts: Whether a copy in quarantine counts.
    """

    def __init__(
        self,
        context: RequestContext,
        records: EncodedRecords,
        plan: WritePlan,
        options: WriteOptions,
        until_s: float,
        *,
        shipped: bool = False,
        late_counts: bool = False,
    ) -> None:
        self.context = context
        self.records = records
        self.plan = plan
        self.options = options
        self.until_s = until_s
        self.shipped = shipped
        self.late_counts = late_counts
        #: Whether the timestamps hold even though the clock is suspect; see rule 8.
        self._is_vetted = shipped
        self.span = CURRENT.get()
        #: Whether the answer waits for more than W; see rule 7.
        self.awaits_all = not shipped and any(map(has_tombstone, records.flat[1::2]))
        #: When ``expire`` is called (``kvnode.rpc.timers.Expiring``).
        self.deadline_s = context.patience_until_s(until_s) if self.awaits_all else until_s
        self._sweep_number = context.sweep.add(self)
        #: Whether the outbox has the documents on disk, or need not have them; see rule 6.
        self.is_logged = shipped or not context.replica.outbox.regions
        #: Whether the outbox has them, on disk or not.
        self.is_in_outbox = False
        self._acked_by: list[NodeId] = []
        #: Whether enough owners have all documents that go on without a ``CarefulWrite``.
        self._is_reached = False
        #: By position, the documents that have one.
        self._careful: dict[int, CarefulWrite] = {}
        #: By position, the results that are known, unless all come at the same time.
        self._results: dict[int, Result] = {}
        self.answer: asyncio.Future[Sequence[Result]] = context.loop.create_future()

    def start(self) -> None:
        """Store the documents here, and send them to the other owners."""
        context, plan, quorum = self.context, self.plan, self.options.quorum
        if context.clock_guard.is_suspect and not self._vet():
            return
        if plan.others is not None and quorum <= len(plan.targets):
            flat, span = self.records.flat, self.span
            told = context.merge_here(flat, plan.targets[0], self, span)
            absent = {position for position, held in told.items() if isinstance(held, Lost)}
            awaited = len(plan.others) if self.awaits_all else quorum - 1
            context.merges.send(plan.others, flat, self.until_s, self, awaited=awaited, span=span)
        else:
            # Without a copy here, this node's replica has no chance to notice a jump.
            context.clock_guard.wall_ms()
            for position in range(len(self.records)):
                self._take_over(position).start()
            absent = {position for position, one in self._careful.items() if not one.is_here}
        if not self.is_logged:
            self._log(absent)

    def _vet(self) -> bool:
        """Return whether the write may start. If not, the caller has its answer."""
        if self._is_vetted:
            return True
        context, self._is_vetted = self.context, True
        late_before_ms = context.replica.lifecycle.late_before_ms
        try:
            self.records = vetted(self.records, context.clock_guard, late_before_ms)
        except Unavailable as error:
            context.sweep.pop(self._sweep_number)
            self._answer([error] * len(self.records))
            return False
        return True

    def _log(self, absent: set[int]) -> None:
        """Append the documents to the outbox, in the same batch as this node's copies.

        Args:
            absent: Which of them this node has not stored.
        """
        outbox, flat, span = self.context.replica.outbox, self.records.flat, self.span
        for position, document_id in enumerate(self.records.ids):
            # It may have been refused already.
            if position not in self._results:
                outbox.append(document_id, flat[2 * position + 1] if position in absent else None)
                if span is not None:
                    # What ships it later continues the trace.
                    span.tracer.hops.keep(outbox.last, span.context, len(span.context))
        self.is_in_outbox = True
        self.context.replica.when_durable(self._on_logged, patient=False)

    def _on_logged(self) -> None:
        self.is_logged = True
        self._progress_all()

    def expire(self) -> None:
        """Answer that the time is over. Before that, no longer wait for more than W."""
        if self.awaits_all:
            self.awaits_all = False
            self.deadline_s = self.until_s
            self._sweep_number = self.context.sweep.add(self)
            self._progress_all()
            return
        if not self._is_reached:
            for position in range(len(self.records)):
                self._take_over(position)
        for write in self._careful.values():
            write.expire()

    def on_sent(self, target: Target, exceptions: Exceptions) -> None:
        """Take in an owner's answer, or the reason why there is none (``kvnode.rpc.merges``)."""
        if exceptions or self._careful:
            for position in exceptions:
                self._take_over(position)
            for position, write in self._careful.items():
                told = {0: exceptions[position]} if position in exceptions else {}
                write.on_sent(target, told)
        self._acked_by.append(target.node)
        self._progress()

    def _progress_all(self) -> None:
        for write in self._careful.values():
            write.progress()
        self._progress()

    def _progress(self) -> None:
        if not self.is_logged:
            return
        acked_by, context = self._acked_by, self.context
        needed = len(self.plan.targets) if self.awaits_all else self.options.quorum
        if len(acked_by) >= needed and not self._is_reached:
            self._is_reached = True
            context.merges.flush()
            acked, required, copies = len(acked_by), self.options.quorum, context.copies
            results = StoredAlike(self.records, acked, required, copies)
            if not self._careful:
                self._answer(results)
            else:
                for position, result in enumerate(results):
                    if position not in self._careful:
                        self.give(position, result)
        self.leave_if_over()

    def leave_if_over(self) -> None:
        """Watch the deadline no longer if nobody has to answer any more."""
        careful, copies = self._careful, len(self.plan.targets)
        has_all = len(self._acked_by) == copies or len(careful) == len(self.records)
        if self.is_logged and has_all and not any(one.tally.open_count for one in careful.values()):
            self.context.sweep.pop(self._sweep_number)
            # They refer to this write. While a node is down, all writes have some, and the garbage
            # collector would hold up requests for a tenth of a second to find them.
            self._careful = {}

    def give(self, position: int, result: Result) -> None:
        """Take the result of one document, unless it has one."""
        results = self._results
        results.setdefault(position, result)
        if len(results) == len(self.records):
            self._answer([results[position] for position in range(len(results))])

    def _answer(self, results: Sequence[Result]) -> None:
        if self.context.clock_guard.is_suspect and not self._is_vetted:
            detail = "this node's clock became unreliable during the write: repeat the request"
            results = [WriteTimeout(detail, required=self.options.quorum)] * len(results)
        # The client may have left.
        if not self.answer.done():
            self.answer.set_result(results)

    def _take_over(self, position: int) -> "CarefulWrite":
        write = self._careful.get(position)
        if write is None:
            write = self._careful[position] = CarefulWrite(self, position, self._acked_by)
        return write


class CarefulWrite:
    """One document of a write, or a deletion, on its way to replicas that may fail.

    Args:
        acked_by: Targets that have it on disk. There are no other answers yet.
    """

    def __init__(self, write: Write, position: int, acked_by: Iterable[NodeId]) -> None:
        self._write, self._position = write, position
        self._context, self._plan = write.context, write.plan
        self._document_id, self._merged = write.records[position]
        self._encoded = write.records.flat[2 * position + 1]
        #: What an owner has answered last. Most have the same.
        self._held: bytes | None = None
        self._fallbacks_used = 0
        #: Hints on their way to the disk that don't count toward W, and so are not in the tally.
        self._hints_uncounted = 0
        #: Whether there is such a hint on disk.
        self._has_uncounted = False
        #: Whether this node puts the record on its own disk.
        self.is_here = False
        self._is_answered = False
        self.tally = WriteTally(write.options.quorum + write.plan.more_acks)
        # All are counted before the first is sent, because a refusal may come at once.
        for _ in self._plan.targets:
            self.tally.asked()
        for node in acked_by:
            self.tally.acknowledge(node, hint=False)

    def start(self) -> None:
        """Send the document to every target, and keep a hint for each uncovered primary."""
        for _ in self._plan.uncovered:
            self._expect_hint()
        # Commits may wait for more records on nodes for which the answer does not wait.
        urgent = len(self._plan.targets) if self._write.awaits_all else self.tally.required
        for number, target in enumerate(self._plan.targets):
            self._send(target, patient=number >= urgent)
        for primary in self._plan.uncovered:
            self._keep_hint(primary)

    def expire(self) -> None:
        """Answer that the document is lost, unless it was answered before."""
        if not self._is_answered:
            self._lose("no answer in time")

    def _send(self, target: Target, *, patient: bool) -> None:
        context, write, flat = self._context, self._write, [self._document_id, self._encoded]
        if target.node != context.node:
            awaited = 0 if patient else 1
            context.merges.send(
                [target], flat, write.until_s, self, awaited=awaited, span=write.span
            )
        elif target.hint_for is not None:
            self._keep_hint(target.hint_for)
        else:
            told = context.merge_here(flat, target, self, write.span)
            self.is_here = not isinstance(told.get(0), Lost)

    def on_sent(self, target: Target, exceptions: Exceptions) -> None:
        """Take in a node's answer, or the reason why there is none (``kvnode.rpc.merges``)."""
        held = exceptions.get(0)
        if isinstance(held, Lost) and self._write.late_counts and held.code == StaleCopy.code:
            held = None
        if isinstance(held, bytes) and held != self._held:
            try:
                self._merged = merge(self._merged, decode(self._document_id, held))
                self._held = held
            except (CorruptRecord, UnsupportedFormat) as error:
                held = Lost(error.code, str(error), sent=True)
        if not self._write.shipped and self._is_disregarded(held):
            self.tally.fail(maybe_stored=True)
        elif isinstance(held, Lost):
            self._replace(target, held)
        else:
            self._acknowledge(target)
        self.progress()

    def _is_disregarded(self, held: bytes | Lost | None) -> bool:
        """Return whether an owner's response shows that the write had no effect; see rule 8."""
        if isinstance(held, Lost):
            return held.code == StaleCopy.code
        return held is not None and has_tombstone(self._encoded) and not has_tombstone(held)

    def _acknowledge(self, target: Target) -> None:
        """Count a node that has the document on disk, as its own copy or as a hint; see rule 5."""
        if (target.hint_for or target.node) in self._plan.filling:
            self.tally.fail(maybe_stored=True)
        else:
            self.tally.acknowledge(target.node, hint=target.hint_for is not None)

    def _replace(self, target: Target, lost: Lost) -> None:
        """Have another node keep the document for one that has failed; see rule 3."""
        primary = target.hint_for or target.node
        fallbacks = self._plan.fallbacks
        if self.tally.verdict is Verdict.PENDING and self._fallbacks_used < len(fallbacks):
            fallback = fallbacks[self._fallbacks_used]
            self._fallbacks_used += 1
            self.tally.asked()
            self._send(Target(fallback, hint_for=primary), patient=False)
        elif primary != self._context.node:
            self._expect_hint()
            self._keep_hint(primary)
        # This comes after the replacement was asked, so that the tally does not give up too early.
        self.tally.fail(maybe_stored=lost.sent)

    def _expect_hint(self) -> None:
        if self._write.options.sloppy:
            self.tally.asked()
        else:
            self._hints_uncounted += 1

    def _keep_hint(self, primary: NodeId) -> None:
        """Keep a hint on this node. It counts toward W only when the write is sloppy."""
        target = Target(self._context.node, hint_for=primary)
        on_held = self._on_held if self._write.options.sloppy else self._on_uncounted
        hints = self._context.replica.hints
        hints.hold(primary, self._document_id, self._encoded, partial(on_held, target))

    def _on_held(self, target: Target, kept: bool) -> None:
        if kept:
            self._acknowledge(target)
        else:
            self.tally.fail(maybe_stored=False)
        self.progress()

    def _on_uncounted(self, _: Target, kept: bool) -> None:
        self._hints_uncounted -= 1
        self._has_uncounted = self._has_uncounted or kept

    def progress(self) -> None:
        """Answer if the outcome is known."""
        tally, write = self.tally, self._write
        if not self._is_answered:
            verdict = tally.verdict
            is_awaited = write.awaits_all and tally.open_count
            if verdict is Verdict.REACHED and write.is_logged and not is_awaited:
                self._context.merges.flush()
                acked, required, copies = tally.acked, tally.required, self._context.copies
                self._answer(Stored(self._merged, acked, required, copies, tally.hints))
            elif verdict is Verdict.LOST:
                self._lose("too few replicas could store it")
        if tally.open_count == 0:
            write.leave_if_over()

    def _lose(self, why: str) -> None:
        tally = self.tally
        detail = f"{tally.acked} of {tally.required} required replicas have it on disk: {why}"
        is_elsewhere = self._write.is_in_outbox or self._has_uncounted or self._hints_uncounted
        left_something = is_elsewhere or tally.acked or tally.unknown or tally.open_count
        kind = WriteTimeout if left_something else Unavailable
        self._answer(kind(detail, acked=tally.acked, required=tally.required))

    def _answer(self, result: Result) -> None:
        self._is_answered = True
        self._write.give(self._position, result)
