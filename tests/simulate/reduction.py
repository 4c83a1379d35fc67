"""Reduces a failure with many faults to one with few.

Rules
-----
1. A smaller plan counts only if it violates the same invariant; another failure is another case.
2. First all faults are left out, then halves of the rest, then quarters, down to single faults.
   What is not needed stays out. In the end every remaining fault is needed, unless the attempts ran
   out before.
3. In a staged history, requests and waits are left out too. Whole clients go first, because most
   failures need only one of them.
"""

from msgspec.structs import replace

from tests.simulate.case import STAGED

#: A staged history has far more steps than another has faults, and gets cheaper as it shrinks.
_STAGED_ATTEMPTS_FACTOR = 3


def reduced(failed, play, attempts_max=80):
    """Return the failure with the smallest set of faults found to reproduce it."""
    if failed.case.kind == STAGED:
        sequences = dict.fromkeys(name.partition(".")[0] for name in failed.failure.faults)
        failed = _without_unneeded(tuple(sequences), failed, play, attempts_max)
        attempts_max *= _STAGED_ATTEMPTS_FACTOR
    return _without_unneeded(failed.failure.faults, failed, play, attempts_max)


def _without_unneeded(kept, failed, play, attempts_max):
    smallest, attempts = failed, 0
    size = len(kept)
    while size:
        start, smaller = 0, False
        while start < len(kept):
            if attempts == attempts_max:
                return smallest
            attempts += 1
            rest = kept[:start] + kept[start + size :]
            outcome = play(replace(failed.case, only=rest))
            if outcome.failure and outcome.failure.broken == failed.failure.broken:
                kept, smallest, smaller = rest, outcome, True
            else:
                start += size
        if not smaller or size > 1:
            size //= 2
    return smallest
