"""Builds Markdown paragraphs and tables."""

import re
import textwrap
from collections.abc import Iterable, Sequence
from typing import Final

_WIDTH: Final = 100
_CODE: Final = re.compile(r"(`[^`]*`)")


def paragraph(text: str) -> str:
    """Wrap a text, without breaking a line inside backquotes."""
    protected = _CODE.sub(lambda code: code[0].replace(" ", "\0"), " ".join(text.split()))
    filled = textwrap.fill(protected, _WIDTH, break_long_words=False, break_on_hyphens=False)
    return filled.replace("\0", " ")


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Build a table, or return an empty string if there are no rows."""
    lines = [f"| {' | '.join(map(_cell, row))} |" for row in rows]
    return "\n".join([f"| {' | '.join(head)} |", "|---" * len(head) + "|", *lines]) if lines else ""


def _cell(text: str) -> str:
    parts = _CODE.split(" ".join(text.split()).replace("|", r"\|"))
    # Outside of code, Markdown would parse <id> as an HTML tag.
    return "".join(part if part.startswith("`") else part.replace("<", "&lt;") for part in parts)
