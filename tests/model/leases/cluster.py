"""The states of the three replicas and the delete, and the steps between them."""

from functools import cache
from math import inf
from typing import NamedTuple

from tests.model.leases import requests
from tests.model.leases.grantors import GRANTORS, HOLDER, Grantor, Grantors
from tests.model.leases.holder import Holder, Holders, Tombstone

#: The delete's phases. Between them, its ``Revocation`` stands for the phase.
WRITING, ACKNOWLEDGED = "writing", "acknowledged"


class Scope(NamedTuple):
    """The bounds of a search."""

    #: The grantors that the holder can reach. The delete can reach all.
    links: tuple = GRANTORS[:1]
    #: Whether other steps can come between a request and its response, and within a repair.
    has_slow_messages: bool = False
    has_slow_repairs: bool = False
    #: Whether the holder may step aside, and may restart.
    steps_aside: bool = False
    holder_restarts: bool = False
    #: The grantors that may stop, and how often a2 may start again.
    stopping: tuple = ()
    start_count: int = 0
    loses_disk: bool = False
    #: Whether the holder dials a2, and whether it may be late to notice the refusal.
    dials: bool = False
    has_slow_dials: bool = False
    #: If not, each grant ends at once on both sides, which leaves only the rules for the last node.
    has_leases: bool = True


class State(NamedTuple):
    holder: Holder
    grantors: tuple
    delete: object

    def with_holder(self, holder):
        return State(holder, self.grantors, self.delete)

    def with_grantor(self, at, grantor):
        first, second = self.grantors
        return State(self.holder, (first, grantor) if at else (grantor, second), self.delete)


class Cluster:
    """The steps of one scope. Each is a description with the next state."""

    def __init__(self, scope):
        self._scope, self.holders, self._grantors = scope, Holders(), Grantors()
        self._linked = [(GRANTORS.index(name), name) for name in scope.links]
        self._revocations = cache(requests.revocations)
        self._is_acknowledged = cache(requests.is_acknowledged)
        self._returns_document = cache(requests.returns_document_without_lease)
        self.start = State(self.holders.start, (Grantor(), Grantor()), WRITING)

    def serves_document(self, state):
        """Whether some safe read returns the document."""
        holder, named = state.holder, [*zip(GRANTORS, state.grantors, strict=True)]
        stale = tuple(name for name, one in named if one.is_running and not one.has_tombstone)
        if holder.tombstone is not Tombstone.DURABLE:
            if self.holders.answers_alone(holder):
                return True
            stale += (HOLDER,)
        on_probation = tuple(name for name, one in named if one.is_on_probation)
        return self._returns_document(stale, on_probation)

    def steps(self, state):
        kinds = self.healthy_steps, self._delete_steps, self._holder_faults, self._grantor_faults
        for steps in kinds:
            for what, after in steps(state):
                yield what, after if self._scope.has_leases else self._without_lease(after)

    def _without_lease(self, state):
        holder, grantors, delete = state
        return State(self.holders.drop_lease(holder), tuple(map(_without_grant, grantors)), delete)

    def healthy_steps(self, state):
        """Yield the steps that need no fault, in the order in which healthy nodes take them."""
        holders, (holder, grantors, delete) = self.holders, state
        if holder.tombstone is Tombstone.RECEIVED:
            yield "a1 commits the tombstone", state.with_holder(holders.commit(holder))
        if holder.dial is not None:
            yield "a1 notices the refusal", state.with_holder(holders.notice_refusal(holder))
        if holder.repair is not None:
            yield "the repair is complete", state.with_holder(holders.end_repair(holder, True))
        if grantors[0].is_on_probation and grantors[0].is_running and grantors[1].is_running:
            has_tombstone = grantors[0].has_tombstone or grantors[1].has_tombstone
            rebuilt = grantors[0]._replace(is_on_probation=False, has_tombstone=has_tombstone)
            yield (
                "a2 is rebuilt from a3",
                state.with_grantor(0, rebuilt),
            )
        connected = ()
        for at, name in self._linked:
            if after := self._next_message(state, at):
                yield after
            if grantors[at].is_running:
                connected += (name,)
                if name in holder.requested_repairs and holder.repair is None:
                    yield self._repair(state, at)
        if self._scope.has_slow_repairs or self._scope.dials:
            yield "a1 checks its repairs", self._after(state, holders.check(holder, connected))
        yield "a1 serves a read", self._after(state, holders.read(holder, connected))
        later = tuple(map(self._grantors.tick, grantors))
        yield "a tick passes", State(holders.tick(holder), later, delete)

    def with_all_running(self, state):
        started = tuple(one if one.is_running else one.started() for one in state.grantors)
        return state._replace(grantors=started)

    # Leases and repairs -------------------------------------------------------------------

    def _next_message(self, state, at):
        """Return the step that delivers the request to a grantor, or its response, if any."""
        request, grantor, name = state.holder.requests[at], state.grantors[at], GRANTORS[at]
        if grantor.response is not None:
            return f"a1 gets the response of {name}", self._respond(state, at, grantor.response)
        if request is not None and grantor.is_running:
            granted = self._grantors.grant(grantor, request[0])
            return f"{name} gets the request", state.with_grantor(at, granted)
        return None

    def _respond(self, state, at, term):
        holder = self.holders.receive_response(state.holder, GRANTORS[at], term)
        return state.with_holder(holder).with_grantor(at, _without_response(state.grantors[at]))

    def _after(self, state, holder):
        """Return the state after a step of the holder that may have sent requests."""
        state = state.with_holder(holder)
        if not self._scope.has_slow_messages:
            for at, _ in self._linked:
                while step := self._next_message(state, at):
                    state = step[1]
        return state

    def _repair(self, state, at):
        holders, name = self.holders, GRANTORS[at]
        holder = holders.start_repair(state.holder, name, state.grantors[at].has_tombstone)
        if self._scope.has_slow_repairs:
            return f"a1 starts a repair with {name}", state.with_holder(holder)
        holder = holders.check(holders.end_repair(holder, True), (name,))
        return f"a1 is repaired against {name}", self._after(state, holder)

    # The delete ---------------------------------------------------------------------------

    def _delete_steps(self, state):
        holder, grantors, delete = state
        named = [*enumerate(zip(GRANTORS, grantors, strict=True))]
        if delete is WRITING:
            for at, (name, one) in named:
                if one.is_running and not one.has_tombstone:
                    stored = one._replace(has_tombstone=True)
                    yield f"{name} stores the tombstone", state.with_grantor(at, stored)
            if self._scope.steps_aside and not holder.is_aside:
                aside = self.holders.step_aside(holder)
                yield "a1 receives the tombstone, and steps aside", state.with_holder(aside)
            stored_by = tuple(name for _, (name, one) in named if one.has_tombstone)
            for wanted in self._revocations(stored_by, (HOLDER,) * holder.is_aside):
                what = "starts its revocation" if wanted else "is acknowledged at once"
                yield f"the delete {what}", State(holder, grantors, wanted or ACKNOWLEDGED)
        elif delete is not ACKNOWLEDGED:
            for at, (name, one) in named:
                if name in delete.witnesses and one.is_running and one.confirms_s == inf:
                    revoked = self._grantors.revoke(one, delete.holders)
                    yield f"{name} gets the revocation", state.with_grantor(at, revoked)
            confirmed_by = tuple(name for _, (name, one) in named if one.has_confirmed)
            if self._is_acknowledged(delete, confirmed_by):
                yield "the delete is acknowledged", State(holder, grantors, ACKNOWLEDGED)

    # Faults -------------------------------------------------------------------------------

    def _holder_faults(self, state):
        scope, holders, holder = self._scope, self.holders, state.holder
        for at, name in self._linked:
            is_running = state.grantors[at].is_running
            if holder.requests[at] is not None:
                yield f"the request to {name} fails", self._respond(state, at, None)
            if is_running and len(self._linked) > 1:
                after = self._after(state, holders.read(holder, (name,)))
                yield f"a1 serves a read, and reaches only {name}", after
            if is_running and scope.has_slow_repairs and holder.repair is None:
                # Anti-entropy needs no request.
                yield self._repair(state, at)
        if holder.repair is not None:
            yield "the repair fails", state.with_holder(holders.end_repair(holder, False))
        if scope.holder_restarts:
            grantors = tuple(map(_without_response, state.grantors))
            yield "a1 restarts", State(holders.start, grantors, state.delete)
        if scope.dials and not state.grantors[0].is_running and holder.dial is None:
            dialled = holders.dial(holder, GRANTORS[0])
            after = dialled if scope.has_slow_dials else holders.notice_refusal(dialled)
            yield "the port of a2 refuses a dial", state.with_holder(after)

    def _grantor_faults(self, state):
        scope, first = self._scope, state.grantors[0]
        for name in scope.stopping:
            at = GRANTORS.index(name)
            yield f"{name} stops", state.with_grantor(at, state.grantors[at].stopped())
        if not first.is_running and first.start_count < scope.start_count:
            started = first.started()
            if scope.loses_disk:
                started = started._replace(has_tombstone=False, is_on_probation=True)
            what = "a2 starts with an empty disk" if scope.loses_disk else "a2 starts"
            yield what, state.with_grantor(0, started)


@cache
def _without_response(grantor):
    return grantor._replace(response=None)


@cache
def _without_grant(grantor):
    return grantor._replace(granted_until_s=-inf)
