"""The simulation runner: cases, runs, and shrinking of fault plans.

The cases here are fakes: seed 13 fails, 66 crashes, and 77 hangs.
"""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st

import tests.simulate.case as cases
from tests.simulate import corpus
from tests.simulate.__main__ import INTERRUPTED, command, simulate
from tests.simulate.case import KINDS, Case, Failure, Outcome, parse, play, play_apart
from tests.simulate.corpus import CORPUS, ROOT, as_text, entries
from tests.simulate.reduction import reduced
from tests.simulate.tally import MANY_SEEDS, Tally
from tests.simulation.histories import random_history

_NAMES = [f"{line}.{number}" for line in ("n0", "n1", "s") for number in range(8)]
_FAULTS = st.lists(st.sampled_from(_NAMES), unique=True).map(tuple)


def _said(case):
    if case.seed == 66:
        os._exit(3)
    if case.seed == 77:
        Path(os.environ["STELE_HANGS"]).touch()
        time.sleep(600)
    # A hang, without the wait: the alarm rings at once, if one was set.
    if case.seed == 88 and signal.alarm(0):
        signal.raise_signal(signal.SIGALRM)
    failure = Failure("I4", ("n0.0",), "I4: it is back") if case.seed == 13 else None
    return Outcome(case, 30.0, met={"met": 1}, failure=failure, exempted={"conflict": 2})


def run(*seeds):
    """Play seeds, two at a time. Returns the exit code."""
    cases.play = _said
    return simulate([Case("histories", seed) for seed in seeds], 2)


@pytest.fixture(autouse=True)
def _restored(monkeypatch, tmp_path):
    monkeypatch.setattr(cases, "play", play)
    monkeypatch.setattr(corpus, "FOUND", tmp_path)


def test_successful_run_prints_a_summary(capsys):
    """The summary shows how much was simulated, and which rare paths were taken."""
    assert run(1, 2, 3) == 0
    told = capsys.readouterr()
    assert "passed: 3 of 3 seeds, 0 failed" in told.out
    assert "1 min 30 s simulated" in told.out
    assert "        3  met" in told.out
    assert "seeds/s" in told.err


def test_run_counts_exemptions(capsys):
    assert run(20, 21, 22) == 0
    told = capsys.readouterr().out
    assert "3      6  conflict" in told
    assert "0      0  old_disk" in told
    assert "passed: 3 of 3 seeds, 0 failed" in told


def test_run_without_a_seed_picks_and_prints_new_seeds(monkeypatch, capsys):
    played = []
    monkeypatch.setattr("tests.simulate.__main__.simulate", lambda cases, *_: played.extend(cases))
    monkeypatch.setattr("secrets.choice", lambda seeds: seeds[5])
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    with pytest.raises(typer.Exit):
        command(seeds=2)
    assert played == [Case("all", 1_000_005), Case("all", 1_000_006)]
    assert "KIND=all SEED=1000005 SEEDS=2" in capsys.readouterr().out


def test_failing_case_fails_the_run_and_is_saved_with_a_minimal_fault_list(capsys, tmp_path):
    """The other cases still run."""
    assert run(12, 13, 14) == 1
    told = capsys.readouterr().out
    assert "I4: it is back" in told
    assert "FAILED: 3 of 3 seeds, 1 failed" in told
    ((name, kept),) = entries(tmp_path).items()
    assert (name, kept.case) == ("histories-13", Case("histories", 13, ()))
    assert str(tmp_path / "histories-13.toml") in told


def test_crashed_or_hung_process_fails_only_its_own_case(monkeypatch):
    """The report says how to reproduce the failure."""
    monkeypatch.setattr(cases, "play", _said)
    outcomes = play_apart([Case("histories", seed) for seed in (1, 66, 88, 2)], 4)
    failures = {outcome.case.seed: outcome.failure for outcome in outcomes}
    assert failures[1] is failures[2] is None
    assert "python -m tests.simulate --replay histories:66" in failures[66].report
    assert f"nothing was heard of it for {cases.HUNG_S} s" in failures[88].report


def test_interrupted_run_stops_and_prints_how_to_resume(tmp_path):
    """The run reports its progress so far, and leaves no process behind."""
    hangs = tmp_path / "hangs"
    program = "from tests.scripts.test_simulate import run; raise SystemExit(run(1, 2, 77, 78))"
    with subprocess.Popen(
        [sys.executable, "-c", program],
        cwd=ROOT,
        env={**os.environ, "STELE_HANGS": str(hangs)},
        stdout=subprocess.PIPE,
        text=True,
    ) as running:
        while not hangs.exists():
            assert running.poll() is None
            time.sleep(0.01)
        running.send_signal(signal.SIGINT)
        # The pipe ends only when every process that holds it has ended.
        out, _ = running.communicate(timeout=60)
    assert running.returncode == INTERRUPTED
    assert " of 4 seeds, 0 failed" in out
    # The second seed may not have ended by then.
    assert re.search(r"^to go on: --seed (2 --seeds 77|77 --seeds 2)$", out, re.MULTILINE)


def test_long_run_fails_if_no_seed_reaches_an_expected_code_path():
    """If no seed takes a path any more, the checks of that path test nothing."""
    tally = Tally(MANY_SEEDS)
    for outcome in [Outcome(Case("histories", 1), met={"hint": 1, "orphan": 0})] * MANY_SEEDS:
        assert tally.never_met == []
        assert not tally.passed
        tally.add(outcome)
    assert tally.verdict().startswith("FAILED: ")
    assert tally.verdict().endswith("never met: orphan")


def test_progress_shows_estimated_time_remaining():
    """The estimate is based on the time elapsed so far."""
    now_s = 0.0
    tally = Tally(40, clock=lambda: now_s)
    tally.add(Outcome(Case("histories", 1), simulated_s=61.0))
    now_s = 2.0
    expected = "1 of 40 seeds, 0 failed, 0.50 seeds/s, 1 min 01 s simulated, 1 min 18 s to go"
    assert tally.progress() == expected


@given(kind=st.sampled_from(list(KINDS)), seed=st.integers(0, 10**9), only=st.none() | _FAULTS)
def test_case_round_trips_through_text(kind, seed, only):
    """So a case in a report can be pasted into a command."""
    case = Case(kind, seed, only)
    assert parse(str(case)) == case


@pytest.mark.parametrize("text", ["", "17", "lifetimes", "lifetimes:", "lives:3", "lifetimes:-1"])
def test_invalid_case_is_rejected_with_the_expected_format(text):
    """An invalid case must never run as a different one."""
    with pytest.raises(ValueError, match="KIND:SEED"):
        parse(text)


@given(faults=_FAULTS, data=st.data())
def test_shrinking_keeps_only_the_faults_needed_to_reproduce_a_failure(faults, data):
    """This holds for any set of needed faults. A different failure on the way is not accepted."""
    needed = set(data.draw(st.lists(st.sampled_from(faults)) if faults else st.just([])))

    def replay(case):
        kept = tuple(fault for fault in faults if fault in case.only)
        return Outcome(case, failure=Failure("I4" if needed <= set(kept) else "I1", kept, ""))

    failed = Outcome(Case("lifetimes", 3), failure=Failure("I4", faults, ""))
    assert set(reduced(failed, replay, attempts_max=1000).failure.faults) == needed


def test_shrinking_stops_at_the_attempt_limit():
    """It returns the smallest plan found so far."""
    attempts = []

    def never_fails(case):
        attempts.append(case)
        return Outcome(case)

    failed = Outcome(Case("lifetimes", 3), failure=Failure("I4", tuple(_NAMES), ""))
    assert reduced(failed, never_fails, attempts_max=10) is failed
    assert len(attempts) == 10


@pytest.mark.parametrize("error", [AssertionError("I4: it is back"), KeyError("a1")])
def test_failure_report_has_cause_faults_and_replay_command(error, monkeypatch):
    """A simulator bug is reported with its location, and a violation with its notes."""

    def wrong(seed, plan):
        random_history("histories", seed, plan)
        error.add_note("a note")
        raise error

    monkeypatch.setitem(KINDS, "histories", wrong)
    failure = play(Case("histories", 1)).failure
    promise = isinstance(error, AssertionError)
    assert failure.broken == ("I4" if promise else "'a1'")
    assert ("in wrong" in failure.report) == (not promise)
    assert "\na note\n" in failure.report
    assert f" {failure.faults[0]} " in failure.report
    assert failure.report.endswith("\nreplay: python -m tests.simulate --replay histories:1")


_ENTRIES = entries()


@pytest.mark.long
@pytest.mark.parametrize("entry", _ENTRIES.values(), ids=_ENTRIES)
def test_every_saved_regression_case_passes_when_replayed(entry):
    """Each case violated an invariant until it was fixed. Its file says which one."""
    failure = play(entry.case).failure
    assert failure is None, failure.report


def test_every_corpus_file_has_valid_metadata():
    """A file that is not read would guard nothing."""
    assert [path.stem for path in sorted(CORPUS.iterdir()) if path.suffix == ".toml"] == [*_ENTRIES]
    assert _ENTRIES
    for name, entry in _ENTRIES.items():
        assert name.startswith(f"{entry.kind}-{entry.seed}")
        assert entry.kind in KINDS
        assert entry.found
        assert entry.fixed_by


@given(
    seed=st.integers(0, 10**6),
    only=st.none() | st.lists(st.sampled_from(["n0.0", "s.1"])).map(tuple),
    found=st.text(),
)
def test_case_round_trips_through_a_corpus_file(seed, only, found, tmp_path_factory):
    """The file that the runner prints is read as the same case."""
    directory = tmp_path_factory.mktemp("corpus")
    case = Case("lifetimes", seed, only)
    (directory / f"lifetimes-{seed}.toml").write_text(as_text(case, found), encoding="utf-8")
    (entry,) = entries(directory).values()
    assert entry.case == case
    assert entry.found == found
