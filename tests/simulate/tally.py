"""Adds up the outcomes of a run, and formats the result."""

import hashlib
import time
from collections import Counter
from math import inf, log

from scripts.exemptions import EXEMPTIONS

#: In a run of at least this many seeds, a rare path that was never met counts as a failure.
MANY_SEEDS = 1000
#: This many failures are reported in full. Of the others, only the case is named.
TOLD_WHOLE = 5


class Tally:
    """The outcomes of one run so far.

    Args:
        planned: The number of cases; None if only the budget ends the run.
        clock: A clock in seconds.
        budget_s: The CPU time after which no further case starts.
    """

    def __init__(self, planned, clock=time.monotonic, budget_s=inf):
        self.planned, self.budget_s = planned, budget_s
        self.cpu_s = 0.0
        self.done = 0
        self.failures = []
        self.met = Counter[str]()
        #: For each exemption, the number of documents in each case that used it.
        self.exempted = {name: [] for name in EXEMPTIONS}
        #: The digest of each history, by seed.
        self.digests = {}
        self.simulated_s = 0.0
        self._clock = clock
        self._began_s = clock()

    def add(self, outcome):
        self.simulated_s += outcome.simulated_s
        self.cpu_s += outcome.cpu_s
        self.met.update(outcome.met)
        if outcome.failure is not None:
            self.failures.append(outcome)
        for name, count in outcome.exempted.items():
            self.exempted[name].append(count)
        self.done += 1
        self.digests[outcome.case.seed] = outcome.digest

    @property
    def took_s(self):
        return self._clock() - self._began_s

    @property
    def digest(self):
        """A digest of all histories, in the order of their seeds."""
        each = "\n".join(f"{seed} {self.digests[seed]}" for seed in sorted(self.digests))
        return hashlib.sha256(each.encode()).hexdigest()[:16]

    @property
    def never_met(self):
        """Rare paths that no history has met, if there were enough histories to expect it."""
        if self.done < MANY_SEEDS:
            return []
        return [name for name, number in self.met.items() if not number]

    @property
    def is_complete(self):
        return self.done == self.planned or self.cpu_s >= self.budget_s

    @property
    def passed(self):
        """Whether all planned cases were played and nothing is wrong."""
        return self.is_complete and not self.failures and not self.never_met

    @property
    def rate(self):
        return self.done / max(self.took_s, 1e-9)

    def progress(self):
        """How far the run is, in one line."""
        share = max(self.done / (self.planned or inf), self.cpu_s / self.budget_s)
        left_s = self.took_s * max(0.0, 1 / share - 1) if share else 0.0
        return (
            f"{self._seeds()}, {len(self.failures)} failed, "
            f"{self.rate:.2f} seeds/s, {duration(self.simulated_s)} simulated, "
            f"{duration(left_s)} to go"
        )

    def _seeds(self):
        return f"{self.done}{'' if self.planned is None else f' of {self.planned}'} seeds"

    def bug_rate(self):
        """Format the bugs per CPU hour. Failures of one invariant count as one bug."""
        bugs, hours = len(self.first_of_each()), max(self.cpu_s, 1e-9) / 3600
        found = f"{bugs} bug{'s' * (bugs != 1)} in {duration(self.cpu_s)} of CPU time"
        if bugs:
            return f"{found}: {bugs / hours:,.1f} per CPU hour"
        # At this rate, a Poisson process has no event in one run out of twenty.
        return f"{found}: under {log(20) / hours:,.1f} per CPU hour, with 95% confidence"

    def first_of_each(self):
        """The first failure for each violated invariant."""
        found = {}
        for outcome in self.failures:
            found.setdefault(outcome.failure.broken, outcome)
        return list(found.values())

    def counters(self):
        """How often each rare path and exemption was met, one line each."""
        lines = [f"{number:>9,}  {name}" for name, number in self.met.items()]
        lines = ["met:", *lines, "exemptions (seeds, documents):"]
        lines += [f"{len(n):>9,} {sum(n):>6,}  {name}" for name, n in self.exempted.items()]
        return lines

    def verdict(self, *, interrupted=False):
        what = "passed" if self.passed else "FAILED"
        if interrupted and not self.failures:
            what = "interrupted"
        parts = [
            self._seeds(),
            f"{len(self.failures)} failed",
            f"{self.rate:.2f} seeds/s",
            f"{duration(self.simulated_s)} simulated in {duration(self.took_s)}",
            f"digest {self.digest}",
        ]
        if self.never_met:
            parts.append(f"never met: {', '.join(self.never_met)}")
        return f"{what}: {', '.join(parts)}"


def duration(seconds):
    """A duration in hours, minutes and seconds, without leading zeros."""
    minutes, rest_s = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes:02} min"
    return f"{minutes} min {rest_s:02} s" if minutes else f"{rest_s} s"
