"""Cases that once failed, each in a small file: ``tests/simulation/corpus/*.toml``.

    kind = "lifetimes"
    seed = 17
    only = ["n0.3", "s.1"]      # if a few of its faults are enough
    found = "What was wrong, in a sentence."
    fixed_by = "The subject of the commit that fixed it"
    bug_in = "product"          # or "simulator", which includes the checker
    ablation = "its_name"       # undoes a product bug's fix, and names the test that then fails

The file of a staged history has its whole script, so it outlasts any change of the generator.

For the other kinds, a seed repeats its history as long as the simulation draws the same random
numbers up to that point. When a change makes it play another history, the file can go.
"""

import tomllib
from pathlib import Path
from typing import Literal

import msgspec

from tests.simulate.case import FOUND as _FOUND
from tests.simulate.case import Case
from tests.simulation.staged.script import Script

ROOT = Path(__file__).parents[2]
CORPUS = ROOT / "tests" / "simulation" / "corpus"
#: Cases that have just failed.
FOUND = ROOT / _FOUND


class Entry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A case, what it found, and the commit that fixed it."""

    kind: str
    seed: int
    found: str
    fixed_by: str
    bug_in: Literal["product", "simulator"] = "product"
    ablation: str = ""
    only: tuple[str, ...] | None = None
    script: Script | None = None

    @property
    def case(self):
        return Case(self.kind, self.seed, self.only, self.script)


def entries(directory=CORPUS):
    """All cases of the corpus, by file name."""
    return {path.stem: read(path) for path in sorted(directory.glob("*.toml"))}


def read(path):
    """Read a case's file. Raises OSError or ValueError."""
    return msgspec.convert(tomllib.loads(path.read_text(encoding="utf-8")), Entry)


def keep(case, broken):
    """Save a failed case. It replaces any earlier file for its seed, which has more faults."""
    FOUND.mkdir(parents=True, exist_ok=True)
    path = FOUND / case.file_name
    path.write_text(as_text(case.written_down(), broken), encoding="utf-8")
    return path


def as_text(case, found):
    """The file for a case that was just found. The person who fixes it completes the file."""
    lines = [f'kind = "{case.kind}"', f"seed = {case.seed}"]
    if case.only is not None:
        lines.append(f"only = [{', '.join(map(quoted, case.only))}]")
    lines += [f"found = {quoted(found)}", 'fixed_by = ""', 'bug_in = "product"', 'ablation = ""']
    if case.script is not None:
        steps = [f"  {_inline_table(step)}," for step in case.script.steps]
        setup = f"setup = {_inline_table(case.script.setup)}"
        lines += ["", "[script]", setup, "steps = [", *steps, "]"]
    return "\n".join([*lines, ""])


def _inline_table(struct):
    fields = msgspec.to_builtins(struct)
    return f"{{ {', '.join(f'{name} = {quoted(value)}' for name, value in fields.items())} }}"


def quoted(value):
    """Format a scalar or a list for TOML, whose syntax differs from JSON's in one character."""
    return msgspec.json.encode(value).decode().replace("\x7f", r"\u007f")
