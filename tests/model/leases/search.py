"""Visits the states of a scope breadth first, so that each fault has a shortest trace."""

from collections import deque

from tests.model.leases.cluster import ACKNOWLEDGED, Cluster, Scope
from tests.model.leases.grantors import GRANTORS
from tests.model.leases.holder import Tombstone

SERVED = "a safe read returns the document after its delete"
STUCK = "healthy nodes never get a lease again"

_A2, _A3 = GRANTORS[:1], GRANTORS[1:]
_RESTARTS = Scope(stopping=_A2, start_count=1)
_LAST_NODE = _RESTARTS._replace(links=_A3, dials=True, has_leases=False)
SCOPES = {
    "slow-messages": Scope(has_slow_messages=True),
    "slow-repairs": Scope(has_slow_repairs=True),
    "two-grantors": Scope(links=GRANTORS),
    "holder-restart": Scope(steps_aside=True, holder_restarts=True),
    "grantor-restart": _RESTARTS,
    "lost-disk": _RESTARTS._replace(loses_disk=True),
    "last-node": _LAST_NODE,
    "last-node-aside": _LAST_NODE._replace(steps_aside=True, start_count=0),
    "slow-dials": _LAST_NODE._replace(has_slow_dials=True),
}


class LeaseSearch:
    """The search of one scope."""

    def __init__(self, scope):
        self.cluster = Cluster(scope)
        #: For each state that was reached, the state before it.
        self.parents = {self.cluster.start: None}
        #: For each fault, the first state that has shown it.
        self.faults = {}
        #: The states from which healthy nodes are known to get a lease.
        self._recovering = set()

    @property
    def state_count(self):
        return len(self.parents)

    def run(self, until=None):
        """Visit all states, or stop at the fault ``until``. Returns this search."""
        cluster, parents, queue = self.cluster, self.parents, deque(self.parents)
        while queue and until not in self.faults:
            state = queue.popleft()
            if state.delete is ACKNOWLEDGED and cluster.serves_document(state):
                self.faults.setdefault(SERVED, state)
            if until != SERVED and not self._recovers(state):
                self.faults.setdefault(STUCK, state)
            # From then on, the holder has nothing stale to serve.
            if state.holder.tombstone is not Tombstone.DURABLE:
                for _, after in cluster.steps(state):
                    if after not in parents:
                        parents[after] = state
                        queue.append(after)
        return self

    def _recovers(self, state):
        """Whether the holder gets a lease if all nodes run, and take each step when it is due."""
        cluster, path = self.cluster, set()
        state = cluster.with_all_running(state)
        while not (state in self._recovering or cluster.holders.has_lease(state.holder)):
            if state in path:
                return False
            path.add(state)
            state = next((new for _, new in cluster.healthy_steps(state) if new != state), state)
        self._recovering |= path
        return True

    def trace(self, fault):
        """Return the steps that lead to a fault."""
        state, lines = self.faults[fault], []
        while (parent := self.parents[state]) is not None:
            lines.append(next(what for what, new in self.cluster.steps(parent) if new == state))
            state = parent
        return "\n  ".join([fault, *reversed(lines)])
