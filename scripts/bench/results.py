"""Formats benchmark results as Markdown tables, and writes them into the docs.

A page marks a table's place with ``<!-- NAME -->`` and ``<!-- end of NAME -->``. The text outside
these markers is not changed. A page may describe its machine once, between the markers ``machine``.
Then only a table from another machine, or with other libraries, has its own description.
"""

import os
import platform
import re
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path
from textwrap import fill
from typing import Final

import msgspec

from kvnode.native import NO_CORE_WARNING, leveldb

ROOT: Final = Path(__file__).parents[2]
PAGES: Final = [ROOT / "docs/internals/performance.md"]
_MEASURED_AT: Final = "Measured at "
_MACHINE: Final = re.compile(r"<!-- machine -->(.*?)<!-- end of machine -->", re.DOTALL)
_LIBRARIES: Final = ("aiohttp", "uvloop", "msgspec", "msgpack", "crc32c")
_IN_MEMORY: Final = ("tmpfs", "ramfs")


#: Values by column.
Line = dict[str, str | float]


class PageError(Exception):
    """A page lacks the markers for a result. The message is a complete sentence."""


class Table(msgspec.Struct, frozen=True):
    """The rows and notes of one benchmark."""

    name: str
    rows: list[Line]
    notes: list[str] = []
    #: The columns and rows that pages leave out: other versions, and figures shown elsewhere.
    #: A note that quotes such a name is left out too.
    terminal_only: list[str] = []
    #: Why the result is not acceptable, if the benchmark has a verdict.
    failure: str = ""

    def for_page(self, page_machine: str = "") -> Table:
        rows = [
            {column: value for column, value in row.items() if column not in self.terminal_only}
            for row in self.rows
            if next(iter(row.values())) not in self.terminal_only
        ]
        quoted = [f'"{name}"' for name in self.terminal_only]
        notes = [note for note in self.notes if not any(name in note for name in quoted)]
        notes = [n for n in notes if n != page_machine and not n.startswith(_MEASURED_AT)]
        return msgspec.structs.replace(self, rows=rows, notes=notes)

    def __str__(self) -> str:
        """Format the table as Markdown, aligned so that it is also readable in a terminal."""
        columns = list(dict.fromkeys(column for row in self.rows for column in row))
        lines = [
            columns,
            *([_format_cell(row.get(name, "")) for name in columns] for row in self.rows),
        ]
        widths = [max(3, *map(len, column)) for column in zip(*lines, strict=True)]
        texts = [isinstance(self.rows[0].get(name), str) for name in columns]
        cells = [
            [cell.ljust(width) if text else cell.rjust(width) for cell, width, text in placed]
            for placed in (zip(line, widths, texts, strict=True) for line in lines)
        ]
        rule = [
            "-" * (width - 1) + "-:"[not text] for width, text in zip(widths, texts, strict=True)
        ]
        shown = [f"| {' | '.join(line)} |" for line in (cells[0], rule, *cells[1:])]
        return "\n".join([*shown, *([""] if self.notes else []), *map(_list_item, self.notes)])


def _format_cell(value: str | float) -> str:
    """Format a number with three significant digits, or as an integer if it is 100 or more."""
    if isinstance(value, str):
        return value
    return f"{value:,.0f}" if isinstance(value, int) or value >= 100 else f"{value:.3g}"


def above_noise(cost: float) -> float | str:
    """Return the cell for a cost from which idle use was subtracted, which can leave nothing."""
    return cost if cost >= 0 else "below noise"


def _list_item(text: str) -> str:
    """Format a Markdown list item, wrapped at 100 columns."""
    return fill(
        text,
        100,
        initial_indent="- ",
        subsequent_indent="  ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def with_table(page: str, table: Table) -> str:
    """Return a page with the text between a table's markers replaced. Raises PageError."""
    begin, end = f"<!-- {table.name} -->\n", f"<!-- end of {table.name} -->"
    before, found, rest = page.partition(begin)
    _, closed, after = rest.partition(end)
    if not (found and closed):
        raise PageError(f"no page has the markers {begin.strip()} and {end}; add them.")
    described = " ".join("".join(_MACHINE.findall(page)).split())
    return f"{before}{begin}{table.for_page(described)}\n{end}{after}"


def lines_of(name: str) -> list[Line]:
    """Parse the rows of a table in the docs. The numbers are rounded as they are shown there."""
    page = next(text for page in PAGES if f"<!-- {name} -->" in (text := page.read_text("utf-8")))
    shown = page.partition(f"<!-- {name} -->")[2].partition("<!-- end of")[0].splitlines()
    columns, _, *lines = (
        [cell.strip() for cell in line.strip("|").split("|")] for line in shown if line[:1] == "|"
    )
    return [dict(zip(columns, map(_parse_cell, line), strict=True)) for line in lines]


def _parse_cell(cell: str) -> str | float:
    try:
        return float(cell.replace(",", "")) if "." in cell else int(cell.replace(",", ""))
    except ValueError:
        return cell


def is_in_docs(name: str) -> bool:
    """Return whether a page has a place for a table."""
    return any(f"<!-- {name} -->" in page.read_text(encoding="utf-8") for page in PAGES)


def write_to_docs(table: Table) -> None:
    """Write a table into its page. Raises PageError."""
    mark = f"<!-- {table.name} -->"
    pages = {page: page.read_text(encoding="utf-8") for page in PAGES}
    page = next((page for page, text in pages.items() if mark in text), PAGES[0])
    page.write_text(with_table(pages[page], table), encoding="utf-8")


def machine(directory: Path) -> Iterator[str]:
    """Yield notes on the hardware, software and conditions of this measurement.

    Args:
        directory: Where nodes will write.
    """
    df = ["df", "--output=fstype", str(directory)]
    kind = subprocess.run(df, check=True, capture_output=True, text=True).stdout.split()[-1]
    # Some architectures have no model name in /proc/cpuinfo.
    cpu = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    cores, load = len(os.sched_getaffinity(0)), os.getloadavg()[0]
    memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    libraries = {"LevelDB": leveldb.__leveldb_version__} | {
        name: version(name) for name in _LIBRARIES
    }
    yield (
        f"{cpu[1] if cpu else platform.machine()}, {cores} cores, {memory_bytes / 2**30:.0f} GiB, "
        f"{kind}, {platform.system()} {platform.release().partition('-')[0]}; Python "
        f"{platform.python_version()}, {', '.join(map(' '.join, libraries.items()))}."
    )
    yield f"{_MEASURED_AT}{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}."
    if NO_CORE_WARNING:
        yield "The nodes ran without the native core."
    if kind in _IN_MEMORY:
        yield f"The nodes wrote to {kind}, where fsync costs nothing: use a disk."
    if load > 0.25 * cores:
        yield f"The load average was {load:.1f} when the benchmark started."
