"""One history to run: its kind, its seed, and optionally a subset of its faults.

Rules
-----
1. A case is typed and printed as ``lifetimes:17``. In ``lifetimes:17:n0.3+s.1`` only two of its
   faults happen (``tests.simulation.plan`` names them).
2. What a case broke is identified by the first word of its failure, such as ``I4`` for an
   invariant.
"""

import platform
import signal
import time
import traceback
from functools import partial

import msgspec

from scripts.mutants.forks import run_in_forks
from tests.simulation.histories import (
    random_history,
    random_many,
)
from tests.simulation.plan import Plan
from tests.simulation.run import digest
from tests.simulation.sometimes import (
    met_in,
)
from tests.simulation.swarm import PRESETS

REPLAY = "python -m tests.simulate --replay"
#: Most histories take seconds, and those of 100 nodes take minutes. The loop itself detects a run
#: that never ends in virtual time.
HUNG_S = 1200


#: Each plays a seed with a plan, and returns the cluster.
KINDS = {kind: partial(random_history, kind) for kind in PRESETS} | {"many": random_many}


class Case(msgspec.Struct, frozen=True):
    """All that determines a history, apart from the code."""

    kind: str
    seed: int
    #: The names of the faults that happen; None: all of them do.
    only: tuple[str, ...] | None = None

    def __str__(self):
        whole = f"{self.kind}:{self.seed}"
        return whole if self.only is None else f"{whole}:{'+'.join(self.only)}"


class Failure(msgspec.Struct, frozen=True):
    """The invariant that a history violated, and the report about it."""

    #: The invariant, or else the beginning of the error. Two failures are the same if it is equal.
    broken: str
    #: The names of the faults that had happened by then.
    faults: tuple[str, ...]
    report: str


class Outcome(msgspec.Struct, frozen=True):
    """The result of a case: a failure, or the rare paths that the history took."""

    case: Case
    simulated_s: float = 0.0
    took_s: float = 0.0
    met: dict[str, int] = {}
    #: A digest of all that happened (``tests.simulation.run.digest``); empty if the case failed.
    digest: str = ""
    failure: Failure | None = None
    #: How many documents needed each exemption.
    exempted: dict[str, int] = {}


def parse(text):
    """Parse a case as it is typed. Raises ValueError with what is wrong."""
    kind, _, rest = text.partition(":")
    seed, comma, only = rest.partition(":")
    if kind not in KINDS or not seed.isdecimal():
        raise ValueError(f"{text!r} is no case: KIND:SEED, where KIND is {' or '.join(KINDS)}")
    faults = tuple(name for name in only.split("+") if name)
    return Case(kind, int(seed), faults if comma else None)


def play(case):
    plan = Plan(case.only)
    began_s = time.monotonic()
    try:
        cluster = KINDS[case.kind](case.seed, plan)
    # Every error is reported as a failure of the case.
    except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001
        failure = _failure(case, plan, error)
        return Outcome(case, took_s=time.monotonic() - began_s, failure=failure)
    met, exempted = met_in(cluster), cluster.watch.exempt.counts
    took_s = time.monotonic() - began_s
    return Outcome(case, cluster.loop.time(), took_s, met, digest(cluster), None, exempted)


def play_apart(cases, at_once=1):
    """Run each case in its own process, so that a crash or a hang fails only that case."""
    for case, result in run_in_forks(cases, _played, at_once):
        if result is None:
            what = f"its process died, or nothing was heard of it for {HUNG_S} s"
            report = f"{case} FAILED: {what}\nreplay: {REPLAY} {case}"
            yield Outcome(case, failure=Failure(what, (), report))
        else:
            yield msgspec.json.decode(result, type=Outcome)


def _played(case):
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(HUNG_S)
    return msgspec.json.encode(play(case))


def _failure(case, plan, error):
    broken = (str(error) or type(error).__name__).partition(":")[0]
    faults = "\n".join(map(str, plan.faults)) or "none"
    # The place of an assertion says only which check failed.
    if isinstance(error, AssertionError):
        said = [f"{type(error).__name__}: {error}", *getattr(error, "__notes__", [])]
    else:
        said = [line.rstrip() for line in traceback.format_exception(error)]
    said.append(f"Python {platform.python_version()}; replay the case with this version")
    lines = [f"{case} FAILED", *said, "fault plan:", faults, f"replay: {REPLAY} {case}"]
    return Failure(broken, tuple(fault.name for fault in plan.faults), "\n".join(lines))
