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
#: These pages' examples form one program.
RECIPE_PAGES = ("docs/secrets.md", "docs/personal-data.md", "docs/reference/recipes.md")
#: The pages whose examples run on the tutorial's cluster. The tutorial is last, as it stops that.
WORKED_PAGES = (("README.md",), RECIPE_PAGES, ("docs/documents.md",), ("docs/start.md",))


def text_of(pages):
    return "\n".join((ROOT / page).read_text("utf-8") for page in pages)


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


def anchor_of(heading):
    """Return a heading as a link anchor: lower case, no punctuation, ``-`` for a space."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def _headings(text):
    """Return the level, the anchor and the position of each heading outside fenced blocks."""
    found = re.finditer(r"(?m)^```(?s:.*?)^```|^(#+) (.+)", text)
    return [(len(match[1]), anchor_of(match[2]), match.start()) for match in found if match[1]]


def anchors(page):
    return [anchor for _, anchor, _ in _headings(page.read_text("utf-8"))]


def section(link):
    """Return the section that ``PAGE#ANCHOR`` names, with its subsections."""
    page, _, wanted = link.partition("#")
    text = (ROOT / page).read_text("utf-8")
    headings = _headings(text)
    [(level, start)] = [(level, start) for level, anchor, start in headings if anchor == wanted]
    ends = [end for other, _, end in headings if other <= level and end > start]
    return text[start : min(ends, default=None)]
