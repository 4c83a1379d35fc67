"""Cases that once failed, each in a small file that CI plays: ``tests/simulation/corpus/*.toml``.

    kind = "lifetimes"
    seed = 17
    only = ["n0.3", "s.1"]      # if a few of its faults are enough
    found = "What was wrong, in a sentence."
    fixed_by = "The subject of the commit that mended it"

A seed repeats its history as long as the simulation draws the same random numbers up to that point.
When a change makes it play another history, the file is of no more use and can go.
"""

import tomllib
from pathlib import Path

import msgspec

from tests.simulate.case import Case

ROOT = Path(__file__).parents[2]
CORPUS = ROOT / "tests" / "simulation" / "corpus"
#: Cases that have just failed.
FOUND = ROOT / "simulate" / "found"


class Entry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A case, what it found, and the commit that fixed it."""

    kind: str
    seed: int
    found: str
    fixed_by: str
    only: tuple[str, ...] | None = None

    @property
    def case(self):
        return Case(self.kind, self.seed, self.only)


def entries(directory=CORPUS):
    """All cases of the corpus, by file name."""
    return {
        path.stem: msgspec.convert(tomllib.loads(path.read_text(encoding="utf-8")), Entry)
        for path in sorted(directory.glob("*.toml"))
    }


def keep(case, broken):
    """Save a failed case. It replaces any earlier file for its seed, which has more faults."""
    FOUND.mkdir(parents=True, exist_ok=True)
    path = FOUND / f"{case.kind}-{case.seed}.toml"
    path.write_text(as_text(case, broken), encoding="utf-8")
    return path


def as_text(case, found):
    """The file for a case that was just found. The person who fixes it completes the file."""
    lines = [f'kind = "{case.kind}"', f"seed = {case.seed}"]
    if case.only is not None:
        lines.append(f"only = [{', '.join(map(quoted, case.only))}]")
    return "\n".join([*lines, f"found = {quoted(found)}", 'fixed_by = ""', ""])


def quoted(text):
    """Quote a string for TOML, whose syntax differs from JSON's in only one character."""
    return msgspec.json.encode(text).decode().replace("\x7f", r"\u007f")
