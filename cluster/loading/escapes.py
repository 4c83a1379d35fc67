r"""Decodes backslash escapes, for ``--escapes backslash``.

PostgreSQL's ``COPY``, jq's ``@tsv`` and ``redis-cli --csv`` write a line break as ``\n``. In a file
from a spreadsheet, the same two characters stand for themselves. Nothing in a file states which
convention it follows, so the user must choose if the two would give different documents.
"""

import re
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Final

from cluster.encodings import format_value
from kvnode.config.encodings import UnreadableFileError


class Escapes(StrEnum):
    """What a backslash in a file means: the values of ``--escapes``."""

    NONE = "none"
    BACKSLASH = "backslash"


NULL_CELL: Final = b"\\N"
_BYTES_BY_ESCAPE: Final = {
    b"0": b"\0",
    b"a": b"\a",
    b"b": b"\b",
    b"f": b"\f",
    b"n": b"\n",
    b"r": b"\r",
    b"t": b"\t",
    b"v": b"\v",
}
#: Octal escapes are matched so that they are rejected. None of the supported tools writes them.
_ESCAPE_PATTERN: Final = re.compile(rb"\\(x[0-9a-fA-F]{2}|0[0-7]{2}|.?)", re.DOTALL)
#: A row with at least one backslash, in which every backslash is one that ``COPY`` could write.
_COPY_ROW_PATTERN: Final = re.compile(rb"(?:[^\\]*+\\(?:[\\0bfnrtv]|N(?![^\t\r\n])))++[^\\]*+")
#: A spreadsheet would not quote a cell without a quote, separator or line break in it.
_NEEDLESS_QUOTES_IN_TSV_PATTERN: Final = re.compile(rb'(?<![^\t])"[^"\t,;\r\n]+"(?![^\t\r\n])')
#: A cell that only a writer of CSV quoting produces: it has a doubled quote or a line break.
_CSV_QUOTING_PATTERN: Final = re.compile(rb'(?<![^\t])"[^"\t]*(?:""|[\r\n])')
#: A cell as redis-cli writes it: ASCII in quotes, with an escape for a byte above 127, or with
#: another escape and no reason for the quotes.
_REDIS_CELL_PATTERN: Final = re.compile(
    rb'(?<![^,])"(?:(?=[^"]*\\x[89a-f][0-9a-f])[ !#-~]++'
    rb'|(?=[^"]*\\)(?:[ !#-+\--\[\]-~]|\\[\\abnrt]|\\x[0-9a-f]{2})++)"(?![^,\r\n])'
)


def unescape(text: bytes) -> bytes:
    """Replace backslash escapes by their bytes. Raises ValueError for an unknown escape."""
    return _ESCAPE_PATTERN.sub(_decode_escape, text) if b"\\" in text else text


def _decode_escape(match: re.Match[bytes]) -> bytes:
    escape = match[1]
    if len(escape) == len(b"x00") and escape.startswith(b"x"):
        return bytes([int(escape[1:], 16)])
    if escape in _BYTES_BY_ESCAPE:
        return _BYTES_BY_ESCAPE[escape]
    if escape and escape in b'\\",;|':
        return escape
    shown = format_value(match[0].decode(errors="replace"))
    raise ValueError(f"{shown} is not a known escape; check whether --escapes backslash is right")


def unescape_blocks(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Unescape a text whose blocks may end within an escape. Raises UnreadableFileError."""
    pending = b""
    try:
        for block in blocks:
            text = pending + block
            # An odd number of final backslashes means that the last one starts an escape.
            end = len(text) - (len(text) - len(text.rstrip(b"\\"))) % 2
            pending = text[end:]
            yield unescape(text[:end])
        unescape(pending)
    except ValueError as error:
        raise UnreadableFileError(str(error)) from None


def split_escaped_row(line: bytes, separator: str) -> list[bytes]:
    """Split a line into cells that are still escaped. Raises ValueError.

    In tab-separated text, a quote is an ordinary character. Otherwise, quotes enclose a cell.
    """
    line = line.removesuffix(b"\n").removesuffix(b"\r")
    if separator == "\t":
        return line.split(b"\t")
    cell_pattern = re.compile(
        rb'(?:"((?:[^"\\]|\\.)*+)"|((?:(?!%(end)b)[^\\]|\\.)*+))(%(end)b|\Z)'
        % {b"end": re.escape(separator.encode())}
    )
    cells, offset = [], 0
    while match := cell_pattern.match(line, offset):
        cells.append(match[2] if match[1] is None else match[1])
        if not match[3]:
            return cells
        offset = match.end()
    raise ValueError("the line ends with a backslash; check whether --escapes backslash is right")


def describe_ambiguity(row: bytes, separator: str) -> str:
    """Return an error message if a table row may have been written with escapes, or else ""."""
    if separator == "\t" and (b"\\" in row or b'"' in row):
        tools = "PostgreSQL's COPY or jq's @tsv"
        if quoted := _NEEDLESS_QUOTES_IN_TSV_PATTERN.search(row):
            problem = f"the quotes of {_excerpt(quoted[0])} may be part of the value"
        elif _COPY_ROW_PATTERN.fullmatch(row) and not _CSV_QUOTING_PATTERN.search(row):
            cell = next(cell for cell in row.split(b"\t") if b"\\" in cell)
            problem = f"the backslash in {_excerpt(cell)} may start an escape"
        else:
            return ""
    elif separator == "," and b"\\" in row and (quoted := _REDIS_CELL_PATTERN.search(row)):
        tools = "redis-cli"
        problem = f"the backslash in {_excerpt(quoted[0])} may start an escape"
    else:
        return ""
    return (
        f"{problem}; pass --escapes backslash if the file is from {tools}, or --escapes none if "
        "it is from a spreadsheet or pandas"
    )


def _excerpt(cell: bytes) -> str:
    """Format a cell as it appears in the file: shortened, but without further escaping."""
    shown = format_value(cell.decode(errors="replace").rstrip("\r\n"))
    return re.sub(r'\\([\\"])', r"\1", shown[1:].removesuffix('"'))
