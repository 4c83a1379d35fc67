"""Keeps the cells of a CSV export as text, and restores them for ``stele load``.

A spreadsheet turns cells into formulas, numbers and dates even if they are quoted. So such a cell
gets a leading apostrophe, and its row gets the encoding "excel", which makes the change reversible.
Every export protects formulas. Only ``--excel`` also protects numbers and dates.
"""

import re
from typing import Final

_TEXT_PREFIX: Final = "'"
_ENCODING: Final = "excel"
#: Matches a cell that may be a formula. Spreadsheets may skip leading spaces, and those for East
#: Asian languages also accept the full-width signs.
_FORMULA_PATTERN: Final = re.compile(r"[\t\r\n]|\s*[=+\-@\uff1d\uff0b\uff0d\uff20]")
#: Matches a cell that starts with anything but a letter, or is a truth value or a date like SEPT2.
_CONVERTED_CELL_PATTERN: Final = re.compile(
    r"[\W\d]|(?:true|false)\s*$|(?:jan|feb|ma[ry]|apr|ju[nl]|aug|sep|oct|nov|dec)[a-z]*\W*\d",
    re.IGNORECASE,
)


def protect_row(row: dict[str, object], *, only_formulas: bool) -> dict[str, object]:
    """Return a text document's row with a prefix on each cell that a spreadsheet may convert."""
    pattern = _FORMULA_PATTERN if only_formulas else _CONVERTED_CELL_PATTERN
    names = {name for name, cell in row.items() if pattern.match(str(cell))}
    if not names:
        return row
    # ``unprotect_row`` removes a prefix from every cell of the row that starts with one.
    names.update(name for name, cell in row.items() if str(cell).startswith(_TEXT_PREFIX))
    return row | {name: f"{_TEXT_PREFIX}{row[name]}" for name in names} | {"encoding": _ENCODING}


def unprotect_row(row: dict[str, object]) -> dict[str, object]:
    """Reverse ``protect_row``. Any other row is returned unchanged."""
    if row.get("encoding") != _ENCODING:
        return row
    cells = {name: str(cell or "").removeprefix(_TEXT_PREFIX) for name, cell in row.items()}
    return {**cells, "encoding": "utf-8"}
