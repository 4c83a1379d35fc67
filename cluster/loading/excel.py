"""Keeps the cells of ``stele export --excel`` as text, and restores them for ``stele load``.

A spreadsheet turns cells into formulas, numbers and dates even if they are quoted. So such a cell
gets a leading apostrophe, and its row gets the encoding "excel", which makes the change reversible.
"""

import re
from typing import Final

_TEXT_PREFIX: Final = "'"
_ENCODING: Final = "excel"
#: Matches a cell that starts with anything but a letter, or is a truth value or a date like SEPT2.
_CONVERTED_CELL_PATTERN: Final = re.compile(
    r"[\W\d]|(?:true|false)\s*$|(?:jan|feb|ma[ry]|apr|ju[nl]|aug|sep|oct|nov|dec)[a-z]*\W*\d",
    re.IGNORECASE,
)


def protect_row(row: dict[str, object]) -> dict[str, object]:
    """Return a text document's row with a prefix on each cell that a spreadsheet may convert."""
    changed = {
        name: f"{_TEXT_PREFIX}{cell}"
        for name, cell in row.items()
        if _CONVERTED_CELL_PATTERN.match(str(cell))
    }
    return {**row, **changed, "encoding": _ENCODING} if changed else row


def unprotect_row(row: dict[str, object]) -> dict[str, object]:
    """Reverse ``protect_row``. Any other row is returned unchanged."""
    if row.get("encoding") != _ENCODING:
        return row
    cells = {name: str(cell or "").removeprefix(_TEXT_PREFIX) for name, cell in row.items()}
    return {**cells, "encoding": "utf-8"}
