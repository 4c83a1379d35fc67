"""Selects which of a history's random faults happen: all, or the few that show a failure.

Rules
-----
1. A fault is named by its sequence and its number there: ``n1.3`` is the fourth fault of the second
   nemesis, ``s.0`` the first strike.
2. A fault that is left out draws the same random numbers and takes the same time; it just does
   nothing. So everything before it stays exactly as it was, and most of what comes after it.
3. The name of a sequence stands for all its faults: ``n0`` for ``n0.0``, ``n0.1`` and so on.
4. The sequence ``c`` has the conditions of the whole history (``conditions``). If one is left out,
   everything may change.
"""

import msgspec

#: Every sequence but the conditions.
FAULTS = (*"befghjklopqrstuvwxyz", "n0", "n1", "n2")


class Trouble:
    """A source of faults or requests that runs until it is stopped.

    Each has a random stream of its own, so that its draws don't change those of the others.
    """

    #: The name of the stream; and of the line in the plan, if these are faults.
    stream = line = ""

    def __init__(self, cluster, plan=None):
        self._cluster = cluster
        self._chance = cluster.loop.stream(self.stream)
        self._line = plan and plan.line(self.line)
        self._stopped = False

    def vary(self):
        """Switch some kinds of faults or requests off, and reweight the others (``swarm``)."""

    def _weights(self, kinds):
        """Draw a weight for each kind. At least one is above zero."""
        share = self._chance.choice([0.3, 0.6, 1.0])
        kept = self._chance.sample(range(len(kinds)), max(1, round(share * len(kinds))))
        return [self._chance.choice([1, 1, 4]) * (index in kept) for index in range(len(kinds))]

    def _some(self, kinds):
        """Return some of the kinds, each as often as its weight."""
        weights = zip(kinds, self._weights(kinds), strict=True)
        return [kind for kind, weight in weights for _ in range(weight)]

    def _reweighted(self, mix, *needed):
        """Return relative frequencies of which some are zero, except those that are needed."""
        weights = zip(mix, self._weights(mix), strict=True)
        return {kind: mix[kind] * max(weight, kind in needed) for kind, weight in weights}

    def launch(self):
        """Return a task that runs until ``stop`` is called."""
        self._stopped = False
        return self._cluster.loop.create_task(self.run())

    async def end(self):
        """Finish and check this source's own work, once all faults are undone."""

    def stop(self):
        """Start nothing new. ``run`` returns when everything in progress has finished."""
        self._stopped = True


class PlannedFault(msgspec.Struct, frozen=True):
    """A fault that was scheduled, and its true time."""

    name: str
    what: str
    at_s: float

    def __str__(self):
        return f"{self.at_s:8.4f} {self.name:<5} {self.what.strip('_').replace('_', ' ')}"


class Plan:
    """The faults of one history.

    Args:
        only: The names of the faults that happen; None for all.
    """

    def __init__(self, only=None):
        self._only = only
        #: Faults that happened, in the order in which they began.
        self.faults = []
        #: The states that a staged history has reached, each with the client that reached it.
        self.reached = {}

    def line(self, name):
        """The sequence of one nemesis, or of the strikes."""
        return Line(self, name)

    def includes(self, name):
        return self._only is None or name in self._only or name.partition(".")[0] in self._only

    def admits(self, fault):
        if not self.includes(fault.name):
            return False
        self.faults.append(fault)
        return True


class Line:
    """A sequence of faults."""

    def __init__(self, plan, name):
        self._plan = plan
        self.name = name
        self._count = 0

    def admits(self, what, at_s):
        name = f"{self.name}.{self._count}"
        self._count += 1
        return self._plan.admits(PlannedFault(name, what, at_s))
