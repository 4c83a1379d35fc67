"""Extracts worked examples from the documentation."""

import re
from pathlib import Path

README = Path(__file__).parents[2] / "README.md"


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
