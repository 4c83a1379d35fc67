"""Reads a table from a docstring, so that a test can check the code against it."""

import re


def table_in(text):
    """Return the first table in a text, as ``{first cell: {heading: cell}}``.

    The line of dashes below the headings defines the columns, and a blank line ends the table.
    """
    lines = text.splitlines()
    ruler = next(n for n, line in enumerate(lines) if re.fullmatch(r" *-+(  -+)+", line))
    columns = [slice(*dashes.span()) for dashes in re.finditer("-+", lines[ruler])]
    headings, _, *rows = (
        [line[column].strip() for column in columns]
        for line in lines[ruler - 1 : lines.index("", ruler)]
    )
    return {name: dict(zip(headings[1:], cells, strict=True)) for name, *cells in rows}
