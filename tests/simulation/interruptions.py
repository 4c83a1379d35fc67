"""Loses a region in the middle of an election that needs every region."""

import asyncio

from tests.simulation.nemesis import Failover

#: How long the fault waits for such an election, and how often it checks.
_WAIT_S = 4.0
_POLL_S = 0.01
#: The commit reaches the other regions within this time of their votes.
_UNTIL_COMMIT_S = 0.06


class InterruptedElections(Failover):
    """A region fails once the others have voted for its reuse of a key. Clients move to those."""

    stream, line = "interruptions", "i"

    async def _fail_over(self):
        mine, others = self._split()
        self._route(mine)
        delay_s = self._chance.uniform(0.0, _UNTIL_COMMIT_S)
        for _ in range(int(_WAIT_S / _POLL_S)):
            if self._stopped or self._has_vote_for_reuse(others):
                break
            await asyncio.sleep(_POLL_S)
        await asyncio.sleep(delay_s)
        is_interrupted = self._happens and self._has_vote_for_reuse(others)
        self._cluster.met["region lost between vote and commit"] += is_interrupted
        # Sometimes clients also stay on the side that may have committed.
        self._route(self._chance.choice([others, others, mine + others]))
        await self._separate([pair for a in mine for b in others for pair in ((a, b), (b, a))])
        self._route(mine + others)

    def _has_vote_for_reuse(self, names):
        return any(
            vote.generation
            for machine in self._cluster.alive()
            if machine.name in names and machine.node is not None
            for vote in machine.serving.replica.votes.open.values()
        )
