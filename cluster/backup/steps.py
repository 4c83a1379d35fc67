"""Long work as a generator, which yields wherever a follower may pause it for an update."""

from collections.abc import Generator
from typing import Final

type Steps[Result] = Generator[None, None, Result]

#: Reading or rewriting this many lines takes about a tenth of a second.
LINES_PER_STEP: Final = 10_000


def run_steps[Result](steps: Steps[Result]) -> Result:
    """Do all the work without a pause, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: Result = end.value
            return result
