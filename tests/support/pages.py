"""Finds the pages of the documentation, and extracts their anchors and worked examples."""

import re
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


def matches_output(shown, printed):
    """Whether a page shows this output. ``...`` stands for any text, and spacing is ignored."""
    pattern = ".*".join(map(re.escape, "".join(shown.split()).split("...")))
    return re.fullmatch(pattern, "".join(printed.split())) is not None


def anchors(page):
    """Return the headings as link anchors: lower case, no punctuation, ``-`` for a space."""
    text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)$", text, flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
