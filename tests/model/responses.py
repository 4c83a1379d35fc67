"""``Response`` is a request with its outcome, and decides what its client may rely on."""

from typing import NamedTuple

from tests.model.losses import Loss
from tests.model.promises import EVERYWHERE, Removal
from tests.model.replicas import value_of
from tests.model.requests import Action, Kind, Outcome, Reach, Result, TakePath, Value
from tests.model.timeline import RETENTION_MS

TAKEN_TWICE = "a value is taken twice"
FALSE_REJECTION = "a rejected request has written something"


class Response(NamedTuple):
    """The arguments of ``Requests.run``, with the coordinator's region and the outcome."""

    kind: Kind
    argument: object
    region: str
    now_ms: int
    view: tuple
    outcome: Outcome

    @property
    def has_effect(self):
        """Whether the request has written a new record, ended a replay, or reported a value gone.

        Whatever else it may have copied, a read repair or a late write copies too.
        """
        written, result = self.outcome.written, self.outcome.result
        if self.kind.action in (Action.RELEASE, Action.FINISH_REPLAY) and result is Result.SUCCESS:
            return True
        rows = [cell.row for cell in self.view if cell is not None]
        return written is not None and written not in rows

    def promises_after(self, promises, *, has_regions):
        kind, argument, region, now_ms, _, outcome = self
        is_success = outcome.result is Result.SUCCESS
        if kind.action is Action.FINISH_REPLAY:
            return promises
        if kind.action in (Action.PUT, Action.CREATE, Action.RESEND):
            if not is_success or kind.action is Action.RESEND:
                return promises
            is_reuse = outcome.document.generation > 0
            return promises.after_create(
                kind, argument, region, now_ms, is_reuse=is_reuse, has_regions=has_regions
            )
        removal = Removal(self._excuse(), self._region_of_majority(), now_ms + RETENTION_MS)
        if kind.action is Action.RELEASE:
            name = argument.content.decode()
            if outcome.written is None:
                return promises.after_release_without_write(name, has_regions=has_regions)
            return promises.after_removal(removal, name if is_success else None, limited_to=name)
        if not is_success:
            return promises.after_removal(removal)
        if kind.action is Action.DELETE:
            return promises.after_delete(removal)
        name = outcome.document.content.decode()
        return promises.after_removal(removal, name)._replace(taken=promises.taken | {name})

    def _excuse(self):
        """Return the limit by which this delete or take may remove a value that has missed it."""
        kind, has_failed = self.kind, self.outcome.result is not Result.SUCCESS
        if kind.action is Action.TAKE:
            return Loss.FAILED_TAKE if has_failed else Loss.HOME_TAKE
        if not kind.is_weak:
            return Loss.FAILED_DELETE if has_failed else Loss.REMOTE_DELETE
        # Without a majority, a delete must have found the document that it is meant for.
        rows = [cell.row for cell in self.view if cell is not None and cell.row]
        if kind.action is Action.DELETE:
            rows = [row for row in rows if value_of(row, self.now_ms)]
        return Loss.WEAK_DELETE if rows else None

    def _region_of_majority(self):
        if self.kind.is_weak or self.outcome.result is not Result.SUCCESS:
            return None
        return EVERYWHERE if self.kind.reach is Reach.EVERYWHERE else self.region

    def fault(self, promises):
        """Return what is wrong with the response itself, if anything."""
        result, document = self.outcome.result, self.outcome.document
        if result in (Result.REJECTED, Result.NO_VALUE):
            return FALSE_REJECTION
        has_won = self.kind.action is Action.TAKE and result is Result.SUCCESS
        return TAKEN_TWICE if has_won and document.content.decode() in promises.taken else None

    def __str__(self):
        what, argument = self.kind.name, self.argument
        if isinstance(argument, Value):
            what += f" ({argument.name} with a TTL)" if argument.has_ttl else f" ({argument.name})"
        elif isinstance(argument, TakePath):
            what += f" ({argument.value})"
        elif self.kind.action is Action.RELEASE:
            what += f" ({argument.content.decode()})"
        return f"{what} in {self.region}: {self.outcome.result.value}"
