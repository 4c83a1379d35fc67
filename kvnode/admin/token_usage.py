"""Records in memory which tokens and operator files are in use, and logs those that expire."""

from math import inf
from typing import Final

from msgspec.structs import replace

from kvnode.runtime.log import Log
from kvnode.runtime.ports import Clock
from kvnode.security.identity import is_valid_name, operator_revocation_key
from kvnode.security.tokens import Grant, Scope
from kvnode.state.registry import ClusterRegistry
from kvnode.views.credentials import (
    COMMAND_TOKEN_NAME,
    TOKEN_IN_USE_S,
    OperatorFileUse,
    TokenUse,
    expiry_warning_period_s,
)
from kvnode.views.expiry import OPERATOR_EXPIRY_WARNING_S
from kvnode.views.formatting import format_duration

#: Beyond this limit, the least recently used token or operator file is evicted.
TRACKED_TOKENS_MAX: Final = 2_000
_WARNING_INTERVAL_S: Final = 86_400


class TokenUsage:
    """The latest use of each token and operator file that an operator would have to replace."""

    def __init__(self, access: ClusterRegistry, clock: Clock, log: Log) -> None:
        self._access, self._clock, self._log = access, clock, log
        #: When the log last warned of a token or an operator file, by its name and its event.
        self._warned_s: dict[tuple[str, str], int] = {}
        #: The time and the client's address, least recently used first.
        self._last_uses: dict[Grant, tuple[int, str]] = {}
        #: The same times for operator files, by name, address, generation and expiry. Only the
        #: address distinguishes the copies of a file, such as the one on the backup host.
        self._last_file_uses_s: dict[tuple[str, str, int, int], int] = {}

    def record(self, grant: Grant, address: str) -> None:
        if grant.is_from_certificate:
            self._record_operator_file(grant, address)
            return
        if grant.is_self_renewing or grant.name == COMMAND_TOKEN_NAME:
            return
        # A thief can sign any name, and operators see it in their terminals.
        if not is_valid_name(grant.name):
            grant = replace(grant, name="_invalid")
        self._last_uses.pop(grant, None)
        self._last_uses[grant] = self._clock.now_ms() // 1000, address
        if len(self._last_uses) > TRACKED_TOKENS_MAX:
            del self._last_uses[next(iter(self._last_uses))]
        period_s = expiry_warning_period_s(grant.expires_at_s - grant.issued_at_s)
        # The use of a short-lived token is no news.
        if grant.expires_at_s - grant.issued_at_s > _WARNING_INTERVAL_S:
            self._warn_of_expiry("token", grant, address, period_s)

    def _warn_of_expiry(self, kind: str, grant: Grant, address: str, period_s: float) -> None:
        now_s = self._clock.now_ms() // 1000
        if (left_s := grant.expires_at_s - now_s) > period_s:
            return
        event = f"{kind}.expiring" if left_s > 0 else f"{kind}.expired"
        if now_s - self._warned_s.get((grant.name, event), -inf) < _WARNING_INTERVAL_S:
            return
        if len(self._warned_s) >= TRACKED_TOKENS_MAX:
            self._warned_s.clear()
        self._warned_s[grant.name, event] = now_s
        state = f"expires in {format_duration(left_s)}" if left_s > 0 else "has expired"
        detail = f"it is in use, and {state}; `stele doctor` shows how to replace it"
        self._log.warning(event, name=grant.name, client=address, detail=detail)

    def _record_operator_file(self, grant: Grant, address: str) -> None:
        uses = self._last_file_uses_s
        key = grant.name, address, grant.generation, grant.expires_at_s
        if uses.pop(key, None) is None:
            # A new file replaces its predecessors, unless they are used again afterwards.
            for earlier in [other for other in uses if other[:2] == key[:2] and other < key]:
                del uses[earlier]
        uses[key] = self._clock.now_ms() // 1000
        if len(uses) > TRACKED_TOKENS_MAX:
            del uses[next(iter(uses))]
        self._warn_of_expiry("operator-file", grant, address, OPERATOR_EXPIRY_WARNING_S)

    def report_operator_files(self) -> list[OperatorFileUse]:
        """Return the recently used operator files that were not replaced or revoked since."""
        now_s = self._clock.now_ms() // 1000
        return [
            OperatorFileUse(name, address, generation, now_s - used_s, expires_s, expires_s - now_s)
            for (name, address, generation, expires_s), used_s in self._last_file_uses_s.items()
            if now_s < used_s + TOKEN_IN_USE_S
            and not self._access.is_revoked(operator_revocation_key(name), used_s)
        ]

    def report(self, accepted_generations: range) -> list[TokenUse]:
        """Return the recently used tokens that are still valid."""
        return [use for use in self._recent_uses(accepted_generations) if use.left_s > 0]

    def report_expired(self, accepted_generations: range) -> list[TokenUse]:
        """Return the tokens that were recently rejected only because they have expired."""
        uses = self._recent_uses(accepted_generations)
        return [use for use in uses if use.last_used_at_s >= use.expires_at_s]

    def _recent_uses(self, accepted_generations: range) -> list[TokenUse]:
        now_s = self._clock.now_ms() // 1000
        return [
            TokenUse(
                name=grant.name,
                tenant=grant.tenant,
                scopes=[scope.value for scope in Scope if scope in grant.scopes],
                generation=grant.generation,
                expires_at_s=grant.expires_at_s,
                issued_at_s=grant.issued_at_s,
                last_used_at_s=used_s,
                idle_s=now_s - used_s,
                client=address,
            )
            for grant, (used_s, address) in self._last_uses.items()
            if now_s < used_s + TOKEN_IN_USE_S
            and grant.generation in accepted_generations
            and not self._access.is_revoked(grant.name, grant.issued_at_s)
        ]
