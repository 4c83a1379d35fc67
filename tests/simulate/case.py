"""One history to run: its kind, its seed, and optionally a subset of its faults.

Rules
-----
1. A case is typed and printed as ``lifetimes:17``. In ``lifetimes:17:n0.3+s.1`` only two of its
   faults happen (``tests.simulation.plan`` names them).
2. What a case broke is identified by the first word of its failure, such as ``I4`` for an
   invariant.
3. A case with a script plays that script, and its seed is only a name. Such a case is replayed from
   its file (``corpus``).
"""

import platform
import secrets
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
from tests.simulation.staged.generator import draw_script
from tests.simulation.staged.player import play_script
from tests.simulation.staged.script import Script
from tests.simulation.swarm import PRESETS

REPLAY = "python -m tests.simulate --replay"
#: Most histories take seconds, and those of 100 nodes take minutes. The loop itself detects a run
#: that never ends in virtual time.
HUNG_S = 1200
STAGED = "staged"
#: A run without a seed starts in this range, far from the fixed seeds of the tests.
_NEW_SEEDS = range(1_000_000, 1_000_000_000)
#: The directory for cases that have just failed, relative to the root of the project.
FOUND = "simulate/found"


#: Each plays a seed with a plan, and returns the cluster.
KINDS = {kind: partial(random_history, kind) for kind in PRESETS} | {"many": random_many}
KINDS[STAGED] = lambda seed, plan: play_script(draw_script(seed), plan)


class Case(msgspec.Struct, frozen=True):
    """All that determines a history, apart from the code."""

    kind: str
    seed: int
    #: The names of the faults that happen; None: all of them do.
    only: tuple[str, ...] | None = None
    script: Script | None = None

    @property
    def file_name(self):
        return f"{self.kind}-{self.seed}.toml"

    @property
    def replay_command(self):
        return f"{REPLAY} {self if self.script is None else f'{FOUND}/{self.file_name}'}"

    def written_down(self):
        """Return the same history as a script that needs no generator, if its kind has scripts."""
        if self.kind != STAGED:
            return self
        script, plan = self.script or draw_script(self.seed), Plan(self.only)
        steps = (step for name, step in script.named_steps().items() if plan.includes(name))
        return Case(self.kind, self.seed, script=Script(script.setup, tuple(steps)))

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
    cpu_s: float = 0.0
    met: dict[str, int] = {}
    #: A digest of all that happened (``tests.simulation.run.digest``); empty if the case failed.
    digest: str = ""
    failure: Failure | None = None
    #: How many documents needed each exemption.
    exempted: dict[str, int] = {}
    #: See ``Plan.reached``.
    reached: dict[str, str] = {}


def new_seed():
    return secrets.choice(_NEW_SEEDS)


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
    began_s = time.process_time()
    try:
        if case.script is None:
            cluster = KINDS[case.kind](case.seed, plan)
        else:
            cluster = play_script(case.script, plan)
    # Every error is reported as a failure of the case.
    except (Exception, BaseExceptionGroup) as error:  # noqa: BLE001
        failure = _failure(case, plan, error)
        return Outcome(case, cpu_s=time.process_time() - began_s, failure=failure)
    met, exempted = met_in(cluster), cluster.watch.exempt.counts
    hashed, cpu_s = digest(cluster), time.process_time() - began_s
    return Outcome(case, cluster.loop.time(), cpu_s, met, hashed, None, exempted, plan.reached)


def play_apart(cases, at_once=1):
    """Run each case in its own process, so that a crash or a hang fails only that case."""
    for case, result in run_in_forks(cases, _played, at_once):
        if result is None:
            what = f"its process died, or nothing was heard of it for {HUNG_S} s"
            report = f"{case} FAILED: {what}\nreplay: {case.replay_command}"
            yield Outcome(case, failure=Failure(what, (), report))
        else:
            yield msgspec.json.decode(result, type=Outcome)


def exit_if_hung():
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(HUNG_S)


def _played(case):
    exit_if_hung()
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
    lines = [f"{case} FAILED", *said, "fault plan:", faults, f"replay: {case.replay_command}"]
    return Failure(broken, tuple(fault.name for fault in plan.faults), "\n".join(lines))
