"""A *probe* is a harmless request that is hedged in place of one that cannot be.

``Hedging.needs_probe`` decides which requests follow a probe, and ``Dispatch`` hedges the probe.

Rules
-----
1. The request goes to the server that has won the probe. A server that has won one needs no other
   for a moment (``Hedging.proof_s``).
2. A failed probe is an attempt that was never sent, so the request moves on for free. A request
   follows at most one probe of each server, and is then sent without one. So the caller never gets
   a probe's error, and a probe takes at most half of the time that is left.
3. Requests wait for the probe that is in flight to their server, instead of sending their own. A
   burst would otherwise double its requests, just when the client is short of CPU time.
4. Any response wins, except a proxy's own 5xx. A proxy may also break only ``/probe``, or add no
   CORS headers to it. So a probe that fails early is repeated as a read without a key.
5. A probe says nothing about a server's load, or about the requests that it rejects. It therefore
   counts neither as a handled request nor towards the server's latency.
6. Behind a TCP load balancer, a probe proves only its own connection, and the pool may choose
   another. So if a hedge has overtaken a probe of the same URL, the probe is repeated.
"""

from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

import msgspec

from docservice.client.retrying import Endpoint
from docservice.client.wire import Request

PROBE: Final = Request(method="GET", target="/probe", hedge_as="probe")
#: A server rejects this read at once (rule 4).
FALLBACK_TARGET: Final = "/documents"
#: How often a request checks the probe that it waits for, at first and at last.
_POLL_S_MIN: Final = 0.001
_POLL_S_MAX: Final = 0.025


class Probe(msgspec.Struct):
    """A probe with its hedges, whose result all waiting requests share (rule 3)."""

    #: This is set last, because other threads read the result.
    ends_at_s: float
    #: Until the end, this is the probed server: a request that cannot wait any longer moves on.
    failed: list[Endpoint]
    winner: Endpoint | None = None

    def end(self, winner: Endpoint | None, failed: list[Endpoint]) -> None:
        """Pass the result to the waiting requests."""
        self.winner, self.failed, self.ends_at_s = winner, failed, -inf

    async def wait(
        self, until_s: float, now: Callable[[], float], sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        """Wait for the end. Polling needs no help from a sender that was cancelled or forked."""
        poll_s = _POLL_S_MIN
        while (left_s := min(self.ends_at_s, until_s) - now()) > 0:
            await sleep(max(min(poll_s, left_s), _POLL_S_MIN))
            poll_s = min(2 * poll_s, _POLL_S_MAX)
