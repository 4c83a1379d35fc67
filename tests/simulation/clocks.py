"""Wall clocks that are wrong by seconds to years, and the guarantees that must still hold.

Rules
-----
1. A fault moves the clocks of one machine, of most, or of all, and then moves them back. A single
   clock may be wrong for longer than the retention. A jump of most clocks ends before monotonic
   time confirms it, because the cluster then takes the new time for the truth.
2. Disks are judged by true time: a record must not be removed before it has really expired (I5),
   and a tombstone not before its own deadline (I30).
3. A machine whose clock is wrong may misjudge expiry only until it knows that (I31). A slow clock
   misjudges nothing at all, unless a process has started so recently that it may lack an exact
   steady time.
4. A document that was acknowledged must live for its whole TTL (I32). The exception is a step back
   that only cancels the unconfirmed downtime of all nodes, because that looks like a correction.
"""

import asyncio
from math import inf
from operator import itemgetter

from docservice.outcomes import CreateSuccess, DocumentDeleted, FoundDocument
from kvnode.model.record import NEVER_EXPIRES_MS
from tests.simulation.checker.checks import Violation
from tests.simulation.checker.history import Kind
from tests.simulation.invariants import BOUNDS
from tests.simulation.plan import Trouble
from tests.simulation.ports import START_MS

HOUR_S = 3_600.0
YEAR_S = 365 * 24 * HOUR_S
#: The retention, and so the confirmation period, of clusters with these faults.
RETENTION_S = 20.0
#: Every clock is checked, and its peers are probed, within this time.
NOTICED_S = 2.5
_CHECKPOINT_AGE_S = 10.0
_SIZES_S = (40.0, 5 * HOUR_S, YEAR_S)
_QUIET_S = (2.0, 4.0)
_LASTS_S = (1.0, 6.0)
_LONG_S = (10.0, 30.0)
_LONG_SHARE = 0.3
#: The clocks of one fault move within this time of each other.
_STAGGER_S = (0.0, 0.0, 0.4)


class ClockFaults(Trouble):
    stream, line = "clocks", "t"

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._spans = []
        cluster.watch.judge_by_true_time()

    async def run(self):
        chance, machines = self._chance, list(self._cluster.machines)
        while not self._stopped:
            await asyncio.sleep(chance.uniform(*_QUIET_S))
            if self._stopped:
                return
            count = chance.choice([1, len(machines) // 2 + 1, len(machines)])
            names = chance.sample(machines, count)
            seconds = chance.choice(_SIZES_S) * chance.choice([1, -1])
            lasts_s, stagger_s = chance.uniform(*_LASTS_S), chance.choice(_STAGGER_S)
            if chance.random() < _LONG_SHARE:
                retention_s = self._cluster.settings.lifecycle.tombstone_retention_s
                is_outvoted = count == 1 and len(self._cluster.rings.nodes) > 2
                lasts_s = min(chance.uniform(*_LONG_S), inf if is_outvoted else 0.7 * retention_s)
            starts_s = [chance.uniform(0, stagger_s) for _ in names]
            what = f"{count} clocks jump {seconds:+.0f} s"
            if self._line.admits(what, self._cluster.now_s()):
                self._cluster.met["long clock fault"] += lasts_s >= _LONG_S[0]
                each = zip(names, starts_s, strict=True)
                await asyncio.gather(*(self.move(*one, seconds, lasts_s) for one in each))
            else:
                await asyncio.sleep(max(starts_s) + lasts_s)

    async def move(self, name, after_s, seconds, lasts_s):
        """Move a machine's clock after a delay, and correct it later."""
        cluster = self._cluster
        await asyncio.sleep(after_s)
        from_s = cluster.now_s()
        jump(cluster, seconds, name)
        if seconds > 0:
            cluster.watch.ahead_since_s[name] = from_s
        await asyncio.sleep(lasts_s)
        cluster.watch.ahead_since_s.pop(name, None)
        jump(cluster, -seconds, name)
        span = name, from_s, cluster.now_s()
        self._spans.append(span)
        cluster.watch.moved_clocks.append((from_s, cluster.now_s() + NOTICED_S))
        since_s = from_s - self._confirmed_within_s
        starts_s = [at_s for machine in cluster.machines.values() for at_s in machine.starts_s[1:]]
        if seconds > 0 or max(starts_s, default=-inf) >= since_s or from_s < NOTICED_S:
            cluster.watch.wrong_clocks.append(span)

    @property
    def _confirmed_within_s(self):
        return self._cluster.settings.lifecycle.tombstone_retention_s + NOTICED_S

    def _unconfirmed_downtime_s(self, at_s):
        """Return how long no node was running, in the outages that may be unconfirmed at a time."""
        cluster = self._cluster
        events = [(s, name, True) for name, node in cluster.nodes.items() for s in node.starts_s]
        events += [(s, name, False) for s, name in cluster.loop.ends_s if name in cluster.nodes]
        running, last_s, down_s = set(), 0.0, 0.0
        for event_s, name, is_start in sorted(events, key=itemgetter(0, 2)):
            if not running and at_s - 2 * self._confirmed_within_s <= event_s <= at_s:
                down_s += event_s - last_s
            (running.add if is_start else running.discard)(name)
            last_s = event_s
        return down_s

    async def end(self):
        self.judge()
        await asyncio.sleep(NOTICED_S)
        await self._confirm_corrected_first_time()

    async def _confirm_corrected_first_time(self):
        """Run ``stele clocks --confirm`` if a wrong clock has given a cluster its first time.

        That can happen to a single node that has died before it could save any time.
        """
        loop, (machine, *others) = self._cluster.loop, self._cluster.nodes.values()
        has_died = any(at_s < NOTICED_S and name == machine.name for at_s, name in loop.ends_s)
        if has_died and not others and machine.serving.clock.rejects_ttls:
            self._cluster.note("an operator confirms the time")
            await loop.spawn(machine.process, machine.serving.clocks.accept_current_time())

    def judge(self):
        """Check rules 3 and 4. Call this after clients have stopped, before any other check."""
        deletes = [op for op in self._cluster.operations() if op.may_delete]
        deleted_s = {op.document_id: op.invoked_s for op in reversed(deletes)}
        for op in self._cluster.history:
            if isinstance(op.answer, CreateSuccess) and op.ttl_s is not None:
                due_ms = START_MS + 1000 * (op.invoked_s + op.ttl_s - BOUNDS.clock_error_s)
                early_s = (due_ms - op.answer.stored_document.expires_at_ms) / 1000
                if early_s > 0 and not self._is_hidden_by_downtime(op, early_s):
                    self._violated("I32", "expires early", op)
            # A take that finds a document expired writes nothing, so it is judged like a read.
            only_read = op.kind is Kind.READ or (op.kind is Kind.TAKE and not op.won)
            if only_read and self._has_wrong_clock(op):
                is_deleted = op.answered_s >= deleted_s.get(op.document_id, inf)
                if self._knew(op) and not is_deleted:
                    self._violated("I31", "decided by a clock that is known to be wrong", op)

    def _is_hidden_by_downtime(self, op, early_s):
        down_s = self._unconfirmed_downtime_s(op.answered_s)
        # The steady time also lacks the age of its checkpoint, and has a tolerance.
        is_hidden = down_s > 0 and early_s <= down_s + _CHECKPOINT_AGE_S
        return self._cluster.watch.exempt(op.document_id, hidden_step=is_hidden)

    def _has_wrong_clock(self, op):
        """Whether a wrong clock may have decided on the expiry of a request's document."""
        if not isinstance(op.answer, FoundDocument | DocumentDeleted):
            return False
        create = op.answer.stored_document
        is_wrong = op.meets_wrong_clock(self._spans)
        return is_wrong and create is not None and create.expires_at_ms != NEVER_EXPIRES_MS

    def _knew(self, op):
        """Whether the machine distrusted its clock for the whole time of a request."""
        machine = self._cluster.machines[op.via]
        log = [one for one in machine.log if one.event in ("clock.distrusted", "clock.trusted")]
        last = next((one for one in reversed(log) if one.at_s <= op.answered_s), None)
        started_s = max(at_s for at_s in machine.starts_s if at_s <= op.answered_s)
        return last and last.event == "clock.distrusted" and started_s <= last.at_s < op.invoked_s

    def _violated(self, invariant, what, op):
        violation = Violation(invariant, f"{what}: {op}", op.document_id)
        self._cluster.watch.violations.append(violation)


def jump(cluster, seconds, *names):
    """Move the wall clocks of some machines, or of all."""
    for name in names or cluster.machines:
        cluster.note(f"the wall clock of {name} jumps {seconds:+.0f} s")
        cluster.machines[name].clock.jump(seconds)
