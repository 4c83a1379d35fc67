"""``Suspicion`` decides when a follower searches its backup for damage. This module does no IO.

A search reads every file, so one that settles nothing is repeated less and less often.
"""

from math import inf
from typing import Final

import msgspec

_RETRY_MIN_S: Final = 60.0
_RETRY_MAX_S: Final = 3600.0


class DamageNews(msgspec.Struct, frozen=True):
    """The result of a search, which the cluster has yet to record."""

    is_damaged: bool
    #: The files that were replaced.
    healed: list[str] = []


class Suspicion:
    """Whether a backup may be damaged. Times are on the monotonic clock."""

    def __init__(self) -> None:
        #: The error that has raised the suspicion, or "" if there is none.
        self.reason = ""
        self.news: DamageNews | None = None
        self._handled_report_ms: int | None = None
        self._due_s, self._searched_s, self._delay_s = -inf, -inf, 0.0

    def note_report(self, at_ms: int | None, reason: str) -> None:
        """Take up the damage that a command has recorded in the cluster, once."""
        if at_ms not in (None, self._handled_report_ms):
            self._handled_report_ms, self.reason = at_ms, self.reason or reason

    def is_search_due(self, now_s: float) -> bool:
        return bool(self.reason) and now_s >= self._due_s

    def note_search(self, now_s: float) -> None:
        if now_s - self._searched_s > 2 * _RETRY_MAX_S:
            self._delay_s = 0.0
        self._searched_s, self._due_s = now_s, now_s + self._delay_s
        self._delay_s = min(max(2 * self._delay_s, _RETRY_MIN_S), _RETRY_MAX_S)

    def confirm(self, reason: str) -> None:
        self.reason, self.news = reason, DamageNews(is_damaged=True)

    def settle(self, healed: list[str]) -> None:
        self.reason, self.news = "", DamageNews(is_damaged=False, healed=healed)
        self._due_s, self._delay_s = (-inf, 0.0) if healed else (self._due_s, self._delay_s)
