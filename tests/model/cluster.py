"""The states of a cluster, and the steps between them.

A state is a ``Context`` and the cells of the replicas that are present. Most steps change only one
cell. The replicas of a single region are interchangeable, so their cells are kept sorted.
"""

from functools import cache
from itertools import combinations, product
from typing import NamedTuple

from tests.model.promises import Promises
from tests.model.repair import Repair, unpurged_row
from tests.model.replays import FirstRead
from tests.model.replicas import Node, Replicas, format_row, purge_time_of
from tests.model.requests import Action, Reach, Requests, TakePath, Value
from tests.model.responses import Response
from tests.model.timeline import (
    BUCKET_MS,
    RETENTION_MS,
    RETENTION_TICKS,
    SKEW_MS,
    request_ms,
    steps_ms,
)

#: Stands for the row of a replica that vetoes a purge.
_VETO = b"veto"


class History(NamedTuple):
    """All of a state but the replicas that are present."""

    tick: int = 0
    request_count: int = 0
    #: The rows that may still reach any replica.
    in_flight: frozenset = frozenset()
    promises: Promises = Promises()
    #: The ``Create`` of each document that its client may release.
    releasable: frozenset = frozenset()
    #: The cell of the replica that is away, and when it left.
    absent: tuple | None = None
    #: The hints that it has taken along; None if it has not left.
    hints: frozenset | None = None
    #: What the replay that is in flight has read, if there is one.
    replay: FirstRead | None = None


class Context:
    """A ``History`` that is compared by identity, which is much faster."""

    def __init__(self, history):
        self.history, self.now_ms = history, steps_ms(history.tick)


class Step(NamedTuple):
    """A step that changes the context."""

    #: Its description, as text or as a ``Response``.
    what: object
    context: Context
    cells: tuple
    #: What is wrong with a request's response, if anything.
    fault: str | None = None


class Cluster:
    """The state machine of one scope."""

    def __init__(self, scope):
        self.scope, self.replicas = scope, Replicas(scope.settings)
        self.requests = Requests(self.replicas, scope.home)
        self.repair = Repair(scope, self.replicas)
        self.has_regions = len(set(scope.regions)) > 1
        self._releases = any(kind.action is Action.RELEASE for turn in scope.turns for kind in turn)
        self._contexts = {}
        for name in ("placements", "_request", "_next_tick", "_purge"):
            setattr(self, name, cache(getattr(self, name)))
        empty = self.replicas.cell(None, Node())
        self.start = self._context_of(History()), (empty,) * len(scope.regions)

    def arrange(self, cells):
        """Return cells in their canonical order."""
        return tuple(cells if self.has_regions else sorted(cells))

    def _context_of(self, history):
        if history.request_count == len(self.scope.turns):
            promises = history.promises.without_history()
            history = history._replace(promises=promises, releasable=frozenset())
        if (context := self._contexts.get(history)) is None:
            context = self._contexts[history] = Context(history)
        return context

    def replica_steps(self, context, cells):
        """Return each replica's steps (``repair``), and whether none of them is certain."""
        repair, history, now_ms = self.repair, context.history, context.now_ms
        is_settled, found = history.absent is None, []
        for cell in cells:
            certain = repair.own_steps(cell, history.promises.order_ms, now_ms)
            optional = repair.late_writes(cell, history.in_flight, now_ms)
            for peer in cells:
                if peer != cell:
                    repairs, reads = repair.peer_steps(cell, peer, now_ms)
                    certain, optional = certain + repairs, optional + reads
                    if peer.node.has_returned:
                        optional += repair.stale_hints(cell, history.hints, peer, now_ms)
            is_settled = is_settled and not certain
            found.append(certain + optional)
        return found, is_settled

    def other_steps(self, context, cells):
        """Yield every ``Step`` from a state."""
        history, scope = context.history, self.scope
        if history.request_count < len(scope.turns):
            yield from self._request_steps(context, cells)
        if history.tick >= RETENTION_TICKS:
            yield from self._purge_steps(context, cells)
        if history.absent:
            yield from self._return_steps(context, cells)
        # A replay lasts for seconds, which is far less than a tick.
        if history.request_count and history.tick < scope.ticks and not history.replay:
            yield from self._tick_steps(context, cells)

    def _tick_steps(self, context, cells):
        """A replica leaves only at the end of a tick. Until then, it may just as well be idle."""
        history, scope = context.history, self.scope
        must_leave = scope.has_absence and history.hints is None
        if must_leave:
            for at, cell in enumerate(cells):
                away = history._replace(absent=(cell, context.now_ms), hints=history.in_flight)
                after = self._next_tick(self._context_of(away))
                others = cells[:at] + cells[at + 1 :]
                yield Step("a replica leaves, and a tick passes", after, others)
        # A replica that left any later could not miss a purge.
        if not must_leave or history.tick + 1 + RETENTION_TICKS <= scope.ticks:
            yield Step("a tick passes", self._next_tick(context), cells)

    def _next_tick(self, context):
        return self._context_of(context.history._replace(tick=context.history.tick + 1))

    # Requests -----------------------------------------------------------------------------

    def placements(self, kind, count):
        """Return each coordinator's position, with the positions of the replicas that it reaches.

        Args:
            count: The number of replicas that are present.
        """
        regions, reach = self.scope.regions[:count], kind.reach
        if reach is Reach.NONE:
            return [(0, ())]
        if reach is Reach.ITSELF:
            return [(at, (at,)) for at in range(count)]
        majorities = [
            [*combinations(members, self.scope.regions.count(region) // 2 + 1)]
            for region in dict.fromkeys(regions)
            if (members := [at for at in range(count) if regions[at] == region])
        ]
        if reach is Reach.EVERYWHERE:
            majorities = [[sum(parts, ()) for parts in product(*majorities)]]
        # Within a majority, the coordinator's own replica matters only to some requests.
        is_ballot = kind.action is Action.PUT and not (kind.loses_writes or kind.is_weak)
        return [
            (via, (via, *(at for at in reached if at != via)))
            for in_region in majorities
            for reached in in_region
            for via in (reached[:1] if is_ballot and not self.has_regions else reached)
        ]

    def view_of(self, cells, via, reached):
        """Return a request's view, its coordinator's place there, and each reached replica's."""
        if self.has_regions:
            view = tuple(cell if at in reached else None for at, cell in enumerate(cells))
            return view, via, reached
        view = [cells[at] for at in reached]
        return (*view, *[None] * (len(self.scope.regions) - len(view))), 0, range(len(view))

    def _request_steps(self, context, cells):
        for kind in self.scope.turns[context.history.request_count]:
            for via, reached in self.placements(kind, len(cells)):
                view, coordinator, places = self.view_of(cells, via, reached)
                for what, after, changed, fault in self._request(context, kind, view, coordinator):
                    new = [*cells]
                    for at, place in zip(reached, places, strict=True):
                        new[at] = changed[place]
                    yield Step(what, after, new, fault)

    def _arguments(self, kind, history):
        """Return the possible arguments of the next request (``Requests.run``)."""
        match kind.action:
            case Action.PUT | Action.CREATE:
                return [Value(f"v{history.request_count + 1}", ttl) for ttl in self.scope.ttls]
            case Action.RESEND:
                return [Value("v1", *self.scope.ttls)] if history.tick < RETENTION_TICKS else []
            case Action.RELEASE:
                return sorted(history.releasable, key=lambda create: create.content)
            case Action.TAKE:
                return TakePath
            case Action.FINISH_REPLAY:
                return [history.replay] if history.replay else []
            case Action.ERASE if history.promises.order_ms:
                return []
        return [None]

    def _request(self, context, kind, view, via):
        """Return a ``Step`` for each request that has an effect, with the cells of its view."""
        history, steps = context.history, []
        now_ms = request_ms(history.tick, history.request_count)
        after = history._replace(request_count=history.request_count + 1)
        for argument in self._arguments(kind, history):
            if kind.action is Action.ERASE:
                erased = after._replace(promises=history.promises.after_erasure(now_ms))
                steps.append(Step(kind.name, self._context_of(erased), view))
                continue
            if kind.action is Action.START_REPLAY:
                read = FirstRead(tuple(cell.row for cell in view), now_ms)
                steps.append(Step(kind.name, self._context_of(after._replace(replay=read)), view))
                continue
            outcome = self.requests.run(kind, argument, view, via, now_ms)
            response = Response(kind, argument, self.scope.regions[via], now_ms, view, outcome)
            if not response.has_effect:
                continue
            releasable = history.releasable
            if self._releases and kind.action is Action.PUT and outcome.document:
                releasable |= {outcome.document}
            new = after._replace(
                in_flight=history.in_flight | {outcome.written} - {None},
                promises=response.promises_after(history.promises, has_regions=self.has_regions),
                releasable=releasable,
                replay=None if kind.action is Action.FINISH_REPLAY else history.replay,
            )
            fault = response.fault(history.promises)
            steps.append(Step(response, self._context_of(new), outcome.cells, fault))
        return steps

    # Purges and absences ------------------------------------------------------------------

    def _purge_steps(self, context, cells):
        """All present replicas promise a purge, and any of them is the first to carry it out."""
        now_ms, absent, replicas = context.now_ms, context.history.absent, self.replicas
        purged_ms = (now_ms - SKEW_MS) // BUCKET_MS * BUCKET_MS
        due = {self._due_row(cell, purged_ms, now_ms) for cell in cells}
        if len(due) > 1 or any(cell.node.purged_ms != cells[0].node.purged_ms for cell in cells):
            return
        if absent and now_ms <= absent[1] + RETENTION_MS:
            return
        # A purge of other keys matters only to a replica that misses it.
        if _VETO in due or cells[0].node.purged_ms == purged_ms or not (absent or any(due)):
            return
        promised = [
            replicas.cell(one.row, one.node._replace(promised_ms=purged_ms)) for one in cells
        ]
        for at, cell in enumerate(promised):
            new = [*promised[:at], self.repair.purge(cell, purged_ms, now_ms), *promised[at + 1 :]]
            yield Step("the purge is agreed", self._purge(context, purged_ms), new)

    def _due_row(self, cell, purged_ms, now_ms):
        """Return a replica's row if a purge would remove it, or a veto if its sweep may add one."""
        swept = self.replicas.sweep(self.replicas.cell(cell.row, Node()), now_ms).row
        if swept not in (None, cell.row) and purge_time_of(swept) < purged_ms:
            return _VETO
        row = unpurged_row(cell)
        return row if purge_time_of(row) and purge_time_of(row) < purged_ms else None

    def _purge(self, context, purged_ms):
        # A node vetoes the purge while it has a hint or a queued write, unless it is away.
        promises = context.history.promises.after_purge(purged_ms)
        return self._context_of(context.history._replace(in_flight=frozenset(), promises=promises))

    def _return_steps(self, context, cells):
        """The replica returns once it has missed a purge. An earlier return is just a delay."""
        history, now_ms, replicas = context.history, context.now_ms, self.replicas
        (away, _), order_ms = history.absent, history.promises.order_ms
        purges_ms = {cell.node.purged_ms for cell in cells}
        if len(purges_ms) > 1 or away.node.purged_ms in purges_ms:
            return
        node = cells[0].node._replace(order_ms=order_ms, has_returned=True)
        forms = away, replicas.sweep(away, now_ms), replicas.erase(away, order_ms, now_ms)
        after = self._context_of(history._replace(absent=None))
        peers = tuple(map(unpurged_row, cells))
        for row, ordered in product(dict.fromkeys(one.row for one in forms), (peers, peers[::-1])):
            rebuilt = replicas.rebuild(replicas.cell(row, node), ordered, now_ms)
            yield Step(f"it returns with {format_row(row)}", after, (*cells, rebuilt))
