"""Visits the states of a scope breadth first, so that each fault has a shortest trace."""

import gc
from collections import deque

from tests.model.checks import Checks
from tests.model.cluster import Cluster
from tests.model.replicas import format_row


class Search:
    """The search of one scope."""

    def __init__(self, scope):
        self._cluster = Cluster(scope)
        self._checks = Checks(self._cluster)
        #: For each state that was reached, the state before it.
        self._parents = {self._cluster.start: None}
        #: For each fault, the first state that has shown it.
        self.faults = {}

    @property
    def state_count(self):
        return len(self._parents)

    def run(self, until=None):
        """Visit all states, or stop at the fault ``until``. Returns this search."""
        # Nothing becomes garbage, so collections would only scan the states again and again.
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            queue = deque(self._parents)
            while queue and until not in self.faults:
                state = queue.popleft()
                for after in self._visit(state):
                    if after not in self._parents:
                        self._parents[after] = state
                        queue.append(after)
        finally:
            if was_enabled:
                gc.enable()
        return self

    def _visit(self, state):
        """Note a state's faults, and return the states that follow it."""
        cluster, (context, cells), arrange = self._cluster, state, self._cluster.arrange
        steps, is_settled = cluster.replica_steps(context, cells)
        for fault in self._checks.faults(context, cells, is_settled=is_settled):
            self.faults.setdefault(fault, state)
        is_over = context.history.request_count == len(cluster.scope.turns)
        if is_over and not self._checks.may_show_more(context, self.faults):
            return []
        following = [
            (context, arrange((*cells[:at], new, *cells[at + 1 :])))
            for at, of_replica in enumerate(steps)
            for _, new in of_replica
        ]
        for step in cluster.other_steps(context, cells):
            following.append((step.context, arrange(step.cells)))
            if step.fault:
                self.faults.setdefault(step.fault, following[-1])
        return following

    def trace(self, fault):
        """Return the steps that lead to a fault, each with the replicas' records after it."""
        path = [self.faults[fault]]
        while (parent := self._parents[path[-1]]) is not None:
            path.append(parent)
        # The replicas keep their places here, so that a reader can follow them.
        (context, cells), lines = path.pop(), [str(fault)]
        for wanted in reversed(path):
            what, context, cells = next(
                (what, after, tuple(new))
                for what, after, new in self._steps_from(context, cells)
                if (after, self._cluster.arrange(new)) == wanted
            )
            lines.append(f"  {what!s:60} {' | '.join(format_row(cell.row) for cell in cells)}")
        return "\n".join(lines)

    def _steps_from(self, context, cells):
        for at, steps in enumerate(self._cluster.replica_steps(context, cells)[0]):
            for what, new in steps:
                yield f"replica {at + 1} {what}", context, (*cells[:at], new, *cells[at + 1 :])
        for step in self._cluster.other_steps(context, cells):
            yield step[:3]
