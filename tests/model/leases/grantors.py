"""``Grantors`` runs the real ``LeaseGrants`` on the frozen state of one grantor."""

import asyncio
from collections import Counter
from functools import cache
from math import inf
from types import SimpleNamespace
from typing import NamedTuple

from kvnode.replica.read_leases import LeaseGrants
from kvnode.rpc.request_types import LeaseRequest
from kvnode.topology.ring import Ring
from tests.support.handcranked import HandCrankedLoop

HOLDER, GRANTORS = "a1", ("a2", "a3")
RING = Ring(epoch=1, partitions=1, copies=3, owners=((HOLDER, *GRANTORS),))
#: A tick on a grantor's clock. It is just short of a grant, and exact in binary.
TICK_S = 15 / 32


class Grantor(NamedTuple):
    """The state of a grantor. Its times are relative to the present."""

    is_running: bool = True
    start_count: int = 0
    has_tombstone: bool = False
    is_on_probation: bool = False
    started_s: float = -inf
    revocation_count: int = 0
    granted_until_s: float = -inf
    #: When it confirms the revocation: inf until that arrives, and -inf once it has.
    confirms_s: float = inf
    #: The term in a response that is on its way to the holder.
    response: bytes | None = None

    @property
    def has_confirmed(self):
        return self.confirms_s == -inf

    def stopped(self):
        return Grantor(
            False,
            self.start_count,
            self.has_tombstone,
            self.is_on_probation,
            confirms_s=-inf if self.has_confirmed else inf,
            response=self.response,
        )

    def started(self):
        return self._replace(is_running=True, start_count=self.start_count + 1, started_s=0.0)


class Grantors:
    """The steps of a grantor. Each takes a ``Grantor``, and returns the next one."""

    def __init__(self):
        self.grant, self.revoke, self.tick = map(cache, (self.grant, self.revoke, self.tick))

    def grant(self, grantor, term):
        grants = _load(grantor)
        response = grants.grant(HOLDER, LeaseRequest(RING.epoch, term))
        return _save(grantor, grants)._replace(response=response)

    def revoke(self, grantor, holders):
        grants, confirms_s = _revoke(grantor, holders)
        return _save(grantor, grants)._replace(confirms_s=confirms_s)

    def tick(self, grantor):
        later = grantor._replace(
            started_s=grantor.started_s - TICK_S,
            granted_until_s=unless_past(grantor.granted_until_s - TICK_S),
            confirms_s=unless_past(grantor.confirms_s - TICK_S),
        )
        is_start_past = _revoke(Grantor(started_s=later.started_s), [HOLDER])[1] == -inf
        return later._replace(started_s=-inf) if is_start_past else later


def unless_past(at_s):
    """Return -inf for a deadline that has passed, so that more states are equal."""
    return at_s if at_s > 0 else -inf


def _load(grantor):
    states = SimpleNamespace(may_vote=lambda _: not grantor.is_on_probation)
    grants = LeaseGrants(GRANTORS[0], states, HandCrankedLoop(), lambda: RING)
    grants.start(bytes([grantor.start_count]))
    grants._started_s = grantor.started_s
    grants._revocation_counts = Counter({HOLDER: grantor.revocation_count})
    grants._granted_until_s = {HOLDER: grantor.granted_until_s}
    return grants


def _save(grantor, grants):
    # Each request during a probation starts a term, so the states would never end. A probation
    # begins with the process here, so the holder knows none of those terms, and they are all alike.
    count = 0 if grantor.is_on_probation else grants._revocation_counts[HOLDER]
    return grantor._replace(
        revocation_count=count,
        granted_until_s=grants._granted_until_s[HOLDER],
    )


def _revoke(grantor, holders):
    """Return the ``LeaseGrants`` after a revocation, and when it confirms that."""
    grants, loop, confirmed_s = _load(grantor), HandCrankedLoop(), []
    asyncio._set_running_loop(loop)
    try:
        grants.revoke(holders, lambda: confirmed_s.append(loop.now_s))
        loop.run_all()
    finally:
        asyncio._set_running_loop(None)
    return grants, unless_past(confirmed_s[0])
