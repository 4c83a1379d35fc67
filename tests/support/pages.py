"""Finds the pages of the documentation, and extracts their anchors and worked examples."""

import re
import shlex
from itertools import pairwise
from typing import NamedTuple

from tests.support.project import ROOT

README = ROOT / "README.md"
PAGES = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "deploy/README.md"]
PAGES += [ROOT / "kvnode/rpc/PROTOCOL.md", ROOT / "kvnode/storage/FORMAT.md"]
PAGES += [ROOT / "cluster/backup/FORMAT.md"]


def example_of_readme(url_of):
    """The README's program, with other URLs for its nodes' ports, and what it should print."""
    shown = re.search(r"```python\n(.*?)```\n.*?\n```\n(.*?)```", README.read_text(), re.DOTALL)
    assert shown is not None
    program = re.sub(r"http://127\.0\.0\.1:(8\d\d\d)", lambda one: url_of(int(one[1])), shown[1])
    return program, shown[2]


def example_bytes(page, heading):
    """The bytes of each indented block under a heading: hexadecimal up to a gap of three spaces."""
    _, _, rest = page.read_text().partition(f"{heading}\n")
    section = re.split(r"^#", rest, maxsplit=1, flags=re.MULTILINE)[0]
    blocks = re.findall(r"(?:^    .+\n)+", section, flags=re.MULTILINE)
    return [
        bytes.fromhex("".join(re.split(r" {3,}", line.strip())[0] for line in block.splitlines()))
        for block in blocks
    ]


class Example(NamedTuple):
    """A fenced block of ``sh`` or ``python``."""

    language: str
    code: str
    #: The next fenced block, if it names no language.
    output: str | None


def examples_of(text):
    """The examples of a page, in order. Indented blocks are not examples."""
    blocks = re.findall(r"^```(\w*)\n(.*?)^```", text, flags=re.DOTALL | re.MULTILINE)
    return [
        Example(language, code, None if next_language else next_block)
        for (language, code), (next_language, next_block) in pairwise([*blocks, ("end", "")])
        if language
    ]


_SEPARATOR = "-- end of example --"
#: The pages whose examples run on the tutorial's cluster. The tutorial is last, as it stops that.
WORKED_PAGES = ("README.md", "docs/recipes.md", "docs/tutorial.md")


class Walkthrough:
    """Shell lines that run a page's examples, and the check of what they have printed.

    Later examples use the variables of earlier ones, so those of a language share one process.
    """

    def __init__(self, text):
        examples = examples_of(text)
        shell = [example for example in examples if example.language == "sh"]
        python = [example for example in examples if example.language == "python"]
        self._steps = shell + python
        assert len(self._steps) == len(examples), "an example is in another language"
        assert any(example.output for example in examples)
        self.lines = [f"{step.code}echo '{_SEPARATOR}'" for step in shell]
        program = "".join(f"{step.code}print('{_SEPARATOR}')\n" for step in python)
        self.lines.append(f"python -c {shlex.quote(program)}")

    def check(self, printed):
        """Check the start of the output, and return the rest."""
        *outputs, rest = printed.split(_SEPARATOR, len(self._steps))
        for step, output in zip(self._steps, outputs, strict=True):
            if step.output is not None:
                assert matches_output(step.output, output), f"{step.code}\n{output}"
        return rest


def matches_output(shown, printed):
    """Whether a page shows this output. ``...`` stands for any text, and spacing is ignored."""
    pattern = ".*".join(map(re.escape, "".join(shown.split()).split("...")))
    return re.fullmatch(pattern, "".join(printed.split())) is not None


def anchors(page):
    """Return the headings as link anchors: lower case, no punctuation, ``-`` for a space."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)$", text, flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
