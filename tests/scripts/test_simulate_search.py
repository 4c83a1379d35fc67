"""The search for bugs: its feedback, its CPU budget, and its saved failures."""

from itertools import islice

import pytest
import typer

import tests.simulate.case as cases
from tests.simulate import corpus
from tests.simulate.__main__ import command, simulate, simulate_for
from tests.simulate.case import STAGED, Case, Failure, Outcome
from tests.simulate.search import Search
from tests.simulate.shadows import shadowed
from tests.simulation.ablations.fixes import FIXES, tombstone_of_a_later_generation_is_final
from tests.simulation.staged.generator import draw_script
from tests.simulation.staged.script import Cut, Request, Script, Setup, Stop, Wait

#: A delete reaches only a1, and a put on the other side finds the value expired.
_NEEDED = (
    *(Request("k1", "put", "a1", ttl_s=1), Wait(1.3), Request("k1", "put", "a1", ttl_s=8)),
    *(Wait(0.3), Cut(("a1",), ("a2", "a3", "docs")), Request("k1", "delete", "a1"), Wait(8.3)),
    *(Request("k1", "put", "a2"), Wait(0.7), Request("k1", "take", "a1")),
)
_NOISE = (Request("k2", "put", "a3"), Request("d1", "put", "a2"), Stop("pause", ("docs",)))


@pytest.fixture(autouse=True)
def _found_in_a_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.setattr(corpus, "FOUND", tmp_path)


def replay(path):
    with pytest.raises(typer.Exit) as exited:
        command(replay=str(path))
    return exited.value.exit_code


def test_failure_is_saved_shrunk_and_replays_with_another_generator(monkeypatch, tmp_path, capsys):
    drawn = Script(Setup(1, tick_ms=1), (*_NOISE, *_NEEDED))
    monkeypatch.setattr(cases, "draw_script", lambda _: drawn)
    with pytest.MonkeyPatch.context() as bug:
        tombstone_of_a_later_generation_is_final(bug)
        assert simulate([Case(STAGED, 7)], 1) == 1
        path = tmp_path / "staged-7.toml"
        assert set(corpus.read(path).script.steps) <= set(_NEEDED)
        monkeypatch.setattr(cases, "draw_script", lambda _: Script(Setup(2), _NOISE))
        assert replay("staged:7") == 0
        capsys.readouterr()
        assert replay(path) == 1
        assert "I1: absent" in capsys.readouterr().out
    assert replay(path) == 0


def test_every_script_round_trips_through_a_file():
    for seed in range(30):
        path = corpus.keep(Case(STAGED, seed), "I1")
        assert corpus.read(path).case == Case(STAGED, seed, script=draw_script(seed))


@pytest.mark.parametrize("text", [None, "kind = ", 'kind = "staged"\nseed = 1\nsteps = []'])
def test_replay_rejects_a_missing_or_invalid_file(text, tmp_path):
    if text is not None:
        (tmp_path / "case.toml").write_text(text)
    with pytest.raises(typer.BadParameter):
        command(replay=str(tmp_path / "case.toml"))


def test_search_mostly_varies_the_history_that_has_reached_a_rare_state():
    search = Search(STAGED, 0)
    for seed in range(20):
        reached = {"common": "k0"} | ({"rare": "k3"} if seed == 13 else {})
        search.learn(Outcome(Case(STAGED, seed), reached=reached))
    chosen = list(islice(search, 12))
    assert [case.seed for case in chosen] == list(range(12))
    origins = [case.script and case.script.setup.seed for case in chosen]
    assert set(origins) == {None, 13}


@pytest.mark.parametrize(
    ("failing", "code", "rate"),
    [
        (None, 0, "0 bugs in 30 min 00 s of CPU time: under 6.0 per CPU hour"),
        (6, 1, "1 bug in 30 min 00 s of CPU time: 2.0 per CPU hour"),
    ],
)
def test_run_ends_with_its_cpu_budget_and_reports_bugs_per_hour(
    failing, code, rate, monkeypatch, capsys
):
    def play(case):
        failure = Failure("I4", (), "I4: it is back") if case.seed == failing else None
        return Outcome(case, cpu_s=600.0, failure=failure)

    monkeypatch.setattr(cases, "play", play)
    assert simulate_for(1500, Search("all", 5), 1) == code
    told = capsys.readouterr().out
    assert rate in told
    assert f": 3 seeds, {code} failed" in told


def test_shadows_of_all_fixes_leave_a_history_unchanged():
    case = Case(STAGED, 1, script=Script(Setup(1, tick_ms=1), _NEEDED))
    with shadowed(FIXES) as differed:
        outcome = cases.play(case)
    assert (outcome.failure, outcome.digest) == (None, cases.play(case).digest)
    assert "eb722ee7" in differed
