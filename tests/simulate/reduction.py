"""Reduces a failure with many faults to one with few.

Rules
-----
1. A smaller plan counts only if it violates the same invariant; another failure is another case.
2. First all faults are left out, then halves of the rest, then quarters, down to single faults.
   What is not needed stays out. In the end every remaining fault is needed, unless the attempts ran
   out before.
"""

from tests.simulate.case import Case


def reduced(failed, play, attempts_max=80):
    """Return the failure with the smallest set of faults found to reproduce it."""
    kept, smallest, attempts = failed.failure.faults, failed, 0
    size = len(kept)
    while size:
        start, smaller = 0, False
        while start < len(kept):
            if attempts == attempts_max:
                return smallest
            attempts += 1
            rest = kept[:start] + kept[start + size :]
            outcome = play(Case(failed.case.kind, failed.case.seed, rest))
            if outcome.failure and outcome.failure.broken == failed.failure.broken:
                kept, smallest, smaller = rest, outcome, True
            else:
                start += size
        if not smaller or size > 1:
            size //= 2
    return smallest
