"""Checks the signatures of tokens: of a good one once, and of wrong ones not too often.

Rules
-----
1. A token that was right is remembered by its text, until it expires or its issuer has other keys.
2. Wrong tokens are remembered as well, but apart and for a moment only, so they push out no others.
3. A check takes longer than serving a read. So only a few wrong tokens are checked each second, and
   fewer of one address. Beyond that, no unknown token is checked, so its sender has to come again.
   Known tokens count all the time.
4. Clients behind a load balancer share its address, unless it is in ``http.trusted_proxies``.
"""

from typing import Final

import msgspec

from kvnode.ports import Clock
from kvnode.recent import RecentCache
from kvnode.security.tokens import Grant, Reason, Rejected, Verifier

#: Most wrong tokens that are checked each second, of all clients and of one address. A check takes
#: up to a millisecond.
INVALID_PER_S: Final = 100
INVALID_PER_ADDRESS_PER_S: Final = 25
#: How long a wrong token is refused without another check.
INVALID_TTL_S: Final = 10.0
_RIGHT_BYTES_MAX: Final = 16 * 1024 * 1024
_WRONG_BYTES_MAX: Final = 2 * 1024 * 1024
#: Memory of what is remembered beside the text.
_ENTRY_BYTES: Final = 512


class TooManyInvalidTokens(Exception):
    """Lately so many tokens were wrong that this one is not checked."""


class _Wrong(msgspec.Struct, frozen=True):
    reason: Reason
    text: str
    name: str
    until_s: float


class TokenCache:
    def __init__(self, verifier: Verifier, clock: Clock) -> None:
        self._verifier = verifier
        self._clock = clock
        self._right: RecentCache[Grant] = RecentCache(_RIGHT_BYTES_MAX)
        self._wrong: RecentCache[_Wrong] = RecentCache(_WRONG_BYTES_MAX)
        #: The wrong tokens that were checked within the present second.
        self._second_from_s = float("-inf")
        self._count = 0
        self._by_address: dict[str, int] = {}

    def grant(self, token: str, address: str) -> Grant:
        """Return what a token permits, unless it is revoked.

        Raises:
            Rejected: The token is wrong.
            TooManyInvalidTokens: See rule 3.
            Unverifiable: It can't be found out now.
        """
        wall_s = self._clock.wall_ms() / 1000
        grant = self._right.get(token)
        if grant is not None and wall_s < grant.expires_s:
            return grant
        now_s = self._clock.monotonic_s()
        wrong = self._wrong.get(token)
        if wrong is not None and now_s < wrong.until_s:
            raise Rejected(wrong.reason, wrong.text, wrong.name)
        if self._are_too_many(address, now_s):
            raise TooManyInvalidTokens
        try:
            grant = self._verifier.verify(token, wall_s)
        except Rejected as error:
            self._count += 1
            self._by_address[address] = self._by_address.get(address, 0) + 1
            wrong = _Wrong(error.reason, str(error), error.name, now_s + INVALID_TTL_S)
            self._wrong.keep(token, wrong, len(token) + _ENTRY_BYTES)
            raise
        self._right.keep(token, grant, len(token) + _ENTRY_BYTES)
        return grant

    def forget(self) -> None:
        self._right = RecentCache(_RIGHT_BYTES_MAX)
        self._wrong = RecentCache(_WRONG_BYTES_MAX)

    def _are_too_many(self, address: str, now_s: float) -> bool:
        if now_s - self._second_from_s >= 1.0:
            self._second_from_s, self._count = now_s, 0
            self._by_address.clear()
        of_address = self._by_address.get(address, 0)
        return self._count >= INVALID_PER_S or of_address >= INVALID_PER_ADDRESS_PER_S
