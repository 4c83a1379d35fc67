"""Generates mutants of C++ source text.

The patterns rely on clang-format's layout: binary operators have spaces around them, and template
brackets have none. A mutant that does not compile is dropped later. Lines that only pass on an
error of Python's C API are left alone, because most of them need a failed allocation to run.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

#: Comments, literals and preprocessor lines.
_NOT_CODE: Final = re.compile(
    r"""//.*|/\*[\s\S]*?\*/|"(?:\\.|[^"\\\n])*"|(?<!\w)'(?:\\.|[^'\\\n])+'|^#.*""", re.MULTILINE
)
_ERROR_HANDLING: Final = re.compile(r"return nullptr|PyErr_|PyArg_|Py_DECREF|\.reserve\(")
#: A name with its members and calls, such as ``a.b(c())->d``.
_TERM: Final = r"(?:[\w.:\[\]*]|->|\((?:[^()]|\([^()]*\))*\))+"
_CONDITION: Final = rf"!?{_TERM}(?: (?:[<>]=?|[=!]=) {_TERM})?"
#: The start of a statement within a block.
_STATEMENT: Final = r"(?<=[;{}])\s*\n +"
_CALL: Final = rf"(?!return|const|break|continue)(?=[a-z_]|\w+\(){_TERM}"

#: The kind of mutation, a pattern whose first group is replaced, and the replacement.
_RULES: Final = (
    ("a comparison is off by one", r" (<) ", "<="),
    ("a comparison is off by one", r" (<=) ", "<"),
    ("a comparison is off by one", r" (>) ", ">="),
    ("a comparison is off by one", r" (>=) ", ">"),
    ("and for or", r" (\|\|)\s", "&&"),
    ("or for and", r" (&&)\s", "||"),
    ("a condition is left out", rf"( (?:&&|\|\|)\s+{_CONDITION})(?=[);]| &&| \|\|)", ""),
    ("a condition is left out", rf"(?:\(| = |return )({_CONDITION} (?:&&|\|\|)\s+)", ""),
    ("not is left out", r"(!)(?=[\w(])", ""),
    ("off by one", r"( [+-] 1)\b(?!')", ""),
    ("min for max", r"std::(max)\b", "min"),
    ("max for min", r"std::(min)\b", "max"),
    ("false for true", r"(?<!while \()\b(true)\b", "false"),
    ("true for false", r"= (false)\b", "true"),
    ("a sync is left out", r"->(Sync)\(\)", "Flush"),
    ("a statement is left out", rf"{_STATEMENT}({_CALL}(?:\+\+|--| [-+|^]?= [^;{{}}]+)?);", ""),
    ("a special case is left out", rf"{_STATEMENT}(if \([^;{{}}]+);", ""),
)


class Mutant(NamedTuple):
    """A source file in which ``source[start:end]`` is replaced with ``wrong``."""

    path: str
    kind: str
    source: str
    start: int
    end: int
    wrong: str

    @property
    def line(self) -> int:
        return self.source.count("\n", 0, self.start) + 1

    @property
    def text(self) -> str:
        return self.source[: self.start] + self.wrong + self.source[self.end :]

    def __str__(self) -> str:
        right = " ".join(self.source[self.start : self.end].split())
        return f"{self.path}:{self.line}: {self.kind}: `{right}` -> `{self.wrong}`"


def mutants_in(path: str, source: str) -> Iterator[Mutant]:
    """Yield every mutant of a file."""
    code = _NOT_CODE.sub(lambda found: re.sub(r".", _blank(found[0]), found[0]), source)
    lines = code.split("\n")
    for kind, pattern, wrong in _RULES:
        # A lookahead finds overlapping matches too.
        for found in re.finditer(f"(?={pattern})", code):
            mutant = Mutant(path, kind, source, *found.span(1), wrong)
            if not _ERROR_HANDLING.search(lines[mutant.line - 1] + found[1]):
                yield mutant


def _blank(text: str) -> str:
    """Return the filler that masks non-code text: "x" for a literal, or else a space."""
    return "x" if text[0] in "\"'" else " "
