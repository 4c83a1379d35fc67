"""Compares a state of the replicas with the promises that clients have received."""

from functools import cache

from tests.model.promises import EVERYWHERE
from tests.model.replicas import combine, decode, value_of
from tests.model.requests import LONE_TAKE, READ, WEAK_PUT, WEAK_READ, Action, Result, Value

DIVERGED = "the replicas stay different"
LOST = "a value is lost"
MISSED = "a majority misses a value"
DENIED_BY_TAKE = "a take reports a live value as deleted"
DENIED_BY_READ = "a read at level one reports a live value as deleted"
DENIED_BY_SAFE_READ = "a safe read reports a live value as deleted"
SURVIVED = "a deleted value lives"
READ_AFTER_DELETE = "a read of all replicas returns a deleted value"
UNREPAIRED = "a deleted value outlasts complete repairs by all other replicas"
FREE_KEY_REJECTED = "a put is rejected although its key is free"


class Checks:
    """Finds the faults of one cluster's states."""

    def __init__(self, cluster):
        self._cluster = cluster
        kinds = [kind for turn in cluster.scope.turns for kind in turn]
        self._has_resends = any(kind.action is Action.RESEND for kind in kinds)
        self._value_in, self._is_denied = cache(_value_in), cache(self._is_denied)
        self._rejects_free_key = cache(self._rejects_free_key)
        self._outlasts_repairs = cache(self._outlasts_repairs)

    def faults(self, context, cells, *, is_settled):
        """Yield each fault of a state, as a ``Loss`` if the manual admits it, or else as text.

        Args:
            is_settled: Whether all replicas are present, and no repair is left to do.
        """
        promises, now_ms = context.history.promises, context.now_ms
        values = [self._value_in((cell,), now_ms) for cell in cells]
        if is_settled and len(set(values)) > 1:
            yield DIVERGED
        for kept in promises.kept:
            if kept.expires_ms <= now_ms or values.count(kept.name) == len(values):
                continue
            if is_settled and kept.name not in values:
                yield kept.excuse or LOST
            elif kept.region is not None:
                yield from self._false_reports(kept, cells, values, now_ms)
        for gone in promises.gone:
            if gone.name not in values:
                continue
            if is_settled:
                yield gone.excuse or SURVIVED
            elif gone.is_on_majority and self._value_in(cells, now_ms) == gone.name:
                yield READ_AFTER_DELETE
            elif gone.is_on_majority and self._outlasts_repairs(gone.name, cells, now_ms):
                yield UNREPAIRED
            if self._rejects_free_key(gone.name, cells, now_ms):
                yield FREE_KEY_REJECTED

    def _outlasts_repairs(self, name, cells, now_ms):
        """Whether a replica keeps a value although every other replica has repaired it."""
        for at, cell in enumerate(cells):
            repaired = cell
            for peer in cells[:at] + cells[at + 1 :]:
                repaired = self._cluster.repair.after_push(repaired, peer, now_ms)
            if self._value_in((repaired,), now_ms) == name:
                return True
        return False

    def _rejects_free_key(self, name, cells, now_ms):
        """Whether a deleted value cannot be put again through a replica that still has it."""
        cluster = self._cluster
        if not cluster.scope.reuses_deleted_keys:
            return False
        for via, reached in cluster.placements(WEAK_PUT, len(cells)):
            is_free = self._value_in(tuple(cells[at] for at in reached), now_ms) is None
            if is_free and self._value_in((cells[via],), now_ms) == name:
                value = Value(name, has_ttl=bool(decode(cells[via].row).create.expires_at_ms))
                view, coordinator, _ = cluster.view_of(cells, via, reached)
                outcome = cluster.requests.run(WEAK_PUT, value, view, coordinator, now_ms)
                if outcome.result is Result.REJECTED:
                    return True
        return False

    def _false_reports(self, kept, cells, values, now_ms):
        """Yield the faults of requests that miss a value, which a majority has acknowledged."""
        cluster = self._cluster
        if self._value_in(cells, now_ms) == kept.name and any(
            values[via] is None and self._is_denied(LONE_TAKE, cells, via, reached, now_ms)
            for via, reached in cluster.placements(LONE_TAKE, len(cells))
        ):
            yield DENIED_BY_TAKE
        for via, reached in cluster.placements(READ, len(cells)):
            is_promised = kept.region in (EVERYWHERE, cluster.scope.regions[via])
            if not is_promised or values[via] == kept.name:
                continue
            if self._value_in(tuple(cells[at] for at in reached), now_ms) != kept.name:
                if not kept.excuse:
                    yield MISSED
            elif values[via] is None:
                for kind, fault in ((WEAK_READ, DENIED_BY_READ), (READ, DENIED_BY_SAFE_READ)):
                    if self._is_denied(kind, cells, via, reached, now_ms):
                        yield fault

    def _is_denied(self, kind, cells, via, reached, now_ms):
        view, coordinator, _ = self._cluster.view_of(cells, via, reached)
        outcome = self._cluster.requests.run(kind, None, view, coordinator, now_ms)
        return outcome.result is Result.NO_VALUE

    def may_show_more(self, context, found):
        """Whether a history without further requests can still lead to a fault not in ``found``."""
        promises, now_ms = context.history.promises, context.now_ms
        # A resent create gives its value a new TTL.
        return any(now_ms < gone.expires_ms or self._has_resends for gone in promises.gone) or any(
            now_ms < kept.expires_ms and kept.excuse not in found for kept in promises.kept
        )


def _value_in(cells, now_ms):
    """Return the value that a read of these replicas finds, if any."""
    return value_of(combine([cell.row for cell in cells], now_ms), now_ms)
