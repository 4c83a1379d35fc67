"""The mutations of ``make faults NAME=mutants``: how they are generated, applied and reported."""

import importlib.util
import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

from docservice.http.wire.replies import replica_acks_header
from scripts.mutants.forks import run_in_forks
from scripts.mutants.harmless import HARMLESS
from scripts.mutants.mistakes import Functions, mutations_in
from scripts.mutants.reach import Coverage
from scripts.mutants.selection import GUARANTEE_MODULES, MODULES, shuffled
from scripts.mutants.verdicts import with_known_reason
from tests.support.project import ROOT

_DEADLINE_S = 60.0


def f(a: int, b: str = ""):
    """A call target for these tests. It is in the same package as the mutated code."""


def g(a: int, b: int):
    """A call target whose arguments could be swapped."""


@pytest.fixture(scope="module")
def functions():
    return Functions()


def wrong_versions(functions, body):
    """Return the kinds of mutation for a function with this body, and the mutated code."""
    source = f"async def h(a, b, c):\n{textwrap.indent(textwrap.dedent(body), '    ')}"
    found = {}
    for mutation in mutations_in("tests/some.py", source.encode(), functions):
        mutation.compiled(Path())
        found[str(mutation).rpartition(" -> ")[2].strip("`")] = mutation.kind
    return found


@pytest.mark.parametrize(
    ("right", "wrong", "kind"),
    [
        ("return a < b", "a <= b", "a comparison is off by one"),
        ("return a < b >= c", "a < b > c", "a comparison is off by one"),
        ("return a and (b or c)", "a or (b or c)", "and for or"),
        ("return a and (b or c)", "b or c", "a condition is left out"),
        ("return not (a or b)", "a or b", "not is left out"),
        ("return a + 1", "2", "one too many"),
        ("return a + 1", "0", "one too few"),
        ("return a[0]", "a[-1]", "last for first"),
        ("return max(a, b)", "min(a, b)", "min for max"),
        ("a.b = c", "pass", "a statement is left out"),
        ("await a.b()", "pass", "a statement is left out"),
        ("if b:\n    return c", "pass", "a special case is left out"),
        ("while a:\n    break", "continue", "break for continue"),
        ("return f(a, b=c)", "f(a)", "an argument is left out"),
        ("return g(a + b, c)", "g(c, a + b)", "arguments are swapped"),
    ],
)
def test_mutator_generates_each_kind_of_mutation(functions, right, wrong, kind):
    assert wrong_versions(functions, right)[wrong] == kind


def test_equivalent_and_ill_typed_mutations_are_skipped(functions):
    """Nobody should have to explain why such a mutant survives."""
    body = """
        assert a < 2 and not c
        log.warning("seen", count=1)
        b: Literal[3] = f"{a + 1}"
        c = loop.time() + wait_s >= self.deadline_s
        return f(4096, 2 * len(b))
        """
    assert wrong_versions(functions, body) == {}


_MODULE = b"""
def passes(function):
    def passed(*arguments):
        return function(*arguments)
    return passed

class Gate:
    @property
    def width(self):
        return 1

    @passes
    def lets(self, size):
        if size < self.width:
            return True
        return False
"""


@pytest.fixture
def gate(tmp_path):
    """Return an object from a module that was imported from a file."""
    path = tmp_path / "gates.py"
    path.write_bytes(_MODULE)
    spec = importlib.util.spec_from_file_location("gates", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.Gate()


def test_mutation_applies_to_already_imported_functions(gate, tmp_path):
    """This covers methods, properties and decorated functions. The file is not changed."""
    path, lets, functions = tmp_path / "gates.py", gate.lets, Functions()
    assert (lets(0), lets(1)) == (True, False)

    def version(text):
        return functions.changed_in(compile(text, str(path), "exec"))

    assert [*version(_MODULE)] == []
    for old, new in ((b"size <", b"size <="), (b"return 1", b"return 2")):
        functions.replace_code(version(_MODULE.replace(old, new)))
        assert lets(1)
    assert path.read_bytes() == _MODULE


def test_reverting_a_mutation_clears_function_caches(functions):
    """Otherwise the test that caught it would also fail without the mutation, and not count."""
    assert replica_acks_header(1, 2, 3)
    functions.replace_code([])
    assert replica_acks_header.cache_info().currsize == 0


def test_each_job_runs_in_its_own_process():
    """A job returns its result, unless it was killed."""

    def work(number):
        if number == 2:
            os.kill(os.getpid(), signal.SIGALRM)
        return f"{os.getpid()}".encode()

    ended = dict(run_in_forks(range(4), work, 2))
    assert ended.pop(2) is None
    assert len({*ended.values()} - {b"%d" % os.getpid()}) == 3


def test_exception_in_a_job_aborts_the_run():
    """Such an exception is a bug in the runner, not an effect of a mutation."""
    with pytest.raises(ChildProcessError, match="ZeroDivisionError"):
        [*run_in_forks(range(4), lambda number: 1 // 0, 2)]


_PROJECT = {
    "shop/sums.py": """
        def price(pieces, each):
            if pieces > 10:
                return pieces * each - 1
            return pieces * each
        """,
    "tests/test_sums.py": """
        import os, pathlib, time
        from shop.sums import price

        def test_few():
            assert price(2, 3) == 6

        def test_many():
            assert price(20, 3) == 59

        def test_that_takes_long():
            if "SLOW" in os.environ:
                pathlib.Path(os.environ["SLOW"]).write_text(str(os.getpid()))
                time.sleep(600)
            assert price(1, 1) == 1

        def test_that_passes_once():
            assert price(1, 1) == 1
            pathlib.Path("passed").touch(exist_ok=False)
        """,
    "run.py": """
        import os, sys
        from pathlib import Path
        from scripts.mutants.__main__ import Run

        minutes = float(os.environ.get("MINUTES", "30"))
        run = Run(count=9, minutes=minutes, root=Path.cwd(), modules=["shop"], tests=["tests"])
        sys.exit(run.play())
        """,
}


@pytest.fixture
def started(tmp_path):
    """Start a run over a small project in which one boundary is untested."""
    for name, text in _PROJECT.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(textwrap.dedent(text))
    # The options of this test run must not apply to the nested one.
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}:{ROOT}", "PYTEST_ADDOPTS": ""}
    return lambda **more: subprocess.Popen(
        [sys.executable, "run.py"],
        cwd=tmp_path,
        env=environment | more,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def test_only_a_known_survivor_is_reported_as_harmless():
    known, reason = next(iter(HARMLESS.items()))
    assert with_known_reason(known, "SURVIVED 1 of 2 tests").endswith(f"tests. Harmless: {reason}")
    assert with_known_reason(known, "killed by a test") == "killed by a test"
    assert with_known_reason("0" * 8, "SURVIVED 1 of 2 tests") == "SURVIVED 1 of 2 tests"


def test_run_lists_surviving_mutants(started, tmp_path):
    """Each is listed with its location and change. A test that always fails kills no mutant."""
    told, _ = started().communicate(timeout=_DEADLINE_S)
    assert "shop/sums.py:3: a comparison is off by one: `pieces > 10` -> `pieces >= 10`" in told
    assert told.count("SURVIVED") == 1
    assert "3 of 4 mutants were killed\n" in told
    assert (tmp_path / "shop/sums.py").read_text() == textwrap.dedent(_PROJECT["shop/sums.py"])


@pytest.mark.parametrize(
    ("effect", "verdict"),
    [
        ("signal.raise_signal(signal.SIGALRM)", "UNDECIDED"),
        ("signal.raise_signal(signal.SIGPROF)", "killed by a test that exceeded its CPU time"),
        ("assert os.path.exists('failed') or os.mkdir('failed')", "SURVIVED"),
    ],
    ids=["wall clock", "CPU time", "one failure"],
)
def test_busy_machine_kills_no_mutant(started, tmp_path, effect, verdict):
    (tmp_path / "tests/test_sums.py").write_text(
        "import os, signal\nfrom shop.sums import price\n"
        f"def test_boundary():\n    if price(10, 1) != 10:\n        {effect}\n"
    )
    output, _ = started().communicate(timeout=_DEADLINE_S)
    assert f"`pieces >= 10`: {verdict}" in output
    assert f"{int('killed' in verdict)} of 4 mutants were killed" in output


def test_mutants_keep_their_ids_and_order_when_other_code_changes(functions):
    def ids(source, seed):
        return [name for name, _ in shuffled(mutations_in("gates.py", source, functions), seed)]

    before, after = ids(_MODULE, 1), ids(b"def other(a):\n    return not a\n" + _MODULE, 1)
    assert len({*after}) == len(before) + 1
    assert [name for name in after if name in before] == before != ids(_MODULE, 2)


def test_all_selected_modules_exist():
    assert [name for name in (*MODULES, *GUARANTEE_MODULES) if not (ROOT / name).exists()] == []


def test_mutation_run_stops_at_its_time_limit_even_while_recording_coverage(started, tmp_path):
    """The first recording takes minutes. Without it, no mutant may be reported as a survivor."""
    output, _ = started(MINUTES="0").communicate(timeout=_DEADLINE_S)
    assert "Run the command again to continue" in output
    assert "0 of 0 mutants were killed\n" in output
    assert not (tmp_path / "passed").exists()


def test_ctrl_c_ends_a_run_with_all_its_processes(started, tmp_path):
    """This also works in the middle of a test."""
    seen = tmp_path / "seen"
    run = started(SLOW=str(seen))
    deadline_s = time.monotonic() + _DEADLINE_S
    while not (seen.exists() and seen.read_text()):
        assert time.monotonic() < deadline_s
        time.sleep(0.01)
    run.send_signal(signal.SIGINT)
    run.communicate(timeout=_DEADLINE_S)
    assert run.returncode == pytest.ExitCode.INTERRUPTED
    with pytest.raises(ProcessLookupError):
        os.kill(int(seen.read_text()), 0)


def test_quick_tests_are_selected_before_slow_ones_within_the_time_limit(tmp_path):
    """Only tests that cover the mutated block are selected."""
    coverage = Coverage(tmp_path, {"gates.py": _MODULE}, tmp_path / "reach.json")
    line = _MODULE.split(b"\n").index(b"            return True") + 1
    (block,) = [number for at, number in coverage._lines["gates.py"] if at == line]
    tests = {f"quick {n}": (0.01, [block]) for n in range(300)} | {"other": (0.0, [block + 1])}
    slow = {f"slow {n}": (4.0, [block]) for n in range(9)}
    coverage._known.update({"a": ("", slow), "b": ("", tests)})
    chosen = coverage.tests_of("gates.py", line, 20.0)
    assert [name.partition(" ")[0] for name in chosen] == ["quick"] * 300 + ["slow"] * 4
